"""A version reads the runs of the previous minor version, and refuses older runs unchanged.

`kept/` has a small run of each release that is still read, with its run file and its export. Of
the newest release that is refused, it has what a command reads before it refuses.
If a version has to break compatibility, raise FORMAT or PROTOCOL, and say so in the changelog. A
new release adds its folder:

    PYTHONPATH=src:tests python tests/upgrades/test_upgrades.py 0.6.0
"""

from __future__ import annotations

import json
import shutil
import socket
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from atoll.cli.summary import json_summary
from atoll.common.observe.dashboard.past import load_history
from atoll.common.observe.status import load_status
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.constants import PROTOCOL
from atoll.common.protocol.file_format import FORMAT, Formatted
from atoll.common.protocol.invite import invite_to, write_invite
from atoll.common.protocol.private import write_private
from atoll.common.store.log import OtherVersion
from atoll.common.store.log.entries import entry_name, seal
from atoll.common.store.log.reader import blobs_of
from atoll.common.watcher import Poll
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_file import parse, read_run_file, write_resolved
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.template import run_file_text
from atoll.learner.run_terms import terms_from
from cli.served import command
from syncer.client import RUN, SECRET, Merger, begun, serving, settings_of

KEPT = Path(__file__).with_name("kept")
REFUSED = "0.5.0"
VERSIONS = sorted(each.name for each in KEPT.iterdir() if each.name != REFUSED)
EXPORT_IT = "export the run with Atoll 0.6"
SETTINGS = settings_of(snapshot_every_merges=4)


def folder_of(version: str, home: Path) -> Path:
    """Make a run's folder of a kept run."""
    folder = home / RUN
    shutil.copytree(KEPT / version / "state", folder / "state" / RUN)
    shutil.copy(KEPT / version / "run.toml", folder)
    no_syncer = Address("127.0.0.1", free_port())
    write_invite(folder / "run.invite", invite_to(RUN, (no_syncer,), "", SECRET))
    return folder


def contents(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


def export(version: str, home: Path) -> Path:
    """Export a kept run. Returns the file with the weights."""
    folder = folder_of(version, home)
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
def test_syncer_leaves_a_run_of_an_older_version_unchanged(tmp_path: Path, version: str) -> None:
    shutil.copytree(KEPT / version / "state", tmp_path / RUN)
    before = contents(tmp_path)
    with pytest.raises(OtherVersion, match="export the run"), serving(tmp_path, SETTINGS):
        pass
    assert contents(tmp_path) == before


@pytest.mark.parametrize("is_continued", [False, True])
@pytest.mark.parametrize(
    "words",
    [
        "syncer FOLDER",
        "up FOLDER",
        "export FOLDER --out model",
        "export FOLDER --list",
        "watch FOLDER --once",
        "rollback FOLDER --to 21",
        "move FOLDER elsewhere",
        "down FOLDER",
        "down FOLDER --discard",
        "down FOLDER --only-stop",
    ],
)
def test_commands_refuse_a_run_of_0_5_and_change_nothing(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    words: str,
    is_continued: bool,
) -> None:
    """If 0.6 has continued the run, only the first entry may be left in the old format."""
    monkeypatch.chdir(tmp_path)
    folder = RunFolder(folder_of("0.6.0" if is_continued else REFUSED, tmp_path))
    site = '[[site]]\nname = "a"\non = "here"\ncommand = "true"\n' if "up" in words else ""
    folder.run_file.write_text(folder.resolved.read_text() + site)
    folder.secret.parent.mkdir()
    write_private(folder.secret, SECRET.reveal().encode())
    shutil.copy(KEPT / REFUSED / "state" / entry_name(1), folder.state / RUN / entry_name(1))
    if not is_continued:
        folder.invite.write_text(json.dumps(json.loads(folder.invite.read_text()) | {"format": 13}))
    before = contents(tmp_path)
    assert command(*words.replace("FOLDER", RUN).split()) != 0
    assert EXPORT_IT in " ".join(capsys.readouterr().err.split())
    assert contents(tmp_path) == before


@pytest.mark.parametrize("trace", ["format", "first entry", "isotropic"])
def test_syncer_refuses_any_trace_of_0_5_before_it_writes(tmp_path: Path, trace: str) -> None:
    """The last is in a run that 0.6 has continued, and that has lost its first entry."""
    store = tmp_path / RUN
    shutil.copytree(KEPT / (REFUSED if trace == "format" else "0.6.0") / "state", store)
    (store / entry_name(1)).unlink()
    newest = max((store / "snap").iterdir())
    snapshot = json.loads(newest.read_text().splitlines()[1])
    if trace == "first entry":
        shutil.copy(KEPT / REFUSED / "state" / entry_name(1), store / entry_name(1))
    elif trace == "isotropic":
        snapshot["merging"]["settings"]["rule"] = trace
        newest.write_bytes(seal(snapshot)[1])
    before = contents(tmp_path)
    with pytest.raises(OtherVersion, match=EXPORT_IT), serving(tmp_path, SETTINGS):
        pass
    assert contents(tmp_path) == before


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


@pytest.mark.parametrize("version", VERSIONS)
def test_last_status_of_an_older_version_can_be_shown(tmp_path: Path, version: str) -> None:
    shutil.copytree(KEPT / version / "state", tmp_path / RUN)
    blobs = blobs_of(tmp_path, RUN)
    for status in (load_status(blobs), load_history(blobs).status):
        assert json_summary(Poll(status, "no syncer"), RUN)["state"] == "unknown"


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
