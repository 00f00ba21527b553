"""Hands out a dataset's samples to the sites, so that none is skipped and few are repeated.

All sites know the same endless order of the samples: epoch after epoch, each newly shuffled. Each
epoch is cut into numbered *blocks*. A *lease* gives one or a few blocks to one *life* of a site,
which lasts from joining until leaving. A site gets more leases as it reads them, so fast sites
read more. A block's states are:

    not handed out yet  ->  held by a life  ->  done
                             ^      |
                             |      v
                           returned (its work is lost)

A block is done when its work is merged, and not when it has been read, because lost work has to be
done again. For example, site a holds leases 7, 8 and 9:

    at step 40, a begins lease 8             so it has used lease 7
    step 40 is merged into every fragment    lease 7 is done
    a dies                                   the blocks of 8 and 9 are handed out next

The same happens if a stays alive, but its work is dropped (`setbacks.py`).

The dataset is the one that the run file names, or else that of the first trusted site that can read
leases. `reserves.py` grants and ends leases, and logs both. After a crash of the syncer, the log
restores the grants, and the sites report again which leases they have begun.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from itertools import takewhile

from atoll.core.arithmetic import ceil_div
from atoll.core.events import NEVER
from atoll.core.messages import Granted
from atoll.core.plans import Plan

MOST_ASKED = 32
"""The most leases that a site may ask to hold in reserve. It may get more (`reserves.py`)."""
MOST_RANGES = 32
"""How many ranges of consecutive leases a site is told at a time."""
LEASES_PER_SITE = 64
"""The leases that a site should get per epoch. Its reserve at the run's end is never read, so
leases must be small.
"""
FEWEST_STEPS, MOST_STEPS = 2, 16
"""The limits on how many steps a lease lasts. Each lease costs two records in the log."""
MOST_BATCHES = 64
"""A lease is lengthened to end where a batch ends, but only up to this many batches."""


def lease_size(num_samples: int, step_samples: int, num_sites: int) -> int:
    """How many samples a block should have: a whole number of steps.

    For 12,288 samples, 8 samples in a step and 4 sites, a block is 6 steps, or 48 samples.
    """
    num_steps = num_samples // (step_samples * num_sites * LEASES_PER_SITE)
    return step_samples * min(MOST_STEPS, max(FEWEST_STEPS, num_steps))


@dataclass(slots=True)
class Lease:
    """Consecutive blocks that one life holds."""

    number: int
    """Identifies the lease. Numbers count up over all sites, in the order of the grants."""
    first_block: int
    is_saved: bool = False
    """Whether the grant is on disk. The site only hears of the lease then."""
    is_begun: bool = False
    """Whether the site has begun to read it. Until then it is in reserve."""
    used_at_step: float = NEVER
    """The step at which the site moved on to a later lease; `NEVER` (infinity) until it has."""
    num_blocks: int = 1

    @property
    def blocks(self) -> range:
        """The numbers of the lease's blocks."""
        return range(self.first_block, self.first_block + self.num_blocks)

    def overlaps(self, blocks: range) -> bool:
        """Whether the lease has any of these blocks."""
        return blocks.start - self.num_blocks < self.first_block < blocks.stop


