"""Divides an `IterableDataset` (a *stream*) among the sites, so that they train on different
samples.

Atoll can't tell whether two sites have the same stream, so it never drops samples, and only
reorders them. Each site has a *seat*: its number in the run, which it keeps after a restart. With M
seats, a site reads through its stream M times, and takes every M-th sample each time, starting at a
different offset. With three seats:

    seat 0    0 3 6 ...   1 4 7 ...   2 5 8 ...
    seat 1    1 4 7 ...   2 5 8 ...   0 3 6 ...

So a site whose stream differs from the others', or the last surviving site, still gets every
sample. The cost is that a site reads M samples for each sample that it trains on.

The syncer records how far each seat has read, and at which positions seats were added
(`core/workload/seats.py`). A site that starts or restarts skips ahead to its seat's position.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from atoll.core.job import Assignment
from atoll.core.messages import RunProgress
from atoll.core.workload.seats import MOST_ADDED
from atoll.learner.dataloader.loaders import inner_loader
from atoll.learner.runtime import LearnerRuntime

MOST_SKIPPED = 10**6
"""Skipping more samples than this would take minutes or hours."""
RESHUFFLED = (
    "the run has read %d samples of the stream, and skipping them would take long. This site "
    "reshuffles the stream instead, so it may repeat its share of those samples"
)
MARGIN_STEPS = 4
"""A site's information from the syncer is at most this many steps old."""
NEVER = 2**62
"""Fills the unused places in the list of added seats, which has to stay sorted."""
_POSITION, _HAS_STEPPED, _NUM_SKIPPED, _ADDED_AT = range(4)
"""The indices of the fields in `StreamSeat.shared`. The list of added seats comes last."""
log = logging.getLogger("atoll.learner")


class StreamSeat:
    """Selects one site's samples from a stream, and tracks the site's position in it.

    `num_seats` is the number of seats that the run began with. A seat that is added while this site
    trains takes effect at least `margin` samples later, so that all of the site's processes and
    loader workers learn of it in time.
    """

    def __init__(self, run: RunProgress, num_seats: int, start: int, margin: int) -> None:
        self._number, self._num_seats, self._margin = run.seat, num_seats, margin
        self.start = self.skip = start
        """The position at which the site starts, and how many samples it skips to get there."""
        self._num_added = len(run.added_at)
        self.shared = torch.full((_ADDED_AT + MOST_ADDED,), NEVER, device="cpu")
        """The state that a loader's workers share: the position, whether the site has taken a step,
        the number of samples skipped, and the positions at which seats are added."""
        self.shared[: _ADDED_AT + self._num_added] = torch.tensor(
            [start, 0, 0, *run.added_at], device="cpu"
        )

    @property
    def position(self) -> int:
        """How many samples have been read, including before a restart and by prefetching."""
        return int(self.shared[_POSITION])

    @property
    def num_skipped(self) -> int:
        """How many samples have been skipped so far. This shows that a long skip hasn't hung."""
        return int(self.shared[_NUM_SKIPPED])

    def stepped(self, run: RunProgress) -> None:
        """Take note of seats that the run has added. Call this after each step."""
        self.shared[_HAS_STEPPED] = 1
        for position in run.added_at[self._num_added :]:
            self.shared[_ADDED_AT + self._num_added] = max(
                position, run.stream_position + self._margin
            )
            self._num_added += 1

    def samples_of(self, stream: Iterable[Any]) -> Iterator[Any]:
        """Yield one epoch of `stream` in this seat's order. If the loader has workers, each reads
        its own part of the stream, and worker 0 records the position.
        """
        worker, shared = get_worker_info(), self.shared.numpy()
        num_readers, is_first = (worker.num_workers, worker.id == 0) if worker else (1, True)
        if shared[_HAS_STEPPED]:  # a later epoch: nothing is skipped
            position, skip = int(shared[_POSITION]), 0
        else:
            position, skip = self.start, self.skip // num_readers
        # A sweep is one read through the whole stream. `sweep` also counts the skipped ones.
        sweep = num_sweeps = 0
        while num_sweeps < self._num_seats:
            held, length = [], 0
            for length, item in enumerate(stream, 1):
                if length <= skip:
                    shared[_NUM_SKIPPED] = length
                    continue
                num_seats = self._num_seats + bisect_right(shared[_ADDED_AT:], position)
                position += num_readers
                if is_first:
                    shared[_POSITION] = position
                if (length - 1 - sweep - self._number) % num_seats == 0:
                    held.append(item)
                # Yield only after reading one sample for each seat, so that a checkpoint of the
                # stream's state is valid for every seat.
                if length % num_seats == 0:
                    yield from held
                    held.clear()
            yield from held
            if 0 < length <= skip:  # the whole stream was skipped
                sweep, skip = sweep + skip // length, skip % length
            else:
                sweep, skip, num_sweeps = sweep + 1, 0, num_sweeps + 1


