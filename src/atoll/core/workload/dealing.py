"""Selects the batches that a site trains on, so that the sites divide a dataset between them.

This runs at each site, without torch. `learner/dataloader/dealing.py` connects it to a
`DataLoader`. All sites run the loader's sampler with the same seeds, so they see the same epochs of
batches. `Assignment.reading` says which of those batches a site takes:

    leased   `LoaderState.leased_epoch`   the batches that begin in its leases
    sliced   `slicer.py`                  its slice of every batch
    own      `LoaderState.own_epoch`      every batch, shuffled with a seed of its own

A *lease* is a range of samples that the syncer has given to one site (`leases.py`). Sites may have
different batch sizes: a lease on samples 32 to 47 is batches 4 and 5 with a batch size of 8, and
batch 2 with a batch size of 16. A site whose leases are late, as when the syncer is unreachable,
reads on in the shared order. Its own order would be a second shuffle of the whole dataset.

An epoch has as many batches as without Atoll, unless `epoch_ends.py` ends it early.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, count, islice
from typing import Any, Protocol

from atoll.core.workload.epoch_ends import Epochs


class Order(Protocol):
    """A sampler's batches, addressed by epoch and by number within the epoch."""

    def between(self, epoch: int, first: int, stop: float) -> Iterator[Any]:
        """The batches of `epoch` from `first` up to `stop`, or up to the epoch's end."""


class Leases(Protocol):
    """A site's leases on a dataset."""

    @property
    def num_samples(self) -> int:
        """The size of the dataset."""

    def take_lease(self, batch_samples: int) -> range:
        """The next lease's sample positions, counted over all epochs; empty if there is none."""


@dataclass
class LoaderState:
    """What one site has drawn from one loader, and the two orders that it can draw from."""

    common: Order
    """The order that all sites share."""
    own: Order
    """The order with this site's own seed."""
    num_batches: int
    """The batches in one epoch; 0 if the sampler has no length."""
    batch_samples: float
    """The samples that one batch uses up, in all of the site's processes."""
    start: int
    """The batch at which the site's own epochs begin, so that sites differ even without
    shuffling.
    """
    leases: Leases | None = None
    """Where the site gets its leases; None if this loader isn't read by leases."""
    seat: int = 0
    num_sites: int = 1
    """While its leases are late, the site takes every `num_sites`-th batch, by its `seat`."""
    used_shift: int = 0
    """For a sampler without a length: the batches that were skipped in earlier epochs."""
    epoch: int = 0
    """The epoch of the shared order that the latest lease belongs to."""

    def __post_init__(self) -> None:
        self._own_epochs = count()
        self._leased = self._read_leases()
        """The leased batches. This iterator continues from one of the loader's epochs to the
        next.
        """

    def own_epoch(self, first: int = 0) -> Iterator[Any]:
        """The next epoch in this site's own order, leaving out `first` batches at its start.

        The epoch begins at batch `start` and wraps around: with 5 batches, for example 3 4 0 1 2.
        """
        epoch, start = next(self._own_epochs), self.start
        whole = chain(self.own.between(epoch, start, math.inf), self.own.between(epoch, 0, start))
        return islice(whole, first, None)

    def leased_epoch(self, first: int, epochs: Epochs) -> Iterator[Any]:
        """Leased batches for the rest of an epoch, of which `first` batches have been drawn.

        `epochs` ends the epoch early, once the sites together have read the dataset.
        """
        epochs.begin()
        num_left = max(0, self.num_batches - first) if self.num_batches else None
        for num_drawn, batch in enumerate(islice(self._leased, num_left), first + 1):
            is_last = epochs.ends_after(num_drawn)
            yield batch
            if is_last:
                return

    def _read_leases(self) -> Iterator[Any]:
        """Yield the batches of lease after lease, and those that follow while it has no lease."""
        assert self.leases is not None
        epoch, next_batch = 0, 0
        while True:
            positions = self.leases.take_lease(math.ceil(self.batch_samples))
            if positions:
                # A batch belongs to the lease that has its first sample, so both ends round up.
                self.epoch, first_sample = divmod(positions.start, self.leases.num_samples)
                first_batch = math.ceil(first_sample / self.batch_samples)
                epoch = self.epoch
                next_batch = math.ceil((first_sample + len(positions)) / self.batch_samples)
                yield from self.common.between(epoch, first_batch, next_batch)
                continue
            # Take one batch that no other site without a lease takes, and then ask again.
            number = next_batch + (self.seat - next_batch) % self.num_sites
            batches = list(self.common.between(epoch, number, number + 1))
            if not batches:  # the epoch has ended
                epoch, number = epoch + 1, self.start
                batches = list(self.common.between(epoch, number, number + 1))
            if not batches:  # the loader is empty
                return
            next_batch = number + 1
            yield from batches
