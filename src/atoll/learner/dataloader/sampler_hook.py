"""Patches `DataLoader`, so that Atoll can choose which samples go into a site's batches.

Every iterator of a `DataLoader` gets the indices of its batches from the private property
`_index_sampler`. With the patch, that property returns a `WatchedSampler`:

    iter(loader) -> WatchedSampler -> the site's `Dealer`, for training batches (`dealing.py`)
                                   -> the original sampler, before joining and for evaluation

The subclasses of accelerate, torchdata and others all use that property. The loader and its sampler
aren't modified, so `len(loader)` never changes. This is Atoll's only hook into data loading.

The dealer picks this site's share of the samples. In an *unedited* loop, one that doesn't call
Atoll, the training loader is only known at the first step, so all loaders are watched until then.

`atoll run` imports this file into every process, so its top-level imports must stay light.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import count
from typing import Any, Protocol
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader, IterableDataset

INDEX_SAMPLER = "_index_sampler"
"""The name of the `DataLoader` property that is patched."""
_END = object()
"""What `next` returns when a sampler has no more batches."""


class DealerProtocol(Protocol):
    """The methods of `dealing.Dealer` that the hook calls."""

    def has_adopted(self, loader: DataLoader[Any]) -> bool:
        """Whether the dealer provides this loader's training batches."""

    def trains_on(self, watched: WatchedSampler) -> bool:
        """Whether the batch that this sampler is about to yield is for training."""

    def batches(self, watched: WatchedSampler, num_drawn: int) -> Iterator[Any]:
        """This site's remaining batches of an epoch, of which `num_drawn` have been drawn."""


@dataclass
class _HookState:
    """What decides which loaders are watched. There is one per process, like the patch."""

    dealer: DealerProtocol | None = None
    """The joined site's dealer, whose loaders are always watched. None before joining."""
    watches_all: Callable[[], bool] = lambda: False
    """Whether to watch the other loaders too. `watch` sets this."""


_state = _HookState()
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
        self.last_read_at_s = 0.0
        """When the loop last took a batch with gradients enabled; 0 if it hasn't yet."""
        self.is_exhausted = False

    def __len__(self) -> int:
        return len(self.original)

    def __iter__(self) -> Iterator[Any]:
        if self.loader.num_workers or is_stream(self.loader):
            from atoll.learner.seeding import forget_common_seed

            # `atoll run` starts all sites with one seed, so that they prepare the same dataset.
            # Workers and streams are about to copy the random state, which should differ by site.
            forget_common_seed()
        self.is_exhausted = False
        _live_samplers.add(self)
        return self._draw()

    def _draw(self) -> Iterator[Any]:
        """Yield the original sampler's batches, or the dealer's from the moment it takes over."""
        batches: Iterator[Any] | None = None
        is_dealt = False
        for number in count():
            # An unedited loop joins in the middle of an epoch, so ask again for every batch.
            if not is_dealt and _state.dealer is not None and _state.dealer.trains_on(self):
                batches = _state.dealer.batches(self, number)
                is_dealt = True
            if batches is None:
                batches = iter(self.original)
            batch = next(batches, _END)
            # Workers prefetch when the iterator is made, whether or not anybody reads it.
            is_read = number >= num_prefetched(self.loader) or batch is _END
            if is_read and torch.is_grad_enabled():
                self.last_read_at_s = time.monotonic()
            if batch is _END:
                self.is_exhausted = True
                return
            if isinstance(batch, list):
                self.batch_size = max(self.batch_size, len(batch))
            yield batch


def watch(is_wanted: Callable[[], bool]) -> None:
    """Watch the iterators of all loaders that are created while `is_wanted()` is true."""
    _state.watches_all = is_wanted
    install()


def set_dealer(dealer: DealerProtocol) -> None:
    """Take the training batches from this dealer. It replaces the dealer of an earlier training."""
    _state.dealer = dealer


def remove_dealer(dealer: DealerProtocol) -> None:
    """Undo `set_dealer`, unless another dealer has replaced this one since."""
    if _state.dealer is dealer:
        _state.dealer = None


@cache
def install() -> None:
    """Patch `DataLoader`, once. If torch no longer has the property, `loaders.py` reports that."""
    original = vars(DataLoader).get(INDEX_SAMPLER)
    if not isinstance(original, property):
        return

    def index_sampler(loader: DataLoader[Any]) -> Any:
        sampler = original.__get__(loader)
        is_dealt = _state.dealer is not None and _state.dealer.has_adopted(loader)
        if is_dealt or _state.watches_all():
            return WatchedSampler(loader, sampler)
        return sampler

    setattr(DataLoader, INDEX_SAMPLER, property(index_sampler))


def original_sampler(loader: DataLoader[Any]) -> Any:
    """The sampler from which the loader would draw its batches without Atoll."""
    sampler = getattr(loader, INDEX_SAMPLER)
    return sampler.original if isinstance(sampler, WatchedSampler) else sampler


def samplers_read(since_s: float = 0.0) -> list[WatchedSampler]:
    """The samplers that have yielded a training batch since `since_s`, oldest first."""
    read = (watched for watched in _live_samplers if watched.last_read_at_s > since_s)
    return sorted(read, key=lambda watched: watched.last_read_at_s)


def num_prefetched(loader: DataLoader[Any]) -> int:
    """How many batches a loader's workers draw ahead of the loop."""
    return loader.num_workers * (loader.prefetch_factor or 0)


def is_stream(loader: object) -> bool:
    """Whether a loader's dataset is an `IterableDataset`, which can only be read in order."""
    return isinstance(getattr(loader, "dataset", None), IterableDataset)
