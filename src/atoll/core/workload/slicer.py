"""Chooses what one site trains on, so that sites can divide a script that can't be shortened.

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

If the loop's work is divided in another way, such as by a placeholder, the sites may *take turns*
instead. The second of three sites then trains on all of batches 1, 4, 7 and so on. A site with data
of its own trains on every batch, in an order that belongs to its seat.

Each column of that table is a `Pick`. It is made once, and all loaders that the loop reads together
follow it. So they stay paired, even if one of them prefetches and another doesn't. `Slicer.epoch`
applies the picks to a loader with a sampler, and `stream_epoch.py` applies them to a stream.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import compress, count
from typing import Any, NamedTuple

from atoll.core.arithmetic import ceil_div
from atoll.core.batch_slices import WHOLE, Stretch
from atoll.core.job import Assignment, Job
from atoll.core.messages import RunProgress
from atoll.core.received import SeatProgress
from atoll.core.workload.dealing import LoaderState


class Pick(NamedTuple):
    """What the site trains on as one of its loop's batches."""

    number: int
    """The batch of the shared order, counted over all epochs."""
    num_skipped: int
    """How many batches a stream has to skip in all, before it gets to this one."""
    is_shared: bool
    """If False, the sites don't divide this batch, and a sampler uses the seat's own order."""
    stretch: Stretch | None = None
    """The stretch that has the site's slice of the batch; None if the site has no slices."""
    seat: int = 0
    setbacks: int = 0
    """The site's seat and setbacks when the pick was made."""
    size: float = 1.0
    """The fraction of the batch that is the seat's. It is 0 beyond the seat's last slice."""
    stays_whole: bool = True
    """Whether the loop gets all of the batch, as it does during its first steps."""


