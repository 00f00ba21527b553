"""The places in a run. Work is counted and data is divided by seat, never by a site's name.

Each trusted site has a *seat*, numbered from 0 in the order of arrival. A site that is restarted
keeps its seat, and one that replaces another inherits it, with all that the seat has done.

**A stream** has no indices, so its samples can't be leased. Instead each seat takes every M-th
sample (`learner/dataloader/streams.py`). With M = 2:

    a and b have read up to samples 900 and 700    the log has that, at most H steps later
    b is restarted                                 it skips to sample 700
    c joins                                        from sample 900 on there are three seats

After a crash, a site goes on from the position in the log. So it reads again about as much as it
has lost of its work. `slices.py` does the same for the batches of a plain loop.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.plans import Plan

ENOUGH = 0.95
"""The share of its work that a complete run has in the model (`ledger.py`). Leases miss 0.5 to 1.7%
of the samples, and a loop that lost a site kept its gain with 86% (docs/results.md)."""
MOST_ADDED = 32
"""Further sites share a stream's seat with another."""


@dataclass(frozen=True, slots=True)
class LoopEnd:
    """How a seat's loop has ended by itself."""

    work: float
    """How long the loop has turned out to be, in the unit of the run's length."""
    position: int
    """Where it has ended in the run's order, if it is sliced."""
    is_early: bool
    """Whether that is somewhere else than its config says, as with early stopping."""
    is_confirmed: bool
    """False until its command has succeeded. A script may catch an error, and exit."""

    @property
    def is_final(self) -> bool:
        """Whether the run can rely on it. A loop that has done all of its steps hasn't failed."""
        return self.is_confirmed or not self.is_early


@dataclass(slots=True)
class Seat:
    """One place in a run. Only records and merges change it."""

    site: str = ""
    """The site that has it, or had it last. Empty once the user has removed that site."""
    plan: Plan = field(default_factory=Plan)
    """That site's. A loop that resumes from its own checkpoint doesn't shorten it."""
    work: float = 0.0
    """How much of its training is in the model, in the unit of the run's length."""
    positions: dict[int, int] = field(default_factory=dict)
    """For each fragment, how far the merged steps of a sliced loop reach."""
    began_at: float = 0.0
    """Where its latest loop has begun, in the unit of `work`."""
    is_whole: bool = False
    """Whether its loop runs to its own end (`loops.py`)."""
    end: LoopEnd | None = None

    def position(self, P: int) -> int:
        """Where a restarted sliced loop goes on: half of the fragments have the work up to here."""
        return sorted(self.positions.get(fragment, 0) for fragment in range(P))[(P - 1) // 2]


@dataclass(slots=True)
class Seats:
    """Only records and merges change this."""

    taken: dict[int, Seat] = field(default_factory=dict)
    """The seats that a site has ever had."""
    rows: dict[int, int] = field(default_factory=dict)
    """How far each seat has read in its stream."""
    added_at: list[int] = field(default_factory=list)
    """For each seat beyond the first M, the row of the stream from which it exists."""

    def of(self, name: str) -> Seat | None:
        """The seat that a site has, or had last, unless another site has got it since."""
        return next((seat for seat in self.taken.values() if seat.site == name), None)

    def vacate(self, name: str) -> None:
        """A site isn't expected in its seat any more."""
        self.doubt_end_of(name)
        if seat := self.of(name):
            seat.site = ""

    def doubt_end_of(self, name: str) -> None:
        """A site's command hasn't succeeded, so an error may have ended its loop."""
        seat = self.of(name)
        if seat is not None and seat.end is not None and not seat.end.is_final:
            seat.end = None

    def take_stream(self, seat: int, M: int, furthest_row: int) -> None:
        """A site with this seat reads a stream."""
        while M + len(self.added_at) <= seat and len(self.added_at) < MOST_ADDED:
            self.rows[M + len(self.added_at)] = furthest_row
            self.added_at.append(furthest_row)
