"""Upgrades since 0.3.0 don't end a run: new versions read its files.

For each release, `kept/` has a small run, its run file, and its export.
If a version has to break compatibility, raise FORMAT or PROTOCOL, and say so in the changelog. A
new release adds its folder:

    PYTHONPATH=src:tests python tests/upgrades/test_upgrades.py 0.6.0
"""

from __future__ import annotations

import shutil
import socket
import sys
import tempfile
import tomllib
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
import torch
from safetensors.torch import load_file

from atoll.cli.summary import summary
from atoll.core.events import RecordRecovered
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.core import SyncerCore
from atoll.core.syncer.length import EDITS
from atoll.core.syncer.state import Fragment, new_state
from atoll.learner.run_terms import terms_from
from atoll.observe.page.history import load_history
from atoll.observe.status import Status, load_status
from atoll.protocol.addresses import Address
from atoll.protocol.constants import FORMAT, PROTOCOL, Formatted
from atoll.protocol.invite import invite_to, write_invite
from atoll.protocol.old_names import OLD_NAMES, with_todays_names
from atoll.protocol.records import pack
from atoll.runs.run_file import parse, read_run_file, write_resolved
from atoll.runs.run_folder import free_port
from atoll.runs.template import run_file_text
from atoll.runs.watcher import Poll
from atoll.store.log import OtherVersion
from atoll.store.log.entries import seal
from atoll.store.log.reader import blobs_of, read_run
from atoll.store.log.versions import stored_model
from atoll.syncer.recovery import state_in, without_schedules
from atoll.syncer.settings import settings_from
from atoll.tensors.settings import MergeSettings, Merging, OuterSettings
from cli.served import command
from syncer.client import RUN, SECRET, Client, Merger, begun, serving, settings_of, tables_of
from tiled import copy_of

KEPT = Path(__file__).with_name("kept")
VERSIONS = sorted(each.name for each in KEPT.iterdir()) if KEPT.exists() else []
SETTINGS = settings_of(snapshot_every_merges=4)


def export(version: str, home: Path) -> Path:
    """Make a run's folder of a kept run, and export it. Returns the file with the weights."""
    folder = home / RUN
    shutil.copytree(KEPT / version / "state", folder / "state" / RUN)
    shutil.copy(KEPT / version / "run.toml", folder)
    no_syncer = Address("127.0.0.1", free_port())
    write_invite(folder / "run.invite", invite_to(RUN, (no_syncer,), "", SECRET))
    assert command("export", folder, "--out", home / "model") == 0
    return home / "model" / "model.safetensors"


@pytest.mark.parametrize("version", VERSIONS)
def test_run_of_an_older_version_exports_what_that_version_did(
    tmp_path: Path, version: str
) -> None:
    then = load_file(KEPT / version / "model.safetensors")
    now = load_file(export(version, tmp_path))
    torch.testing.assert_close(now, then, rtol=0, atol=0)


@pytest.mark.parametrize("version", VERSIONS)
def test_run_of_an_older_version_continues(tmp_path: Path, version: str) -> None:
    shutil.copytree(KEPT / version / "state", tmp_path / RUN)
    blobs = blobs_of(tmp_path, RUN)
    found = stored_model(read_run(blobs))
    assert found is not None
    before = {p: copy_of(blobs.get, found.layout.tiles[p], e) for p, e in found.chains.items()}
    with serving(tmp_path, SETTINGS) as service:
        client = Client(service.address.port)
        client.hello()
        versions = {p: published.version for p, published in before.items()}
        assert min(versions.values()) > 1
        published = Merger(client, versions={**versions}).round()
        assert published.version == versions[published.fragment] + 1
        p = published.fragment
        assert torch.equal(client.download(p, before[p]).values, client.download(p).values)
        client.leave()


@pytest.mark.parametrize(
    ("version", "skipped_rounds", "ramp_merges", "constant"),
    [
        (5, 0, 10, OuterSettings(2.4, 0.8, 10)),
        (50, 0, 10, OuterSettings(2.4, 0.8)),
        (5, 45, 10, OuterSettings(1.2, 0.8)),
        (160, 0, 10, OuterSettings(1.5, 0.8)),
        (999, 0, 0, OuterSettings(1.0, 0.8)),
    ],
)
def test_schedules_of_0_4_become_their_current_values(
    version: int, skipped_rounds: int, ramp_merges: int, constant: OuterSettings
) -> None:
    old = MergeSettings("isotropic", OuterSettings(2.4, 0.8, ramp_merges, steady_merges=100))
    fragment = Fragment(0, version=version, skipped_rounds=skipped_rounds)
    merging = without_schedules(Merging(old, "why"), fragment)
    assert merging == Merging(replace(old, outer=constant), "why", is_new=ramp_merges > 0)


