"""Batches from a shared data set: which items come next, and which ones a step has used.

A DataLoader's workers may prefetch. The batch sampler runs in the training process, so Atoll can
still tell which batches the loop received before a step. Only those count as used.

The loop waits only for the first lease, up to a deadline. After that, if it has no lease, it
repeats items in its own order: that is better than an idle GPU. Atoll counts the repeated items,
and logs when the repetition starts and stops. Each time, it doubles its reserve of leases.

A trainer keeps its own DataLoader, and only its sampler draws from here (`open_for_sampler`). Then
items count as used once they are drawn, so a crash skips the few that were prefetched.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.core import events as ev
from atoll.core.learner.lease_reader import LeaseReader, Span
from atoll.core.order import EpochOrder
from atoll.core.syncer.leases import LEASES_AHEAD, MOST_AHEAD
from atoll.learner.driver import Channel
from atoll.learner.errors import DataError
from atoll.learner.run_terms import DataTerms

FIRST_LEASE_S = 10.0
"""How long to wait for the first lease."""
_ORDER = ("batch_size", "shuffle", "sampler", "batch_sampler", "drop_last", "in_order", "generator")
"""DataLoader options that decide the order of the items. The loop can't set them."""
_KEPT_OPTIONS = ("pin_memory", "timeout", "worker_init_fn", "multiprocessing_context")
"""Options that are copied from the loop's own DataLoader."""

log = logging.getLogger("atoll.learner")


@dataclass(frozen=True, slots=True)
class DataGroup:
    """Which of the learner's items this process reads.

    All processes draw the same items, and each group takes its part. Processes in one group, such
    as tensor-parallel peers, train on the same items.
    """

    group: int = 0
    num_groups: int = 1
    counts_tokens: bool = True
    """In each group, only one process counts the tokens."""


@dataclass(frozen=True, slots=True)
class Loop:
    """What the data readers need to know about the loop."""

    channel: Channel
    terms: DataTerms
    data_group: DataGroup
    should_continue: Callable[[], bool]
    """Whether the loop should continue."""
    wait: Callable[[Callable[[], bool], float], None]
    """Waits between two steps for something from the driver."""


@dataclass(frozen=True, slots=True)
class Drawn:
    """A batch that was drawn, but that the loop hasn't received yet."""

    spans: tuple[Span, ...]
    """Its leased items."""
    num_own: int
    """How many of its items come from this learner's own order instead."""
    own_stop: int
    """The position in that order after this batch."""


