"""Real syncer processes for tests."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import forked
from atoll.common.protocol.private import write_private
from atoll.syncer.settings import SyncerSettings
from syncer.client import SECRET, tables_of

DOOMED = Path(__file__).with_name("doomed.py")
SERVE = Path(__file__).with_name("serve.py")


class Process:
    def __init__(self, command: list[str]) -> None:
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115  # closed at the end of `running`
        self.popen = forked.python(command, None, self._errors)

    def ready(self) -> dict[str, Any]:
        assert self.popen.stdout is not None
        line = self.popen.stdout.readline()
        if not line:
            raise AssertionError(f"the syncer didn't start: {self.errors()}")
        ready: dict[str, Any] = json.loads(line)
        return ready

    def errors(self) -> str:
        """The whole output of a process that has ended."""
        self.code()
        return self.said()

    def said(self) -> str:
        """The output so far."""
        return os.pread(self._errors.fileno(), 1 << 20, 0).decode()

    def code(self) -> int:
        return self.popen.wait(timeout=30)

    def close(self) -> None:
        with self.popen, self._errors:
            self.popen.kill()


def files(root: Path, settings: SyncerSettings) -> list[str]:
    """Write settings and secret to files. Returns root, settings file and secret file."""
    root.mkdir(exist_ok=True)
    settings_file, secret_file = root / "settings.json", root / "secret"
    settings_file.write_text(json.dumps(tables_of(settings)))
    if not secret_file.exists():
        write_private(secret_file, SECRET.reveal().encode())
    return [str(root / "runs"), str(settings_file), str(secret_file)]


@contextmanager
def running(command: list[str]) -> Iterator[Process]:
    process = Process(command)
    try:
        yield process
    finally:
        process.close()


def syncer(root: Path, settings: SyncerSettings, *more: str) -> list[str]:
    store, settings_file, secret = files(root, settings)
    paths = ["--root", store, "--settings", settings_file, "--secret-file", secret]
    return [str(SERVE), *paths, *more]


def doomed(root: Path, settings: SyncerSettings, when: str, fsync: int, *more: str) -> list[str]:
    return [str(DOOMED), *files(root, settings), when, str(fsync), *more]
