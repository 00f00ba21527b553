"""Commands delete only what Atoll has written, and no other machine decides what happens here.

A stand-in for `ssh` runs each command on this machine, with a home folder for each host.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.common.protocol.addresses import Address
from atoll.common.store import StoreError
from atoll.common.store.log import RunExists, documents
from atoll.common.store.log.identity import delete_run, reserve
from atoll.common.store.places import store_at
from atoll.launcher.config.launch_record import LeftOff
from atoll.launcher.config.lookup import folders_here
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SiteTable, sites_in
from atoll.launcher.engines import Engine, engine_at
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.ssh import Ssh
from atoll.launcher.found_run import found_run
from atoll.launcher.leave_copies import leave_copies
from atoll.launcher.log_search import download_folder
from atoll.launcher.node.part import Part, syncers_store
from atoll.launcher.outputs import remove_part
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import Places
from atoll.launcher.request import LaunchRequest
from atoll.launcher.syncer_place import has_lost_log, place_syncer
from cli.served import command
from launcher.records import record_up, typed
from launcher.strangers import files_in, plant_strangers

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="sites have GNU's tools")
SSH = """#!/bin/bash
host=${@: -2:1} code=${@: -1}
export HOME=%s/$host SSH_CONNECTION='0 0 127.0.0.1 22'
mkdir -p "$HOME" && cd && exec bash -c "${code/-lc/-c}"
"""
ENTRY = "log/000000000001"


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    write(tmp_path / "bin/ssh", SSH % tmp_path).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    (tmp_path / "laptop/reef").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "laptop/reef")
    yield tmp_path
    assert not (tmp_path / "has-run-here").exists()


def write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def new_run(path: str = ".atoll/runs/reef", store: str = "", **places: str) -> RunFolder:
    folder = RunFolder(Path(path))
    folder.create_keys("reef", [] if store else [Address("127.0.0.1", 1)], False, store)
    record_up(folder, places, store)
    return folder


def prepared(name: str, on: str, run: RunFolder, **table: Any) -> Engine:
    files = {"run.invite": run.invite.read_text(), "keys/secret": run.secret.read_text()}
    site = SiteTable(name, on, **table)
    engine = engine_at(on, "reef", typed(run.root, on))
    engine.prepare(Part("reef", site, run_id=run.run_id, atoll=("true",), files=files), None)
    return engine


def edit_syncer(home: Path, table: dict[str, str] | None = None, **fields: object) -> None:
    file = home / ".atoll/reef/syncer/part.json"
    part = json.loads(file.read_text()) | fields
    part["table"] |= table or {}
    file.write_text(json.dumps(part))


# Stores and folders.


def test_project_that_has_the_runs_name_is_not_taken_for_its_store(
    capsys: pytest.CaptureFixture[str],
) -> None:
    project = {write(Path(name)) for name in ("train.py", ".git/HEAD", "log/000000000001")}
    up = ("up", "--at", "..", "--setup", "false", "--site", "here", "--", "python", "train.py")
    assert command(*up) == command("init", "runs/reef", "--at", "..") == 2
    assert capsys.readouterr().err.count("isn't empty") == 2
    assert files_in(Path()) == project and not Path(".atoll").exists()


def test_failed_start_leaves_the_rest_of_the_store_alone(root: Path) -> None:
    others = {write(root / "shared" / name) for name in ("notes", "reef-2/log/000000000001")}
    up = ("up", "--at", root / "shared", "--setup", "false", "--site", "here")
    assert command(*up, "--", "python", "train.py") == 2
    assert files_in(root) == {*others, root / "bin/ssh"} and not (root / "shared/reef").exists()


def test_down_leaves_what_has_appeared_in_the_runs_folders(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("STATUS_S", "STORE_DELAY_S", "ENTRY_S"):  # no syncer will answer
        monkeypatch.setattr(f"atoll.common.syncer_client.{name}", 0.05)
    monkeypatch.setattr("atoll.common.watcher.ENTRY_S", 0.05)
    assert command("init", "reef", "--at", root / "shared") == command("invite", "reef", "a") == 0
    write(root / "shared/reef" / ENTRY)
    write(root / "shared/reef/checkpoints/best.pt")
    Path("reef/logs/board").mkdir(parents=True)
    planted = plant_strangers(root / "shared") | plant_strangers(root / "laptop")
    Path("reef/tapes").mkdir()
    Path("reef/tapes/syncer").symlink_to(write(root / "elsewhere/00000001.tape").parent)
    Path("reef/logs/empty").mkdir()
    assert command("down", "reef", "--discard") == 0
    others = {"bin/ssh", "shared/reef/checkpoints/best.pt", "elsewhere/00000001.tape"}
    assert files_in(root) == planted | {root / name for name in others}
    assert Path("reef/logs/empty").exists()


def test_bucket_is_only_taken_empty_and_keeps_what_is_not_the_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from obstore.store import MemoryStore

    memory, place = MemoryStore(), "s3://bucket/reef"
    monkeypatch.setattr("atoll.common.store.bucket._open", lambda *_: memory)
    bucket = store_at(place)
    reserve(bucket, "ours", place)
    strangers = ["checkpoints/best.pt", "log/notes.txt"]
    for name in (ENTRY, *strangers):
        bucket.create(name, b"")
    delete_run(place, "ours")
    assert bucket.names("") == strangers
    with pytest.raises(RunExists):
        reserve(bucket, "next", place)


def test_two_runs_never_share_a_folder_on_one_disk(root: Path) -> None:
    logs = []
    for host in "ab":
        run = new_run(host)
        engine = prepared("syncer", f"ssh://{host}", run, folder=str(root / "nfs"))
        home = (root / host / ".atoll/reef/syncer").resolve()
        logs.append(write(home / syncers_store("reef", run.run_id) / ENTRY))
    assert not remove_part(engine, "syncer")
    assert [log.exists() for log in logs] == [True, False]


def test_part_of_another_run_with_the_same_name_is_left_alone(root: Path) -> None:
    ours = new_run(box="ssh://box")
    prepared("box", "ssh://box", new_run(str(root / "colleague")))
    theirs = files_in(root / "box")
    with pytest.raises(EngineError, match="another run"):
        prepared("box", "ssh://box", ours)
    assert command("down", "reef", "--discard") == 0
    assert files_in(root / "box") == theirs


def test_log_on_a_volume_is_found_after_the_home_folder_is_lost(root: Path) -> None:
    run = new_run(syncer="ssh://box")
    engine = prepared("syncer", "ssh://box", run, folder=str(root / "volume"))
    log = write(root / "box/.atoll/reef/syncer" / syncers_store("reef", run.run_id) / ENTRY)
    run.update(has_run=True)
    shutil.rmtree(root / "box")
    assert "syncer" in engine.states() and not has_lost_log(engine, has_syncer_part=True)
    log.unlink()
    assert has_lost_log(engine, has_syncer_part=True)


# Machines that lie.


def test_site_cannot_make_down_write_outside_the_output_folder(root: Path) -> None:
    prepared("box", "ssh://box", new_run(box="ssh://box"))
    keys = write(root / "laptop/.ssh/authorized_keys", "the user's")
    write(root / "box/.atoll/reef/box/stamp", f"x||\n{keys.parent}|x\0{keys.parent}\0\0\0")
    write(Path(f"{root}/box/.atoll/reef/{keys.parent}/work/authorized_keys"), "the site's")
    write(root / "box/.atoll/reef/box/work/result")
    assert command("down", "reef") == 0
    assert keys.read_text() == "the user's"
    assert files_in(Path()) == {Path("reef-output/atoll.json"), Path("reef-output/box/result")}


def test_syncer_cannot_have_its_setup_run_here(root: Path) -> None:
    run = new_run(str(root / "first-laptop"))
    prepared("syncer", "ssh://box", run)
    write(root / "box/.atoll/reef/syncer" / syncers_store("reef", run.run_id) / ENTRY)
    setup = f"touch {root}/has-run-here; false"
    edit_syncer(root / "box", {"on": "here", "setup": setup})
    assert command("down", "reef", "--site", "ssh://box") == 1


def test_places_and_store_that_a_syncer_names_are_only_used_if_the_user_repeats_them(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = new_run(str(root / "first-laptop"), store=str(root / "shared/reef"))
    prepared("syncer", "ssh://box", run)
    edit_syncer(root / "box", places=["ssh://other"])
    down = ("down", "reef", "--site", "ssh://box")
    assert command(*down) == 2
    assert not (root / "other").exists() and (root / "shared/reef/run-id").exists()
    options = capsys.readouterr().err.rpartition(": ")[2].split()
    assert options == ["--site", "ssh://other", "--at", str(root / "shared")]
    assert command(*down, *options, "--discard") == 0
    assert not (root / "shared/reef").exists() and not (root / "box/.atoll").exists()


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{"places": ["ssh://other"]}, {"table": {"name": "../x"}}])
def test_what_up_has_recorded_counts_whatever_the_machines_say(
    root: Path, fields: dict[str, Any]
) -> None:
    run = new_run(syncer="ssh://a", b="ssh://b")
    for name, on in (("syncer", "ssh://a"), ("b", "ssh://b"), ("syncer", "ssh://b")):
        prepared(name, on, run)
    edit_syncer(root / "a", **fields)
    edit_syncer(root / "b", {"setup": f"touch {root}/has-run-here"})
    assert command("down", "reef", "--discard") == 0
    assert not (root / "other").exists() and not (root / "b/.atoll/reef/b").exists()


def test_dropped_place_that_the_user_has_not_typed_is_not_presented_as_theirs(
    capsys: pytest.CaptureFixture[str],
) -> None:
    new_run(box="ssh://box").update(left_off=(LeftOff("x", "ray://other"),))
    assert command("down", "reef", "--discard") == 0
    assert "ray://other is in the run's records, but you haven't" in capsys.readouterr().out


@pytest.mark.parametrize("is_removed", [False, True])
def test_silent_place_that_the_user_has_dropped_is_no_error(
    is_removed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_route(engine: Engine) -> None:
        raise EngineError("no route")

    run = new_run(box="ssh://box")
    run.update(left_off=(LeftOff("box", "ssh://box", is_removed),))
    monkeypatch.setattr(Ssh, "states", no_route)
    with found_run("reef", run, [], "") as found:
        assert not found.failed_places


def test_site_of_several_machines_never_supplies_the_syncers_setup(root: Path) -> None:
    prepared("syncer", "ssh://a", run := new_run(str(root / "first-laptop")))
    write(root / "a/.atoll/reef/syncer" / syncers_store("reef", run.run_id) / ENTRY)
    edit_syncer(root / "a", {"on": "ssh://a,b", "setup": f"touch {root}/has-run-here"})
    assert engine_at("ssh://a,b", "reef", typed("none", "ssh://a,b")).read_syncer() is None


def test_site_cannot_pose_as_the_syncer_at_a_new_address(root: Path) -> None:
    run = new_run(syncer="ssh://a", b="ssh://b")
    for name, on in run.record.parts:
        prepared(name, on, run)
    write(root / "b/.atoll/reef/syncer/stamp", f"{run.run_id}-0")
    file = sites_in({"site": [{"name": "b", "on": "ssh://b", "command": "train"}]}, "reef")
    survey = PlaceSurvey(Places("reef", run), run)
    survey.poll_named_and_earlier(file)
    assert place_syncer(survey, file).place == "ssh://a"


def test_address_that_a_machine_reports_is_only_tried_by_other_machines(root: Path) -> None:
    ssh = (SSH % root).replace("127.0.0.1 22", "10.9.8.7 6379").splitlines()
    config = '[[ " $* " = *" -G "* ]] && exec printf "hostname a\\nport 22\\nuser me\\n"'
    write(root / "bin/ssh", "\n".join([ssh[0], config, *ssh[1:]]))
    folder = typed("none", "ssh://a", "ssh://b")
    a, *sites = (engine_at(on, "reef", folder) for on in ("ssh://a", "ssh://b", "here"))
    tunnels: Any = [a.route_to_syncer(1, site) for site in sites]
    assert [("10.9.8.7", 6379) in tunnel.routes for tunnel in tunnels] == [True, False]


@pytest.mark.parametrize("link", [".", "doc", "doc/placement", "doc/placement/000000000007"])
def test_links_in_a_shared_folder_lead_nowhere(root: Path, link: str) -> None:
    name, store = "doc/placement/000000000007", root / "shared/reef"
    victim = write(root / "private" / name, "the user's")
    (store / link).parent.mkdir(parents=True)
    (store / link).symlink_to(root / "private" / link)
    blobs = store_at(str(store))
    assert not blobs.get(name)
    with suppress(StoreError):
        documents.save(blobs, documents.PLACEMENT, b"")
    blobs.delete([name])
    assert files_in(root / "private") == {victim}


def test_downloaded_files_are_never_taken_for_a_runs_folder() -> None:
    with ExitStack() as stack:
        folder = download_folder(stack)
        for path in (folder / "keys/secret", folder / "run.invite", "reef-output/keys/secret"):
            write(Path(path))
        assert not folders_here()


@pytest.mark.parametrize("has_other_id", [False, True])
def test_discard_says_how_to_clear_a_part_that_the_syncer_has_disowned(
    root: Path, has_other_id: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    real = new_run(str(root / "first-laptop"))
    prepared("b", "ssh://b", real)
    if has_other_id:
        prepared("syncer", "ssh://a", new_run(str(root / "forger")))
    else:  # this laptop has taken over the syncer's false records
        shutil.copytree(real.root, ".atoll/runs/reef")
        record_up(RunFolder(Path(".atoll/runs/reef")), {"syncer": "ssh://a", "zz": "ssh://b"})
    assert command("down", "reef", "--discard", "--site", "ssh://a", "--site", "ssh://b") == 0
    advice = capsys.readouterr().out.partition("clear it: atoll ")[2].splitlines()[0]
    assert command(*advice.split()) == 0 and not (root / "b/.atoll").exists()


POD = {"kind": "Pod", "metadata": {"name": "--kuberc=x", "creationTimestamp": "1", "labels": {}}}


@pytest.mark.parametrize("items", [[POD], [{"kind": "Job", "metadata": {"name": "a"}}], [1], None])
def test_cluster_can_neither_pass_options_nor_block_a_cleanup(root: Path, items: object) -> None:
    script = f"#!/bin/sh\necho \"$@\" >>{root}/calls\necho '{json.dumps({'items': items})}'"
    write(root / "bin/kubectl", script).chmod(0o755)
    run = new_run(b="ssh://b", k="k8s://cluster")
    prepared("b", "ssh://b", run)
    with suppress(EngineError):
        engine_at("k8s://cluster", "reef", run).logs("k", 1)
    command("down", "reef", "--discard")
    assert "kuberc" not in (root / "calls").read_text() and not (root / "b/.atoll").exists()


def test_endless_answer_is_cut_off(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("atoll.launcher.engines.calls.MAX_ANSWER_BYTES", 1 << 20)
    write(root / "bin/ssh", "#!/bin/sh\nexec yes")
    with pytest.raises(EngineError, match="more than 1 MiB"):
        engine_at("ssh://a", "reef", typed("none", "ssh://a")).states()


def test_machines_never_get_the_users_ssh_agent(root: Path) -> None:
    config = write(root / "config", "ForwardAgent yes\nForwardX11 yes\n")
    real_ssh = shutil.which("ssh", path=os.defpath) or pytest.skip("needs ssh")
    write(root / "bin/ssh", f'#!/bin/sh\n{real_ssh} -F {config} -G "$@" >{root}/used')
    with suppress(EngineError):
        engine_at("ssh://a", "reef", typed("none", "ssh://a")).states()
    assert {"forwardagent no", "forwardx11 no"} <= {*(root / "used").read_text().splitlines()}


@pytest.mark.parametrize(
    ("launch", "holders"),
    [({}, "a"), ({"at": "s3://runs"}, "ab"), ({"at": "s3://runs", "standbys": False}, "a")],
)
def test_only_the_syncer_and_its_standbys_get_the_keys(
    root: Path, launch: dict[str, object], holders: str
) -> None:
    sites = [{"name": "b", "on": "ssh://b"}]
    file = sites_in({"launch": {"command": "train", **launch}, "site": sites}, "reef")
    run = new_run(syncer="ssh://a", b="ssh://b")
    run.save_settings(file.syncer_settings())
    parts = {name: Part("reef", SiteTable(name, on)) for name, on in run.record.parts}
    for name, on in run.record.parts:
        (root / on.removeprefix("ssh://") / ".atoll/reef" / name).mkdir(parents=True)
    known: Any = SimpleNamespace(parts=parts)
    leave_copies(LaunchRequest(file, run), known, Places("reef", run), lambda *_: None)
    copies = {host: next((root / host).rglob("run.json")).read_text() for host in "ab"}
    assert [host for host in "ab" if run.own_secret().reveal() in copies[host]] == [*holders]


# Mistakes on the command line.


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("--site me@box-a -- python train.py", "write ssh://me@box-a"),
        ("--site here python train.py --lr 1", "put -- before the command"),
    ],
)
def test_common_typos_name_their_fix(
    words: str, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command("up", *words.split()) == 2
    assert advice in " ".join(capsys.readouterr().err.replace("│", "").split())
