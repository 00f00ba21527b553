"""Finds the exception of a command that has just crashed, so that `atoll watch` can show it."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from atoll.launcher.node.supervisor import STARTING_AGAIN

TAIL_BYTES, LONGEST = 1 << 16, 300
_ERROR = re.compile(r"(?!ChildFailed|CalledProcess)\b\w+(Error|Exception)\b(: .*|$)")
"""torchrun and accelerate print an exception of their own after that of the script."""


def last_printed_error() -> str:
    """The last exception in this process's output. Empty unless that goes to a file, on Linux."""
    log_file = Path("/proc/self/fd/2")
    with suppress(OSError):
        if log_file.is_file():
            with log_file.open("rb") as file:
                file.seek(max(0, log_file.stat().st_size - TAIL_BYTES))
                return last_error_in(file.read().decode(errors="replace"))
    return ""


def last_error_in(log: str) -> str:
    """The last exception since the command's last start; empty if there is none."""
    lines = log.rpartition(STARTING_AGAIN)[2].splitlines()
    found = [match[0] for match in map(_ERROR.search, lines) if match]
    return found[-1][:LONGEST] if found else ""
