"""Who trains on which rows. Nothing is skipped, and repetitions are counted.

All sites know the same endless order of the rows: pass after pass, each newly shuffled
(`core/order.py`). That order is cut into numbered *blocks* of `size` rows, and a site *leases* the
next block whenever it begins one. So fast sites read more, and no two read the same.

    not handed out yet  ->  held by a life  ->  done
                             ^      |
                             |      v
                           returned (its site is gone)

**A block is done when its work is merged**, not when it has been read: work that is lost has to be
done again. An example, in which a holds leases 7, 8 and 9:

    at step 40, a begins lease 8     so it has used lease 7
    its step 40 is merged, in all    lease 7 is done
    fragments
    a dies                           the blocks of 8 and 9 are the next that anybody gets

That covers sites that die. The rows of a live site aren't repeated, even if its work is too old, or
left out of a merge as nonsense (`tensors/trust.py`).

**Which data.** A run file may name a number of rows, or of streams, which are leased one by one.
Otherwise the run hands out the first trusted trainer's data set, to all that have the same one.

**After a crash** of the syncer, the log has every grant. The sites say again what they have begun.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass, field

from atoll.core.events import NEVER
from atoll.core.messages import Granted
from atoll.core.plans import Plan
from atoll.core.settings import RunSettings

MOST_AHEAD = 32
"""The most leases that a site may hold in reserve."""
LEASES_PER_SITE = 64
"""In each pass. What the sites hold in reserve at the end isn't read, so leases must be small."""
FEWEST_STEPS, MOST_STEPS = 2, 16
"""How many steps a lease lasts. Each lease costs two records in the log."""


def lease_size(num_rows: int, step_rows: int, num_sites: int) -> int:
    """How many rows of a data set to hand out at a time."""
    num_steps = num_rows // (step_rows * num_sites * LEASES_PER_SITE)
    return step_rows * min(MOST_STEPS, max(FEWEST_STEPS, num_steps))


@dataclass(slots=True)
class Lease:
    """A block that one life of a learner holds."""

    number: int
    block: int
    is_saved: bool = False
    """The learner only hears of it once its record is on disk."""
    is_begun: bool = False
    used_at_step: float = NEVER


@dataclass(slots=True)
class LeaseBook:
    """All leases on a data set of `items` rows. With 0, the sites bring their own data."""

    items: int = 0
    size: int = 0
    data: str = ""
    """The data set's fingerprint, if it is from a trainer's plan and not from the run file."""
    num_dealt: int = 0
    """How many blocks have been handed out at least once, over all passes."""
    returned: list[int] = field(default_factory=list)
    by_life: dict[int, list[Lease]] = field(default_factory=dict)
    next_number: int = 1
    repeats: int = 0
    """The rows in blocks that were returned after a site had begun them."""

    def is_for(self, plan: Plan | None, run: RunSettings) -> bool:
        """Whether a site can read these leases. For a run file's data, it checks the size."""
        if not self.data:
            return self.items > 0
        if plan is None or plan.assignment.reading != "leased":
            return False
        data = plan.job.data
        return data.num_rows == self.items and (data.digest == self.data or run.data == "same")

    @property
    def turn(self) -> int:
        """The current pass over the data set."""
        return self.num_dealt * self.size // self.items if self.items else 0

    def held_by(self, life: int) -> list[Lease]:
        """A life's leases, the oldest first."""
        return self.by_life.get(life, [])

    def to_read(self, life: int) -> tuple[Granted, ...]:
        """The leases that a life is told about."""
        unused = [lease for lease in self.held_by(life) if lease.used_at_step == NEVER]
        return tuple(Granted(lease.number, lease.block) for lease in unused if lease.is_saved)

    def grant(self, life: int) -> Lease:
        """Lease the first returned block, or the next new one."""
        block = self.returned[0] if self.returned else self.num_dealt
        return self._hold(life, Lease(self.next_number, block))

    def saved(self, number: int, life: int, block: int) -> None:
        """A grant is on disk. After a restart, this is the first that the book hears of it."""
        if number >= self.next_number:
            self._hold(life, Lease(number, block))
        for lease in self.held_by(life):
            lease.is_saved = lease.is_saved or lease.number == number

    def begin(self, life: int, number: int, step: int) -> None:
        """At this step, a life reads lease `number`. So it has used all its earlier ones."""
        for lease in self.held_by(life):
            lease.is_begun = lease.is_begun or lease.number <= number
            if lease.number < number:
                lease.used_at_step = min(lease.used_at_step, step)

    def merged_by(self, life: int, step: int) -> list[Lease]:
        """The leases that are done, if a life's work up to this step is in every fragment."""
        return [lease for lease in self.held_by(life) if lease.used_at_step <= step]

    def remove(self, block: int) -> None:
        """Nobody holds this block any more, and nobody will get it."""
        self.returned = [other for other in self.returned if other != block]
        for leases in self.by_life.values():
            leases[:] = [lease for lease in leases if lease.block != block]

    def give_back(self, life: int) -> None:
        """Return the blocks of a life that has ended."""
        for lease in self.by_life.pop(life, ()):
            insort(self.returned, lease.block)
            self.repeats += self.size if lease.is_begun else 0

    def _hold(self, life: int, lease: Lease) -> Lease:
        if lease.block < self.num_dealt:  # a snapshot may still have it at a site that has left
            self.remove(lease.block)
        self.num_dealt = max(self.num_dealt, lease.block + 1)
        self.next_number = lease.number + 1
        self.by_life.setdefault(life, []).append(lease)
        return lease
