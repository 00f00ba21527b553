"""Keeps sites that read the same stream from training on the same rows, also after a restart.

Nobody can tell whether two streams are the same, so this only changes the order of the rows. Each
site has a *seat*. It goes through its stream once for each of the M seats, and takes every M-th
row. With three:

    seat 0    0 3 6 ...   1 4 7 ...   2 5 8 ...
    seat 1    1 4 7 ...   2 5 8 ...   0 3 6 ...

So a site with a stream of its own, or a lone survivor, still gets every row. The price is that it
reads M rows for each one that it trains on.

The run knows how far each seat has read, and from which row on it has more seats
(`core/workload/seats.py`). A site that starts skips to its seat's row.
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
"""Skipping more rows would take minutes or hours."""
RESHUFFLED = (
    "the run has read %d rows of the stream, and skipping them would take long. This site shuffles "
    "the stream anew instead, so it may repeat its share of those rows"
)
MARGIN_STEPS = 4
"""The run's news is at most a few steps old."""
NEVER = 2**62
"""Fills the unused places in the list of added seats, which has to stay sorted."""
_POSITION, _HAS_STEPPED, _NUM_SKIPPED, _ADDED_AT = range(4)
"""The indices of the fields in `StreamSeat.shared`. The list of added seats comes last."""
log = logging.getLogger("atoll.learner")


class StreamSeat:
    """A site's part of a stream. It lives in shared memory if the loader has workers.

    `num_seats` are those that the run began with. A seat that is added while this site trains only
    counts after `margin` more rows, so that all processes and workers hear of it in time.
    """

    def __init__(self, run: RunProgress, num_seats: int, start: int, margin: int) -> None:
        self._number, self._num_seats, self._margin = run.seat, num_seats, margin
        self.start = self.skip = start
        """The row at which it begins, and how many rows it skips to get there."""
        self._num_added = len(run.added_at)
        self.shared = torch.full((_ADDED_AT + MOST_ADDED,), NEVER, device="cpu")
        """The row, whether the site has stepped, the rows skipped, and where seats are added."""
        self.shared[: _ADDED_AT + self._num_added] = torch.tensor(
            [start, 0, 0, *run.added_at], device="cpu"
        )

    @property
    def position(self) -> int:
        """How many rows have been read, also in earlier lives and by prefetching."""
        return int(self.shared[_POSITION])

    @property
    def num_skipped(self) -> int:
        """How far the site has come in skipping the rows that the run has read."""
        return int(self.shared[_NUM_SKIPPED])

    def stepped(self, run: RunProgress) -> None:
        """Call this after each step."""
        self.shared[_HAS_STEPPED] = 1
        for position in run.added_at[self._num_added :]:
            self.shared[_ADDED_AT + self._num_added] = max(position, run.stream_row + self._margin)
            self._num_added += 1

    def samples_of(self, stream: Iterable[Any]) -> Iterator[Any]:
        """One epoch. With workers, each has its own part of the stream, and the first counts."""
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
                # Only after each seat has had its row, so that a stream's checkpoint suits all.
                if length % num_seats == 0:
                    yield from held
                    held.clear()
            yield from held
            if 0 < length <= skip:  # the run has been through the whole stream
                sweep, skip = sweep + skip // length, skip % length
            else:
                sweep, skip, num_sweeps = sweep + 1, 0, num_sweeps + 1


def seat_of(
    learner: LearnerRuntime, assignment: Assignment, batch_samples: int, num_ahead: int
) -> StreamSeat:
    """For a stream of which a batch takes so many rows, and whose reader is some batches ahead."""
    run, terms = learner.heard, learner.terms
    num_seats = 1 if terms.has_own_data else terms.protocol.M
    # An earlier run, or one machine's checkpoint, may have read the first batches.
    num_read = run.in_steps * run.skipped * assignment.accumulation * assignment.division
    num_ahead += MARGIN_STEPS * assignment.accumulation
    margin = num_ahead * batch_samples * (num_seats + len(run.added_at))
    return StreamSeat(run, num_seats, run.stream_row or num_read * batch_samples, margin)


class SeatOrderedStream(IterableDataset[Any]):
    """A stream in this site's order. Its attributes, such as `set_epoch`, are the stream's."""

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
        if name.startswith("__") or name == "_stream":  # as while it is unpickled in a worker
            raise AttributeError(name)
        found = getattr(self._stream, name)
        if name == "set_epoch":
            return lambda epoch: found(self._first_epoch + epoch)
        return found

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._stream, name, value)  # a `worker_init_fn` may choose the worker's part so


def divide_stream(loader: DataLoader[Any], seat: StreamSeat, life: int) -> None:
    """Make a loader read its stream in this site's order. `life` is new at each start."""
    owner = inner_loader(loader)
    if type(owner.dataset).__name__ == "IterableDatasetShard":  # it deals rows to the processes
        owner = owner.dataset
    stream, first_epoch = owner.dataset, 0
    if isinstance(stream, SeatOrderedStream):  # from an earlier training
        stream = vars(stream)["_stream"]
    if seat.skip > MOST_SKIPPED and hasattr(stream, "set_epoch"):
        log.warning(RESHUFFLED, seat.skip)
        seat.skip, first_epoch = 0, 1000 * life
    elif seat.skip:
        log.info("skipping %d rows of the stream, which the run has read", seat.skip)
    if loader.num_workers:
        seat.shared.share_memory_()  # type: ignore[no-untyped-call]
    vars(owner)["dataset"] = SeatOrderedStream(
        stream, seat, first_epoch
    )  # DataLoader forbids assigning
