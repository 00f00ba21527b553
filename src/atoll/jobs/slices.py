"""Gives a loop that ends itself its slice of every batch (`core/syncer/loops.py`).

The loader stays the script's own, and has as many batches as before. Only its iterator is given a
wrapper around the batch sampler, which leaves out the other sites' rows before they are loaded:

    iter(loader) -> Draws -> batch sampler -> sampler

In an unedited loop, the training loader is only known at the first step, so all are wrapped. Until
then, and for every other loader, batches stay whole. All sites shuffle alike, so that their slices
don't overlap. A site that then gets no slices changes to an order of its own (`shuffle_apart`).
"""

from __future__ import annotations

import logging
import os
import secrets
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from statistics import median
from typing import Any
from weakref import WeakKeyDictionary, WeakSet
from zlib import crc32

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, RandomSampler

from atoll.core.changes import TURN_OFF
from atoll.core.job import LEAST_ROWS, WHOLE
from atoll.jobs.loaders import inner_loader, is_stream, reseed_samplers, shuffle_per_learner
from atoll.learner import Learner
from atoll.learner.join import forget_common_seed
from atoll.protocol import site

TIMED_STEPS = range(20, 40)
"""The steps that are compared with the whole one. By then, prefetched batches are used up."""
HARDLY_SHORTER = 0.9
"""The user is told if half a batch, or less, takes over this share of a whole one's time."""
NOT_SHORTER = (
    "steps take about as long with a slice as with the whole batch, so little time is saved. A "
    f"larger batch may help, and {TURN_OFF}"
)
CRASHED = (
    "the command has crashed while it trained on slices of its batches. If it relies on their "
    f"size, {TURN_OFF}"
)

log = logging.getLogger("atoll.learner")
_shuffled = WeakSet[DataLoader[Any]]()
_alike = WeakKeyDictionary[DataLoader[Any], bool]()
"""Those that all sites shuffle alike, each with whether we gave its sampler a generator."""
_may_slice = True
_num_shuffled = Counter[int]()
"""By the number of rows. Two loaders of one size need different orders."""
_draws = WeakSet["Draws"]()
"""Those whose iterator still exists."""
_slicers: list[Slicer] = []


class Draws:
    """Stands in for a loader's batch sampler, for one iterator."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.loader = loader
        self._batches: Any = loader.batch_sampler
        self.batch_rows = 0
        """The size of its largest batch so far."""
        self.drawn_s = 0.0
        """When it last drew a batch with gradients enabled."""
        self.is_used_up = False
        self._left: Iterator[Any] = iter(())
        self._num_drawn = 0

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        self.is_used_up, self._left, self._num_drawn = False, iter(self._batches), 0
        while (batch := next(self._left, None)) is not None:
            self._num_drawn += 1
            if isinstance(batch, list) and torch.is_grad_enabled():
                self.batch_rows, self.drawn_s = max(self.batch_rows, len(batch)), time.monotonic()
                yield _slicers[-1].rows_of(batch, self) if _slicers else batch
            else:
                yield batch
        self.is_used_up = True

    def draw_anew(self) -> None:
        """Take the rest of this epoch from a new order."""
        self._left = islice(self._batches, self._num_drawn, None)

    def remove(self) -> None:
        """Give the loader its own batch sampler back."""
        vars(self.loader)["batch_sampler"] = self._batches  # DataLoader forbids assigning it


def keep_sliced(loader: DataLoader[Any]) -> Draws:
    """Let all iterators of a known training loader be sliced."""
    loader = inner_loader(loader)
    _shuffle_alike(loader)
    vars(loader)["batch_sampler"] = draws = Draws(loader)
    return draws


@contextmanager
def watched(loader: DataLoader[Any]) -> Iterator[None]:
    """An iterator that is made in this block can be sliced later."""
    if loader.num_workers or is_stream(loader):  # they take their random numbers along
        forget_common_seed()
    _shuffle(loader)
    if loader.batch_sampler is None:
        yield
        return
    vars(loader)["batch_sampler"] = draws = Draws(loader)
    _draws.add(draws)
    try:
        yield
    finally:
        draws.remove()


def watched_draws() -> list[Draws]:
    """Those that have drawn a batch for training, the latest last."""
    return sorted((draws for draws in _draws if draws.drawn_s), key=lambda draws: draws.drawn_s)


def shuffle_apart() -> None:
    """This site gets no slices, so it mustn't read the same batches as the others."""
    global _may_slice
    _may_slice = False
    if not _alike:
        return
    running = [draws for draws in watched_draws() if draws.loader in _alike]
    while _alike:
        loader, has_our_generator = _alike.popitem()
        if has_our_generator:  # processes without a distributed sampler need different orders
            vars(loader.sampler)["generator"].manual_seed(secrets.randbits(63))
        elif any(draws.loader is loader for draws in running):
            shuffle_per_learner(loader, _seed_of_this_start())
        else:  # it may never train, so don't warn if it doesn't shuffle
            reseed_samplers(loader, _seed_of_this_start())
    for draws in running:
        draws.draw_anew()


