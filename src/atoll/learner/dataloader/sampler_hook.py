"""The one hook into data loading.

Every iterator of a `DataLoader` asks the property `_index_sampler` for the indices of its batches,
and gets a `WatchedSampler` instead:

    iter(loader) -> WatchedSampler -> the site's `Dealer`, while the loader trains (`dealing.py`)
                          -> the loader's own sampler, before joining and for an evaluation

accelerate, torchdata and other subclasses all go through that property. The loader and its sampler
stay as they are, so `len(loader)` never changes.

In an unedited loop, the training loader is only known at the first step, so all loaders are watched
until then. `atoll run` imports this file into every process, so it needs nothing but torch.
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
    """What this file needs of `dealing.Dealer`."""

    def knows(self, loader: DataLoader[Any]) -> bool:
        """Whether its iterators have to be watched."""

    def trains_on(self, watched: WatchedSampler) -> bool:
        """Whether the batch that is drawn now is for training."""

    def batches(self, watched: WatchedSampler, first: int) -> Iterator[Any]:
        """The rest of an epoch, of which `first` batches have been drawn."""


dealers: list[DealerProtocol] = []
"""That of the site that has joined, if any."""
_watchers: list[Callable[[], bool]] = []
_live_samplers = WeakSet["WatchedSampler"]()
"""Those whose iterator still exists."""


class WatchedSampler:
    """Stands in for a loader's own sampler of batches."""

    def __init__(self, loader: DataLoader[Any], original: Any) -> None:
        self.loader, self.original = loader, original
        self.batch_size = 1
        """The size of its largest batch so far."""
        self.read_s = 0.0
        """When the loop last took a batch with gradients enabled; 0 if it hasn't yet."""
        self.is_exhausted = False

    def __len__(self) -> int:
        return len(self.original)

    def __iter__(self) -> Iterator[Any]:
        if self.loader.num_workers or is_stream(self.loader):
            from atoll.learner.join import forget_common_seed

            forget_common_seed()  # they take their random numbers along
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
    """Watch all iterators that are made while `is_wanted()`."""
    _watchers[:] = [is_wanted]
    install()


@cache
def install() -> None:
    """Put the hook in place. If torch no longer has the property, `data_of` says so."""
    original = vars(DataLoader).get(HOOK)
    if not isinstance(original, property):
        return

    def index_sampler(loader: DataLoader[Any]) -> Any:
        sampler = original.__get__(loader)
        is_dealt = dealers and dealers[-1].knows(loader)
        return (
            WatchedSampler(loader, sampler)
            if is_dealt or any(ask() for ask in _watchers)
            else sampler
        )

    setattr(DataLoader, HOOK, property(index_sampler))


def original_sampler(loader: DataLoader[Any]) -> Any:
    """What the loader would draw its batches from without Atoll."""
    sampler = getattr(loader, HOOK)
    return sampler.original if isinstance(sampler, WatchedSampler) else sampler


def samplers_read(since_s: float = 0.0) -> list[WatchedSampler]:
    """Those from which the loop has taken a batch for training since then, the latest last."""
    read = (watched for watched in _live_samplers if watched.read_s > since_s)
    return sorted(read, key=lambda watched: watched.read_s)


def num_prefetched(loader: DataLoader[Any]) -> int:
    """How many batches its workers draw ahead of the loop."""
    return loader.num_workers * (loader.prefetch_factor or 0)


def is_stream(loader: object) -> bool:
    """Whether a loader's rows can only be read one after another."""
    return isinstance(getattr(loader, "dataset", None), IterableDataset)
