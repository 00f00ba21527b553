"""A node's supervisor: runs a command until the run is over, restarts it, and says why it ended.

The command is a site's training command (`site_program.py`) or the syncer (`syncer_program.py`).
Its processes report to the supervisor through an *events file*. The supervisor holds a lock on that
file, and releases the lock to tell them to leave the run (`common/protocol/site.py`).

    exit code   meaning                                    what a scheduler should do
    0           the run or this site's work is over        nothing
    2           a mistake that a restart won't fix,        tell somebody
                or the run is suspended
    75          it was told to stop, and has left          start it again later
    1           it keeps failing, but may work later       start it again, perhaps elsewhere

An *attempt* is one start of the command. A *learner* is a training process that has joined the run.
`endings.py` chooses the exit code, and `restarts.py` has the rule for restarts.

A learner reports the events "joining", "joined", "stepped" and "left", in that order. Each attempt
has three steps: `_watch` until the command exits or has to end, `_wait_until_left` if a signal has
asked for a stop, and `_kill_remaining`.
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
from atoll.launcher.node.attempt import Attempt
from atoll.launcher.node.endings import STOPPED, ExitReason, after_failure
from atoll.launcher.node.restarts import FailedStart, Restarts
from atoll.launcher.node.state import BestCheckpoint, StateFile

REMIND_S = 45.0
"""When to log that the command hasn't joined the run yet. The interval then doubles."""
KILL_AFTER_S = 3.0
"""How long the command's remaining processes get between SIGTERM and SIGKILL."""
DISMISSED_S = 10.0
"""How long a command gets to exit by itself after the run has told it to stop."""
POLL_S = 0.1
READ_EVENTS_S = 2.0
"""How often to read the events file once the command has joined the run."""
MAX_WARNINGS = 20
"""The most warnings from the command that are passed on to `atoll up`."""
IDLE_S = 600.0
"""After how long without any output a command counts as idle."""
ACTIVITY_S = 10.0
"""How often to check whether the command is idle."""
STARTING_AGAIN = "starting it again"
"""Words in the message before a restart, which `log_excerpts.py` looks for in the log."""

log = logging.getLogger("atoll.run")


@dataclass(frozen=True, slots=True)
class CommandLine:
    """A command to start, with its environment and time limits."""

    words: Sequence[str]
    env: dict[str, str] = field(default_factory=dict)
    leave_s: float = LEAVE_S
    """How long the command gets after a stop signal, unless its learners ask for more time."""
    start_s: float = 0.0
    """How long the command may take to begin joining the run; 0 means no limit."""
    keeps_stdout: bool = False
    """Whether the caller needs standard output for itself. The command then prints to stderr."""


class Program(Protocol):
    """The part of supervising that differs between a site and the syncer."""

    def command(self) -> CommandLine | ExitReason:
        """What to start next, or why there is nothing left to do."""

    def why_not_joining(self, attempt: Attempt) -> str:
        """The likely reason, for the user, why the command hasn't tried to join the run."""

    def joined(self) -> None:
        """Called once in each attempt, when the command has joined the run."""

    def ended(self, attempt: Attempt) -> ExitReason | FailedStart:
        """Called when the command's processes are gone.

        Returns why the supervisor exits, or a `FailedStart` if the command may be restarted.
        """


@dataclass(slots=True)
class _WatchTimes:
    """The times that `Supervisor._watch` keeps track of, in seconds since the command's start."""

    now_s: float = 0.0
    events_read_at_s: float = 0.0
    """When the events file was last read."""
    next_reminder_s: float = REMIND_S
    """When to log next that the command hasn't joined the run."""
    dismissed_at_s: float = math.inf
    """When the run told the command to stop; infinite if it hasn't."""


