"""Selects the batches that a site trains on, so that the sites divide a dataset between them.

This runs at each site, without torch. `learner/dataloader/dealing.py` connects it to a
`DataLoader`. All sites run the loader's sampler with the same seeds, so they see the same epochs of
batches. `Assignment.reading` says which of those batches a site takes:

    leased   `LoaderState.leased_epoch`   the batches that begin in its leases
    sliced   `slicer.py`                  its slice of every batch
    own      `slicer.py`                  every batch, in an order that belongs to its seat

A *lease* is a range of samples that the syncer has given to one site (`leases.py`). Sites may have
different batch sizes: a lease on samples 32 to 47 is batches 4 and 5 with a batch size of 8, and
batch 2 with a batch size of 16. A site whose leases run out waits between two steps.

An epoch has as many batches as without Atoll, unless `epoch_ends.py` ends it early.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain, count, islice
from typing import Any, Protocol

from atoll.core.workload.epoch_ends import Epochs


class Order(Protocol):
    """A sampler's batches, addressed by epoch and by number within the epoch."""

    def between(self, epoch: int, first: int, stop: float) -> Iterator[Any]:
        """The batches of `epoch` from `first` up to `stop`, or up to the epoch's end."""


@dataclass(frozen=True)
class Rotated:
    """An order whose epochs begin at batch `start`, so that sites differ even without shuffling.
    With 5 batches, for example 3 4 0 1 2.
    """

    order: Order
    start: int
    num_batches: int

    def between(self, epoch: int, first: int, stop: float) -> Iterator[Any]:
        """See `Order`."""
        start, num_before_wrap = self.start, self.num_batches - self.start
        if not (start and self.num_batches):  # a sampler without a length may be endless
            return self.order.between(epoch, start + first, start + stop)
        wrapped = max(0, first - num_before_wrap), min(start, stop - num_before_wrap)
        unwrapped = start + first, start + min(stop, num_before_wrap)
        return chain(self.order.between(epoch, *unwrapped), self.order.between(epoch, *wrapped))


class Leases(Protocol):
    """A site's leases on a dataset."""

    @property
    def num_samples(self) -> int:
        """The size of the dataset."""

    def take_lease(self) -> range:
        """The next lease's sample positions, counted over all epochs; empty if there is none."""


@dataclass
class LoaderState:
    """What one site has drawn from one loader, and the two orders that it can draw from."""

    common: Order
    """The order that all sites share."""
    own: Callable[[int], Order]
    """The order of a seat that doesn't share its batches."""
    num_batches: int
    """The batches in one epoch; 0 if the sampler has no length."""
    batch_samples: float
    """The samples that one batch uses up, in all of the site's processes."""
    leases: Leases | None = None
    """Where the site gets its leases; None if this loader isn't read by leases."""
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

    def own_epoch(self, seat: int, first: int) -> Iterator[Any]:
        """The next epoch of a loader that has no position, without its `first` batches."""
        return self.own(seat).between(next(self._own_epochs), first, math.inf)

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
        """Yield the batches of lease after lease.

        A loader may draw without a lease, as when it prefetches after the run's end. It then gets
        its latest batch again.
        """
        assert self.leases is not None
        latest = 0, 0  # an epoch, and a batch of it
        while True:
            if positions := self.leases.take_lease():
                # A batch belongs to the lease that has its first sample, so both ends round up.
                self.epoch, first_sample = divmod(positions.start, self.leases.num_samples)
                first = math.ceil(first_sample / self.batch_samples)
                stop = math.ceil((first_sample + len(positions)) / self.batch_samples)
                for number, batch in enumerate(self.common.between(self.epoch, first, stop), first):
                    latest = self.epoch, number
                    yield batch
            elif again := list(self.common.between(*latest, latest[1] + 1)):
                yield from again
            else:  # the loader is empty
                return
