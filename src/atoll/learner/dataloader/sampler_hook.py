"""Patches `DataLoader`, so that Atoll can choose which samples go into a site's batches.

Every iterator of a `DataLoader` gets the indices of its batches from the private property
`_index_sampler`. With the patch, that property returns a `WatchedSampler`:

    iter(loader) -> WatchedSampler -> the site's `Dealer`, for training batches (`dealing.py`)
                                   -> the original sampler, before joining and for evaluation

The subclasses of accelerate, torchdata and others all use that property. The loader and its sampler
aren't modified, so `len(loader)` never changes. This is Atoll's only hook into data loading.

In an unedited loop, the training loader is only known at the first step, so all loaders are watched
until then. `atoll run` imports this file into every process, so it may only import torch.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import cache
from itertools import count
from typing import Any, Protocol
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader, IterableDataset

HOOK = "_index_sampler"
_END = object()


class DealerProtocol(Protocol):
    """The methods of `dealing.Dealer` that the hook calls."""

    def knows(self, loader: DataLoader[Any]) -> bool:
        """Whether the dealer provides this loader's training batches."""

    def trains_on(self, watched: WatchedSampler) -> bool:
        """Whether the batch that this sampler is about to yield is for training."""

    def batches(self, watched: WatchedSampler, first: int) -> Iterator[Any]:
        """This site's remaining batches of an epoch, of which `first` have been drawn."""


dealers: list[DealerProtocol] = []
"""The joined site's dealer; empty before joining."""
_watchers: list[Callable[[], bool]] = []
"""The function that was passed to `watch`, if any."""
_live_samplers = WeakSet["WatchedSampler"]()
"""The watched samplers whose iterator still exists."""


class WatchedSampler:
    """Replaces a loader's batch sampler. It records when the loop reads from the loader, and yields
    the dealer's batches if they are for training.
    """

    def __init__(self, loader: DataLoader[Any], original: Any) -> None:
        self.loader, self.original = loader, original
        self.batch_size = 1
        """The size of the largest batch so far."""
        self.read_s = 0.0
        """When the loop last took a batch with gradients enabled; 0 if it hasn't yet."""
        self.is_exhausted = False

    def __len__(self) -> int:
        return len(self.original)

    def __iter__(self) -> Iterator[Any]:
        if self.loader.num_workers or is_stream(self.loader):
            from atoll.learner.seeding import forget_common_seed

            forget_common_seed()  # workers and streams are about to copy the random state
        self.is_exhausted = False
        _live_samplers.add(self)
        return self._draw()

    def _draw(self) -> Iterator[Any]:
        batches: Iterator[Any] | None = None
        is_dealt = False
        for number in count():
            # An unedited loop joins in the middle of an epoch, so ask again for every batch.
            if not is_dealt and dealers and dealers[-1].trains_on(self):
                batches, is_dealt = dealers[-1].batches(self, number), True
            if batches is None:
                batches = iter(self.original)
            batch = next(batches, _END)
            # Workers prefetch when the iterator is made, whether or not anybody reads it.
            is_read = number >= num_prefetched(self.loader) or batch is _END
            if is_read and torch.is_grad_enabled():
                self.read_s = time.monotonic()
            if batch is _END:
                self.is_exhausted = True
                return
            if isinstance(batch, list):
                self.batch_size = max(self.batch_size, len(batch))
            yield batch


def watch(is_wanted: Callable[[], bool]) -> None:
    """Watch the iterators of all loaders that are created while `is_wanted()` is true."""
    _watchers[:] = [is_wanted]
    install()


@cache
def install() -> None:
    """Patch `DataLoader`, once. If torch no longer has the property, `data_of` reports that."""
    original = vars(DataLoader).get(HOOK)
    if not isinstance(original, property):
        return

    def index_sampler(loader: DataLoader[Any]) -> Any:
        sampler = original.__get__(loader)
        is_dealt = bool(dealers) and dealers[-1].knows(loader)
        if is_dealt or any(is_wanted() for is_wanted in _watchers):
            return WatchedSampler(loader, sampler)
        return sampler

    setattr(DataLoader, HOOK, property(index_sampler))


def original_sampler(loader: DataLoader[Any]) -> Any:
    """The sampler from which the loader would draw its batches without Atoll."""
    sampler = getattr(loader, HOOK)
    return sampler.original if isinstance(sampler, WatchedSampler) else sampler


def samplers_read(since_s: float = 0.0) -> list[WatchedSampler]:
    """The samplers that have yielded a training batch since `since_s`, oldest first."""
    read = (watched for watched in _live_samplers if watched.read_s > since_s)
    return sorted(read, key=lambda watched: watched.read_s)


def num_prefetched(loader: DataLoader[Any]) -> int:
    """How many batches a loader's workers draw ahead of the loop."""
    return loader.num_workers * (loader.prefetch_factor or 0)


def is_stream(loader: object) -> bool:
    """Whether a loader's dataset is an `IterableDataset`, which can only be read in order."""
    return isinstance(getattr(loader, "dataset", None), IterableDataset)
