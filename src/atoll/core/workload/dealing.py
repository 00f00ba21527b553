"""Which batches of its loader a site trains on. `learner/dataloader/dealing.py` connects this to
torch.

All sites draw the same passes from the loader's sampler. `Assignment.reading` says what a site
takes of them:

    leased   the batches that begin in its leases (`workload/leases.py`)
    sliced   its seat's slice of every batch (`workload/slices.py`)
    own      every batch, of a pass with its own seed. So does a site without a lease or a slice

A lease is a range of samples, so sites may have different batch sizes. With samples 32 to 47:

    batches of 8     numbers 4 and 5
    batches of 16    number 2

An epoch has as many batches as before, unless the run ends it earlier (`Epochs`).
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
Heard = Callable[[], RunProgress]
"""Returns what the run has last told this site."""


class Order(Protocol):
    """A sampler's batches, by pass and number."""

    def between(self, epoch: int, first: int, stop: float) -> Iterator[Any]:
        """The batches of pass `epoch` from `first` up to `stop`, or as many as it has."""


class Leases(Protocol):
    """A site's leases on a dataset."""

    @property
    def num_samples(self) -> int:
        """The size of the dataset."""

    def take_lease(self, batch_samples: int) -> range:
        """The places of the next lease; empty if there is none."""


@dataclass
class LoaderState:
    """What a site draws from one loader."""

    common: Order
    own: Order
    num_batches: int
    """In one pass; 0 if the sampler has no length."""
    batch_samples: float
    start: int
    """The batch at which its own passes begin, so that sites also differ without a shuffle."""
    leases: Leases | None = None
    is_sliced: bool = False
    epoch: int = 0
    """The pass of the latest lease."""

    def __post_init__(self) -> None:
        self._own_epochs = count()
        self._leased = self._read_leases()
        """Goes on from one epoch to the next."""

    def own_epoch(self, first: int = 0) -> Iterator[Any]:
        """The next pass in this site's own order, without its `first` batches."""
        epoch, start = next(self._own_epochs), self.start
        whole = chain(self.own.between(epoch, start, math.inf), self.own.between(epoch, 0, start))
        return islice(whole, first, None)

    def leased_epoch(self, first: int, epochs: Epochs) -> Iterator[Any]:
        """The rest of an epoch, of which `first` batches have been drawn."""
        epochs.begin()
        num_left = max(0, self.num_batches - first) if self.num_batches else None
        for num_drawn, batch in enumerate(islice(self._leased, num_left), first + 1):
            is_last = epochs.ends_after(num_drawn)
            yield batch
            if is_last:
                return

    def _read_leases(self) -> Iterator[Any]:
        assert self.leases is not None
        own: Iterator[Any] = iter(())
        while True:
            places = self.leases.take_lease(math.ceil(self.batch_samples))
            if places:
                self.epoch, first = divmod(places.start, self.leases.num_samples)
                ends = (math.ceil(row / self.batch_samples) for row in (first, first + len(places)))
                yield from self.common.between(self.epoch, *ends)
                continue
            batches = list(islice(own, 1)) or list(islice(own := self.own_epoch(), 1))
            if not batches:
                return
            yield from batches


class _Drawn(NamedTuple):
    seat: int
    position: int
    size: float


