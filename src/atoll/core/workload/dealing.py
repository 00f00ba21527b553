"""Selects the batches that a site trains on, so that the sites divide a dataset between them.

This runs at each site, without torch. `learner/dataloader/dealing.py` connects it to a
`DataLoader`. All sites run the loader's sampler with the same seeds, so they see the same epochs of
batches. `Assignment.reading` says which of those batches a site takes:

    leased   `LoaderState.leased_epoch`   the batches that begin in its leases
    sliced   `Slicer.epoch`               its slice of every batch
    own      `LoaderState.own_epoch`      every batch, shuffled with a seed of its own

A *lease* is a range of samples that the syncer has given to one site (`leases.py`). Sites may have
different batch sizes: a lease on samples 32 to 47 is batches 4 and 5 with a batch size of 8, and
batch 2 with a batch size of 16. A site that has no lease or slice reads in its own order.

An epoch has as many batches as without Atoll, unless `Epochs` ends it early.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, count, islice
from typing import Any, NamedTuple, Protocol

from atoll.core.arithmetic import ceil_div
from atoll.core.job import WHOLE, Assignment, Job, Stretch
from atoll.core.messages import RunProgress
from atoll.core.received import Sliced

ROUNDING = 0.01
"""An epoch that ends this close to the job's number of epochs is the last epoch."""
Heard = Callable[[], RunProgress]
"""Returns what the run has last told this site."""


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
    is_sliced: bool = False
    epoch: int = 0
    """The epoch of the shared order that the latest lease belongs to."""

    def __post_init__(self) -> None:
        self._own_epochs = count()
        self._leased = self._read_leases()
        """The leased batches. This iterator continues from one of the loader's epochs to the
        next.
        """

    def own_epoch(self, first: int = 0) -> Iterator[Any]:
        """The next epoch in this site's own order, without its `first` batches."""
        epoch, start = next(self._own_epochs), self.start
        whole = chain(self.own.between(epoch, start, math.inf), self.own.between(epoch, 0, start))
        return islice(whole, first, None)

    def leased_epoch(self, first: int, epochs: Epochs) -> Iterator[Any]:
        """Leased batches for the rest of an epoch, of which `first` batches have been drawn."""
        epochs.begin()
        num_left = max(0, self.num_batches - first) if self.num_batches else None
        for num_drawn, batch in enumerate(islice(self._leased, num_left), first + 1):
            is_last = epochs.ends_after(num_drawn)
            yield batch
            if is_last:
                return

    def _read_leases(self) -> Iterator[Any]:
        """Yield the batches of lease after lease, and the site's own while it has no lease."""
        assert self.leases is not None
        own: Iterator[Any] = iter(())
        while True:
            places = self.leases.take_lease(math.ceil(self.batch_samples))
            if places:
                self.epoch, first = divmod(places.start, self.leases.num_samples)
                first_batch = math.ceil(first / self.batch_samples)
                stop_batch = math.ceil((first + len(places)) / self.batch_samples)
                yield from self.common.between(self.epoch, first_batch, stop_batch)
                continue
            batches = list(islice(own, 1))
            if not batches:
                own = self.own_epoch()
                batches = list(islice(own, 1))
            if not batches:
                return
            yield from batches


class _Drawn(NamedTuple):
    """A slice that the loader has drawn."""

    seat: int
    position: int
    """The end of its batch, in samples of the shared order."""
    size: float
    """Its fraction of the batch."""


