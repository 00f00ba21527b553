"""Who trains on which rows. Nothing is skipped, and repetitions are counted.

All sites know the same endless order of the rows: pass after pass, each newly shuffled
(`learner/dataloader/epochs.py`, or `core/workload/order.py`). Each pass is cut into numbered
*blocks* of `size` rows, and a site *leases* the next block whenever it begins one. So fast sites
read more, and no two read the same.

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

**A site takes the batches that begin in its lease.** So its leases have to begin and end where its
batches do. With blocks of 8 rows, a site with batches of 16 gets two blocks at once: 0 and 1, or 2
and 3. A block that is passed over for that counts as returned.

**Which data.** A run file may name a number of rows, or of streams, which are leased one by one.
Otherwise the run hands out the first trusted trainer's data set, to all that have the same one.

**After a crash** of the syncer, the log has every grant. The sites say again what they have begun.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from atoll.core.arithmetic import ceil_div
from atoll.core.events import NEVER
from atoll.core.messages import Granted
from atoll.core.plans import Plan

MOST_AHEAD = 32
"""The most leases that a site may hold in reserve."""
LEASES_PER_SITE = 64
"""In each pass. What the sites hold in reserve at the end isn't read, so leases must be small."""
FEWEST_STEPS, MOST_STEPS = 2, 16
"""How many steps a lease lasts. Each lease costs two records in the log."""
MOST_BATCHES = 64
"""A lease isn't made longer than this only to end where a batch does."""


def lease_size(num_rows: int, step_rows: int, num_sites: int) -> int:
    """How many rows of a data set to hand out at a time."""
    num_steps = num_rows // (step_rows * num_sites * LEASES_PER_SITE)
    return step_rows * min(MOST_STEPS, max(FEWEST_STEPS, num_steps))


@dataclass(slots=True)
class Lease:
    """Blocks in a row, which one life of a learner holds. `block` is the first."""

    number: int
    block: int
    is_saved: bool = False
    """The learner only hears of it once its record is on disk."""
    is_begun: bool = False
    used_at_step: float = NEVER
    num_blocks: int = 1

    @property
    def blocks(self) -> range:
        """All of them."""
        return range(self.block, self.block + self.num_blocks)


@dataclass(slots=True)
class LeaseBook:
    """All leases on a data set of `items` rows. With 0, the sites bring their own data."""

    items: int = 0
    size: int = 0
    data: str = ""
    """The dataset's ID, if it is from a trainer's plan and not from the run file."""
    num_dealt: int = 0
    """How many blocks have been handed out at least once, over all passes."""
    returned: list[int] = field(default_factory=list)
    by_life: dict[int, list[Lease]] = field(default_factory=dict)
    next_number: int = 1
    repeats: int = 0
    """The rows in blocks that were returned after a site had begun them."""

    def is_for(self, plan: Plan | None) -> bool:
        """Whether a site can read these leases. For a run file's data, it checks the size."""
        if not self.data:
            return self.items > 0
        if plan is None or plan.assignment.reading != "leased":
            return False
        return plan.dataset.id == self.data and plan.job.data.num_rows == self.items

    @property
    def blocks_per_epoch(self) -> int:
        """The last one may be short."""
        return ceil_div(self.items, self.size)

    @property
    def epoch(self) -> int:
        """The current pass over the data set."""
        return self.num_dealt // self.blocks_per_epoch if self.items else 0

    def places_of(self, blocks: range) -> range:
        """Where the rows of some blocks of one pass are in the endless order."""
        epoch, first = divmod(blocks.start, self.blocks_per_epoch)
        one_pass = range(epoch * self.items, (epoch + 1) * self.items)
        return one_pass[first * self.size : (first + len(blocks)) * self.size]

    def span_for(self, plan: Plan | None) -> int:
        """How many blocks a site gets at once."""
        if plan is None or plan.assignment.reading != "leased":
            return 1
        rows = plan.job.data.samples_in_batch(plan.job.replicas)
        if rows == int(rows) and math.lcm(int(rows), self.size) <= MOST_BATCHES * rows:
            return math.lcm(int(rows), self.size) // self.size
        return math.ceil(FEWEST_STEPS * rows / self.size)

    def held_by(self, life: int) -> list[Lease]:
        """A life's leases, the oldest first."""
        return self.by_life.get(life, [])

    def to_read(self, life: int) -> tuple[Granted, ...]:
        """The leases that a life is told about."""
        unused = [lease for lease in self.held_by(life) if lease.used_at_step == NEVER]
        places = {lease.number: self.places_of(lease.blocks) for lease in unused if lease.is_saved}
        return tuple(Granted(number, rows.start, len(rows)) for number, rows in places.items())

    def grant(self, life: int, span: int = 1, takes_rests: bool = True) -> Lease:
        """Lease the first `span` blocks that have been returned, or else the next new ones.

        With `takes_rests`, fewer returned ones will do, because no other site suits them better.
        """
        returned = set(self.returned)
        groups = (self._group_of(block, span) for block in self.returned)
        blocks = next((group for group in groups if returned.issuperset(group)), None)
        if blocks is None and returned and takes_rests:
            blocks = self._group_of(self.returned[0], 1)
        if blocks is None:
            blocks = self._group_of(self.num_dealt, span)
            if blocks.start < self.num_dealt:
                blocks = self._group_of(blocks.stop, span)
        return self._hold(life, Lease(self.next_number, blocks.start, num_blocks=len(blocks)))

    def _group_of(self, block: int, span: int) -> range:
        in_pass = block % self.blocks_per_epoch
        first = block - in_pass % span
        return range(first, min(first + span, block - in_pass + self.blocks_per_epoch))

    def saved(self, number: int, life: int, blocks: range) -> None:
        """A grant is on disk. After a restart, this is the first that the book hears of it."""
        if number >= self.next_number:
            self._hold(life, Lease(number, blocks.start, num_blocks=len(blocks)))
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

    def remove(self, blocks: range) -> None:
        """Nobody holds these blocks any more, and nobody will get them."""
        free = set(self.returned)
        for leases in self.by_life.values():
            # After a restart, a snapshot may still have some at a site that has left.
            ended = [lease for lease in leases if {*lease.blocks} & {*blocks}]
            leases[:] = [lease for lease in leases if lease not in ended]
            free.update(*(lease.blocks for lease in ended))
        self.returned = sorted(free.difference(blocks))

    def give_back(self, life: int) -> None:
        """Return the blocks of a life that has ended."""
        for lease in self.by_life.pop(life, ()):
            self.returned = sorted([*self.returned, *lease.blocks])
            self.repeats += len(self.places_of(lease.blocks)) if lease.is_begun else 0

    def _hold(self, life: int, lease: Lease) -> Lease:
        if lease.block < self.num_dealt:
            self.remove(lease.blocks)
        self.returned += range(self.num_dealt, lease.block)
        self.num_dealt = max(self.num_dealt, lease.blocks.stop)
        self.next_number = lease.number + 1
        self.by_life.setdefault(life, []).append(lease)
        return lease


def fields_of(lease: Lease) -> dict[str, str]:
    """Its blocks, for a record."""
    return {"block": str(lease.block), "blocks": str(lease.num_blocks)}


def blocks_in(fields: dict[str, str]) -> range:
    """Read what `fields_of` wrote."""
    return range(int(fields["block"]), int(fields["block"]) + int(fields["blocks"]))
