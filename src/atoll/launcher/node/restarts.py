"""The rule for restarting a failed command. The supervisor uses it for the syncer and all sites.

A command that has failed is started again, after a pause that doubles each time, up to a minute.
The count of failures is reset by a *healthy* start: one that has contributed to the run, and has
lasted for `HEALTHY_S`. Time alone isn't enough: a site may compile for minutes, and then run out of
memory in its second step, every time. The supervisor gives up in four cases:

    after                          if                                        exit code
    2 crashes at the same step     neither was caused by a signal            2
    3 failures in a row            there was no healthy start and no outage  2
    10 failures in a row           a scheduler can try another node          1
    10 failures and an hour        the command has to stay on this node      2

In the last case the machine costs money whether or not the command runs, so an hour of trying is
cheap.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.common.protocol.site import MISTAKE
from atoll.core.backoff import next_pause_s

HEALTHY_S = 60.0
FIRST_TRIES, MAX_TRIES = 3, 10
GIVE_UP_S = 3600.0
FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 60.0
KEEPS_FAILING = 1
"""The exit code that asks a scheduler to start the part again, perhaps elsewhere."""


@dataclass(frozen=True, slots=True)
class FailedStart:
    """The facts about one failed start of a command."""

    worked_s: float = 0.0
    """For how long the command took part in the run."""
    has_progressed: bool = False
    """Whether the command has contributed to the run: see "trained" in `common/protocol/site.py`.
    """
    is_outage: bool = False
    """Whether the syncer or the store was unreachable. That says nothing about the command."""
    was_killed: bool = False
    """Whether a signal has ended the command."""
    position: str = ""
    """The step at which the loop has crashed, such as "step 40 of 1,000"; empty if unknown."""
    why: str = ""
    has_crashed: bool = False
    """Whether the command has failed by itself, and not through a signal or an outage."""
    error: str = ""
    """The exception that a crashed command has printed, if that is known."""


@dataclass(slots=True)
class Restarts:
    """One command's record of failures. Call `failed`, and then read `exit_code` and `pause_s`."""

    may_move: bool
    """Whether a scheduler would start the command again on another node."""
    healthy_s: float = HEALTHY_S
    """With 0, every start counts as healthy."""
    num_failures: int = 0
    """The number of failures in a row."""
    pause_s: float = 0.0
    """How long to wait before the next start."""
    exit_code: int | None = None
    """The supervisor's exit code if it should give up; None if it should restart the command."""
    repeated_position: str = ""
    """The position at which the command has crashed twice; empty if there is none."""
    _positions: set[str] = field(default_factory=set)
    """The positions of all failures so far."""
    _may_work: bool = False
    """Whether there was a healthy start or an outage, so that the command itself may be fine."""
    _failing_since_s: float = 0.0
    """When the first of the failures in a row happened."""

    def failed(self, now_s: float, failure: FailedStart) -> None:
        """Record a failure, and update `exit_code` and `pause_s`."""
        has_worked = failure.has_progressed and failure.worked_s >= self.healthy_s
        is_healthy = has_worked or not self.healthy_s
        if is_healthy or self.num_failures == 0:
            self.num_failures, self._failing_since_s = 0, now_s
        self.num_failures += 1
        self._may_work = self._may_work or is_healthy or failure.is_outage
        if self.healthy_s and failure.position in self._positions:
            self.repeated_position = failure.position
        self._positions.add(failure.position)
        self.exit_code = MISTAKE if self.repeated_position else self._exit_code(now_s)
        if failure.was_killed or self.num_failures == 1:  # after a kill, waiting doesn't help
            self.pause_s = FIRST_PAUSE_S
        else:
            self.pause_s = next_pause_s(self.pause_s, FIRST_PAUSE_S, LONGEST_PAUSE_S)

    def _exit_code(self, now_s: float) -> int | None:
        """The last three cases in the table above. `MISTAKE` is exit code 2."""
        if not self._may_work:
            return MISTAKE if self.num_failures >= FIRST_TRIES else None
        if self.num_failures < MAX_TRIES:
            return None
        if self.may_move:
            return KEEPS_FAILING
        return MISTAKE if now_s - self._failing_since_s >= GIVE_UP_S else None
