"""The data that a loop gets from its learner, as batches or streams, and its position in them.

Positions are reported once the tokens of their step are known. Reading only waits for the first
lease, and not for long. `draw_own_order` is for loops with their own loader.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.core import events as ev
from atoll.core.order import EpochOrder
from atoll.learner.batches import Batches, Loop, loader_for
from atoll.learner.errors import DataError
from atoll.learner.shards import Shard, Shards

log = logging.getLogger("atoll.learner")


class Data:
    """What the loop reads, and the positions to report."""

    def __init__(self, loop: Loop):
        self._loop = loop
        self.reader: Batches | Shards | None = None
        self._taken: deque[tuple[int, ev.DataTaken]] = deque()

    def batches(
        self, data: Any, batch_size: int, options: Mapping[str, Any], seeds: tuple[int, int]
    ) -> Iterator[Any]:
        """See `Learner.batches`. The seeds are for the run's order and for this learner's own."""
        if self._loop.terms.num_streams:
            raise DataError(
                f"this run shares {self._loop.terms.num_streams} streams, not the items of a data "
                "set: use learner.shards, or set num_streams = 0 and dataset_items in [run]"
            )
        reader = self.reader if isinstance(self.reader, Batches) else Batches(self._loop)
        loader, num_items = loader_for(data, reader, batch_size, options, seeds[1])
        self.reader = reader.begin(*(EpochOrder(num_items, seed) for seed in seeds))
        return reader.read(loader)

    def shards(self, num_streams: int) -> Iterator[Shard]:
        """See `Learner.shards`."""
        reader = self.reader if isinstance(self.reader, Shards) else Shards(self._loop)
        self.reader = reader.begin(num_streams)
        return reader.read()

    def stepped(self, step: int, known_step: int) -> None:
        """A step has used the data so far. Report positions up to `known_step`."""
        assert self.reader is not None, "only called if the loop's data comes from here"
        self._taken += ((step, taken) for taken in self.reader.acknowledge())
        while self._taken and self._taken[0][0] <= known_step:
            self._loop.mailbox.inbox.put(self._taken.popleft()[1])

    def ask(self) -> None:
        """Ask for more data if there is room and all positions have been reported."""
        assert self.reader is not None, "only called if the loop's data comes from here"
        if self.reader.wants and not self._taken:
            self.reader.ask()


def draw_own_order(loader: DataLoader[Any], seed: int) -> None:
    """Give a loader a different order at each learner, or warn if that is impossible.

    Most samplers use torch's global random numbers, which `join` has seeded. But those of
    accelerate and TRL, and those that split data between processes, have their own seed or
    generator, which the script sets identically everywhere. Samplers may also wrap each other.
    """
    if isinstance(loader.dataset, IterableDataset):
        log.warning(
            "the training data is a stream, and every learner reads it in the same order: shuffle "
            "it differently at each site, for example with dataset.shuffle(seed=...)"
        )
        return
    is_own = False
    sampler: object = loader
    while (inner := _inside(sampler)) is not None:
        sampler = inner
        if not getattr(sampler, "shuffle", True):
            continue
        for name in ("initial_seed", "seed"):
            if isinstance(getattr(sampler, name, ""), int | None):
                setattr(sampler, name, seed % 2**32)  # NumPy's limit
                is_own = True
        if isinstance(generator := getattr(sampler, "generator", ""), torch.Generator | None):
            is_own = True
            if generator is not None:
                generator.manual_seed(seed)
    if not is_own:
        log.warning(
            "with %s, every learner gets the same items in the same order: shuffle the training "
            "data, or give each site its own part",
            type(sampler).__name__,
        )


def _inside(sampler: object) -> object:
    """The sampler inside a loader or sampler; None for the innermost."""
    found = getattr(sampler, "batch_sampler", None)
    return getattr(sampler, "sampler", None) if found is None else found
