"""Makes a trainer read its `IterableDataset` (a *stream*) in this site's order.

Each site has a *seat*, its number in the run. A `StreamSeat` (`streams.py`) selects that seat's
samples from one stream. This module works out where in the stream the site starts, and replaces the
loader's dataset with a wrapper that reads through the `StreamSeat`.

To *share* a stream is to divide it among the sites in this way. A site that starts midway has to
skip the samples before its position. Nothing is skipped (`cancel_skip`) in three cases: the stream
is for a later epoch, the trainer has restored its position, or it is reshuffled instead.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.core.job import Assignment, Job
from atoll.learner.dataloader.loaders import inner_loader
from atoll.learner.dataloader.sources import num_prefetched
from atoll.learner.dataloader.streams import StreamSeat
from atoll.learner.runtime import LearnerRuntime

MOST_SKIPPED = 10**6
"""Skipping more samples than this would take minutes or hours."""
FEWEST_SHARDS = 64
"""A stream is reshuffled by changing the order of its shards. With fewer, it would often begin
again with its first samples, and with one shard always.
"""
RESHUFFLED = (
    "the run has read %d samples of the stream, and skipping them would take long. This site "
    "reshuffles the stream instead, so it may repeat its share of those samples"
)
MARGIN_STEPS = 4
"""A site's information from the syncer is at most this many steps old."""
EPOCHS_PER_START = 1000
"""A reshuffled stream gets this many epoch numbers for each start of its site, so that no two
starts use the same shuffle."""
log = logging.getLogger("atoll.learner")


class SiteStreams:
    """The streams that a site has shared since it joined. Call `stepped` after each step.

    A trainer may create a new loader for each epoch. Pass `is_later_epoch` for such a stream: it is
    read from its beginning, while the first stream skips what was trained before a restart.
    """

    def __init__(self, learner: LearnerRuntime, job: Job, assignment: Assignment) -> None:
        self._learner, self._job, self._assignment = learner, job, assignment
        self._seats: list[StreamSeat] = []

    @property
    def current_seat(self) -> StreamSeat | None:
        """The seat of the stream that was shared last, if any."""
        return self._seats[-1] if self._seats else None

    def share(self, loader: DataLoader[Any], is_later_epoch: bool) -> None:
        """Make a loader yield only this site's samples."""
        num_data_parallel_ranks = max(1, self._job.replicas)
        batch_samples = (loader.batch_size or 1) * num_data_parallel_ranks
        seat = self._add_seat(batch_samples, num_prefetched(loader), is_later_epoch)
        divide_stream(loader, seat, self._learner.incarnation)

    def share_batches(
        self, batches: Iterable[Any], items_per_batch: int, is_later_epoch: bool
    ) -> Iterator[Any]:
        """Return this site's part of a stream of whole batches."""
        seat = self._add_seat(items_per_batch, prefetched_batches=0, is_later_epoch=is_later_epoch)
        if self._job.steps_done:  # the trainer has restored the position from its checkpoint
            seat.cancel_skip()
        return seat.samples_of(batches)

    def stepped(self) -> None:
        """Tell each stream about the seats that the run has added since the last step."""
        for seat in self._seats:
            seat.stepped(self._learner.run_progress)

    def _add_seat(
        self, batch_samples: int, prefetched_batches: int, is_later_epoch: bool
    ) -> StreamSeat:
        seat = _new_seat(self._learner, self._assignment, batch_samples, prefetched_batches)
        if is_later_epoch:
            seat.cancel_skip()
        self._seats.append(seat)
        # Skipping may take long, and mustn't look like a hang.
        self._learner.keep_alive_by(lambda: seat.num_skipped)
        return seat


