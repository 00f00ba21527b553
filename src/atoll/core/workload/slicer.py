"""Takes one site's slice of every batch, so that sites can divide a script that can't be shortened.

This runs at each site, without torch. All sites draw the same batches in the same order
(`dealing.py`). With batches of 32 samples, one site may keep the first 22 samples of each, and
another site the last 10. The syncer decides that (`reslicing.py`), and sends each site a list of
*stretches*, each of which says which slice the site has from some position on. A *position* counts
samples in the shared order.

Slices belong to a *seat*: a site's number in the run, which a replacement site inherits. The *loop*
is the site's training loop. One that began with the run draws batch n of the order as its own batch
n. A loop that took over a seat midway, or that has skipped batches, is *shifted*:

    the loop's own batch    0    1    2    3
    batch of the order      70   71   130  131    its seat had stopped at 70, and has no slice of
    shift                   70   70   128  128    batches 72 to 129

A shifted loop's epochs keep their length, so they no longer line up with those of the order.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import count, islice
from typing import Any, NamedTuple

from atoll.core.arithmetic import ceil_div
from atoll.core.batch_slices import WHOLE, Stretch
from atoll.core.job import Job
from atoll.core.messages import RunProgress
from atoll.core.received import Sliced
from atoll.core.workload.dealing import LoaderState


class _Drawn(NamedTuple):
    """A slice that the loader has drawn."""

    seat: int
    position: int
    """The end of its batch, in samples of the shared order."""
    size: float
    """Its fraction of the batch."""


class Slicer:
    """Walks through the shared order of batches, and takes this site's slice of each.

    `run_progress` returns the syncer's latest message to this site.
    """

    def __init__(self, job: Job, run_progress: Callable[[], RunProgress]) -> None:
        self._job, self._run_progress = job, run_progress
        self.num_whole_steps = 0
        """How many of the first steps get whole batches, as a baseline for checking that slicing
        shrinks the model's inputs. `learner/dataloader/dealing.py` sets this and `num_prefetched`.
        """
        self.num_prefetched = 0
        """How many batches the loader draws ahead of the loop."""
        self._batch_size = max(1, job.global_batch_size)
        self._seat: int | None = None
        """The seat whose slices are being drawn; None before the first slice."""
        self._next_batch = 0
        """The next batch of the shared order, counted over all epochs."""
        self._shift = 0
        """How far `_next_batch` is ahead of the loop's own count of batches."""
        self._stretch = Stretch(first_sample=0, period=self._batch_size, part=WHOLE)
        """The stretch that the next batch belongs to."""
        self._epoch_numbers = count()
        self._drawn = deque[_Drawn]()
        """The slice that the loop is training on, followed by the prefetched slices."""
        self._num_steps = 0
        self.has_sliced = False
        """Whether the loop has ever been given less than a whole batch."""
        self.progress: Sliced | None = None
        """How far the loop had come at its last step. The site reports this to the syncer."""

    def epoch(self, loader: LoaderState, num_drawn: int) -> Iterator[Any]:
        """This site's slices for the rest of an epoch, after its first `num_drawn` batches."""
        epoch = next(self._epoch_numbers)
        own_order: Iterator[Any] | None = None
        for loop_index in count(num_drawn):
            if self._run_progress().stretches:
                batches = self._next_slice(loader, epoch, loop_index)
            else:  # the site has no slices, so it trains on whole batches in its own order
                own_order = own_order or loader.own_epoch(first=loop_index)
                batches = list(islice(own_order, 1))
                self._drawn.clear()
            if not batches:
                return
            yield from batches

    def stepped(self) -> None:
        """Update `progress` after the loop has taken a step."""
        self._num_steps += 1
        run, before = self._run_progress(), self.progress or Sliced()
        if not (run.stretches or self.progress):  # the loop has never had slices
            return
        if self._drawn:
            trained = self._drawn[0]
        else:  # this batch wasn't drawn as a slice, so repeat what the syncer has said of the seat
            trained = _Drawn(run.seat, run.position, run.part.size)
        self.progress = Sliced(
            seat=trained.seat,
            position=trained.position,
            drawn=self._next_batch * self._batch_size,
            whole_steps=before.whole_steps + trained.size,  # two steps on half batches make 1
        )

    def _next_slice(self, loader: LoaderState, epoch: int, loop_index: int) -> list[Any]:
        """A list with the loop's batch `loop_index` of `epoch`; an empty list at the epoch's end.

        Which batch of the shared order that is, and when the epoch ends, depends on the loop:

            loop                 batch of the order                 the loop's epoch ends
            not shifted          `loop_index` of `epoch`            with the order's epoch
            shifted              `_next_batch`, in any epoch        after `epoch_length` batches
            shifted, no length   `loop_index + _shift` of `epoch`   with the order's epoch

        If the seat has no samples in that batch, the loop skips it and becomes more shifted.
        """
        run = self._run_progress()
        epoch_length = loader.num_batches  # 0 if the sampler has no length
        if run.seat != self._seat:
            self._take_seat(run, loop_index)
        order_epoch = epoch
        while True:
            if self._has_own_epochs(epoch_length) and loop_index >= epoch_length:
                return []
            self._skip_to_slice(run.stretches)  # this may shift the loop
            has_own_epochs = self._has_own_epochs(epoch_length)
            if has_own_epochs:
                order_epoch, order_index = divmod(self._next_batch, epoch_length)
            else:
                order_index = loop_index + self._shift
            # Read that one batch of the shared order. There is none beyond the epoch's end.
            batches = list(loader.common.between(order_epoch, order_index, order_index + 1))
            # If the sampler has fewer batches than it said, skip on towards its next epoch.
            is_epoch_short = not batches and has_own_epochs and order_index > 0
            if not batches and not is_epoch_short:  # the epoch has ended
                if not epoch_length:  # without a length, a shift only works within one epoch
                    self._shift = 0
                return []
            self._next_batch += 1
            own = self._draw_slice(batches[0], order_index) if batches else None
            if own is not None:
                return [own]
            self._shift += 1  # the order has moved on, but the loop has got nothing

    def _has_own_epochs(self, epoch_length: int) -> bool:
        """Whether the loop's epochs end by its own count, and not where those of the order end."""
        return self._shift != 0 and epoch_length > 0

    def _take_seat(self, run: RunProgress, loop_index: int) -> None:
        """Continue from where the seat that the run has given this site had stopped."""
        is_first_seat = self._seat is None
        loop_count = loop_index if is_first_seat else self._next_batch - self._shift
        if is_first_seat and not run.position:  # the loop begins with the run
            self._next_batch = loop_index
        else:
            self._next_batch = run.position // self._batch_size
        self._seat = run.seat
        self._shift = self._next_batch - loop_count

    def _skip_to_slice(self, stretches: Sequence[Stretch]) -> None:
        """Skip to the next batch of which the seat has a slice.

        If there is none, the loop keeps its last slice until the run stops it.
        """
        ends = [*(stretch.first_sample for stretch in stretches[1:]), math.inf]
        for stretch, end in zip(stretches, ends, strict=True):
            first = max(self._next_batch, ceil_div(stretch.first_sample, self._batch_size))
            has_slice = stretch.part.size > 0
            if has_slice and first * self._batch_size < end:
                self._shift += first - self._next_batch
                self._next_batch, self._stretch = first, stretch
                return

    def _draw_slice(self, batch: Any, index: int) -> Any:
        """What the loop gets of batch `index` of an epoch; None if the seat has no samples in it.

        The slice is noted in `_drawn`, even during the first steps, which get the whole batch.
        """
        part = self._stretch.part  # a range of fractions, such as 0.0 to 0.7 of each batch
        min_samples = self._job.least_rows
        if not isinstance(batch, list):  # only a list of indices can be cut
            own, size = batch, part.size
        elif self._stretch.period == self._batch_size:  # the usual case: one slice in each batch
            own, size = part.of(batch, min_samples), part.size
        else:
            own = self._repeated_slice(batch, index)
            if not own:
                return None
            if len(own) < min_samples:
                own = batch[:min_samples]  # too few to train on, so overlap with other sites
            size = len(own) / len(batch)
        assert self._seat is not None
        self._drawn.append(_Drawn(self._seat, self._next_batch * self._batch_size, size))
        if len(self._drawn) > 1 + self.num_prefetched:
            self._drawn.popleft()
        if self._num_steps < self.num_whole_steps:
            return batch
        self.has_sliced |= size < 1
        return own

    def _repeated_slice(self, batch: list[Any], index: int) -> list[Any]:
        """The seat's samples if another site has smaller batches, so that the slice repeats.

        With a period of 4 and the first half as the slice, a batch of 8 gives samples 0, 1, 4, 5.
        """
        period = self._stretch.period
        offsets = self._stretch.part.of(range(period), least_rows=0)
        first = index * self._batch_size
        # A site's processes take turns with the samples, so sample n is at `first + n * stride`.
        stride = max(1, self._job.replicas)
        return [
            sample for n, sample in enumerate(batch) if (first + n * stride) % period in offsets
        ]
