"""Gives a training loop its part of the dataset that the sites share.

The syncer hands out *leases*: ranges of positions in a shuffled order that all sites know
(`core/workload/leases.py`). `SharedSamples` turns this site's leases into sample indices, for a
trainer's loader, `learner.batches` and `learner.streams`. Samples count as read once they are
drawn, so a crash may skip the few that a DataLoader had prefetched.

The loop waits only for its first leases, up to a deadline. If it runs out later, it repeats samples
in its own order, which is better than an idle GPU. Each time that happens, it doubles the number of
leases that it asks for in advance.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader

from atoll.core.arithmetic import ceil_div
from atoll.core.workload.lease_reader import LeaseReader
from atoll.core.workload.leases import MOST_IN_RESERVE
from atoll.core.workload.order import EpochOrder
from atoll.learner.channel import Channel
from atoll.learner.errors import DataError

FIRST_LEASE_S = 10.0
"""How long to wait for the first leases."""
RESERVE_STEPS = 4
"""With several processes, a lease takes about this many steps to arrive."""
log = logging.getLogger("atoll.learner")


@dataclass(frozen=True, slots=True)
class DataGroup:
    """Which part of the site's samples this process trains on.

    All of a site's processes draw the same indices, and group `group` takes every `num_groups`-th.
    Processes in one group, such as tensor-parallel peers, train on the same samples.
    """

    group: int = 0
    num_groups: int = 1
    counts_tokens: bool = True
    """In each group, only one process counts the tokens."""


class SharedSamples:
    """Draws sample indices from this site's leases, or in the site's own order if it has none."""

    def __init__(self, channel: Channel, run_order: EpochOrder, own_order: EpochOrder):
        self._channel = channel
        """Has the syncer's latest news, including this site's leases, in `progress`."""
        self._run_order = run_order
        """The shuffled order that leases refer to. All sites have the same."""
        self._own_order = own_order
        """This site's private order, for when it has no leases."""
        self._num_own = 0
        """How many samples were drawn outside of leases: the position in `_own_order`."""
        self.is_used = False
        """Whether any sample has been drawn."""
        self._is_repeating = False
        """Whether the leases weren't enough for the last draw."""
        self.reader = LeaseReader()
        """Remembers how far the leases have been read."""
        self.is_leased = False
        """Whether the run leases out this dataset to the site. `reserve` turns it on."""
        self.num_ahead = 0
        """How many leases to ask for in advance."""

    @property
    def num_samples(self) -> int:
        """The size of the dataset."""
        return self._run_order.size

    @property
    def repeats(self) -> int:
        """How many samples were drawn in the site's own order because the leases had run out."""
        return self._num_own if self.is_leased else 0

    def reserve(self, num_samples: int) -> None:
        """From now on, draw from leases, and ask for enough in advance to cover `num_samples`."""
        samples_per_lease = self._channel.progress.lease_items
        num_leases = ceil_div(num_samples, samples_per_lease)
        self.num_ahead = min(MOST_IN_RESERVE, 1 + num_leases)
        self.is_leased = True

    def has_reserve(self) -> bool:
        """Whether the leases that `reserve` asked for have arrived."""
        return len(self._channel.progress.leases) >= self.num_ahead

    def take(self, batch_size: int, group: DataGroup) -> list[int]:
        """Draw the next batch of every group, and return the indices for `group`."""
        self.is_used = True
        num_samples = batch_size * group.num_groups
        leased = (
            self.reader.draw(self._channel.progress.leases, num_samples) if self.is_leased else []
        )
        positions = [(self._run_order, position) for position in leased]
        # Fill up the batch from the site's own order.
        num_own = num_samples - len(positions)
        positions += [(self._own_order, self._num_own + offset) for offset in range(num_own)]
        self._num_own += num_own
        self._note_repeating(num_own > 0)
        of_this_group = positions[group.group :: group.num_groups]
        return [order.at(position) for order, position in of_this_group]

    def take_lease(self, batch_samples: int) -> range:
        """Draw a whole lease, and return its positions in the run's order. If there is none, the
        range is empty, and the caller repeats one batch of `batch_samples`.
        """
        self.is_used = True
        positions = self.reader.draw_lease(self._channel.progress.leases)
        if not positions:
            self._num_own += batch_samples
        self._note_repeating(not positions)
        return positions

    def _note_repeating(self, is_repeating: bool) -> None:
        """Log when the leases run out or come back. When they run out, double the reserve."""
        if not self.is_leased or self._channel.progress.must_stop:  # no leases are expected
            return
        if is_repeating and not self._is_repeating:
            self.num_ahead = min(MOST_IN_RESERVE, 2 * self.num_ahead)
            trouble = self._channel.trouble  # why the syncer is unreachable, if it is
            log.log(
                logging.WARNING if trouble else logging.INFO,
                "no shared data left for now (%s): repeating some items",
                trouble or "the syncer's answer is slower than the steps",
            )
        elif self._is_repeating and not is_repeating:
            log.info("got new shared data; %d samples repeated so far", self.repeats)
        self._is_repeating = is_repeating


def reserve_for(loader: DataLoader[Any], batch_samples: int, batches_per_step: int = 1) -> int:
    """How many leased samples a loader needs in advance, so that it never runs out: those that it
    prefetches, and those that are trained until a new lease arrives. `batch_samples` is the size of
    one batch in all processes together.
    """
    num_prefetched = 1 + loader.num_workers * (loader.prefetch_factor or 0)
    return batch_samples * (num_prefetched + RESERVE_STEPS * batches_per_step)


@dataclass(frozen=True, slots=True)
class DataStream:
    """A shard of an iterable dataset, which this site should read from beginning to end.

    ```python
    for stream in learner.streams(256):
        for batch in stream.read(dataset.shard(num_shards=256, index=stream.index)):
            ...
            learner.step(tokens=...)
    ```

    If a site dies, another site reads its stream again. So use many more streams than sites.
    """

    index: int
    """Which of the streams this is, counted from 0."""
    _group: DataGroup
    _should_continue: Callable[[], bool]
    """Returns False once the loop has to stop."""

    def read(self, source: Iterable[Any]) -> Iterator[Any]:
        """Yield items from `source` until it or the run ends. If the site has n data-parallel
        processes, each gets every n-th item.
        """
        items, num_groups = iter(source), self._group.num_groups
        one_per_group = list(islice(items, num_groups))
        if len(one_per_group) < num_groups:
            raise DataError(f"stream {self.index} is empty: there is nothing to train on")
        # An incomplete last round is dropped, so that all processes take equally many steps.
        while len(one_per_group) == num_groups and self._should_continue():
            yield one_per_group[self._group.group]
            one_per_group = list(islice(items, num_groups))
