"""`atoll up` and `down` with two real SSH servers, through a day's work and through a bad day."""

from __future__ import annotations

import json
import os
import shutil
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load_file

import warm
from atoll.launcher.config.lookup import folders_here
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines import engine_at
from atoll.launcher.node.part import SshTunnel
from atoll.launcher.node.tunnel import Forward, tunnel_commands
from atoll.launcher.overview import monitoring
from atoll.learner.distributed.saved_shard import MIN_SAVE_INTERVAL_S
from cli.served import command
from common.links.http_proxy import http_proxy
from engines.user import TRAIN
from launcher.records import typed
from launcher.strangers import STRANGERS, plant_strangers
from leftovers import processes_of
from scenarios.ssh_boxes import is_open, ssh_boxes
from syncer.client import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SETUP = f"""export PATH={Path(sys.executable).parent}:$PATH OMP_NUM_THREADS=1
export PYTHONPATH={warm.python_path()} {warm.ADDRESS}={os.environ.get(warm.ADDRESS, "")}
test ! -e ~/mirror-is-down"""
TRAINER = Path(__file__).with_name("stops_early.py").read_text()
UP = ("up", "--setup", SETUP, "--site", "ssh://a", "--site", "ssh://b")
WRITES = "open('metrics.json', 'w').write('{}')"
LOCKS_US_OUT = """
    if (count := globals().get("count", 0) + 1) == 100 and os.environ["ATOLL_NAME"] == "b":
        os.system("mv ~/.ssh ~/away")
    while count == 400 and not os.path.exists(os.path.expanduser("~/../b/away")):
        time.sleep(0.1)  # or a may finish the run before a slow b gets that far
"""


@pytest.fixture
def boxes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "reef").mkdir()
    monkeypatch.chdir(tmp_path / "reef")
    Path("train.py").write_text(WRITES + TRAIN.replace("sleep(0.2)", "sleep(0.01)"))
    with ssh_boxes(tmp_path / "boxes", ["a", "b"]) as folder:
        monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
        yield folder
        is_left = [*folder.glob("*/.atoll"), *Path().glob(".atoll*")]
        command("down", "reef", "--discard")
        assert not is_left and not processes_of(folder / "a/.atoll")


@pytest.fixture
def setup_for_trainers() -> Iterator[str]:
    with warm.server("atoll", "transformers.trainer") as variables:
        yield f"{SETUP}\nexport {warm.ADDRESS}={variables[warm.ADDRESS]}"


def assert_same_model(folder: str, other: str) -> None:
    models = [load_file(f"{name}/model.safetensors") for name in (folder, other)]
    torch.testing.assert_close(*models, rtol=0, atol=0)