class Slicer:
    """Walks through the run's order, and takes this seat's slice of each batch.

    A loop that began with the run draws batch n of the order as its own batch n. A restarted loop
    goes on where its seat had come to, and skips the batches of which the seat has no slice. Its
    epochs keep their length, so they no longer begin where the passes do.
    """

    def __init__(self, job: Job, heard: Heard) -> None:
        self._job, self._heard = job, heard
        self.num_whole_steps = 0
        """So many of the first steps get whole batches."""
        self.num_prefetched = 0
        """How many batches the loader draws ahead of the loop."""
        self._batch_size = max(1, job.global_batch_size)
        self._seat: int | None = None
        self._next = 0
        """The next batch of the order, counted over all passes."""
        self._num_skipped = 0
        """How far that is ahead of the loop's own count."""
        self._stretch = Stretch(0, self._batch_size, WHOLE)
        self._epochs = count()
        self._drawn = deque[_Drawn]()
        """The batch that the loop trains on, and those that are prefetched."""
        self._num_steps = 0
        self.has_sliced = False
        self.progress: Sliced | None = None
        """As of the last step."""

    def epoch(self, hand: LoaderState, first: int) -> Iterator[Any]:
        """The rest of an epoch, of which `first` batches have been drawn."""
        epoch, own = next(self._epochs), None
        for number in count(first):
            if self._heard().stretches:
                batches = self._next_slice(hand, epoch, number)
            else:
                own = own or hand.own_epoch(number)
                batches = list(islice(own, 1))
                self._drawn.clear()
            if not batches:
                return
            yield from batches

    def stepped(self) -> None:
        """The loop has taken a step."""
        self._num_steps += 1
        run, before = self._heard(), self.progress or Sliced()
        if not (run.stretches or self.progress):
            return
        # Until the first batch is dealt, the loop trains on those that it drew before it joined.
        trained = self._drawn[0] if self._drawn else _Drawn(run.seat, run.position, run.part.size)
        drawn = self._next * self._batch_size
        whole_steps = before.whole_steps + trained.size
        self.progress = Sliced(trained.seat, trained.position, drawn, whole_steps)

    def _next_slice(self, hand: LoaderState, epoch: int, number: int) -> list[Any]:
        """This site's batch `number` of an epoch; empty at the epoch's end."""
        run, length = self._heard(), hand.num_batches
        if run.seat != self._seat:
            self._take_seat(run, number)
        while not (self._num_skipped and 0 < length <= number):
            self._skip_to_slice(run.stretches)
            index = number + self._num_skipped
            if self._num_skipped and length:
                epoch, index = divmod(self._next, length)
            batches = list(hand.common.between(epoch, index, index + 1))
            if not batches and not (self._num_skipped and length and index):
                self._num_skipped *= bool(length)  # without a length, only one pass can be skipped
                return []
            self._next += 1
            # A sampler may have fewer batches than it says, and a small batch none of the slice.
            if batches and (own := self._cut(batches[0], index)) is not None:
                return [own]
            self._num_skipped += 1
        return []

    def _take_seat(self, run: RunProgress, number: int) -> None:
        own_count = number if self._seat is None else self._next - self._num_skipped
        is_start = self._seat is None and not run.position
        self._next = number if is_start else run.position // self._batch_size
        self._seat, self._num_skipped = run.seat, self._next - own_count

    def _skip_to_slice(self, stretches: Sequence[Stretch]) -> None:
        """If the seat has no further slice, the last one stays, and the run stops the loop."""
        ends = [*(stretch.first_sample for stretch in stretches[1:]), math.inf]
        for stretch, end in zip(stretches, ends, strict=True):
            first = max(self._next, ceil_div(stretch.first_sample, self._batch_size))
            if stretch.part.size and first * self._batch_size < end:
                self._num_skipped += first - self._next
                self._next, self._stretch = first, stretch
                return

    def _cut(self, batch: Any, index: int) -> Any:
        """The seat's samples in batch `index` of a pass; None if it has none."""
        (_, period, part), least_rows = self._stretch, self._job.least_rows
        own, size = batch, part.size
        if isinstance(batch, list) and period == self._batch_size:
            own = part.of(batch, least_rows)
        elif isinstance(batch, list):
            first, stride = index * self._batch_size, max(1, self._job.replicas)
            owned = part.of(range(period), 0)
            own = [row for n, row in enumerate(batch) if (first + n * stride) % period in owned]
            if not own:
                return None
            own = own if len(own) >= least_rows else batch[:least_rows]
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
    """Ends a trainer's epoch when the run's pass over the data does.

    Whatever counts epochs then happens as often as on one machine: evaluations, checkpoints, early
    stopping, and schedules. With 100 steps in an epoch, and two equal sites:

        the run's epoch   0.98   1.00   1.02
        a's step          49     50     51       step 50 is the last of its first epoch

    An epoch ends after a whole step, and after whatever the loader has prefetched, so no batch is
    dropped. It is never longer than the loader, so no site waits for the run. The last epoch isn't
    cut short, because a loop that counts its epochs would end just before the run does.

    With `has_own_epochs`, the loader keeps its epochs. `progress` is the run's, from 0 to 1.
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
        """The epoch of the run at which the site's present one ends."""
        self._num_batches = self._length = 0
        self._has_stepped = False
        self._progress = progress
        """As of the last step, so that all of a site's processes have the same."""

    @property
    def now(self) -> float | None:
        """How many passes the run has made. None if this site ends its own epochs."""
        run = self._heard()
        follows = self._may_follow and run.lease_items and not run.adds_up
        return self._progress * self._num_epochs if follows else None

    @property
    def is_last_batch(self) -> bool:
        """Whether the batch that was begun last ends an epoch early."""
        return 0 < self._length == self._num_batches

    def begin(self) -> None:
        """The loader draws the first batch of an epoch."""
        self._end = max(self._end + self._has_stepped, int(self.now or 0) + 1)
        self._num_batches = self._length = 0
        self._has_stepped = False

    def ends_after(self, num_drawn: int) -> bool:
        """Whether the loader should draw no more batches in this epoch."""
        may_end = num_drawn % self._accumulation == 0 and self._end < self._num_epochs - ROUNDING
        if may_end and (self.now or 0) >= self._end:
            self._length = num_drawn
        return self._length == num_drawn

    def begin_batch(self) -> None:
        """The trainer trains on the next batch."""
        self._num_batches += 1

    def stepped(self, progress: float) -> None:
        """The trainer has taken a step, and the run has come this far."""
        self._has_stepped, self._progress = True, progress
