"""A fork of the warm server must behave like the process that was asked for."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import warm

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a warm server")
WAITS = "import sys; print('ready', flush=True); sys.stdin.read()"
SLEEPS = "import time\nprint('ready', flush=True)\nwhile True: time.sleep(0.05)"
"""Python only handles a signal that comes just before a blocking call when that call returns."""


def start(code: str, environment: Mapping[str, str] = os.environ) -> subprocess.Popen[str]:
    pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-c", code, "a word"]
    return subprocess.Popen(command, env=environment, cwd=Path(__file__).parent, text=True, **pipes)


@pytest.mark.parametrize(
    "code",
    [
        "import os, sys; print(sys.argv, os.getcwd(), os.environ['SOME'], input(), __name__)",
        "raise SystemExit(3)",
        "raise SystemExit('why')",
        "1 / 0",
        "import atexit; atexit.register(print, 'last')",
        "import threading; threading.Timer(0.01, print, ['late']).start()",
        "import os; os.kill(os.getpid(), 15)",
    ],
)
def test_fork_ends_like_a_new_python(code: str) -> None:
    ends = []
    for environment in (os.environ, warm.cold()):
        process = start(code, {**environment, "SOME": "value"})
        ends.append((process.communicate("a line\n"), process.returncode))
    assert ends[0] == ends[1]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_signal_ends_the_fork(number: int) -> None:
    with start(SLEEPS) as process:
        assert process.stdout.readline() == "ready\n"
        assert warm.fork_of(process.pid) != process.pid
        process.send_signal(number)
        assert process.stdout.read() == ""  # only the fork has the pipe's other end
        assert process.wait() == -number


@pytest.mark.slow
def test_process_that_is_left_running_is_named_and_ended() -> None:
    with pytest.raises(AssertionError, match="left running"), warm.server() as variables:  # noqa: PT012
        process = start(WAITS, {**os.environ, **variables})
        process.stdout.readline()
    with process:
        assert process.wait() == -signal.SIGKILL
