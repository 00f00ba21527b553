"""Compiles the fused kernels into numba's on-disk cache, unless they are already there.

`fastest.py` runs this as a child process, so that compiling doesn't slow down training.
"""

from __future__ import annotations

import fcntl
import importlib
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from atoll.threads import exit_on_crash, new_thread

LIMIT_S = 600
"""The time limit for compiling, which normally takes about 20 s."""


def main() -> None:
    """Compile, or exit as soon as the parent is gone."""
    new_thread("parent", _exit_with_parent, on_crash=exit_on_crash).start()
    with Path(__file__).open("rb") as this_file:
        # All of a machine's processes get here at once. The lock lets one compile, and the others
        # then find the result in the cache.
        with suppress(OSError):
            fcntl.flock(this_file, fcntl.LOCK_EX)
        signal.alarm(LIMIT_S)  # its default action ends the process
        importlib.import_module("atoll.tensors.fused_loops")


def _exit_with_parent() -> None:
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


if __name__ == "__main__":
    main()
