"""Programs that are forked from a process with everything imported."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import starter
from starter import Process

LIMIT_S = 60.0
PROGRAM = """
import atexit, json, os, random, sys, threading, time
atexit.register(lambda: print("and its exit functions", flush=True))
threading.Thread(target=lambda: (time.sleep(0.1), print("its threads", flush=True))).start()
told = {"arguments": sys.argv[1:], "asked": os.environ["ASKED"]}
told["session"] = os.getsid(0) == os.getpid()
print(json.dumps({**told, "drawn": random.random(), "heard": sys.stdin.readline()}), flush=True)
sys.exit(int(sys.argv[1]))
"""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere nothing is forked")


def start(folder: Path, program: str, *arguments: str) -> Process:
    script = folder / "program.py"
    script.write_text(program)
    with (folder / "log").open("ab") as log:
        command = [sys.executable, str(script), *arguments]
        return starter.start(command, {**os.environ, "ASKED": "here"}, None, log)


def close(process: Process) -> None:
    for pipe in (process.stdin, process.stdout):
        assert pipe is not None
        pipe.close()


def test_forked_program_works_like_a_new_one(tmp_path: Path) -> None:
    drawn = set()
    for code in (0, 3):
        process = start(tmp_path, PROGRAM, str(code), "b")
        assert process.stdin is not None and process.stdout is not None
        process.stdin.write(b"a word\n")
        told, *rest = process.stdout.read().decode().splitlines()
        assert process.wait(LIMIT_S) == code
        said = json.loads(told)
        assert said["arguments"] == [str(code), "b"] and said["asked"] == "here"
        assert said["session"] and said["heard"] == "a word\n"
        assert rest == ["its threads", "and its exit functions"]
        drawn.add(said["drawn"])
        close(process)
    assert len(drawn) == 2, "random numbers are its own"


def test_forked_program_reports_its_exit_status(tmp_path: Path) -> None:
    process = start(tmp_path, "import time; print(1, flush=True); time.sleep(100)")
    assert process.stdout is not None and process.stdout.readline() == b"1\n"
    assert process.poll() is None
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(0.05)
    process.terminate()
    assert process.wait(LIMIT_S) == -signal.SIGTERM
    close(process)
    process = start(tmp_path, "raise ValueError('what is wrong')")
    assert process.wait(LIMIT_S) == 1
    assert "ValueError: what is wrong" in (tmp_path / "log").read_text()
    close(process)


@pytest.mark.slow
def test_dead_fork_server_is_replaced(tmp_path: Path) -> None:
    """The programs that it had started count as ended, and end because their pipe closes."""
    program = "import os; print(os.getppid(), flush=True); input()"
    process = start(tmp_path, program)
    assert process.stdout is not None
    os.kill(int(process.stdout.readline()), signal.SIGKILL)
    assert process.wait(LIMIT_S) == 255
    again = start(tmp_path, "print('again')")
    assert again.wait(LIMIT_S) == 0
    close(process)
    close(again)
