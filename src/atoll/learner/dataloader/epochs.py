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
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

CHUNK_BATCHES = 16
"""How many batches are drawn at once, because swapping the generators is slow."""
RandomStates = tuple[Any, Any, torch.Tensor]


class SeededEpochs:
    """A sampler's batches, by epoch and batch number. Going back within an epoch reruns the sampler
    from the start of that epoch.
    """

    def __init__(self, sampler: Any, seed: str) -> None:
        self._sampler, self._seed = sampler, seed
        self._epoch = -1
        """The epoch that `_source` yields; -1 before the first."""
        self._source: Iterator[Any] = iter(())
        self._first = 0
        self._drawn: list[Any] = []
        """The batches from number `_first` on that have been taken from `_source`."""
        self._states = _states_for(seed)
        """The sampler's states of the global generators, which are swapped in while it runs."""
        self._generators = _SeededGenerators(seed)

    def between(self, epoch: int, first: int, stop: float) -> Iterator[Any]:
        """Yield an epoch's batches from number `first` up to `stop`, or until the sampler ends."""
        number = first
        while number < stop:
            if epoch != self._epoch or number < self._first:
                self._begin(epoch)
            if number >= self._first + len(self._drawn):
                self._draw_from(number)
            if not self._drawn:
                return
            yield self._drawn[number - self._first]
            number += 1

    def _begin(self, epoch: int) -> None:
        """Restart the sampler at the beginning of this epoch."""
        seed = f"{self._seed}/{epoch}"
        self._epoch, self._first, self._drawn = epoch, 0, []
        self._states, self._generators = _states_for(seed), _SeededGenerators(seed)
        with self._seeded():
            inner = self._sampler
            while inner is not None:  # samplers wrap each other under these two names
                if callable(getattr(inner, "set_epoch", None)):
                    inner.set_epoch(epoch)
                batcher = getattr(inner, "batch_sampler", None)
                inner = getattr(inner, "sampler", None) if batcher is None else batcher
            self._source = iter(self._sampler)

    def _draw_from(self, number: int) -> None:
        """Skip ahead to batch `number`, and replace `_drawn` with the next chunk of batches."""
        num_skipped = number - self._first - len(self._drawn)
        with self._seeded():
            batches = islice(self._source, num_skipped, num_skipped + CHUNK_BATCHES)
            # Copy each batch, because a sampler may reuse its list.
            self._drawn = [batch[:] if type(batch) is list else batch for batch in batches]
        self._first = number

    @contextmanager
    def _seeded(self) -> Iterator[None]:
        """Run a block with the sampler's random numbers, and leave the script's untouched."""
        saved = _swap(self._states)
        try:
            with self._generators:
                yield
        finally:
            self._states = _swap(saved)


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


@contextmanager
def seeded(seed: str) -> Iterator[None]:
    """Seed the global generators for this block, and restore their state afterwards."""
    saved = _swap(_states_for(seed))
    try:
        yield
    finally:
        _swap(saved)


def _states_for(seed: str) -> RandomStates:
    number = crc32(seed.encode())
    of_torch = torch.Generator().manual_seed(number).get_state()
    return random.Random(number).getstate(), np.random.RandomState(number).get_state(), of_torch


def _swap(states: RandomStates) -> RandomStates:
    """Set the states of the global generators, and return their previous states."""
    before = random.getstate(), np.random.get_state(), torch.get_rng_state()
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.set_rng_state(states[2])
    return before