class Supervisor:
    """Keeps one `Program` running. Call `run` in the main thread, because it handles signals."""

    def __init__(self, program: Program, restarts: Restarts, report: StateFile) -> None:
        self._program = program
        self._restarts = restarts
        self._state_file = report
        """The node's state, from which `atoll up` learns how the command is doing."""
        self._stop_signal_at_s: float | None = None
        """When the first stop signal arrived; None if there was none."""
        self._is_hurried = False
        """Whether the user has pressed Ctrl-C again, and doesn't want to wait."""

    def run(self) -> ExitReason:
        """Run and restart the command until it is done, is stopped, or has failed too often."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:  # nohup ignores SIGHUP: keep it so
                signal.signal(number, self._on_signal)
        while not self._is_stopping:
            command = self._program.command()
            if isinstance(command, ExitReason):
                return command
            attempt = self._run_once(command)
            self._state_file.update(finished_steps=attempt.finished_steps)
            ending = self._program.ended(attempt)
            if isinstance(ending, ExitReason):
                return ending
            if reason := self._after_failure(ending):
                return reason
        return STOPPED

    @property
    def _is_stopping(self) -> bool:
        return self._stop_signal_at_s is not None

    def _on_signal(self, number: int, _: object) -> None:
        """Begin to stop. Schedulers repeat SIGTERM, so only a second Ctrl-C skips the waiting."""
        if self._stop_signal_at_s is None:
            self._stop_signal_at_s = time.monotonic()
        elif number == signal.SIGINT:
            self._is_hurried = True

    def _after_failure(self, failure: FailedStart) -> ExitReason | None:
        """Return the reason to give up, or else wait until the next start is due."""
        restarts = self._restarts
        if reason := after_failure(restarts, failure, time.monotonic()):
            return reason
        log.warning("%s; %s in %g s", failure.why, STARTING_AGAIN, restarts.pause_s)
        num_crashes = self._state_file.state.num_crashes + int(failure.has_crashed)
        self._state_file.update(stage="restarting", why=failure.why, num_crashes=num_crashes)
        until_s = time.monotonic() + restarts.pause_s
        while not self._is_stopping and time.monotonic() < until_s:
            time.sleep(POLL_S)
        return None

    def _run_once(self, command: CommandLine) -> Attempt:
        """Run the command once, and kill whatever is left of its processes afterwards."""
        attempt = Attempt()
        self._state_file.update(stage="starting", is_writing=True)
        with tempfile.NamedTemporaryFile(prefix="atoll-run-") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            events_file = Path(file.name)
            own_env = {site.EVENTS: str(events_file), site.LEAVE_S: str(command.leave_s)}
            # In a session of its own, so that Ctrl-C doesn't end a launcher such as torchrun
            # before its workers have left the run.
            process = subprocess.Popen(
                command.words,
                env=command.env | own_env,
                stdout=sys.stderr if command.keeps_stdout else None,
                start_new_session=True,
            )
            try:
                self._watch(process, events_file, attempt, command.start_s)
                fcntl.flock(file, fcntl.LOCK_UN)  # tells the learners to leave
                self._wait_until_left(process, events_file, attempt, command.leave_s)
            finally:
                _kill_remaining(process)
            self._read_events(events_file, attempt)
        attempt.is_stopped = self._is_stopping
        return attempt

    def _wait_until_left(
        self, process: subprocess.Popen[bytes], events_file: Path, attempt: Attempt, leave_s: float
    ) -> None:
        """After a stop signal, give the command time to leave the run and save a final model.

        It gets `leave_s`, or more if a learner has asked for that (`attempt.needed_s`). Without a
        stop signal, this returns at once.
        """
        while self._may_wait_longer(max(leave_s, attempt.needed_s)):
            attempt.events = site.events_in(events_file)
            attempt.exit_code = process.poll()
            # After the run's end, a script that has left may still be saving the final model.
            is_saving = attempt.has_seen_end and attempt.exit_code is None
            if not attempt.has_learner and not is_saving:
                return
            time.sleep(POLL_S)

    def _may_wait_longer(self, leave_s: float) -> bool:
        """Whether a stop signal came less than `leave_s` ago, and the user isn't in a hurry."""
        if self._stop_signal_at_s is None or self._is_hurried:
            return False
        return time.monotonic() < self._stop_signal_at_s + leave_s

    def _read_events(self, events_file: Path, attempt: Attempt) -> None:
        """Read the events file into `attempt`, and update the node's state from it."""
        attempt.events = site.events_in(events_file)
        new = [event.text for event in attempt.events if event.kind == "warning"]
        warnings = tuple(dict.fromkeys([*self._state_file.state.warnings, *new]))
        self._state_file.update(warnings=warnings[:MAX_WARNINGS], has_learner=attempt.has_learner)
        # The trainer reports each new best checkpoint as "SCORE PATH".
        if bests := [event.text for event in attempt.events if event.kind == "best"]:
            score, _, path = bests[-1].partition(" ")
            self._state_file.update(best=BestCheckpoint(float(score), path))
        if attempt.has("stepped"):
            self._state_file.update(has_stepped=True)

    def _watch(
        self,
        process: subprocess.Popen[bytes],
        events_file: Path,
        attempt: Attempt,
        join_timeout_s: float,
    ) -> None:
        """Wait until the command exits, or until there is a reason to end it.

        The reasons are a stop signal, a command that stays after the run has told it to stop, and a
        command that hasn't begun to join within `join_timeout_s` (0 means no limit). In these
        cases `attempt.exit_code` stays None, and the caller ends the command.
        """
        began_s = time.monotonic()
        joined_at_s: float | None = None
        times = _WatchTimes()
        output = OutputWatch(process.pid, began_s)
        while not self._is_stopping and process.poll() is None:
            time.sleep(POLL_S)
            times.now_s = time.monotonic() - began_s
            self._read_events_if_due(
                events_file, attempt, times, has_joined=joined_at_s is not None
            )
            if times.now_s > times.dismissed_at_s + DISMISSED_S:
                return  # it should have exited by now, so it hangs
            self._report_activity_if_due(output)

            if joined_at_s is not None:
                attempt.worked_s = time.monotonic() - joined_at_s
            elif attempt.has("joined"):
                joined_at_s = time.monotonic()
                self._state_file.update(stage="running")
                self._program.joined()
            elif attempt.has("joining"):
                pass  # the learner itself logs what it is waiting for, and has its own time limit
            elif 0 < join_timeout_s < times.now_s:
                return  # it hasn't begun to join in time
            else:
                self._remind_if_due(attempt, times)
        attempt.exit_code = process.poll()

    def _read_events_if_due(
        self, events_file: Path, attempt: Attempt, times: _WatchTimes, *, has_joined: bool
    ) -> None:
        """Read the events at every poll until the command joins, and less often afterwards."""
        if not has_joined or times.now_s > times.events_read_at_s + READ_EVENTS_S:
            self._read_events(events_file, attempt)
            times.events_read_at_s = times.now_s
            if attempt.is_dismissed:
                times.dismissed_at_s = min(times.dismissed_at_s, times.now_s)

    def _report_activity_if_due(self, output: OutputWatch) -> None:
        """Record whether the command still produces output. `watchdog.py` uses this after the run's
        end, to tell a command that is saving its model from one that hangs.
        """
        if time.monotonic() > output.checked_s + ACTIVITY_S:
            self._state_file.update(is_writing=output.idle_s(time.monotonic()) < IDLE_S)

    def _remind_if_due(self, attempt: Attempt, times: _WatchTimes) -> None:
        """Log why the command may not have joined yet, at doubling intervals."""
        if times.now_s > times.next_reminder_s:
            times.next_reminder_s *= 2
            text = "the command hasn't joined the run after %.0f s: %s"
            log.info(text, times.now_s, self._program.why_not_joining(attempt))


def _kill_remaining(process: subprocess.Popen[bytes]) -> None:
    """End the command's remaining processes, first with SIGTERM and then with SIGKILL."""
    family = family_of(process.pid) if process.returncode is None else []
    with suppress(ProcessLookupError, PermissionError, subprocess.TimeoutExpired):
        os.killpg(process.pid, signal.SIGTERM)  # torchrun forwards this to its workers
        process.wait(KILL_AFTER_S)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    for member in family:  # hung workers may be in process groups of their own
        with suppress(psutil.Error):
            member.kill()
    process.wait()
