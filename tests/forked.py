"""Starts Python programs for tests quickly, by forking a process that is already running."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO

from starter import Process, start

TESTS = Path(__file__).resolve().parent
PATH = f"{TESTS.parent / 'src'}{os.pathsep}{TESTS}"


def python(
    arguments: Sequence[str],
    stdout: IO[bytes] | None,
    stderr: IO[bytes],
    more: Mapping[str, str] | None = None,
) -> Process:
    """Start `python ARGUMENTS` with the source of this repository. Without `stdout`, use a pipe."""
    environment = {**os.environ, "PYTHONPATH": PATH, "OMP_NUM_THREADS": "1", **(more or {})}
    return start([sys.executable, *arguments], environment, stdout, stderr)


def run(arguments: Sequence[str], limit_s: float) -> subprocess.CompletedProcess[str]:
    """Run `python ARGUMENTS`, and return its output."""
    with (
        tempfile.TemporaryFile() as stdout,
        tempfile.TemporaryFile() as stderr,
        python(arguments, stdout, stderr) as process,
    ):
        assert process.stdin is not None
        process.stdin.close()
        try:
            code = process.wait(limit_s)
        finally:
            process.kill()
        output = [(each.seek(0), each.read().decode())[1] for each in (stdout, stderr)]
    return subprocess.CompletedProcess([*arguments], code, *output)