def seat_of(
    learner: LearnerRuntime, assignment: Assignment, batch_samples: int, num_ahead: int
) -> StreamSeat:
    """Create the site's `StreamSeat`. One batch consumes `batch_samples` samples of the stream, and
    the loader prefetches `num_ahead` batches.
    """
    run, terms = learner.run_progress, learner.terms
    num_seats = 1 if terms.has_own_data else terms.protocol.M
    # An earlier run, or one machine's checkpoint, may have read the first batches.
    num_read = run.in_steps * run.skipped * assignment.accumulation * assignment.division
    num_ahead += MARGIN_STEPS * assignment.accumulation
    margin = num_ahead * batch_samples * (num_seats + len(run.added_at))
    return StreamSeat(run, num_seats, run.stream_position or num_read * batch_samples, margin)


class SeatOrderedStream(IterableDataset[Any]):
    """Wraps a stream to yield it in this site's order. Attribute access is forwarded to the stream,
    except that `set_epoch` adds `first_epoch` to its argument.
    """

    def __init__(self, stream: Any, seat: StreamSeat, first_epoch: int) -> None:
        vars(self).update(_stream=stream, _seat=seat, _first_epoch=first_epoch)
        if first_epoch:
            self.set_epoch(0)

    def __iter__(self) -> Iterator[Any]:
        samples: Iterator[Any] = self._seat.samples_of(self._stream)
        return samples

    def __len__(self) -> int:
        return len(self._stream)  # raises TypeError if it has none, which is how callers find out

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "_stream":  # happens while a worker unpickles it
            raise AttributeError(name)
        found = getattr(self._stream, name)
        if name == "set_epoch":
            return lambda epoch: found(self._first_epoch + epoch)
        return found

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._stream, name, value)  # a `worker_init_fn` may set the worker's range


def divide_stream(loader: DataLoader[Any], seat: StreamSeat, life: int) -> None:
    """Make a loader read its stream in this site's order. `life` is a number that changes with each
    restart of the site, from which a new shuffle is derived if skipping would take too long.
    """
    owner = inner_loader(loader)
    if type(owner.dataset).__name__ == "IterableDatasetShard":  # accelerate's sharding by rank
        owner = owner.dataset
    stream, first_epoch = owner.dataset, 0
    if isinstance(stream, SeatOrderedStream):  # from an earlier training
        stream = vars(stream)["_stream"]
    if seat.skip > MOST_SKIPPED and hasattr(stream, "set_epoch"):
        log.warning(RESHUFFLED, seat.skip)
        seat.skip, first_epoch = 0, 1000 * life
    elif seat.skip:
        log.info("skipping %d samples of the stream, which the run has read", seat.skip)
    if loader.num_workers:
        seat.shared.share_memory_()  # type: ignore[no-untyped-call]
    vars(owner)["dataset"] = SeatOrderedStream(stream, seat, first_epoch)  # bypass `__setattr__`