def test_snapshot_of_0_5_keeps_its_length_and_its_sites_configs() -> None:
    """The kept runs have a budget, and so no plans."""
    run = RunSettings("r", "l")
    plain = msgspec.msgpack.decode(pack(new_state(ProtocolSettings(), run))[1])
    del plain["length"]
    plan = {"steps": 600, "epochs": 3.0, "rows": 800, "step_size": 4, "division": 2}
    plain["plans"] = {name: plan | {"data": name} for name in "ab"}
    plain |= {"planned_steps": 4800, "step_size": 4, "config_step_size": 8, "extra": 80}
    plain |= {"sites": {"a": {}, "b": {}}, "processes": {"a": "1", "b": "2"}}
    state = state_in(msgspec.msgpack.encode(plain))
    assert state.length.in_config_steps(state.length.total(run), run) == 610
    state.length.follow("b", state.sites["b"].plan, EDITS, "auto", now_s=0.0)
    assert state.length.planned == 4800, "different data still adds up"


def test_run_of_0_4_keeps_its_rule_and_a_constant_outer_step(tmp_path: Path) -> None:
    """Its run file has only the rule. The outer settings were that version's defaults."""
    old = SETTINGS.with_table("merge", rule="isotropic", outer=OuterSettings(2.4, 0.8, 1, 2))
    now = settings_from(tables_of(old) | {"outer": {}})
    with serving(tmp_path, old, new=True) as service:
        merger = Merger(begun(service.address.port))
        for _ in range(6):
            merger.round()
        merger.client.leave()
    for _ in range(2):
        with serving(tmp_path, now) as service:
            client = Client(service.address.port)
            client.hello()
            assert '"isotropic", outer lr 1.6 and momentum 0.8' in client.http.status()["merging"]
            merger = Merger(client, versions=merger.versions)
            for _ in range(2):
                merger.round()
            client.leave()


@pytest.mark.parametrize("file", ["log/000000000001", "snap/000000000001"])
def test_run_of_an_unpublished_format_is_refused_by_name(tmp_path: Path, file: str) -> None:
    blobs_of(tmp_path, RUN).create(file, seal(Formatted(12))[1])
    before = sorted(tmp_path.rglob("*"))
    fix = "another version of Atoll .format 12.*: continue with that version, or start a new run"
    with pytest.raises(OtherVersion, match=f"{file}.*{fix}"), serving(tmp_path, SETTINGS):
        pass
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("version", VERSIONS)
def test_run_file_of_an_older_version_can_be_read(version: str) -> None:
    """A run's folder lists every setting, so renaming one would stop it from resuming."""
    assert read_run_file(KEPT / version / "run.toml").name == RUN


@pytest.mark.parametrize(("old", "new"), [("alike", "iid"), ("unlike", "non-iid")])
def test_settings_keep_their_old_names(old: str, new: str) -> None:
    assert parse({"run": {"run": "r", "data": old}}).run.data == new


def test_log_of_0_5_still_says_that_the_data_is_not_iid() -> None:
    core = SyncerCore(ProtocolSettings(), RunSettings("r", "l"), 1)
    core.handle(0.0, RecordRecovered(1, "unlike", (("why", "a sign"), ("extra", "0"))))
    assert core.status()["by_shares"]


def test_fields_of_0_5_get_their_new_names_but_sites_keep_theirs() -> None:
    old = {"period": 204, "pace": "why", "learners": {"period": {"pace_s": 2.0}}}
    new = {"sync_interval": 204, "sync_interval_why": "why", "learners": {"period": {"step_s": 2}}}
    assert with_todays_names(old, Status) == new


@pytest.mark.parametrize("version", VERSIONS)
def test_last_status_of_an_older_version_can_be_shown(tmp_path: Path, version: str) -> None:
    shutil.copytree(KEPT / version / "state", tmp_path / RUN)
    blobs = blobs_of(tmp_path, RUN)
    for status in (load_status(blobs), load_history(blobs).status):
        assert summary(Poll(status, "no syncer"), RUN)["state"] == "unknown"
        assert not {*OLD_NAMES.values()} & {*status}


def test_learner_ignores_a_new_setting() -> None:
    sent = SETTINGS.for_learners(epoch=1, layout="")
    newer = sent | {"tide": 1, "protocol": sent["protocol"] | {"swell": 2}}
    assert terms_from(newer) == terms_from(sent)


def keep(version: str) -> None:
    """Store a run and its export, made with this version."""
    folder = KEPT / version
    assert not folder.exists(), f"{folder} is there: a released version doesn't change"
    torch.manual_seed(0)
    socket.gethostname = lambda: "laptop"  # the log names the machine of its owner
    with serving(folder, SETTINGS, new=True) as service:
        merger = Merger(begun(service.address.port))
        for _ in range(13):
            merger.round()
        merger.client.leave()
    (folder / RUN).rename(folder / "state")
    text = run_file_text(RUN, 7420, "127.0.0.1", 2, 10**6)
    write_resolved(folder / "run.toml", parse(tomllib.loads(text)))
    with tempfile.TemporaryDirectory() as home:
        shutil.copy(export(version, Path(home)), folder)
    print(f"kept {folder}: format {FORMAT}, protocol {PROTOCOL}")


if __name__ == "__main__":
    keep(sys.argv[1])
