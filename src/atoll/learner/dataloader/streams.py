"""Selects each site's samples from an `IterableDataset` (a *stream*).

Atoll can't tell whether two sites have the same stream, so it never drops samples, and only
reorders them. Each site has a *seat*: its number in the run, which it keeps after a restart. With M
seats, a site reads through its stream M times. In each of these *sweeps*, it takes every M-th
sample, starting at a different offset. With three seats:

              sweep 0     sweep 1     sweep 2
    seat 0    0 3 6 ...   1 4 7 ...   2 5 8 ...
    seat 1    1 4 7 ...   2 5 8 ...   0 3 6 ...

So a site whose stream differs from the others', or the last surviving site, still gets every
sample. The cost is that a site reads M samples for each sample that it trains on.

A stream may shuffle with the global random numbers, which differ by site. So the first M sweeps run
with random numbers that all sites share, and each of them covers the stream once.

The syncer records how far each seat has read, and at which positions seats were added
(`core/workload/seats.py`). A site that starts or restarts skips ahead to its seat's position.
`site_streams.py` applies this order to a trainer's loader.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Generator, Iterable, Iterator
from typing import Any, TypeVar

import torch
from torch.utils.data import get_worker_info

from atoll.core.messages import RunProgress
from atoll.core.received import SeatProgress
from atoll.core.workload.seats import MAX_ADDED_STREAM_SEATS
from atoll.learner.dataloader.epochs import PrivateRandom, Seeds

T = TypeVar("T")
NEVER = 2**62
"""Fills the unused entries in the list of added seats, which has to stay sorted."""
_POSITION, _HAS_STEPPED, _NUM_SKIPPED, _ADDED_AT = range(4)
"""The indices of the fields in `StreamSeat.shared`. The list of added seats comes last."""


class StreamSeat:
    """Selects one site's samples from a stream, and tracks the site's position in it.

    `num_seats` is the number of seats that the run started with. A seat that is added while this
    site trains takes effect at least `margin` samples later, so that all of the site's processes
    and loader workers learn of it in time. `seed` is for the random numbers that the sites share.
    """

    def __init__(
        self, run: RunProgress, num_seats: int, start: int, margin: int, seed: str = ""
    ) -> None:
        self._seed = seed
        self._seat_number, self._num_initial_seats, self._margin = run.seat, num_seats, margin
        self.start = start
        """The position at which the site starts: how many samples count as read already."""
        self.skip = start
        """How many samples it skips to get there; 0 after `cancel_skip`."""
        self._num_added = len(run.added_at)
        """How many added seats are recorded in `shared`."""
        self.shared = torch.full((_ADDED_AT + MAX_ADDED_STREAM_SEATS,), NEVER, device="cpu")
        """The state that a loader's workers share: the position, whether the site has taken a step,
        the number of samples skipped, and the positions at which seats are added."""
        self.shared[_POSITION] = start
        self.shared[_HAS_STEPPED] = self.shared[_NUM_SKIPPED] = 0
        for index, position in enumerate(run.added_at):
            self.shared[_ADDED_AT + index] = position

    @property
    def position(self) -> int:
        """How many samples have been read, including before a restart and by prefetching."""
        return int(self.shared[_POSITION])

    def progress(self, run: RunProgress, num_steps: int) -> SeatProgress:
        """The position, for the syncer."""
        position = self.position
        return SeatProgress(self._seat_number, run.setbacks, position, position, num_steps)

    @property
    def num_skipped(self) -> int:
        """How many samples have been skipped so far. This shows that a long skip hasn't hung."""
        return int(self.shared[_NUM_SKIPPED])

    def cancel_skip(self) -> None:
        """Skip nothing, because the stream is already at `start`, or is read from its beginning."""
        self.skip = 0
        self._seed = ""  # the shared random numbers would repeat what the run has read

    def share_with_workers(self) -> None:
        """Move the seat's state to shared memory, so that a loader's worker processes see it."""
        self.shared.share_memory_()  # type: ignore[no-untyped-call]

    def stepped(self, run: RunProgress) -> None:
        """Take note of seats that the run has added. Call this after each step."""
        self.shared[_HAS_STEPPED] = 1
        # `run.added_at` has the position from which each added seat should take samples.
        earliest = run.position + self._margin
        for position in run.added_at[self._num_added :]:
            self.shared[_ADDED_AT + self._num_added] = max(position, earliest)
            self._num_added += 1

    def samples_of(self, stream: Iterable[Any]) -> Iterator[Any]:
        """Yield one epoch of `stream` in this seat's order: one sweep for each initial seat."""
        shared = self.shared.numpy()  # much faster to index than a tensor
        reader = _StreamReader(shared, self._num_initial_seats)
        if shared[_HAS_STEPPED]:  # a later epoch continues the count, and skips nothing
            reader.position = int(shared[_POSITION])
            num_to_skip, seed = 0, ""
        else:
            reader.position, seed = self.start, self._seed
            num_to_skip = self.skip // reader.num_workers  # each worker skips in its own shard
        offset, num_sweeps = self._seat_number, 0
        while num_sweeps < self._num_initial_seats:
            sweep = reader.sweep(stream, offset, num_to_skip)
            if seed:
                sweep = _seeded(sweep, f"{seed}/{offset - self._seat_number}/{reader.worker_id}")
            length = yield from sweep
            if 0 < length <= num_to_skip:
                # The whole stream was skipped, so its length is now known. To skip 250 samples of
                # 100, pass over two sweeps, and skip 50 samples of the next.
                num_skipped_sweeps, num_to_skip = divmod(num_to_skip, length)
                offset += num_skipped_sweeps
            else:
                num_to_skip = 0
                offset += 1
                num_sweeps += 1


