"""A run in a shared place: copies of an earlier run's folder, and a store that misbehaves."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from atoll.cli.watch import status_line
from atoll.common.observe.dashboard.past import load_history
from atoll.common.store import BucketFailed
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log import OtherRun
from atoll.common.store.log.identity import RUN_ID
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.writer import begin_run
from atoll.launcher.config.lookup import watcher_at
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.syncer import log_thread
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from cli.served import atoll, command, served
from syncer.client import RUN, SECRET, settings_of, until

EARLIER = "is from an earlier run"


def init(home: Path) -> RunFolder:
    words = ("--steps", 100, "--at", home / "shared")
    assert command("init", home / "reef", *words) == 0
    return RunFolder(home / "reef")


@pytest.mark.slow
def test_old_copy_of_a_folder_cannot_touch_the_new_run(tmp_path: Path) -> None:
    old = tmp_path / "laptop" / "reef"
    shutil.copytree(init(tmp_path).root, old)
    assert command("down", tmp_path / "reef", "--discard") == 0
    blobs = init(tmp_path).blobs()
    begin_run(blobs, "reef", {})
    before = blobs.names("")
    for words in (
        ("down", old, "--discard"),
        ("syncer", old, "--port", free_port()),
        ("syncer", old, "--port", free_port(), "--standby"),
        ("rollback", old, "--to", 1),
        ("move", old, tmp_path / "elsewhere"),
        ("export", old / "run.invite", "--out", tmp_path / "model"),
        ("watch", old, "--once"),
    ):
        done = atoll(*words)
        assert done.returncode == 2 and EARLIER in done.stderr, (words, done.stderr)
    assert blobs.names("") == before and read_run(blobs).end.number == 1


def test_syncer_that_was_frozen_does_not_write_into_the_new_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_thread, "FROZEN_S", 0.0)
    service = SyncerService(settings_of(), SyncerOptions(tmp_path, SECRET, new=True))
    service.start()
    try:
        FolderBlobs(tmp_path / RUN).create(RUN_ID, b"another")
        assert service.wait(60.0) and isinstance(service.error, OtherRun)
    finally:
        service.stop()


def test_damaged_secret_is_noticed_at_the_start(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = init(tmp_path)
    folder.secret.write_text(folder.secret.read_text().swapcase())
    assert command("syncer", folder.root, "--port", free_port()) == 2
    assert "keys/secret doesn't match" in capsys.readouterr().err


@pytest.fixture
def running(tmp_path: Path) -> Iterator[RunFolder]:
    folder = init(tmp_path)
    with served(folder.run_file, folder.root, "--port", str(free_port())):
        until(lambda: load_history(folder.blobs()).status, "the first status", 120.0)
        yield folder


@pytest.mark.slow
def test_watch_does_not_blame_the_syncer_for_the_store_or_the_clock(
    running: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    def line() -> str:
        return status_line(watcher_at(running.root).poll(), "reef", running.root)

    def down(*_: object) -> None:
        raise BucketFailed("s3://runs", OSError("status code: 503 Service Unavailable"))

    with monkeypatch.context() as patched:
        patched.setattr(FolderBlobs, "names", down)
        assert "503 Service Unavailable" in line() and "syncer" not in line()
    with monkeypatch.context() as patched:
        names, old = FolderBlobs.names, running.blobs().names("log")
        patched.setattr(
            FolderBlobs, "names", lambda *a, **k: [n for n in names(*a, **k) if n in old]
        )
        until(lambda: "doesn't list new files at once" in line(), "the cause")
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + 3600)
    until(lambda: "starting" in line(), "the status")
