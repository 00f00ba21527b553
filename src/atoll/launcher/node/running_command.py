"""Runs a supervised command once, which is called an *attempt*. `supervisor.py` restarts it.

The command's processes report to the supervisor through an *events file*
(`common/protocol/site.py`). A *learner*, which is a training process, reports "joining", "joined",
"stepped" and "left", in that order. The supervisor holds a lock on that file, and releases the lock
to tell the learners to leave the run.

`run_attempt` starts the command, and then takes three steps:

    1. Watch the command until it exits or has to be ended, and keep the node's state up to date.
    2. If a signal has asked for a stop, give the learners time to leave the run.
    3. Kill the processes that are left.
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
from contextlib import suppress
from pathlib import Path

import psutil

from atoll.common.protocol import site
from atoll.launcher.node.activity import OutputWatch, family_of
from atoll.launcher.node.attempt import Attempt
from atoll.launcher.node.program import CommandLine, Program
from atoll.launcher.node.state import BestCheckpoint, StateFile
from atoll.launcher.node.stop_signal import StopSignal

REMIND_S = 45.0
"""When to log that the command hasn't joined the run yet. The interval then doubles."""
KILL_AFTER_S = 3.0
"""How long the command's remaining processes get between SIGTERM and SIGKILL."""
DISMISSED_S = 10.0
"""How long a command gets to exit by itself after the run has told it to stop."""
POLL_S = 0.1
READ_EVENTS_S = 2.0
"""How often to read the events file once the command has joined the run."""
IDLE_S = 600.0
"""After how long without any output a command counts as idle."""
ACTIVITY_S = 10.0
"""How often to check whether the command is idle."""

log = logging.getLogger("atoll.run")


def run_attempt(
    command: CommandLine, program: Program, state_file: StateFile, stop: StopSignal
) -> Attempt:
    """Run the program's command once, and return what happened."""
    state_file.update(stage="starting", is_writing=True)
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
            running = _RunningCommand(process, events_file, state_file, stop)
            running.watch(program, join_timeout_s=command.start_s)
            fcntl.flock(file, fcntl.LOCK_UN)  # tells the learners to leave
            running.wait_until_left(command.leave_s)
        finally:
            _kill_remaining(process)
        running.read_events()
    running.attempt.is_stopped = stop.has_arrived
    return running.attempt


class _RunningCommand:
    """Follows a started command, and fills in `attempt`."""

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        events_file: Path,
        state_file: StateFile,
        stop: StopSignal,
    ) -> None:
        self.attempt = Attempt()
        self._process = process
        self._events_file = events_file
        self._state_file = state_file
        """The node's state, from which `atoll up` learns how the command is doing."""
        self._stop = stop
        # These three are in seconds since the command's start.
        self._events_read_at_s = 0.0
        self._next_reminder_s = REMIND_S
        self._dismissed_at_s = math.inf
        """When the run told the command to stop; infinite if it hasn't."""

    def watch(self, program: Program, join_timeout_s: float) -> None:
        """Wait until the command exits, or until there is a reason to end it.

        The reasons are a stop signal, a command that stays after the run has told it to stop, and a
        command that hasn't begun to join within `join_timeout_s` (0 means no limit). In these
        cases `attempt.exit_code` stays None, and the caller ends the command.
        """
        attempt = self.attempt
        began_s = time.monotonic()
        joined_s: float | None = None
        output = OutputWatch(self._process.pid, began_s)
        while not self._stop.has_arrived and self._process.poll() is None:
            time.sleep(POLL_S)
            elapsed_s = time.monotonic() - began_s
            self._read_events_if_due(elapsed_s, has_joined=joined_s is not None)
            if elapsed_s > self._dismissed_at_s + DISMISSED_S:
                return  # it should have exited by now, so it hangs
            self._report_activity_if_due(output)

            if joined_s is not None:
                attempt.worked_s = time.monotonic() - joined_s
            elif attempt.has("joined"):
                joined_s = time.monotonic()
                self._state_file.update(stage="running")
                program.joined()
            elif attempt.has("joining"):
                pass  # the learner itself logs what it is waiting for, and has its own time limit
            elif 0 < join_timeout_s < elapsed_s:
                return  # it hasn't begun to join in time
            elif elapsed_s > self._next_reminder_s:
                self._next_reminder_s *= 2
                text = "the command hasn't joined after %.0f s, but may still be loading: %s"
                log.info(text, elapsed_s, program.why_not_joining(attempt))
        attempt.exit_code = self._process.poll()

    def _read_events_if_due(self, elapsed_s: float, *, has_joined: bool) -> None:
        """Read the events at every poll until the command joins, and less often afterwards."""
        if not has_joined or elapsed_s > self._events_read_at_s + READ_EVENTS_S:
            self.read_events()
            self._events_read_at_s = elapsed_s
            if self.attempt.is_dismissed:
                self._dismissed_at_s = min(self._dismissed_at_s, elapsed_s)

    def read_events(self) -> None:
        """Read the events file into `attempt`, and update the node's state from it."""
        attempt = self.attempt
        attempt.events = site.events_in(self._events_file)
        new = [event.text for event in attempt.events if event.kind == "warning"]
        self._state_file.add_warnings(new)
        self._state_file.update(has_learner=attempt.has_learner)
        # The trainer reports each new best checkpoint as "SCORE PATH".
        if bests := [event.text for event in attempt.events if event.kind == "best"]:
            score, _, path = bests[-1].partition(" ")
            self._state_file.update(best=BestCheckpoint(float(score), path))
        if attempt.has("stepped"):
            self._state_file.update(has_stepped=True)

    def _report_activity_if_due(self, output: OutputWatch) -> None:
        """Record whether the command still produces output. `watchdog.py` uses this after the run's
        end, to tell a command that is saving its model from one that hangs.
        """
        if time.monotonic() > output.checked_s + ACTIVITY_S:
            self._state_file.update(is_writing=output.idle_s(time.monotonic()) < IDLE_S)

    def wait_until_left(self, leave_s: float) -> None:
        """After a stop signal, give the command time to leave the run and save a final model.

        It gets `leave_s`, or more if a learner has asked for that. Without a stop signal, this
        returns at once.
        """
        attempt = self.attempt
        while self._stop.is_in_grace_period(max(leave_s, attempt.requested_leave_s)):
            attempt.events = site.events_in(self._events_file)
            attempt.exit_code = self._process.poll()
            # After the run's end, a script that has left may still be saving the final model.
            is_saving = attempt.has_seen_end and attempt.exit_code is None
            if not attempt.has_learner and not is_saving:
                return
            time.sleep(POLL_S)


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