@pytest.mark.extended
def test_model_and_files_come_home_without_the_setup_and_without_the_syncers_disk(
    boxes: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # b's machine stops answering in the middle of the run, and `up` ends without it.
    Path("train.py").write_text(Path("train.py").read_text() + LOCKS_US_OUT)
    monkeypatch.setattr("atoll.launcher.known_run.SILENT_S", 1.0)
    up = (*UP, "--steps", 800, "--", "python", "train.py")
    assert command(*up) == 0
    assert "ssh://b doesn't answer" in capsys.readouterr().err
    (boxes / "b/away").rename(boxes / "b/.ssh")
    until(lambda: (boxes / "b/.atoll/reef/b/ended").exists(), "the end of b")
    assert command("ls", "--json") == 0
    (listed,) = json.loads(capsys.readouterr().out)["runs"]
    assert (listed["state"], listed["progress"]) == ("finished", 1.0)
    for name in "ab":
        (boxes / name / "mirror-is-down").touch()
    assert command("export", "reef", "--out", "from-disk") == 0

    # `down` can't start the syncer, and reads its disk. But it can't write the model there.
    assert command("down", "reef", "--out", "train.py/model") == 1
    assert "reading its disk instead" in capsys.readouterr().err
    assert Path("reef-output/b/metrics.json").read_text() == "{}"

    # While the syncer's machine refuses us, b's copy is fetched, but the syncer's might be newer.
    keys = (boxes / "a/.ssh/authorized_keys").rename(boxes / "keys")
    assert command("down", "reef", "--out", "from-copy") == 1
    assert_same_model("from-copy", "from-disk")
    keys.rename(boxes / "a/.ssh/authorized_keys")

    (folder,) = boxes.glob("a/.atoll/reef/syncer/run-*")
    shutil.rmtree(folder)
    assert command(*up) == 2 and "no longer has the run's log" in capsys.readouterr().err
    (copy,) = boxes.glob("b/.atoll/reef/b/learners/b/*.model/0.safetensors")
    copy.rename(boxes / "aside")
    shutil.rmtree(boxes / "a/.atoll/reef/a/learners")
    assert command("down", "reef") == 1 and not list(boxes.glob("a/.atoll/reef/syncer/run-*"))
    shutil.rmtree(boxes / "a/.atoll")
    assert command(*up) == command("up", "--rescue", *up[1:]) == 2
    assert command("down", "reef") == 1, "without a whole copy, nothing may be deleted"
    (boxes / "aside").rename(copy)

    shutil.rmtree("from-copy")  # or it would be used again
    assert command("down", "reef") == 0
    assert_same_model("reef-model", "from-disk")
    assert "b joined run" in Path("reef-output/b.log").read_text()


def test_tunnel_goes_through_the_sites_proxy(boxes: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    port = int((boxes / "config").read_text().split("Port ")[1].split()[0])
    tunnel = SshTunnel("root", (("a.invalid", port),), "", (boxes / "key").read_text())
    with socket.create_server(("127.0.0.1", 0)) as syncer, http_proxy() as proxy:
        ports = (free_port(), syncer.getsockname()[1])
        monkeypatch.setenv("https_proxy", proxy.url)
        with Forward(tunnel_commands(tunnel, *ports, boxes)):
            until(lambda: is_open(ports[0]), "the tunnel")
            syncer.accept()[0].close()
    assert proxy.targets == [f"a.invalid:{port}"]


@pytest.mark.parametrize("known_hosts", ["hosts", "/dev/null"])
def test_tunnel_knows_a_host_key_that_is_not_in_etc_ssh(boxes: Path, known_hosts: str) -> None:
    (boxes / "a/etc/ssh_host_ed25519_key.pub").unlink()
    shutil.copy(boxes / "b/etc/ssh_host_ed25519_key.pub", boxes / "a/etc/ssh_host_rsa_key.pub")
    config = boxes / "config"
    config.write_text(config.read_text().replace(f"{boxes}/hosts", str(boxes / known_hosts)))
    a, b = (engine_at(on, "reef", typed("unused", on)) for on in ("ssh://a", "ssh://b"))
    with socket.create_server(("127.0.0.1", 0)) as syncer:
        ports = (free_port(), syncer.getsockname()[1])
        route = a.route_to_syncer(ports[1], b)
        assert isinstance(route, SshTunnel)
        tunnel = replace(route, key=(boxes / "key").read_text())
        with Forward(tunnel_commands(tunnel, *ports, boxes)):
            until(lambda: is_open(ports[0]), "the tunnel")


@pytest.mark.extended
def test_typo_early_stopping_and_a_second_experiment_that_is_made_longer(
    setup_for_trainers: str, boxes: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def up(*options: str, steps: int, patience: int) -> tuple[int, str]:
        capsys.readouterr()
        arguments = ("--max_steps", steps, "--patience", patience, "--output_dir", "out")
        code = command(
            *UP, "--setup", setup_for_trainers, *options, "--", "python", "train.py", *arguments
        )
        said = capsys.readouterr()
        return code, " ".join((said.err + said.out).split())

    Path("train.py").write_text(TRAINER.replace("self.layers(rows)", "self.layer(rows)"))
    code, said = up(steps=100_000, patience=2)
    assert code == 2 and "object has no attribute 'layer'" in said

    Path("train.py").write_text(TRAINER)
    code, said = up(steps=100_000, patience=2)
    assert code == 0 and "run 'reef' finished" in said
    assert "warns: the Trainer stopped" in said

    code, said = up(steps=100, patience=0)
    assert code == 2 and "--continue" in said and "--new" in said
    assert up("--new", steps=100, patience=0)[0] == 0
    site = next(Path("reef-output").glob("*/out/model.safetensors")).parents[1]
    states = list(site.glob("out/checkpoint-*/trainer_state.json"))
    last = max((json.loads(path.read_text()) for path in states), key=lambda s: s["global_step"])
    assert (site / last["best_model_checkpoint"] / "model.safetensors").exists()
    assert Path("reef-output/page.html").exists()

    code, said = up("--continue", steps=400, patience=0)
    assert code == 0 and int(said.partition("finished: ")[2].split()[0]) >= 400
    planted = {name: plant_strangers(boxes / name / ".atoll/reef", "*/") for name in "ab"}
    assert command("down", "reef") == 0
    survivors = [*Path("reef-output-2").rglob("*"), *boxes.glob("[ab]/reef-*/**/*")]
    texts = {path.read_text() for path in survivors if path.name in STRANGERS}
    assert texts == {path.as_posix() for paths in planted.values() for path in paths}
    model = torch.nn.ModuleDict(
        {"layers": torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in "ab"))}
    )
    model.load_state_dict(load_file("reef-model-2/model.safetensors"))
    rows = torch.randn(256, 8)
    assert (model["layers"](rows) - 2 * rows).square().mean() < 0.1  # at first it is over 4


def steps_merged(capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    """The status, once the work of every site is in the model."""

    def ask() -> dict[str, Any] | None:
        capsys.readouterr()
        command("watch", "reef", "--once", "--json")
        status = json.loads(capsys.readouterr().out)
        shares = [site["merged_tokens"] for site in status["sites"].values()]
        return status if shares and min(shares) > 300 * 16 else None

    return until(ask, "some merges", 300)


@pytest.mark.extended
def test_machine_returns_at_a_new_address_and_a_site_that_is_left_off_brings_its_files(
    boxes: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def up(*names: str) -> str:
        sites = [word for name in names for word in ("--site", f"ssh://{name}")]
        capsys.readouterr()
        options = ("--setup", SETUP, "--steps", 10**6, "--detach")
        assert command("up", *options, *sites, "--", "python", "train.py") == 0
        return " ".join(capsys.readouterr().err.split())

    up("a", "b")
    before, config = steps_merged(capsys), boxes / "config"
    config.write_text(config.read_text().replace("Host a\n", "Host moved\n"))
    assert "syncer moves from ssh://a to ssh://moved" in up("moved", "b")
    after = steps_merged(capsys)
    assert after["merged_tokens"] > before["merged_tokens"] and {*after["sites"]} == {"a", "b"}

    assert "stays on ssh://moved" in up("b")
    assert Path("reef-output/a/metrics.json").exists() and not (boxes / "a/.atoll/reef/a").exists()
    last = steps_merged(capsys)
    assert last["sites"]["b"]["process"] == after["sites"]["b"]["process"]

    # The syncer exits after `ls` or `watch` has seen it running, but before they have reached it.
    with monitoring(*folders_here()) as monitor:
        run = monitor.run
        assert command("down", "reef", "--only-stop") == 0
        until(
            lambda: not run.state_now("syncer", run.syncer_place).is_active, "the syncer's exit", 60
        )
        assert monitor.poll().status["health"]["state"] == "incomplete"
    assert command("down", "reef") == 0


@pytest.mark.extended
def test_ctrl_c_during_a_move_loses_nothing(
    boxes: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    training = ("--steps", 10**6, "--detach", "--", "python", "train.py")
    assert command(*UP, *training) == 0
    merged = steps_merged(capsys)["merged_steps"]
    time.sleep(MIN_SAVE_INTERVAL_S)  # until the copy has that
    engine = engine_at("ssh://a", "reef", RunFolder(Path(".atoll/runs/reef")))
    for name in ("syncer", "a"):
        engine.stop(name)
    config = (boxes / "config").read_text()
    (boxes / "config").write_text(config.replace("Host a\n", "Host gone\n"))

    moves = ("up", "--setup", SETUP, "--site", "ssh://b", "--rescue", *training)
    for inside in (
        "atoll.launcher.model.export.write_verified",
        "atoll.launcher.config.run_folder.delete_own",
        "atoll.launcher.config.run_folder.RunFolder.create_keys",
        "atoll.launcher.model_upload._upload",
    ):
        with patch(inside, side_effect=KeyboardInterrupt):
            assert command(*moves) == 130
    assert command(*moves) == 0
    assert steps_merged(capsys)["merged_steps"] > merged

    (boxes / "config").write_text(
        config
    )  # the machine is back, with the run from before the rescue
    assert command("down", "reef") == 0
    assert Path("reef-output/a/metrics.json").exists() and (boxes / "a/.atoll/reef/syncer").exists()
    assert command("down", "reef", "--site", "ssh://a", "--site", "ssh://b", "--discard") == 0
