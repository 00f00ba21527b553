"""A node's supervisor: runs a command until the run is over, restarts it, and says why it ended.

The command is a site's (`site_program.py`) or the syncer (`syncer_program.py`).
`restarts.py` has the rule.

    exit code   meaning                                    what a scheduler should do
    0           the run or this site's work is over        nothing
    2           a mistake that a restart won't cure,       tell somebody
                or the run is suspended
    75          it was told to stop, and has left          start it again later
    1           it keeps failing, but may work later       start it again, perhaps elsewhere

`endings.py` decides which of these it is.
"""

from __future__ import annotations

import fcntl
import logging
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import psutil

from atoll.common.protocol import site
from atoll.core.settings import LEAVE_S
from atoll.launcher.node.activity import OutputWatch, family_of
from atoll.launcher.node.endings import STOPPED, Attempt, ExitReason, after_failure
from atoll.launcher.node.restarts import FailedStart, Restarts
from atoll.launcher.node.state import BestCheckpoint, StateFile

REMIND_S = 45.0
"""When to say that the command hasn't joined yet. The interval then doubles."""
EXIT_S = 3.0
"""How long the command's processes get to exit, once no learner is left among them."""
STALLED_S = 10.0
"""How long a command that the run has stopped gets to exit by itself."""
POLL_S = 0.1
WARNINGS_S, MOST_WARNINGS = 2.0, 20
"""How often to look for new warnings while the command trains, and how many to pass on."""
IDLE_S, ACTIVITY_S = 600.0, 10.0
"""After how long without any output a command counts as idle, and how often to check that."""
STARTING_AGAIN = "starting it again"

log = logging.getLogger("atoll.run")


@dataclass(frozen=True, slots=True)
class CommandLine:
    """What to start."""

    words: Sequence[str]
    env: dict[str, str] = field(default_factory=dict)
    leave_s: float = LEAVE_S
    """How long it gets to stop in order, unless its learners say that they need longer."""
    start_s: float = 0.0
    """How long it may take to begin joining the run; 0 means no limit."""
    keeps_stdout: bool = False
    """Whether its output goes to standard error instead."""


class Program(Protocol):
    """What differs between a site and the syncer."""

    def command(self) -> CommandLine | ExitReason:
        """What to start next, or why there is nothing left to do."""

    def why_not_joining(self, attempt: Attempt) -> str:
        """Why none of its processes has tried to join the run."""

    def joined(self) -> None:
        """It has joined the run."""

    def ended(self, attempt: Attempt) -> ExitReason | FailedStart:
        """Its processes are gone. Returns why the job is over, or how this start has failed."""