@dataclass(slots=True)
class LeaseBook:
    """The syncer's record of all leases on one dataset."""

    dataset_size: int = 0
    """The samples (or whole streams) in the dataset; 0 if the run hands out no data."""
    block_size: int = 0
    """The samples in a block."""
    dataset_id: str = ""
    """The dataset's ID; empty if the run file names the dataset."""
    first_new_block: int = 0
    """The first block that has never been handed out. Blocks are numbered over all epochs."""
    returned: list[int] = field(default_factory=list)
    """The blocks below `first_new_block` that are free to be handed out, in ascending order."""
    by_life: dict[int, list[Lease]] = field(default_factory=dict)
    """The leases that aren't done, by the number of the life that holds them."""
    next_number: int = 1
    """The number that the next lease gets."""
    repeated_samples: int = 0
    """The samples in blocks that were returned after a site had begun them."""
    repeats_by_fragment: dict[int, float] = field(default_factory=dict)
    """The work that each fragment of the model has counted for such blocks. So that their samples
    count once, its next merges earn this much less (`setbacks.py`)."""

    def is_for(self, plan: Plan | None) -> bool:
        """Whether a site with this plan can read these leases. A `Plan` has the site's training
        (`job`), its dataset, and how the run has told it to read that (`assignment`).
        """
        if not self.dataset_id:  # any site can read a dataset that the run file names
            return self.dataset_size > 0
        if plan is None or plan.assignment.reading != "leased":
            return False
        return plan.dataset.id == self.dataset_id and plan.job.data.num_rows == self.dataset_size

    @property
    def blocks_per_epoch(self) -> int:
        """The blocks in one epoch. The last block may be short."""
        return ceil_div(self.dataset_size, self.block_size)

    @property
    def epoch(self) -> int:
        """The epoch from which new blocks are being handed out, counted from 0."""
        return self.first_new_block // self.blocks_per_epoch if self.dataset_size else 0

    def positions_of(self, blocks: range) -> range:
        """The positions in the endless order that these blocks cover. They must be of one epoch."""
        epoch, first = divmod(blocks.start, self.blocks_per_epoch)
        one_epoch = range(epoch * self.dataset_size, (epoch + 1) * self.dataset_size)
        return one_epoch[first * self.block_size : (first + len(blocks)) * self.block_size]

    def blocks_per_lease(self, plan: Plan | None) -> int:
        """How many blocks a site gets at once, so that its leases begin and end with its batches.

        With blocks of 8 samples, a site with batches of 16 gets two blocks: 0 and 1, or 2 and 3.
        """
        if plan is None or plan.assignment.reading != "leased":
            return 1
        batch = plan.job.data.samples_in_batch(plan.job.replicas)
        if batch == int(batch):  # a sampler that packs samples only has an average batch size
            aligned = math.lcm(int(batch), self.block_size)
            if aligned <= MOST_BATCHES * batch:
                return aligned // self.block_size
        # Blocks and batches can't be lined up, so just make the lease long enough.
        return math.ceil(FEWEST_STEPS * batch / self.block_size)

    def held_by(self, life: int) -> list[Lease]:
        """A life's leases, the oldest first."""
        return self.by_life.get(life, [])

    def to_read(self, life: int) -> tuple[Granted, ...]:
        """The leases to tell a life about: those that are on disk, and not yet used up."""
        granted: list[Granted] = []
        for lease in self.held_by(life):
            if not lease.is_saved or lease.used_at_step != NEVER:
                continue
            positions, last = self.positions_of(lease.blocks), granted[-1] if granted else None
            is_next = last is not None and lease.number == last.numbers.stop
            if last is not None and is_next and positions == last.places_of(lease.number):
                granted[-1] = replace(last, num_leases=last.num_leases + 1)
            else:
                granted.append(Granted(lease.number, positions.start, len(positions)))
        return tuple(granted[:MOST_RANGES])

    def reserve_of(self, life: int) -> list[Lease]:
        """The leases that a life hasn't begun, in the order in which it will read them."""
        return [lease for lease in self.held_by(life) if not lease.is_begun]

    def grant(self, life: int, num_blocks: int = 1, takes_leftovers: bool = True) -> Lease:
        """Lease an aligned group of blocks: returned blocks if possible, or else new blocks.

        With `takes_leftovers`, a single returned block is leased if there is no whole group. New
        blocks that are skipped to align the group count as returned.
        """
        blocks = self._returned_group(num_blocks)
        if blocks is None and self.returned and takes_leftovers:
            blocks = self._group_of(self.returned[0], 1)
        if blocks is None:
            blocks = self._group_of(self.first_new_block, num_blocks)
            if blocks.start < self.first_new_block:  # part of that group is taken, so use the next
                blocks = self._group_of(blocks.stop, num_blocks)
        return self._hold(life, Lease(self.next_number, blocks.start, num_blocks=len(blocks)))

    def is_too_early(self, lease: Lease) -> bool:
        """Whether returned blocks of an earlier epoch could be read instead of this lease."""
        blocks, size = self._returned_group(lease.num_blocks), self.blocks_per_epoch
        return blocks is not None and blocks.start // size < lease.first_block // size

    def _returned_group(self, num_blocks: int) -> range | None:
        """The first aligned group whose blocks are all returned."""
        returned = set(self.returned)
        groups = (self._group_of(block, num_blocks) for block in self.returned)
        return next((group for group in groups if returned.issuperset(group)), None)

    def _group_of(self, block: int, num_blocks: int) -> range:
        """The aligned group of `num_blocks` that contains `block`, cut off at the epoch's end.

        With 5 blocks in an epoch, the groups of 2 are: 0-1, 2-3, 4, and then 5-6, 7-8, 9.
        """
        in_epoch = block % self.blocks_per_epoch
        first = block - in_epoch % num_blocks
        next_epoch_start = block - in_epoch + self.blocks_per_epoch
        return range(first, min(first + num_blocks, next_epoch_start))

    def note_saved(self, number: int, life: int, blocks: range) -> None:
        """Note that a grant is on disk. After a restart of the syncer, this also restores it."""
        if number >= self.next_number:  # the book has never had it: the log is being replayed
            self._hold(life, Lease(number, blocks.start, num_blocks=len(blocks)))
        for lease in self.held_by(life):
            if lease.number == number:
                lease.is_saved = True

    def begin(self, life: int, number: int, step: int) -> None:
        """Note that a life is reading lease `number` at `step`, and has used its earlier leases."""
        for lease in takewhile(lambda lease: lease.number <= number, self.held_by(life)):
            lease.is_begun = True
            if lease.number < number:
                lease.used_at_step = min(lease.used_at_step, step)

    def done_leases(self, life: int, step: int) -> list[Lease]:
        """The leases that are done, if a life's work up to this step is in every fragment."""
        return list(takewhile(lambda lease: lease.used_at_step <= step, self.held_by(life)))

    def remove(self, blocks: range) -> None:
        """Take these blocks out of the book, because they are done or are being leased again.

        Every lease that has one of them ends, and its other blocks count as returned.
        """
        free = set(self.returned)
        for leases in self.by_life.values():
            # After a restart, the snapshot may still show these blocks at a site that has left.
            for lease in [lease for lease in leases if lease.overlaps(blocks)]:
                leases.remove(lease)
                free.update(lease.blocks)
        self.returned = sorted(free.difference(blocks))

    def take_back(self, life: int, lease: Lease) -> None:
        """Return the blocks of a lease that a life has in reserve."""
        self.by_life[life].remove(lease)
        self.returned = sorted([*self.returned, *lease.blocks])

    def give_back(self, life: int, before: float = math.inf) -> None:
        """Return the blocks of a life's leases, or only of those numbered below `before`."""
        for lease in self.by_life.pop(life, ()):
            if lease.number >= before:
                self.by_life.setdefault(life, []).append(lease)
                continue
            self.returned += lease.blocks
            if lease.is_begun:
                self.repeated_samples += len(self.positions_of(lease.blocks))
        self.returned.sort()

    def deduct_repeats(self, fragment: int, work: float) -> float:
        """Set as much of this work as possible against a fragment's repeats, and return that."""
        deducted = min(work, self.repeats_by_fragment.get(fragment, 0.0))
        if deducted:
            self.repeats_by_fragment[fragment] -= deducted
        return deducted

    def _hold(self, life: int, lease: Lease) -> Lease:
        """Enter a new lease in the book."""
        if lease.first_block < self.first_new_block:  # it has returned blocks
            self.remove(lease.blocks)
        self.returned += range(self.first_new_block, lease.first_block)  # skipped to align it
        self.first_new_block = max(self.first_new_block, lease.blocks.stop)
        self.next_number = lease.number + 1
        self.by_life.setdefault(life, []).append(lease)
        return lease


def fields_of(lease: Lease) -> dict[str, str]:
    """A lease's blocks, as fields for a record in the log."""
    return {"block": str(lease.first_block), "blocks": str(lease.num_blocks)}


def blocks_in(fields: dict[str, str]) -> range:
    """Read what `fields_of` wrote."""
    return range(int(fields["block"]), int(fields["block"]) + int(fields["blocks"]))
