"""A training loop's position in its leases: what was loaded, handed to the loop, and trained.

Batches are prefetched, so loading runs ahead of training. An example with a lease on the indices 0
to 99 and batches of 16:

    drawn  64   four batches are loaded
    given  32   the loop has received two of them
    told   16   and has finished a step on the first (`acknowledge`)

If the loop stops here, another learner trains on 16 to 99. If the learner had reported 64 instead,
the batches in between would be skipped. Leases of an earlier life are never reported.

Nothing here waits: if there is too little data, `draw` returns less than asked for.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.arithmetic import total
from atoll.core.events import DataTaken
from atoll.core.messages import Granted


@dataclass(slots=True)
class HeldLease:
    """One lease on a range of indices of pass `turn`."""

    number: int
    turn: int
    stop: int
    drawn: int
    given: int
    told: int
    begun: bool = False


@dataclass(frozen=True, slots=True)
class Span:
    """A range of items from one lease, `first <= index < stop`, in pass number `turn`."""

    lease: int
    turn: int
    first: int
    stop: int


@dataclass(slots=True)
class LeaseReader:
    """The leases of one life, oldest first."""

    incarnation: int = 0
    held: list[HeldLease] = field(default_factory=list)
    wants: bool = False
    """There is room for another lease, because one was started or finished."""

    def begin_life(self, incarnation: int) -> None:
        """Forget the leases of an earlier life, because the syncer has taken them back."""
        if incarnation != self.incarnation:
            self.incarnation = incarnation
            self.held.clear()

    def take(self, granted: Granted) -> None:
        """Add a lease."""
        first = granted.first
        assert granted.stream < 0, "a stream is no index range"
        lease = HeldLease(granted.lease, granted.turn, granted.stop, first, first, first)
        self.held.append(lease)

    @property
    def num_items(self) -> int:
        """Items that haven't been drawn yet."""
        return total(lease.stop - lease.drawn for lease in self.held)

    def draw(self, num_items: int) -> tuple[Span, ...]:
        """The next items, at most this many."""
        spans = []
        for lease in self.held:
            stop = min(lease.stop, lease.drawn + num_items)
            if stop > lease.drawn:
                spans.append(Span(lease.number, lease.turn, lease.drawn, stop))
                num_items -= stop - lease.drawn
                lease.drawn = stop
        return tuple(spans)

    def give(self, spans: tuple[Span, ...]) -> None:
        """Record that the loop received these items. Items from an earlier life are ignored."""
        for lease in self.held:
            for span in spans:
                if span.lease == lease.number:
                    assert lease.given <= span.first <= span.stop <= lease.drawn, "out of order"
                    lease.given = span.stop

    def rewind(self) -> None:
        """Rewind, so that items the loop never received are drawn again."""
        for lease in self.held:
            lease.drawn = lease.given

    def acknowledge(self) -> list[DataTaken]:
        """Record that the loop has trained on every item it received. Returns the new positions."""
        taken = []
        for lease in self.held:
            if lease.given > lease.told:
                finished = lease.given == lease.stop
                taken.append(DataTaken(lease.number, str(lease.given), finished))
                self.wants = self.wants or finished or not lease.begun
                lease.told, lease.begun = lease.given, True
        self.held = [lease for lease in self.held if lease.told < lease.stop]
        return taken