class Batches:
    """Draws batches. `open` supplies them to the loop, and each step calls `acknowledge`."""

    def __init__(self, loop: Loop):
        self._loop = loop
        self._reader = LeaseReader()
        self._run_order = self._own_order = EpochOrder(1, 0)
        """The run's item order, which leases refer to, and this learner's own."""
        self._drawn: deque[Drawn] = deque()
        self._own_drawn = self._own_given = 0
        self._num_ahead = LEASES_AHEAD
        self.has_leases = False
        """Whether the run shares this data set."""
        self._reading = self._is_repeating = False
        self.repeats = 0

    @property
    def wants(self) -> bool:
        """Whether to ask for the next lease."""
        return self.has_leases and self._reader.wants

    def open(
        self, data: Any, batch_size: int, options: Mapping[str, Any], run_seed: int, own_seed: int
    ) -> Iterator[Any]:
        """See `Learner.batches`. The seeds set the run's item order and this learner's own."""
        terms = self._loop.terms
        if terms.num_streams:
            raise DataError(
                f"this run shares {terms.num_streams} streams, not the items of a data set: use "
                "learner.streams, or set num_streams = 0 and dataset_items in [run]"
            )
        loader, num_items = _loader_for(data, self, batch_size, options, own_seed)
        self._refuse_if_reading()
        self._run_order = EpochOrder(num_items, run_seed)
        self._own_order = EpochOrder(num_items, own_seed)
        self.has_leases = terms.dataset_items == num_items
        if not self.has_leases:
            log.log(
                logging.WARNING if terms.dataset_items else logging.INFO,
                "the run shares %d items, but this data set has %d: this site will train on its "
                "whole data set, in its own order. To share one pass between the sites, start a "
                "run with dataset_items = %d in [run]",
                terms.dataset_items,
                num_items,
                num_items,
            )
        return self._read(loader)

    def open_for_sampler(self, num_items: int, run_seed: int, own_seed: int) -> None:
        """Prepare for `take`. The run must be sharing this data set."""
        self._run_order = EpochOrder(num_items, run_seed)
        self._own_order = EpochOrder(num_items, own_seed)
        self.has_leases = True

    def wait_for_leases(self, num_leases: int) -> None:
        """Keep this many leases in reserve from now on, and wait for them."""
        self._num_ahead = num_leases = min(MOST_AHEAD, max(LEASES_AHEAD, num_leases))
        self.ask()
        self._loop.wait(lambda: self.has(1) and len(self._reader.held) >= num_leases, FIRST_LEASE_S)

    def _refuse_if_reading(self) -> None:
        if self._reading:
            raise DataError("another loop is already reading this learner's batches: end it first")

    # ------------------------------------------------------------ the loop's side

    def _read(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Yield batches until the run is over, restarting the loader as needed."""
        self._refuse_if_reading()
        self._reading = True
        try:
            if self.has_leases:
                self.ask()
                self._loop.wait(lambda: self.has(1), FIRST_LEASE_S)
            while self._loop.should_continue():
                for batch in loader:
                    self._give()
                    yield batch
                    if not self._loop.should_continue():
                        return
        finally:
            self._reading = False
            # Redraw prefetched batches that the loop never received.
            self._drawn.clear()
            self._reader.rewind()
            self._own_drawn = self._own_given

    def acknowledge(self) -> list[ev.DataTaken]:
        """Record that a step has used everything read so far. Returns the positions to report."""
        self._take_new_leases()
        return self._reader.acknowledge()

    def ask(self) -> None:
        """Ask for more leases."""
        self._reader.wants = False
        self._loop.channel.inbox.put(ev.DataLow(self._num_ahead))

    # ------------------------------------------------------------ the sampler's side

    def indices(self, batch_size: int) -> Iterator[list[int]]:
        """Yield batches of indices until the leased items run out, but always at least one.

        `_read` restarts the loader only when the loop has used all prefetched batches. If the
        loader wants more than is leased, prefetching just pauses and no items are repeated.
        """
        group = self._loop.data_group
        yield self._draw(batch_size, group)
        while not self.has_leases or self.has(batch_size * group.num_groups):
            yield self._draw(batch_size, group)

    def take(self, batch_size: int, group: DataGroup) -> list[int]:
        """The next batch of indices, for a trainer's sampler."""
        items = self._draw(batch_size, group)
        self._give()
        return items

    def has(self, num_items: int) -> bool:
        """Whether at least this many leased items are left."""
        self._take_new_leases()
        return self._reader.num_items >= num_items

    def _draw(self, batch_size: int, group: DataGroup) -> list[int]:
        self._take_new_leases()
        num_items = batch_size * group.num_groups
        spans = self._reader.draw(num_items) if self.has_leases else ()
        run, own = self._run_order, self._own_order
        places = [
            (run, span.turn * run.size + index)
            for span in spans
            for index in range(span.first, span.stop)
        ]
        num_own = num_items - len(places)
        places += [(own, self._own_drawn + offset) for offset in range(num_own)]
        self._own_drawn += num_own
        self._drawn.append(Drawn(spans, num_own, self._own_drawn))
        return [order.at(place) for order, place in places[group.group :: group.num_groups]]

    def _take_new_leases(self) -> None:
        """Take new leases, and drop those from an earlier life."""
        self._reader.begin_life(self._loop.channel.incarnation)
        leases = self._loop.channel.leases
        while leases:
            incarnation, granted = leases.popleft()
            if incarnation == self._reader.incarnation and granted.stream < 0:
                self._reader.take(granted)

    def _give(self) -> None:
        """Hand the oldest batch to the loop."""
        drawn = self._drawn.popleft()
        self._take_new_leases()
        self._reader.give(drawn.spans)
        self._own_given = drawn.own_stop
        if not self.has_leases:
            return
        num_own = drawn.num_own
        self.repeats += num_own
        run = self._loop.channel.progress
        if 0 < run.budget <= run.merged:
            return  # a run that is ending grants no leases
        if num_own and not self._is_repeating:
            self._num_ahead, self._reader.wants = min(MOST_AHEAD, 2 * self._num_ahead), True
            trouble = self._loop.channel.trouble
            log.log(
                logging.WARNING if trouble else logging.INFO,
                "no shared data left for now (%s): repeating some items",
                trouble or "the syncer's answer is slower than the steps",
            )
        elif self._is_repeating and not num_own:
            log.info("got new shared data; %d items repeated so far", self.repeats)
        self._is_repeating = num_own > 0


class _Sampler:
    """The batch sampler for a DataLoader."""

    def __init__(self, reader: Batches, batch_size: int):
        self._reader = reader
        self._batch_size = batch_size

    def __iter__(self) -> Iterator[list[int]]:
        return self._reader.indices(self._batch_size)


def _loader_for(
    data: Any, reader: Batches, batch_size: int, options: Mapping[str, Any], seed: int
) -> tuple[DataLoader[Any], int]:
    """A loader that gets its batches from `reader`, and the size of its data set.

    If `data` is a DataLoader, its options are reused, except for those that affect the item order.
    `seed` seeds the workers.
    """
    chosen = {key: value for key, value in options.items() if value is not None}
    for key in _ORDER:
        if key in chosen:
            raise DataError(
                f"you can't set {key} here, because the run decides the order of the items"
            )
    if isinstance(data, DataLoader):
        kept = {key: getattr(data, key) for key in _KEPT_OPTIONS} | {"collate_fn": data.collate_fn}
        num_workers = chosen.pop("num_workers", 0) or data.num_workers
        if num_workers:
            kept["prefetch_factor"] = data.prefetch_factor
        chosen = {**kept, "num_workers": num_workers, **chosen}
        data, batch_size = data.dataset, batch_size or data.batch_size or 0
    is_map_style = hasattr(data, "__getitem__") and hasattr(data, "__len__")
    if isinstance(data, IterableDataset) or not is_map_style:
        raise DataError(
            f"{type(data).__name__} has no length or can't be indexed, so it can't be shared: use "
            "a map-style data set, or learner.streams for streams"
        )
    if batch_size < 1:
        raise DataError(f"batch_size = {batch_size}: it has to be 1 or more")
    num_items = len(data)
    if num_items < 1:
        raise DataError("the data set is empty")
    if chosen.get("num_workers"):
        chosen.setdefault("persistent_workers", True)
    # Without its own generator, a DataLoader uses torch's global RNG.
    generator = torch.Generator().manual_seed(seed)
    sampler = _Sampler(reader, batch_size)
    return DataLoader(data, batch_sampler=sampler, generator=generator, **chosen), num_items
