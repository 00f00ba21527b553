"""Small stand-ins for the kinds of loader that other people's trainers have. Each is built like its
original, but shares no code with it. `make test-trainers` runs the originals.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils import data
from torch.utils.data import DataLoader

ROWS: Any = list(range(403))


def flat(batch: Any) -> list[int]:
    return [row for part in batch for row in flat(part)] if isinstance(batch, list) else [batch]


def loader_of(kind: Any = DataLoader, rows: Any = ROWS, **options: Any) -> DataLoader[Any]:
    loader: DataLoader[Any] = kind(rows, collate_fn=flat, **options)
    return loader


class Packing:
    """As in axolotl: a batch is a list of packs, which are cached until the next epoch."""

    def __init__(self) -> None:
        self.sampler = data.RandomSampler(ROWS)
        self._batches: list[list[list[int]]] = []

    def set_epoch(self, _: int) -> None:
        self._batches = []

    def __len__(self) -> int:
        return 58

    def __iter__(self) -> Iterator[list[list[int]]]:
        if not self._batches:
            order, cuts = list(self.sampler), sorted(random.sample(range(1, len(ROWS)), 57))
            self._batches = [[pack.tolist()] for pack in np.split(order, cuts)]
        return iter(self._batches)


class Packs:
    def __len__(self) -> int:
        return len(ROWS)

    def __getitem__(self, pack: Any) -> Any:
        return pack


class OwnSeed:
    """As in ms-swift: a batch sampler with a seed under a name of its own, and nothing inside."""

    def __init__(self, base_seed: int) -> None:
        self.base_seed = self.now = base_seed

    def set_epoch(self, epoch: int) -> None:
        self.now = self.base_seed + epoch

    def __len__(self) -> int:
        return len(ROWS)

    def __iter__(self) -> Iterator[list[int]]:
        dice = torch.Generator().manual_seed(self.now)
        return ([row] for row in torch.randperm(len(ROWS), generator=dice).tolist())


class Buckets:
    """As in diffusers and sentence-transformers. It shuffles with Python, and reuses its list."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return 202

    def __iter__(self) -> Iterator[list[int]]:
        batch: list[int] = []
        for bucket in (ROWS[::2], ROWS[1::2]):
            random.Random(self.epoch).shuffle(bucket)
            for first in range(0, len(bucket), 2):
                batch[:] = bucket[first : first + 2]
                yield batch


class Repeating:
    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from self.sampler


class Endless(DataLoader[Any]):
    """As in ultralytics: one iterator for all epochs, over a sampler without an end."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        vars(self)["batch_sampler"] = Repeating(self.batch_sampler)
        self._endless: Any = None

    def __len__(self) -> int:
        return len(vars(self)["batch_sampler"].sampler)

    def __iter__(self) -> Any:
        if self._endless is None:
            self._endless = super().__iter__()
        return (next(self._endless) for _ in range(len(self)))


class OwnIterator(DataLoader[Any]):
    """As in torchdata, and so in torchtune: it never calls `DataLoader.__iter__`."""

    def __iter__(self) -> Any:
        return data.dataloader._SingleProcessDataLoaderIter(self)


def seeded(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


KINDS: dict[str, Callable[[int], DataLoader[Any]]] = {
    "a shuffle": lambda _: loader_of(batch_size=4, shuffle=True),
    "no shuffle": lambda _: loader_of(batch_size=4),
    "no batches": lambda _: loader_of(batch_size=None, shuffle=True),
    "a generator": lambda seed: loader_of(batch_size=4, shuffle=True, generator=seeded(seed)),
    "packing": lambda _: loader_of(rows=Packs(), batch_sampler=Packing()),
    "a seed of its own": lambda seed: loader_of(batch_sampler=OwnSeed(seed)),
    "buckets": lambda _: loader_of(batch_sampler=Buckets()),
    "endless": lambda seed: loader_of(Endless, batch_size=4, shuffle=True, generator=seeded(seed)),
    "its own iterator": lambda seed: loader_of(
        OwnIterator, batch_size=2, sampler=data.DistributedSampler(ROWS, 1, 0, seed=seed)
    ),
}
"""Each takes the script's seed."""
