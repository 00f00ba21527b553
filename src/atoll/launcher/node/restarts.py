"""The one rule for restarts, for the syncer and for every site.

A command that has failed is started again. The pause doubles each time, up to a minute. A command
that has got somewhere, and has run for `HEALTHY_S`, starts with a clean record. Time alone isn't
enough: a site may compile for minutes, and then run out of memory in its second step, every time.
Any other command is given up:

    after                          if                                     exit code
    2 crashes at one position      it wasn't killed                       2
    3 failures in a row            it has never worked, by its own fault  2
    10 failures in a row           a scheduler can try another node       1
    10 failures and an hour        it has to stay on this node            2

A machine that a part can't leave costs money in any case, so an hour of trying is cheap there.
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
    """How one start of a command has ended."""

    worked_s: float = 0.0
    """How long it took part in the run."""
    has_progressed: bool = False
    """Whether it has done the run any good: see "trained" in `common/protocol/site.py`."""
    is_outage: bool = False
    """Whether something that it needs was away. That says nothing about the command."""
    was_killed: bool = False
    position: str = ""
    """Where its loop has failed by itself, if it has (`core/outcomes.py`)."""
    why: str = ""
    has_crashed: bool = False
    """Whether it has failed by itself: not by a signal, or for lack of a syncer."""


@dataclass(slots=True)
class Restarts:
    """Call `failed` after each failure, and then read the other members."""

    may_move: bool
    """Whether a scheduler would start it on another node."""
    healthy_s: float = HEALTHY_S
    """With 0, every start counts as healthy."""
    num_failures: int = 0
    """How many in a row."""
    pause_s: float = 0.0
    exit_code: int | None = None
    """Set once the command is given up."""
    repeated_position: str = ""
    """The position at which it has failed twice, if that is the reason."""
    _positions: set[str] = field(default_factory=set)
    _may_work: bool = False
    _failing_since_s: float = 0.0

    def failed(self, now_s: float, failure: FailedStart) -> None:
        """Decide what happens next."""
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
        if failure.was_killed or self.num_failures == 1:  # waiting cures nothing after a kill
            self.pause_s = FIRST_PAUSE_S
        else:
            self.pause_s = next_pause_s(self.pause_s, FIRST_PAUSE_S, LONGEST_PAUSE_S)

    def _exit_code(self, now_s: float) -> int | None:
        if not self._may_work:
            return MISTAKE if self.num_failures >= FIRST_TRIES else None
        if self.num_failures < MAX_TRIES:
            return None
        if self.may_move:
            return KEEPS_FAILING
        return MISTAKE if now_s - self._failing_since_s >= GIVE_UP_S else None
