"""Gives a training loop its part of the dataset that the sites share.

The syncer hands out *leases*: ranges of positions in a shuffled order that all sites know
(`core/workload/leases.py`). `SharedSamples` turns this site's leases into sample indices, for a
trainer's loader, `learner.batches` and `learner.streams`. Samples count as read once they are
drawn, so a crash may skip the few that a DataLoader had prefetched.

The syncer leases far ahead. If the leases run out all the same, the loop waits in `step`, while it
still has enough for what its loader draws until then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from atoll.core.arithmetic import ceil_div
from atoll.core.workload.lease_reader import LeaseReader
from atoll.core.workload.leases import MOST_ASKED
from atoll.core.workload.order import EpochOrder
from atoll.learner.channel import Channel
from atoll.learner.errors import DataError

RESERVE_STEPS_TOGETHER = 4
"""With several processes, a lease takes about this many steps to arrive."""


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
    """Draws sample indices from this site's leases, or in the site's own order if the run doesn't
    lease out the dataset.
    """

    def __init__(self, channel: Channel, order: EpochOrder, num_processes: int = 1):
        self._reserve_steps = 1 if num_processes == 1 else RESERVE_STEPS_TOGETHER
        self._channel = channel
        """Has the syncer's latest news, including this site's leases, in `progress`."""
        self._order = order
        """With leases, the shuffled order that they refer to. Otherwise the site's own."""
        self._positions: Sequence[int] = range(0)
        """The positions in that order of the latest batch."""
        self._num_prefetched = self._num_taken = 0
        """The samples that the loader draws in advance, and those that this step has taken."""
        self.step_samples = 0
        """The samples that a step uses up, in all processes."""
        self.is_used = False
        """Whether any sample has been drawn."""
        self.reader = LeaseReader()
        """Remembers how far the leases have been read."""
        self.num_ahead = 0
        """How many leases to ask for in advance; 0 if the site gets none."""

    @property
    def num_samples(self) -> int:
        """The size of the dataset."""
        return self._order.size

    @property
    def is_leased(self) -> bool:
        """Whether the run leases out this dataset to the site. `reserve` turns it on."""
        return self.num_ahead > 0

    def reserve(self, step_samples: int, num_prefetched: int) -> None:
        """From now on, draw from leases, and ask for enough in advance to feed the loader."""
        self.step_samples, self._num_prefetched = step_samples, num_prefetched
        self.stepped()

    def stepped(self) -> None:
        """Adapt the reserve to the samples that a step has taken, which may be many batches."""
        self.step_samples = self._num_taken or self.step_samples
        num_samples = self._num_prefetched + self._reserve_steps * self.step_samples
        num_leases = ceil_div(num_samples, max(1, self._channel.progress.lease_items))
        self.num_ahead, self._num_taken = min(MOST_ASKED, 1 + num_leases), 0

    def forget_step(self) -> None:
        """Don't take what was drawn in this step as a guide to the next."""
        self._num_taken = 0

    def take(self, batch_size: int, group: DataGroup) -> list[int]:
        """Draw the next batch of every group, and return the indices for `group`."""
        self.is_used = True
        num_samples, before = batch_size * group.num_groups, self._positions
        self._num_taken += num_samples
        if self.is_leased:
            leased = self.reader.draw(self._channel.progress.leases, num_samples)
            # A loader may draw without a lease, as when it prefetches after the run's end.
            self._positions = [*leased, *(before or range(num_samples))][:num_samples]
        else:
            first = before[-1] + 1 if before else 0
            self._positions = range(first, first + num_samples)
        return [*map(self._order.at, self._positions[group.group :: group.num_groups])]

    def take_lease(self) -> range:
        """Draw a whole lease, and return its positions in the run's order; empty without one."""
        self.is_used = True
        return self.reader.draw_lease(self._channel.progress.leases)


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
