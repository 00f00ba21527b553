"""Starts a child process, notices when it dies, and stops it.

A child's standard input is a pipe from this process, and the child stops when the pipe closes.
Even if this process is killed, no child outlives it. Each child has its own session, so Ctrl-C only
reaches this process, which then stops its children in the right order.

A child that ran for at least `HEALTHY_S` is restarted immediately. Otherwise the restart is
delayed, and the delay doubles with each consecutive early exit.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

from atoll.run.starter import Process, start

HEALTHY_S = 10.0
"""A process that ran for this long has started successfully."""
FIRST_PAUSE_S = 0.5
LONGEST_PAUSE_S = 30.0
WINDOW_S = 600.0
"""Only deaths within this window count towards the restart limit."""
USER_ERROR = 2
"""The exit status for mistakes that the user has to fix."""
FIRST_TRIES = 3
"""How many times in a row a process may fail if it has never started successfully."""


@dataclass(slots=True)
class Child:
    """A process that can be restarted if it dies."""

    name: str
    command: list[str]
    log: Path
    threads: int = 1
    starts: int = 0
    again_at_s: float = 0.0
    ended_well: bool = False
    status: int = 0
    """The last exit status. Negative for a signal."""
    process: Process | None = None
    _began_s: float = 0.0
    _quick_deaths: int = 0
    _was_healthy: bool = False
    _was_asked: bool = False
    _deaths_s: list[float] = field(default_factory=list, repr=False)

    def start(self, has_stdout: bool = False) -> None:
        """Start the process, with its output going to its log. With `has_stdout`, its standard
        output is a pipe that the caller can read instead.
        """
        assert not self.is_running
        self.log.parent.mkdir(parents=True, exist_ok=True)
        environment = dict(os.environ, OMP_NUM_THREADS=str(self.threads), PYTHONUNBUFFERED="1")
        with self.log.open("ab") as log:  # the process gets its own copy of the descriptor
            self.process = start(self.command, environment, None if has_stdout else log, log)
        self._began_s, self._was_asked = time.monotonic(), False
        self.starts += 1

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        """The process ID; 0 if it isn't running."""
        return self.process.pid if self.process is not None else 0

    def died(self) -> int | None:
        """The exit status if the process has ended since the last call, otherwise None."""
        status = None if self.process is None else self.process.poll()
        if status is None:
            return None
        self.status = status
        self._close()
        self.ended_well = self.status == 0
        now_s = time.monotonic()
        if now_s - self._began_s >= HEALTHY_S:
            self._quick_deaths, self._was_healthy, pause_s = 0, True, 0.0
        else:
            pause_s = min(LONGEST_PAUSE_S, FIRST_PAUSE_S * 2.0 ** min(10, self._quick_deaths))
            self._quick_deaths += 1
        self._deaths_s = [each for each in self._deaths_s if each > now_s - WINDOW_S] + [now_s]
        self.again_at_s = now_s + pause_s
        return self.status

    def why_give_up(self, max_deaths: int) -> str:
        """The reason not to restart the process, or empty if it should be restarted."""
        num_deaths, last_error = len(self._deaths_s), self.last_error()
        if self.status == USER_ERROR and self.starts == 1:
            return f"{self.name} can't run: {last_error} (see {self.log})"
        has_failed = self.status > 0 and not self._was_healthy
        if has_failed and self._quick_deaths >= FIRST_TRIES:
            return (
                f"{self.name} failed {self._quick_deaths} times within {HEALTHY_S:.0f} s of "
                f"starting: {last_error} (see {self.log})"
            )
        if num_deaths > max_deaths or self._quick_deaths > max_deaths:
            return (
                f"{self.name} died {max(num_deaths, self._quick_deaths)} times within "
                f"{WINDOW_S / 60:.0f} minutes, but only {max_deaths} restarts are allowed: "
                f"{last_error} (see {self.log})"
            )
        return ""

    def kill(self) -> None:
        """Send SIGKILL, as if its machine had failed."""
        if self.process is not None and self.is_running:
            self.process.send_signal(signal.SIGKILL)

    def ask_to_stop(self) -> None:
        """Send SIGTERM, at most once: a second signal makes a learner drop its unsent work."""
        if self.process is not None and self.is_running and not self._was_asked:
            self._was_asked = True
            self.process.terminate()

    def stop(self, limit_s: float) -> None:
        """Ask the process to stop, and kill it if it is still running after `limit_s`."""
        if self.process is None:
            return
        if self.is_running:
            self.ask_to_stop()
            try:
                self.process.wait(limit_s)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        self._close()

    def _close(self) -> None:
        assert self.process is not None
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                pipe.close()
        self.process = None

    def last_error(self) -> str:
        """Atoll's error message and fix at the end of the log, or else the log's last line."""
        try:
            lines = self.log.read_text(errors="replace").strip().splitlines()
        except OSError:
            return ""
        for tail in (lines[-1:], lines[-2:], lines[-3:]):
            if (message := " ".join(tail)).startswith("atoll: "):
                return message.removeprefix("atoll: ")
        return lines[-1] if lines else ""
