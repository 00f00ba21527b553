"""Draws the passes of any sampler in such a way that they only depend on a seed of ours.

The sampler decides what a batch is: it may group rows by length, pack them, or avoid duplicates.
Atoll knows none by name, and only uses what all have in common. While the sampler draws:

    it has been told `set_epoch(pass)`, if it has that method
    the global generators of Python, NumPy and torch are seeded with our seed and the pass
    torch uses a generator of ours wherever the sampler passes its own

So torch's samplers shuffle alike at two sites, even with other seeds, batch sizes or numbers of
processes. Any other generator, such as a `random.Random`, keeps the seed that the script gave it.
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
"""So many batches are drawn at once, because swapping the generators takes a while."""
RandomStates = tuple[Any, Any, torch.Tensor]


class SeededEpochs:
    """A sampler's batches, by pass and number. Going back within a pass draws it again."""

    def __init__(self, sampler: Any, seed: str) -> None:
        self._sampler, self._seed = sampler, seed
        self._epoch = -1
        self._source: Iterator[Any] = iter(())
        self._first = 0
        self._drawn: list[Any] = []
        """The batches from number `_first` on that have been taken from `_source`."""
        self._states = _states_for(seed)
        self._generators = _SeededGenerators(seed)

    def between(self, epoch: int, first: int, stop: float) -> Iterator[Any]:
        """The batches of a pass from `first` up to `stop`, or as many as the sampler has."""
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
        num_skipped = number - self._first - len(self._drawn)
        with self._seeded():
            batches = islice(self._source, num_skipped, num_skipped + CHUNK_BATCHES)
            # A sampler may fill the same list again.
            self._drawn = [batch[:] if type(batch) is list else batch for batch in batches]
        self._first = number

    @contextmanager
    def _seeded(self) -> Iterator[None]:
        saved = _swap(self._states)
        try:
            with self._generators:
                yield
        finally:
            self._states = _swap(saved)


class _SeededGenerators(TorchFunctionMode):
    """Gives each call a new generator, so that a longer draw in one process shifts no other."""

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
    """Seed the global generators for this block, and give the script its own back afterwards."""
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
    before = random.getstate(), np.random.get_state(), torch.get_rng_state()
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.set_rng_state(states[2])
    return before
