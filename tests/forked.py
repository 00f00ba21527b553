"""Starts Python programs for tests. They are forks of a warm server (`warm/`)."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import IO

Process = subprocess.Popen[bytes]


def python(
    arguments: Sequence[str],
    stdout: IO[bytes] | None,
    stderr: IO[bytes],
    more: Mapping[str, str] | None = None,
) -> Process:
    """Start `python ARGUMENTS` in a session of its own. Without `stdout`, use a pipe."""
    return subprocess.Popen(
        [sys.executable, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE if stdout is None else stdout,
        stderr=stderr,
        env={**os.environ, **(more or {})},
        start_new_session=True,
    )


def run(arguments: Sequence[str], limit_s: float) -> subprocess.CompletedProcess[str]:
    """Run `python ARGUMENTS`, and return its output."""
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, input="", capture_output=True, text=True, timeout=limit_s, check=False
    )