class Slicer:
    """Walks through the shared order of batches, and takes this site's slice of each.

    Slices belong to a *seat*, which is a site's numbered place in the run (`slices.py`). A loop
    that began with the run draws batch n of the order as its own batch n. A restarted loop
    continues where its seat had stopped: if that was batch 70, its own batch 0 is batch 70 of the
    order. It also skips batches of which the seat has no slice. Its epochs keep their length, so
    they no longer line up with those of the order.
    """

    def __init__(self, job: Job, heard: Heard) -> None:
        self._job, self._heard = job, heard
        self.num_whole_steps = 0
        """How many of the first steps get whole batches."""
        self.num_prefetched = 0
        """How many batches the loader draws ahead of the loop."""
        self._batch_size = max(1, job.global_batch_size)
        self._seat: int | None = None
        self._next = 0
        """The next batch of the shared order, counted over all epochs."""
        self._num_skipped = 0
        """How far `_next` is ahead of the loop's own count of batches."""
        self._stretch = Stretch(0, self._batch_size, WHOLE)
        self._epochs = count()
        self._drawn = deque[_Drawn]()
        """The slice that the loop is training on, followed by the prefetched slices."""
        self._num_steps = 0
        self.has_sliced = False
        self.progress: Sliced | None = None
        """How far the loop had come at its last step. The site reports this to the syncer."""

    def epoch(self, loader: LoaderState, first: int) -> Iterator[Any]:
        """This site's slices for the rest of an epoch, of which `first` batches have been drawn."""
        epoch, own = next(self._epochs), None
        for number in count(first):
            if self._heard().stretches:
                batches = self._next_slice(loader, epoch, number)
            else:
                own = own or loader.own_epoch(number)
                batches = list(islice(own, 1))
                self._drawn.clear()
            if not batches:
                return
            yield from batches

    def stepped(self) -> None:
        """Update `progress` after the loop has taken a step."""
        self._num_steps += 1
        run, before = self._heard(), self.progress or Sliced()
        if not (run.stretches or self.progress):
            return
        # Before the first slice is drawn, the loop trains on batches from before it joined.
        trained = self._drawn[0] if self._drawn else _Drawn(run.seat, run.position, run.part.size)
        drawn = self._next * self._batch_size
        whole_steps = before.whole_steps + trained.size
        self.progress = Sliced(trained.seat, trained.position, drawn, whole_steps)

    def _next_slice(self, loader: LoaderState, epoch: int, number: int) -> list[Any]:
        """A list with the loop's batch `number` of `epoch`; an empty list at the epoch's end."""
        run, length = self._heard(), loader.num_batches
        if run.seat != self._seat:
            self._take_seat(run, number)
        # A loop that has skipped batches ends its epoch by its own count, and not by the order's.
        while not (self._num_skipped and 0 < length <= number):
            self._skip_to_slice(run.stretches)
            index = number + self._num_skipped
            is_shifted = bool(self._num_skipped and length)
            if is_shifted:
                epoch, index = divmod(self._next, length)
            batches = list(loader.common.between(epoch, index, index + 1))
            if not batches and not (is_shifted and index):
                if not length:  # without a length, skipping only works within one epoch
                    self._num_skipped = 0
                return []
            self._next += 1
            # Skip on if the sampler has fewer batches than it said, or none of this batch is ours.
            if batches and (own := self._cut(batches[0], index)) is not None:
                return [own]
            self._num_skipped += 1
        return []

    def _take_seat(self, run: RunProgress, number: int) -> None:
        """Move to the position of the seat that the run has given this site."""
        own_count = number if self._seat is None else self._next - self._num_skipped
        is_start = self._seat is None and not run.position
        self._next = number if is_start else run.position // self._batch_size
        self._seat, self._num_skipped = run.seat, self._next - own_count

    def _skip_to_slice(self, stretches: Sequence[Stretch]) -> None:
        """Skip to the next batch of which the seat has a slice.

        If there is none, the loop keeps its last slice until the run stops it.
        """
        ends = [*(stretch.first_sample for stretch in stretches[1:]), math.inf]
        for stretch, end in zip(stretches, ends, strict=True):
            first = max(self._next, ceil_div(stretch.first_sample, self._batch_size))
            if stretch.part.size and first * self._batch_size < end:
                self._num_skipped += first - self._next
                self._next, self._stretch = first, stretch
                return

    def _cut(self, batch: Any, index: int) -> Any:
        """The seat's samples in batch `index` of an epoch; None if it has none."""
        (_, period, part), min_samples = self._stretch, self._job.least_rows
        own, size = batch, part.size
        if isinstance(batch, list) and period == self._batch_size:
            own = part.of(batch, min_samples)
        elif isinstance(batch, list):  # another site has smaller batches, so the slice repeats
            first, stride = index * self._batch_size, max(1, self._job.replicas)
            owned = part.of(range(period), 0)
            own = [
                sample for n, sample in enumerate(batch) if (first + n * stride) % period in owned
            ]
            if not own:
                return None
            own = own if len(own) >= min_samples else batch[:min_samples]
            size = len(own) / len(batch)
        assert self._seat is not None
        self._drawn.append(_Drawn(self._seat, self._next * self._batch_size, size))
        if len(self._drawn) > 1 + self.num_prefetched:
            self._drawn.popleft()
        if self._num_steps < self.num_whole_steps:
            return batch
        self.has_sliced |= size < 1
        return own