class Slicer:
    """Slices the training batches. Call `stepped` after each step, beginning with the first."""

    def __init__(
        self, learner: Learner, model: nn.Module | None, loader: DataLoader[Any], least_rows: int
    ) -> None:
        self._learner, self._model = learner, model
        self._dataset, self._least_rows = loader.dataset, least_rows
        self._modes: list[bool] = []
        self._stepped_s: list[float] = []
        self._has_sliced = False
        _slicers[:] = [self]

    def rows_of(self, batch: list[Any], draws: Draws) -> Sequence[Any]:
        """A loop may make a new loader for each epoch, or evaluate on its training data."""
        is_training = draws.loader.dataset is self._dataset and self._modes_now() == self._modes
        is_whole_step_timed = len(self._stepped_s) > 1
        if self._learner.is_closed or not (is_training and is_whole_step_timed):
            return batch
        part = self._learner.batch_slice
        self._has_sliced |= part != WHOLE
        return part.of(batch, self._least_rows)

    def stepped(self) -> None:
        """Time the first steps, and say if slices haven't made them shorter."""
        times_s = self._stepped_s
        if not times_s:
            self._modes = self._modes_now()
        if len(times_s) > TIMED_STEPS.stop:
            return
        times_s.append(time.monotonic())
        if len(times_s) > TIMED_STEPS.stop:
            size, whole_s = self._learner.batch_slice.size, times_s[1] - times_s[0]
            sliced_s = median(times_s[step + 1] - times_s[step] for step in TIMED_STEPS)
            if size <= 0.5 and sliced_s > HARDLY_SHORTER * whole_s:
                log.warning(NOT_SHORTER)

    def warn_if_crashed(self) -> None:
        """Call this when the process exits."""
        if self._has_sliced and isinstance(getattr(sys, "last_value", None), Exception):
            log.warning(CRASHED)

    def _modes_now(self) -> list[bool]:
        """Not every loop trains in `train()` mode. Its mode at the first step is the right one."""
        models = self._model if isinstance(self._model, nn.ModuleList) else [self._model]
        return [model.training for model in models if model is not None]


def _shuffle(loader: DataLoader[Any]) -> None:
    """Seed a loader's order: alike at all sites if they may slice it, and otherwise differently."""
    if loader in _shuffled:
        return
    _shuffled.add(loader)
    batch_rows = getattr(loader.batch_sampler, "batch_size", None) or 0
    has_no_seed = _lacks_generator(loader)
    if not (has_no_seed or torch.is_grad_enabled()):
        return  # it is for evaluation
    if _may_slice and batch_rows >= 2 * LEAST_ROWS and not is_stream(loader):
        _alike[loader] = has_no_seed
        _shuffle_alike(loader)
    elif has_no_seed:
        vars(loader.sampler)["generator"] = torch.Generator().manual_seed(secrets.randbits(63))
    else:
        shuffle_per_learner(loader, _seed_of_this_start())


def _lacks_generator(loader: DataLoader[Any]) -> bool:
    return isinstance(loader.sampler, RandomSampler) and loader.sampler.generator is None


def _shuffle_alike(loader: Any) -> None:
    """The seed depends on nothing but the loader, so sites agree however they were started."""
    if not _lacks_generator(loader):
        reseed_samplers(loader, 0)
        return
    _num_shuffled[len(loader.sampler)] += 1
    words = f"{os.environ.get('RANK', '0')}/{_num_shuffled[len(loader.sampler)]}"
    loader.sampler.generator = torch.Generator().manual_seed(crc32(words.encode()))


def _seed_of_this_start() -> int:
    """A seed that all processes of this site share. If possible, it changes with every restart."""
    name = os.environ[site.NAME]
    mark = os.environ[site.EVENTS]  # new at each start, but different on each machine
    if os.environ.get("WORLD_SIZE") == os.environ.get("LOCAL_WORLD_SIZE"):
        return crc32(f"{name}{mark}".encode())
    if not dist.is_initialized() or dist.get_backend() == "mpi":  # no store to agree through
        return crc32(name.encode())
    store = dist.distributed_c10d._get_default_store()  # noqa: SLF001  # no public API
    return crc32(name.encode() + store.compare_set("atoll/start", "", mark))  # the first one wins