class Supervisor:
    """Call `run` in the main thread."""

    def __init__(self, program: Program, restarts: Restarts, report: StateFile) -> None:
        self._program, self._restarts, self._report = program, restarts, report
        self._told_at_s: float | None = None
        """When it was told to stop."""
        self._is_hurried = False

    def run(self) -> ExitReason:
        """Run the job until it is over, is stopped, or is given up."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                signal.signal(number, self._on_signal)
        while not self._is_stopping:
            command = self._program.command()
            if isinstance(command, ExitReason):
                return command
            attempt = self._attempt(command)
            self._report.update(finished_steps=attempt.finished_steps)
            end = self._program.ended(attempt)
            reason = self._after_failure(end) if isinstance(end, FailedStart) else end
            if reason:
                return reason
        return STOPPED

    @property
    def _is_stopping(self) -> bool:
        return self._told_at_s is not None

    def _on_signal(self, number: int, _: object) -> None:
        """Schedulers repeat SIGTERM, so only a second Ctrl-C cuts leaving short."""
        if self._told_at_s is None:
            self._told_at_s = time.monotonic()
        elif number == signal.SIGINT:
            self._is_hurried = True

    def _after_failure(self, failure: FailedStart) -> ExitReason | None:
        """Give up, or wait until the next start is due."""
        restarts = self._restarts
        if reason := after_failure(restarts, failure, time.monotonic()):
            return reason
        log.warning("%s; %s in %g s", failure.why, STARTING_AGAIN, restarts.pause_s)
        num_crashes = self._report.state.num_crashes + int(failure.has_crashed)
        self._report.update(stage="restarting", why=failure.why, num_crashes=num_crashes)
        until_s = time.monotonic() + restarts.pause_s
        while not self._is_stopping and time.monotonic() < until_s:
            time.sleep(POLL_S)
        return None

    def _attempt(self, command: CommandLine) -> Attempt:
        """Run the command once. None of its processes outlives this call for long."""
        attempt = Attempt()
        self._report.update(stage="starting", is_writing=True)
        with tempfile.NamedTemporaryFile(prefix="atoll-run-") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            events = Path(file.name)
            # In a session of its own, so that Ctrl-C doesn't end a launcher before its learner.
            process = subprocess.Popen(
                command.words,
                env=command.env | {site.EVENTS: str(events), site.LEAVE_S: str(command.leave_s)},
                stdout=sys.stderr if command.keeps_stdout else None,
                start_new_session=True,
            )
            try:
                self._watch(process, events, attempt, command.start_s)
                fcntl.flock(file, fcntl.LOCK_UN)  # tells the learners to leave
                while self._may_still_leave(max(command.leave_s, attempt.needed_s)):
                    attempt.events, attempt.exit_code = site.events_in(events), process.poll()
                    is_saving = attempt.has_seen_end and attempt.exit_code is None
                    if not attempt.has_learner and not is_saving:
                        break
                    time.sleep(POLL_S)
            finally:
                _end(process)
            self._read(events, attempt)
        attempt.is_stopped = self._is_stopping
        return attempt

    def _may_still_leave(self, leave_s: float) -> bool:
        if self._told_at_s is None or self._is_hurried:
            return False
        return time.monotonic() < self._told_at_s + leave_s

    def _read(self, events: Path, attempt: Attempt) -> None:
        attempt.events = site.events_in(events)
        new = [event.text for event in attempt.events if event.kind == "warning"]
        warnings = tuple(dict.fromkeys([*self._report.state.warnings, *new]))
        self._report.update(warnings=warnings[:MOST_WARNINGS], has_learner=attempt.has_learner)
        for event in [event for event in attempt.events if event.kind == "best"][-1:]:
            score, _, path = event.text.partition(" ")
            self._report.update(best=BestCheckpoint(float(score), path))
        if attempt.has("stepped"):
            self._report.update(has_stepped=True)

    def _watch(
        self, process: subprocess.Popen[bytes], events: Path, attempt: Attempt, start_s: float
    ) -> None:
        """Wait until the command exits, has to be stopped, hangs, or takes too long to begin."""
        began_s, remind_s, stalled_s = time.monotonic(), REMIND_S, math.inf
        joined_s, read_s = None, 0.0
        output = OutputWatch(process.pid, began_s)
        while not self._is_stopping and process.poll() is None:
            time.sleep(POLL_S)
            took_s = time.monotonic() - began_s
            if joined_s is None or took_s > read_s + WARNINGS_S:
                self._read(events, attempt)
                read_s = took_s
                if attempt.is_dismissed:
                    stalled_s = min(stalled_s, took_s)
            if took_s > stalled_s + STALLED_S:
                return
            if time.monotonic() > output.checked_s + ACTIVITY_S:
                self._report.update(is_writing=output.idle_s(time.monotonic()) < IDLE_S)
            if joined_s is not None:
                attempt.worked_s = time.monotonic() - joined_s
            elif attempt.has("joined"):
                joined_s = time.monotonic()
                self._report.update(stage="running")
                self._program.joined()
            elif attempt.has("joining"):
                continue  # the learner says what it is waiting for, and has its own limit
            elif 0 < start_s < took_s:
                return
            elif took_s > remind_s:
                remind_s *= 2
                text = "the command hasn't joined the run after %.0f s: %s"
                log.info(text, took_s, self._program.why_not_joining(attempt))
        attempt.exit_code = process.poll()


def _end(process: subprocess.Popen[bytes]) -> None:
    """End what is left of the command's processes."""
    family = family_of(process.pid) if process.returncode is None else []
    with suppress(ProcessLookupError, PermissionError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGTERM)  # launchers pass this on to their own groups
        process.wait(EXIT_S)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    for member in family:  # a launcher's workers may hang, in groups of their own
        with suppress(psutil.Error):
            member.kill()
    process.wait()