def _seeded(samples: Generator[Any, None, T], seed: str) -> Generator[Any, None, T]:
    """Run a generator with global random numbers of its own."""
    numbers = PrivateRandom(Seeds.of(seed))
    while True:
        try:
            with numbers.in_use():
                sample = next(samples)
        except StopIteration as stop:
            result: T = stop.value
            return result
        yield sample


class _StreamReader:
    """Reads a stream in one loader worker, or in the main process if the loader has no workers.

    Each worker reads its own shard of the stream. Worker 0 publishes the position for all of them
    in `shared`, which is `StreamSeat.shared` as a NumPy array.
    """

    def __init__(self, shared: Any, num_initial_seats: int) -> None:
        self._shared, self._num_initial_seats = shared, num_initial_seats
        worker = get_worker_info()
        self.num_workers = worker.num_workers if worker else 1
        self.worker_id = worker.id if worker else 0
        self.position = 0
        """How many samples all workers have read, assuming that they read equally fast."""

    def sweep(
        self, stream: Iterable[Any], offset: int, num_to_skip: int
    ) -> Generator[Any, None, int]:
        """Read the stream once, and yield every M-th sample from index `offset` (modulo M), except
        among the first `num_to_skip`. Returns the stream's length.
        """
        selected, num_read = [], 0
        for index, sample in enumerate(stream):
            num_read = index + 1
            if index < num_to_skip:
                self._shared[_NUM_SKIPPED] = num_read
                continue
            num_seats = self._num_seats_now()
            self._advance()
            if (index - offset) % num_seats == 0:
                selected.append(sample)
            # Yield only after reading one sample for each seat, so that a checkpoint of the
            # stream's state is valid for every seat.
            if num_read % num_seats == 0:
                yield from selected
                selected.clear()
        yield from selected
        return num_read

    def _num_seats_now(self) -> int:
        """M: the initial seats, plus those that were added up to the current position."""
        return self._num_initial_seats + bisect_right(self._shared[_ADDED_AT:], self.position)

    def _advance(self) -> None:
        self.position += self.num_workers
        if self.worker_id == 0:
            self._shared[_POSITION] = self.position
