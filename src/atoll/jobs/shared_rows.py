"""Makes a trainer's DataLoader read its part of each epoch, so that the sites read each row once.

The loader stays the trainer's own. Only the sampler that shuffles the rows is replaced, by one that
reads this site's leases (`core/syncer/leases.py`). It has the same length, so the trainer's own
epochs are as long as before. They just don't line up with the run's passes over the data:

    DataLoader -> [accelerate's BatchSamplerShard] -> BatchSampler -> RandomSampler
                                                                      ^ replaced

Samplers that do more than shuffle, such as those that group rows by length, are left in place. Then
each site shuffles by itself (`loaders.shuffle_per_learner`).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DistributedSampler, Sampler

from atoll.jobs.loaders import batcher_of
from atoll.learner.data import DataGroup, SharedRows, reserve_for
from atoll.learner.learner import Learner


class LeasedSampler(Sampler[int]):
    """Takes the place of a batcher's sampler, and yields as many indices, drawn batch by batch."""

    def __init__(self, batcher: Any, reader: SharedRows):
        replaced = batcher.sampler
        self._batcher, self._replaced, self._reader = batcher, replaced, reader
        self._group = DataGroup()  # accelerate gives each process some of the batches
        if isinstance(replaced, DistributedSampler):
            self._group = DataGroup(replaced.rank, replaced.num_replicas)

    def __len__(self) -> int:
        return len(self._replaced)

    def __iter__(self) -> Iterator[int]:
        batch_size = self._batcher.batch_size
        for first in range(0, len(self), batch_size):
            yield from self._reader.take(min(batch_size, len(self) - first), self._group)

    def remove(self) -> None:
        """Put the loader's own sampler back, because the script may use the loader again."""
        self._batcher.sampler = self._replaced


def divide_rows(loader: Any, learner: Learner, accumulation: int) -> LeasedSampler | None:
    """Make a loader that only shuffles read leases. Returns None if the run has none for it."""
    num_rows = len(loader.dataset)
    batch_rows = math.ceil(num_rows / len(loader))  # in all processes together
    reader = learner.shared_rows(num_rows, reserve_for(loader, batch_rows, accumulation))
    if not reader.num_ahead:
        return None
    batcher = batcher_of(loader)
    batcher.sampler = sampler = LeasedSampler(batcher, reader)
    return sampler
