"""Starts Python once for all tests. Importing torch takes seconds, in every process and restart.

On Linux, every Python process that a test starts, however indirectly, becomes a fork of a server
that has imported torch and Atoll. That includes the processes under `atoll up`. They find it
through their environment, so a test that needs a real start uses `cold`.

A fork has another process ID than the one that was started, and no parent that a test knows. That
only matters for SIGSTOP, which needs `fork_of`.
"""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ADDRESS = "WARM_PYTHON"


@contextmanager
def server(*modules: str) -> Iterator[dict[str, str]]:
    """Run a server with these modules. Yields the variables that lead a process to it, if
    `python_path` is used too. Fails if one of its forks outlives the block.
    """
    if sys.platform != "linux":
        yield {}
        return
    address = f"{secrets.token_hex(8)}{sys.prefix[-60:]}"  # another Python mustn't use it
    command = [sys.executable, "-u", str(HERE / "server.py"), address, *modules]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    # In a session of its own, so that after Ctrl-C the tests' processes can still end in order.
    with subprocess.Popen(command, **pipes, start_new_session=True) as process:
        assert process.stdout.readline() == "listening\n"
        yield {ADDRESS: address}
        left = process.communicate("end")[0]  # a test may have copied our end of the pipe
        assert not left, f"these processes were left running:\n{left}"


def python_path(*more: object) -> str:
    """A PYTHONPATH with the hook that leads to the server, these folders, and our own code."""
    tests = HERE.parent
    return os.pathsep.join(map(str, (HERE / "hook", *more, tests.parent / "src", tests)))


def cold(environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """An environment in which Python starts as it does for a user."""
    return {**environment, ADDRESS: ""}


def fork_of(pid: int) -> int:
    """The process that does the work of the one that was started."""
    name = Path(f"/proc/{pid}/comm").read_text() if sys.platform == "linux" else ""
    return int(name.removeprefix("warm:")) if name.startswith("warm:") else pid