def _new_seat(
    learner: LearnerRuntime, assignment: Assignment, batch_samples: int, prefetched_batches: int
) -> StreamSeat:
    """Create the site's `StreamSeat`. One batch consumes `batch_samples` samples of the stream."""
    run = learner.run_progress
    # A site with a stream of its own has nothing to divide.
    num_expected_sites = learner.terms.protocol.M
    num_seats = 1 if learner.terms.has_own_data else num_expected_sites
    batches_per_step = assignment.accumulation
    start = run.position  # how far this seat was merged before a restart
    if not start and run.in_steps:  # the run's length is in steps, and not in tokens
        # This seat has read nothing, but an earlier run or a checkpoint may have trained some
        # steps. Those are steps of the trainer's config, which Atoll has since divided into
        # `division` smaller steps each.
        steps_done_before = run.skipped
        batches_per_undivided_step = batches_per_step * assignment.division
        start = steps_done_before * batches_per_undivided_step * batch_samples
    # A site that joins later adds a seat, which changes whose samples are whose. That may only take
    # effect `margin` samples later, beyond what this site's loader may have read already.
    margin_batches = prefetched_batches + MARGIN_STEPS * batches_per_step
    num_seats_now = num_seats + len(run.added_at)  # `added_at` has one entry per added seat
    # For each sample that the site trains on, it reads one sample for every seat.
    margin = margin_batches * batch_samples * num_seats_now
    # If the site's processes have different seeds, their streams may rely on that to differ.
    seed_index = learner.exchange(torch.initial_seed()).index(torch.initial_seed())  # an all-gather
    seed = f"{learner.run_seed}/{seed_index}" if num_seats > 1 else ""
    return StreamSeat(run, num_seats, start, margin, seed)


class SeatOrderedStream(IterableDataset[Any]):
    """Wraps a stream to yield it in this site's order. Attribute access is forwarded to the stream,
    except that `set_epoch` adds `first_epoch` to its argument.
    """

    def __init__(self, stream: Any, seat: StreamSeat, first_epoch: int) -> None:
        # Bypass `__setattr__`, which forwards to the stream.
        vars(self).update(_stream=stream, _seat=seat, _first_epoch=first_epoch)
        if first_epoch:
            self.set_epoch(0)

    def __iter__(self) -> Iterator[Any]:
        samples: Iterator[Any] = self._seat.samples_of(self._stream)
        return samples

    @property  # type: ignore[misc]
    def __class__(self) -> type[Any]:
        return type(self._stream)  # litdata's loader checks its dataset with `isinstance`

    def __reduce__(self) -> tuple[Any, ...]:
        return SeatOrderedStream, (self._stream, self._seat, 0), {"_first_epoch": self._first_epoch}

    def __len__(self) -> int:
        return len(self._stream)  # raises TypeError if it has none, which is how callers find out

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # such as `__setstate__`, which unpickling looks for
            raise AttributeError(name)
        found = getattr(self._stream, name)
        if name == "set_epoch":
            return lambda epoch: found(self._first_epoch + epoch)
        return found

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._stream, name, value)  # a `worker_init_fn` may set the worker's range


def divide_stream(loader: DataLoader[Any], seat: StreamSeat, incarnation: int) -> None:
    """Make a loader read its stream in this site's order.

    If skipping to the seat's position would take too long, a stream of many shards is reshuffled
    instead, by giving it unused epoch numbers. `incarnation` selects them: it rises with each start
    of a site.
    """
    # Find the object whose `dataset` attribute is the stream.
    owner = inner_loader(loader)
    if type(owner.dataset).__name__ == "IterableDatasetShard":  # accelerate's sharding by rank
        owner = owner.dataset
    stream, first_epoch = owner.dataset, 0
    if isinstance(stream, SeatOrderedStream):  # from an earlier training
        stream = vars(stream)["_stream"]
    can_reshuffle = (
        hasattr(stream, "set_epoch") and getattr(stream, "num_shards", 0) >= FEWEST_SHARDS
    )
    if seat.skip > MOST_SKIPPED and can_reshuffle:
        log.warning(RESHUFFLED, seat.skip)
        seat.cancel_skip()
        first_epoch = EPOCHS_PER_START * incarnation
    elif seat.skip:
        log.info("skipping %d samples of the stream, which the run has read", seat.skip)
    if loader.num_workers:
        seat.share_with_workers()
    vars(owner)["dataset"] = SeatOrderedStream(stream, seat, first_epoch)  # bypass `__setattr__`
