"""Runs `atoll` as a process, or a syncer for the duration of a `with` block."""

from __future__ import annotations

import json
import select
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import forked
from atoll.cli import main
from atoll.common.protocol.addresses import Address, parse_address
from atoll.launcher.config.run_file import read_run_file
from atoll.launcher.config.run_folder import RunFolder
from atoll.syncer.settings import SyncerSettings

LIMIT_S = 120.0


def atoll(*arguments: object) -> subprocess.CompletedProcess[str]:
    """Run a command in another process."""
    return forked.run(["-m", "atoll", *map(str, arguments)], LIMIT_S)


def command(*arguments: object) -> int:
    """Run a command in this process. Returns its exit code."""
    try:
        return main([*map(str, arguments)])
    except SystemExit as end:
        return end.code if isinstance(end.code, int) else 1


def prepare(run_file: Path, folder: RunFolder) -> None:
    """Make the folder for a run file, as `atoll init` does, for learners on this machine."""
    run = read_run_file(run_file)
    service = run.service
    standby = [parse_address(service.standby)] if service.standby else []
    folder.create_keys(run.name, [Address("127.0.0.1", service.port), *standby], has_tls=False)


def begun(folder: RunFolder, run: SyncerSettings) -> SyncerSettings:
    """Make the folder for a run as its first syncer leaves it."""
    folder.create_keys(run.name, [Address("127.0.0.1", 1)], has_tls=False)
    folder.save_settings(run)
    return run


@contextmanager
def served(run_file: Path, folder: Path, *options: str) -> Iterator[dict[str, object]]:
    """Run `atoll syncer`, and kill it at the end. Yields its first line of output.

    Makes the folder if it doesn't exist.
    """
    if not folder.exists():
        prepare(run_file, RunFolder(folder))
    command = ["-m", "atoll", "syncer", str(run_file), "--dir", str(folder), "--json", *options]
    log = folder.parent / "syncer.log"
    with log.open("ab") as errors, forked.python(command, None, errors) as process:
        assert process.stdout is not None
        try:
            ready, _, _ = select.select([process.stdout], [], [], LIMIT_S)
            line = process.stdout.readline() if ready else b""
            assert line, log.read_text()
            yield json.loads(line)
        finally:
            process.kill()
