"""Runs any sampler so that the order of each epoch depends only on a seed that Atoll chooses.

Sites can only divide an epoch if they all see the same order (`dealing.py`). The sampler still
decides what a batch is: it may group samples by length, pack them, or avoid duplicates. Atoll has
no code for specific samplers. Instead, while a sampler runs:

    `set_epoch(epoch)` has been called on it, if it has that method
    the global generators of Python, NumPy and torch are seeded from our seed and the epoch
    a `generator=` argument to a torch function is replaced by a generator with such a seed

So torch's samplers shuffle identically at two sites, even if the sites have different seeds, batch
sizes or numbers of processes. Any other generator, such as a `random.Random`, keeps the seed that
the script gave it.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

CHUNK_BATCHES = 16
"""How many batches are drawn at once, because swapping the generators is slow."""
MOST_KEPT_BATCHES, MOST_KEPT_SAMPLES = 2**15, 2**22
"""How far back a site can read without running the sampler again. A lost site's leases are a few
minutes behind, and a shuffle of ten million samples would block the training for seconds.
"""
RandomStates = tuple[Any, Any, torch.Tensor]


class Seeds(NamedTuple):
    """A seed for each of the global generators."""

    python: str
    numpy: str
    torch: str

    @classmethod
    def of(cls, seed: str) -> Seeds:
        """The same seed for all three."""
        return cls(seed, seed, seed)


class PrivateRandom:
    """States of the global generators, for code whose random numbers mustn't depend on what else
    the script draws.
    """

    def __init__(self, seeds: Seeds) -> None:
        self._states = _states_for(seeds)

    @contextmanager
    def in_use(self) -> Iterator[None]:
        """Run a block with these states, and leave the script's untouched."""
        saved = _swap(self._states)
        try:
            yield
        finally:
            self._states = _swap(saved)


class SeededEpochs:
    """A sampler's batches, by epoch and batch number. Going back further than the batches that are
    kept reruns the sampler from the start of that epoch.
    """

    def __init__(self, sampler: Any, seed: str) -> None:
        self._sampler, self._seed = sampler, seed
        self._epoch = -1
        """The epoch that `_source` yields; -1 before the first."""
        self._source: Iterator[Any] = iter(())
        self._num_drawn = 0
        """How many batches have been taken from `_source`."""
        self._kept = deque[Any]()
        """The last of those batches."""
        self._random = PrivateRandom(Seeds.of(seed))
        self._generators = _SeededGenerators(seed)

    def between(self, epoch: int, first: int, stop: float) -> Iterator[Any]:
        """Yield an epoch's batches from number `first` up to `stop`, or until the sampler ends."""
        number = first
        while number < stop:
            if epoch != self._epoch or number < self._num_drawn - len(self._kept):
                self._begin(epoch)
            if number >= self._num_drawn:
                self._draw_until(number + CHUNK_BATCHES)
            if number >= self._num_drawn:
                return
            yield _copied(self._kept[number - self._num_drawn])  # a dataset may change its list
            number += 1

    def _begin(self, epoch: int) -> None:
        """Restart the sampler at the beginning of this epoch."""
        seed = f"{self._seed}/{epoch}"
        self._epoch, self._source, self._num_drawn, self._kept = epoch, iter(()), 0, deque()
        self._random, self._generators = PrivateRandom(Seeds.of(seed)), _SeededGenerators(seed)
        with self._random.in_use(), self._generators:
            inner = self._sampler
            while inner is not None:  # samplers wrap each other under these two names
                if callable(getattr(inner, "set_epoch", None)):
                    inner.set_epoch(epoch)
                batcher = getattr(inner, "batch_sampler", None)
                inner = getattr(inner, "sampler", None) if batcher is None else batcher
            self._source = iter(self._sampler)

    def _draw_until(self, stop: int) -> None:
        """Run the sampler up to batch `stop`, or to its end."""
        with self._random.in_use(), self._generators:
            for batch in islice(self._source, stop - self._num_drawn):
                if not self._num_drawn:
                    size = max(1, len(batch)) if isinstance(batch, list) else 1
                    most = min(MOST_KEPT_BATCHES, MOST_KEPT_SAMPLES // size)
                    self._kept = deque(maxlen=max(CHUNK_BATCHES, most))
                self._kept.append(_copied(batch))  # a sampler may reuse its list
                self._num_drawn += 1


def _copied(batch: Any) -> Any:
    return batch[:] if type(batch) is list else batch


class _SeededGenerators(TorchFunctionMode):
    """Replaces the `generator` argument of torch functions. Each call gets a newly seeded
    generator, so that its result doesn't depend on how many numbers earlier calls drew.
    """

    def __init__(self, seed: str) -> None:
        super().__init__()
        self._seed, self._num_calls = seed, 0

    def __torch_function__(
        self, function: Callable[..., Any], _: object, args: Any = (), options: Any = None
    ) -> Any:
        options = dict(options or {})
        if (given := options.get("generator")) is not None:
            self._num_calls += 1
            seed = crc32(f"{self._seed}/{self._num_calls}".encode())
            options["generator"] = torch.Generator(given.device).manual_seed(seed)
        return function(*args, **options)


def reseed(seed: str) -> None:
    """Seed the global generators."""
    _swap(_states_for(Seeds.of(seed)))


def _states_for(seeds: Seeds) -> RandomStates:
    for_python, for_numpy, for_torch = (crc32(seed.encode()) for seed in seeds)
    return (
        random.Random(for_python).getstate(),
        np.random.RandomState(for_numpy).get_state(),
        torch.Generator().manual_seed(for_torch).get_state(),
    )


def _swap(states: RandomStates) -> RandomStates:
    """Set the states of the global generators, and return their previous states."""
    before = random.getstate(), np.random.get_state(), torch.get_rng_state()
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.set_rng_state(states[2])
    return before
