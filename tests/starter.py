"""Starts Python programs for tests quickly, by forking a process that has imported everything.

Importing torch takes two seconds or more, in every process and after every restart. The fork server
of `multiprocessing` imports it only once. The server doesn't initialize a GPU or open connections,
so a fork behaves like a new process. The server exits with the process that started it. On systems
other than Linux, programs start in the usual way.
"""

from __future__ import annotations

import atexit
import multiprocessing
import os
import random
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.connection import wait as wait_for
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from typing import IO, Self

TESTS = Path(__file__).resolve().parent
TRIES = 100
PAUSE_S = 0.05
NAME_BYTES = 15
"""How much of a process's name Linux shows."""

_lock = threading.Lock()
"""Guards exit statuses. Each can be read only once, and multiprocessing's `Process.start` also
polls the processes that were started earlier.
"""


class Forked:
    """A program in a forked process. Used like `subprocess.Popen`."""

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        stdout: IO[bytes] | None,
        stderr: IO[bytes],
    ):
        stdin, to_stdin = os.pipe()
        from_stdout, out = (-1, os.dup(stdout.fileno())) if stdout is not None else os.pipe()
        self.stdin: IO[bytes] = os.fdopen(to_stdin, "wb", 0)
        self.stdout = None if stdout is not None else os.fdopen(from_stdout, "rb")
        # At exit, multiprocessing waits for its children. Closing the pipe tells them to stop.
        atexit.register(self.stdin.close)
        files = [Connection(fd) for fd in (stdin, out, os.dup(stderr.fileno()))]
        program = ([*arguments], dict(environment), str(Path.cwd()), files)
        with _lock:
            self._process = _fork(_context(), program)
        for each in files:
            each.close()

    @property
    def pid(self) -> int:
        """The process ID."""
        return self._process.pid or 0

    def poll(self) -> int | None:
        """The exit status; None while it is running."""
        with _lock:
            return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit. On timeout, raises `subprocess.TimeoutExpired`."""
        wait_for([self._process.sentinel], timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for pipe in (self.stdin, self.stdout):
            if pipe is not None:
                pipe.close()
        self.wait()


def _context() -> ForkServerContext:
    context = multiprocessing.get_context("forkserver")
    # The server of Python 3.11 ignores `sys.path`, and skips a module that it can't find.
    if str(TESTS) not in os.environ.get("PYTHONPATH", ""):
        os.environ["PYTHONPATH"] = os.pathsep.join(
            filter(None, [os.getenv("PYTHONPATH"), str(TESTS)])
        )
    context.set_forkserver_preload(["preloaded"])
    return context


def _fork(context: ForkServerContext, program: tuple[object, ...]) -> ForkServerProcess:
    """Fork a process. If the fork server was killed, retry until it has restarted."""
    for _ in range(TRIES):
        process = context.Process(target=_run_in_fork, args=program)
        with suppress(ConnectionError):
            process.start()
            return process
        time.sleep(PAUSE_S)
    raise RuntimeError("can't start a process: is this machine out of memory?")


Process = Forked | subprocess.Popen[bytes]


def start(
    command: Sequence[str],
    environment: Mapping[str, str],
    stdout: IO[bytes] | None,
    stderr: IO[bytes],
) -> Process:
    """Run a command in its own session. Its standard input is a pipe. If `stdout` is None, its
    standard output is a pipe too.

    Only Python programs are forked, and only on Linux.
    """
    is_program = command[0] == sys.executable and command[1] != "-c"
    if is_program and sys.platform == "linux":
        return Forked(command[1:], environment, stdout, stderr)
    return subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE if stdout is None else stdout,
        stderr=stderr,
        env=environment,
        start_new_session=True,
    )


def _run_in_fork(
    arguments: list[str], environment: dict[str, str], folder: str, files: list[Connection]
) -> None:
    """In the fork: set up everything as in a new interpreter, and run the program."""
    import torch

    os.setsid()
    for place, each in enumerate(files):
        os.dup2(each.fileno(), place)
        each.close()
    sys.stdin = open(0, closefd=False)  # noqa: SIM115  # multiprocessing has closed the old one
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(write_through=True)  # type: ignore[union-attr]
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    random.seed()
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", "0")) or os.cpu_count() or 1)
    how, *rest = arguments
    name = rest[0] if how == "-m" else Path(how).stem
    Path("/proc/self/comm").write_text(name[-NAME_BYTES:], encoding="utf-8")
    try:
        if how == "-m":
            sys.argv = rest
            runpy.run_module(name, run_name="__main__", alter_sys=True)
        else:
            sys.argv = arguments
            sys.path.insert(0, str(Path(how).parent))
            runpy.run_path(how, run_name="__main__")
    finally:  # shut down as a normal interpreter does: join threads, then run atexit handlers
        threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
