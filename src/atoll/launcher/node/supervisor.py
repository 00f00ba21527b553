"""A node's supervisor: runs a command until the run is over, restarts it, and says why it ended.

The command is a site's training command (`site_program.py`) or the syncer (`syncer_program.py`).
The supervisor's exit code tells a scheduler what to do next:

    exit code   meaning                                    what a scheduler should do
    0           the run or this site's work is over        nothing
    2           a mistake that a restart won't fix,        tell somebody
                or the run is suspended
    75          it was told to stop, and has left          start it again later
    1           it keeps failing, but may work later       start it again, perhaps elsewhere

An *attempt* is one start of the command. `running_command.py` runs an attempt, `endings.py` chooses
the exit code, and `restarts.py` has the rule for restarts.
"""

from __future__ import annotations

import logging
import time

from atoll.launcher.node.endings import STOPPED, ExitReason, after_failure
from atoll.launcher.node.program import Program
from atoll.launcher.node.restarts import FailedStart, Restarts
from atoll.launcher.node.running_command import run_attempt
from atoll.launcher.node.state import StateFile
from atoll.launcher.node.stop_signal import StopSignal

POLL_S = 0.1
STARTING_AGAIN = "restarting it"
"""Words in the message before a restart, which `log_excerpts.py` looks for in the log."""

log = logging.getLogger("atoll.run")


class Supervisor:
    """Keeps one `Program` running. Call `run` in the main thread, because it handles signals."""

    def __init__(self, program: Program, restarts: Restarts, state_file: StateFile) -> None:
        self._program = program
        self._restarts = restarts
        self._state_file = state_file
        """The node's state, from which `atoll up` learns how the command is doing."""
        self._stop = StopSignal()

    @property
    def was_told_to_stop(self) -> bool:
        """Whether a stop signal has arrived, also after `run` has returned."""
        return self._stop.has_arrived

    def forget_stop(self) -> None:
        """Wait for a new stop signal. Only the main thread may call this."""
        self._stop = StopSignal()
        self._stop.install_handlers()

    def run(self) -> ExitReason:
        """Run and restart the command until it is done, is stopped, or has failed too often."""
        self._stop.install_handlers()
        while not self._stop.has_arrived:
            command = self._program.command()
            if isinstance(command, ExitReason):
                return command
            attempt = run_attempt(command, self._program, self._state_file, self._stop)
            self._state_file.update(finished_steps=attempt.finished_steps)
            ending = self._program.ended(attempt)
            if isinstance(ending, ExitReason):
                return ending
            if reason := self._after_failure(ending):
                return reason
        return STOPPED

    def _after_failure(self, failure: FailedStart) -> ExitReason | None:
        """Return the reason to give up, or else wait until the next start is due."""
        restarts = self._restarts
        if reason := after_failure(restarts, failure, time.monotonic()):
            return reason
        log.warning("%s; %s in %g s", failure.why, STARTING_AGAIN, restarts.pause_s)
        num_crashes = self._state_file.state.num_crashes + int(failure.has_crashed)
        self._state_file.update(
            stage="restarting",
            why=failure.why,
            num_crashes=num_crashes,
            last_error=failure.error,
        )
        until_s = time.monotonic() + restarts.pause_s
        while not self._stop.has_arrived and time.monotonic() < until_s:
            time.sleep(POLL_S)
        return None