class Epochs:
    """Ends a trainer's epoch when the sites together have read the dataset once more.

    Whatever counts epochs then happens as often as on one machine: evaluations, checkpoints, early
    stopping, and schedules. With 100 steps in an epoch, and two equal sites:

        the run's epoch   0.98   1.00   1.02
        a's step          49     50     51       step 50 is the last of its first epoch

    An epoch ends after a whole step, and after whatever the loader has prefetched, so no batch is
    dropped. An epoch is never longer than the loader, so no site waits for the run. The last epoch
    isn't cut short, because a loop that counts its epochs would then end just before the run does.

    With `has_own_epochs`, no epoch is cut short. `progress` is the run's progress, from 0 to 1.
    """

    def __init__(
        self, job: Job, assignment: Assignment, heard: Heard, has_own_epochs: bool, progress: float
    ) -> None:
        self._heard, self._accumulation = heard, assignment.accumulation
        steps = math.ceil(job.data.num_batches / assignment.accumulation)
        self._num_epochs = job.epochs or assignment.steps / max(1, steps)
        is_own = job.ends_itself or has_own_epochs
        self._may_follow = assignment.reading == "leased" and steps > 0 and not is_own
        self._end = 1
        """The run's epoch count at which the site's current epoch ends."""
        self._num_batches = 0
        """How many batches of this epoch the trainer has begun."""
        self._length = 0
        """The batches in this epoch if it is cut short; otherwise 0."""
        self._has_stepped = False
        self._progress = progress
        """The run's progress at the last step, which is the same in all of a site's processes."""

    @property
    def now(self) -> float | None:
        """How many epochs the run has trained. None if this site ends its own epochs."""
        run = self._heard()
        follows = self._may_follow and run.lease_items and not run.adds_up
        return self._progress * self._num_epochs if follows else None

    @property
    def is_last_batch(self) -> bool:
        """Whether the batch that was begun last ends an epoch early."""
        return 0 < self._length == self._num_batches

    def begin(self) -> None:
        """Call this before the loader draws the first batch of an epoch."""
        self._end = max(self._end + self._has_stepped, int(self.now or 0) + 1)
        self._num_batches = self._length = 0
        self._has_stepped = False

    def ends_after(self, num_drawn: int) -> bool:
        """Whether the epoch ends after `num_drawn` batches."""
        may_end = num_drawn % self._accumulation == 0 and self._end < self._num_epochs - ROUNDING
        if may_end and (self.now or 0) >= self._end:
            self._length = num_drawn
        return self._length == num_drawn

    def begin_batch(self) -> None:
        """Call this when the trainer begins to train on a batch."""
        self._num_batches += 1

    def stepped(self, progress: float) -> None:
        """Call this after each step, with the run's progress from 0 to 1."""
        self._has_stepped, self._progress = True, progress