class Slicer:
    """Walks through the shared order of batches, and picks this site's part of it.

    `run_progress` returns the syncer's latest message to this site. The run expects `num_sites`.
    """

    def __init__(
        self,
        job: Job,
        assignment: Assignment,
        run_progress: Callable[[], RunProgress],
        num_sites: int = 1,
    ) -> None:
        self._job, self._assignment = job, assignment
        self._run_progress, self._num_sites = run_progress, num_sites
        self.takes_turns = assignment.reading == "interleaved"
        """Whether the site takes whole batches in turn with the sites that have its data."""
        self.num_whole_steps = 0
        """How many of the first steps get whole batches, as a baseline for checking that slicing
        shrinks the model's inputs. `learner/dataloader/dealing.py` sets this.
        """
        self.num_trained = 0
        """How many of its own batches the loop had taken at its last step."""
        self.num_skipped = 0
        """The most batches that one of the loop's streams has skipped so far."""
        self.has_sliced = False
        """Whether the loop has ever been given less than a whole batch."""
        self.progress: SeatProgress | None = None
        """How far the loop had come at its last step, for the syncer."""
        self._batch_size = max(1, job.global_batch_size)
        self._picks: dict[int, Pick] = {}
        """The picks from the last trained batch on, by the loop's own count of its batches."""
        self._next_number = 0
        """The next batch of the shared order."""
        self._num_to_skip = 0
        """The next pick's `num_skipped`."""
        self._drawn_for = 0, 0
        """The seat and the setbacks of the latest pick."""
        self._stretch = Stretch(first_sample=0, period=self._batch_size, part=WHOLE)
        """The stretch that the next batch belongs to."""
        self._num_steps = 0

    @property
    def least_samples(self) -> int:
        """The fewest samples that a slice may have."""
        return self._job.least_rows

    def stepped(self, num_batches: int = 1) -> None:
        """Update the progress after the loop has taken a step with this many batches."""
        self._num_steps += 1
        self.num_trained += num_batches
        while len(self._picks) > 1 and (oldest := next(iter(self._picks))) < self.num_trained - 1:
            del self._picks[oldest]
        run, pick = self._run_progress(), self._picks.get(self.num_trained - 1)
        if pick is not None:
            seat, setbacks, size = pick.seat, pick.setbacks, pick.size
            position = (pick.number + 1) * self._batch_size
        elif run.stretches or self._picks:  # the script has drawn this batch by itself
            seat, setbacks, position, size = run.seat, run.setbacks, run.position, run.part.size
        else:
            return
        whole_steps = (self.progress or SeatProgress()).whole_steps + size  # two halves make 1
        drawn = self._next_number * self._batch_size
        self.progress = SeatProgress(seat, setbacks, position, drawn, whole_steps)

    # ------------------------------------------------------------ making the picks

    def pick(self, batch: int) -> Pick:
        """What the site trains on as this batch of its loop, counted over all epochs."""
        if not self._picks:
            self._next_number = batch
            self._picks[batch] = self._next_pick(is_first=True)
        for missing in range(next(reversed(self._picks)) + 1, batch + 1):
            self._picks[missing] = self._next_pick(is_first=False)
        if batch in self._picks:
            return self._picks[batch]
        # This loader is read less often than the others, and has fallen behind them.
        oldest, pick = next(iter(self._picks.items()))
        return pick._replace(number=max(0, pick.number - (oldest - batch)))

    def _next_pick(self, is_first: bool) -> Pick:
        run = self._run_progress()
        if is_first:
            self._move_to(self._first_number(run))
        elif self._has_to_move(run):
            self._move_to(run.position // self._batch_size)
        self._drawn_for = run.seat, run.setbacks
        if is_first and run.has_resumed:  # the script has moved its stream there by itself
            self._num_to_skip = 0
        pick = self._next_slice(run) if run.stretches else self._next_whole_batch(run)
        self._next_number += 1
        return pick

    def _move_to(self, number: int) -> None:
        """Go on at this batch of the order. A stream can't go back, so it then just goes on."""
        self._num_to_skip += max(0, number - self._next_number)
        self._next_number = number

    def _has_to_move(self, run: RunProgress) -> bool:
        """Whether the site has got another seat, or goes back after a setback."""
        seat, setbacks = self._drawn_for
        return seat != run.seat or (setbacks != run.setbacks and self._job.data.can_go_back)

    def _first_number(self, run: RunProgress) -> int:
        """The first batch to pick: where the seat has stopped, or an earlier run has."""
        if run.position:
            return run.position // self._batch_size
        if self.takes_turns and run.in_steps and not self._assignment.ends_itself:
            batches_per_step = self._assignment.accumulation * self._assignment.division
            return max(self._next_number, run.skipped * batches_per_step)
        return self._next_number

    def _next_whole_batch(self, run: RunProgress) -> Pick:
        is_shared = self.takes_turns and run.shares_data
        while is_shared and not self._is_own_turn(run):
            self._move_to(self._next_number + 1)
        return Pick(self._next_number, self._num_to_skip, is_shared, None, run.seat, run.setbacks)

    def _is_own_turn(self, run: RunProgress) -> bool:
        """Whether the next batch is this seat's. Seats that were added later also get turns."""
        num_seats = self._num_sites + bisect_right(
            run.added_at, self._next_number * self._batch_size
        )
        return self._next_number % num_seats == run.seat % num_seats

    def align_turns(self, first_batch: int) -> None:
        """Let a stream's new epoch begin with the first seat's turn. Sites that have left the last
        epoch with a `break` have each stopped at a different batch of it.
        """
        if self.takes_turns and self._run_progress().shares_data:
            self.num_skipped += -(first_batch + self.num_skipped) % self._num_sites

    def _next_slice(self, run: RunProgress) -> Pick:
        """Skip to the next batch in which the seat has samples, and pick those."""
        while True:
            is_own = self._skip_to_slice(run.stretches)
            size = self._stretch.part.size
            if self._stretch.period != self._batch_size:
                batch = range(max(1, self._job.data.batch_size))
                size = len(self._repeated_slice(self._stretch, batch, self._next_number))
                size /= len(batch)
            if size:
                break
            self._move_to(self._next_number + 1)
        stays_whole = self._num_steps < self.num_whole_steps
        self.has_sliced |= size < 1 and not stays_whole
        number, skipped, size = self._next_number, self._num_to_skip, size * is_own
        return Pick(number, skipped, True, self._stretch, run.seat, run.setbacks, size, stays_whole)

    def _skip_to_slice(self, stretches: Sequence[Stretch]) -> bool:
        """Skip to the next batch of which the seat has a slice, and return whether there is one.

        If there is none, the loop keeps its last slice until the run stops it.
        """
        ends = [*(stretch.first_sample for stretch in stretches[1:]), math.inf]
        for stretch, end in zip(stretches, ends, strict=True):
            first = max(self._next_number, ceil_div(stretch.first_sample, self._batch_size))
            has_slice = stretch.part.size > 0
            if has_slice and first * self._batch_size < end:
                self._move_to(first)
                self._stretch = stretch
                return True
        return False

    # ------------------------------------------------------------ a loader with a sampler

    def epoch(
        self, loader: LoaderState, epoch: int, first_batch: int, num_drawn: int
    ) -> Iterator[Any]:
        """The site's batches for the rest of the loop's `epoch`, after its first `num_drawn`.
        `first_batch` is the loop's own number for the epoch's first batch.

        Which batch of the shared order the loop gets, and when its epoch ends, depends on the loop:

            loop                 batch of the order               the loop's epoch ends
            not shifted          `index` of `epoch`               with the order's epoch
            shifted              the pick's, in any epoch         after as many batches as usual
            shifted, no length   `index + shift` of `epoch`       with the order's epoch
        """
        length = loader.num_batches  # 0 if the sampler has no length
        for index in count(num_drawn):
            pick = self.pick(first_batch + index)
            shift = pick.number - (first_batch + index)
            if shift and length:
                batches = self._read_shifted(loader, pick) if index < length else []
            else:
                batches = self._read(loader, pick, epoch, index + max(0, shift - loader.used_shift))
            if not batches:
                loader.used_shift = shift  # without a length, a shift only works within one epoch
                return
            yield from batches

    def _read_shifted(self, loader: LoaderState, pick: Pick) -> list[Any]:
        epoch, index = divmod(pick.number, loader.num_batches)
        # A sampler may have fewer batches than it has said. Then repeat an earlier one.
        while not (batches := self._read(loader, pick, epoch, index)) and index:
            index //= 2
        return batches

    def _read(self, loader: LoaderState, pick: Pick, epoch: int, index: int) -> list[Any]:
        """A list with the site's part of one batch of the order; empty beyond the epoch's end."""
        order = loader.common if pick.is_shared else loader.own(pick.seat)
        batches = order.between(epoch, index, index + 1)
        return [self._cut(batch, pick, index) for batch in batches]

    def _cut(self, batch: Any, pick: Pick, index: int) -> Any:
        """What the loop gets of batch `index` of an epoch."""
        if pick.stretch is None or pick.stays_whole or not isinstance(batch, list):
            return batch  # only a list of indices can be cut
        if pick.stretch.period == self._batch_size:  # the usual case: one slice in each batch
            return pick.stretch.part_of(index).of(batch, self.least_samples)
        own = self._repeated_slice(pick.stretch, batch, index)
        # If they are too few to train on, overlap with other sites.
        return own if len(own) >= self.least_samples else batch[: self.least_samples]

    def _repeated_slice(self, stretch: Stretch, batch: Sequence[Any], index: int) -> list[Any]:
        """The seat's samples if another site has smaller batches, so that the slice repeats.

        With a period of 4 and the first half as the slice, a batch of 8 gives samples 0, 1, 4, 5.
        """
        period = stretch.period
        offsets = cache(lambda number: {*stretch.part_of(number).of(range(period), least_rows=0)})
        first = index * self._batch_size
        # A site's processes take turns with the samples, so sample n is at `first + n * stride`.
        stride = max(1, self._job.replicas)
        places = (divmod(first + n * stride, period) for n in range(len(batch)))
        return list(compress(batch, (offset in offsets(number) for number, offset in places)))
