"""Patches `DataLoader`, so that Atoll can choose which samples go into a site's batches.

Every iterator of a `DataLoader` gets the indices of its batches from the private property
`_index_sampler`. With the patch, that property returns a `WatchedSampler`:

    iter(loader) -> WatchedSampler -> the site's `Dealer`, for training batches (`dealing.py`)
                                   -> the original sampler, before joining and for evaluation

The subclasses of accelerate, torchdata and others all use that property. The loader and its sampler
aren't modified, so `len(loader)` never changes.

A stream (an `IterableDataset`) has no indices. Its `WatchedSampler` yields requests for slices
instead (`fetching.py`), and the patched `__next__` of the iterator unpacks the answers.

In an *unedited* loop, one that doesn't call Atoll, the training loaders are only known at the first
step, so all loaders are watched until then.

`atoll run` imports this file into every process, so its top-level imports must stay light.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

import torch
from torch.utils.data import DataLoader, dataloader
from torch.utils.data._utils import fetch

from atoll.learner.dataloader import sources
from atoll.learner.dataloader.fetching import FETCHER, current_fetch, patch_fetcher, unwatched
from atoll.learner.dataloader.sources import DealerProtocol, Source
from atoll.learner.patching import wrap
from atoll.learner.seeding import forget_common_seed

INDEX_SAMPLER = "_index_sampler"
"""The name of the `DataLoader` property that is patched."""
ITERATOR = "_BaseDataLoaderIter"
"""The name of the class of a loader's iterators."""
_END = object()
"""What `next` returns when a sampler has no more batches."""
_local = threading.local()
"""Its `unopened` is a stream without workers, whose fetcher this thread is about to create."""


class WatchedSampler(Source):
    """Replaces a loader's batch sampler, and yields the dealer's batches for training."""

    def __init__(self, loader: DataLoader[Any], original: Any) -> None:
        super().__init__(loader, loader.dataset)
        self.original, self._has_workers = original, loader.num_workers > 0

    def __len__(self) -> int:
        return len(self.original)

    def __iter__(self) -> Iterator[Any]:
        self.begin()
        if self.is_stream:
            return (self.request()._replace(indices=indices) for indices in self.original)
        if self._has_workers:
            # `atoll run` starts all sites with one seed, so that they prepare the same dataset.
            # Workers are about to copy the random state, which should differ by site.
            forget_common_seed()
        return self._draw()

    def _draw(self) -> Iterator[Any]:
        """Yield the original sampler's batches, or the dealer's from the moment it takes over."""
        batches: Iterator[Any] | None = None
        is_dealt = False
        while True:
            # An unedited loop joins in the middle of an epoch, so ask again for every batch.
            dealer = sources.state.dealer
            if not is_dealt and dealer is not None and dealer.trains_on(self):
                batches, is_dealt = dealer.batches(self), True
            if batches is None:
                batches = iter(self.original)
            batch = next(batches, _END)
            if batch is _END:
                return
            is_list = isinstance(batch, list)
            if not self.num_drawn:
                self.first_indices = repr(batch)
            self.batch_size = max(self.batch_size, len(batch) if is_list else 1)  # type: ignore[arg-type]
            self.num_drawn += 1
            yield batch


def watch(is_wanted: Callable[[], bool]) -> None:
    """Watch the iterators of all loaders that are created while `is_wanted()` is true."""
    sources.state.watches_all = is_wanted
    install()


def set_dealer(dealer: DealerProtocol) -> None:
    """Take the training batches from this dealer. It replaces the dealer of an earlier training."""
    sources.state.dealer = dealer


def remove_dealer(dealer: DealerProtocol) -> None:
    """Undo `set_dealer`, unless another dealer has replaced this one since."""
    if sources.state.dealer is dealer:
        sources.state.dealer = None


@cache
def install() -> None:
    """Patch torch, once. If it no longer has one of these names, `loaders.py` reports that."""
    original = vars(DataLoader).get(INDEX_SAMPLER)
    iterator, fetcher = getattr(dataloader, ITERATOR, None), getattr(fetch, FETCHER, None)
    if not isinstance(original, property) or iterator is None or fetcher is None:
        return

    def index_sampler(loader: DataLoader[Any]) -> Any:
        sampler, state = original.__get__(loader), sources.state
        if current_fetch() is not None:  # a loader inside a stream is divided with that stream
            return sampler
        is_dealt = state.dealer is not None and state.dealer.has_adopted(loader)
        return WatchedSampler(loader, sampler) if is_dealt or state.watches_all() else sampler

    setattr(DataLoader, INDEX_SAMPLER, property(index_sampler))
    wrap(iterator, "__init__", _create_iterator)
    wrap(iterator, "__next__", _next_batch)
    wrap(fetcher, "__init__", _create_fetcher)
    patch_fetcher()


def _create_iterator(original: Callable[..., None], iterator: Any, loader: Any) -> None:
    """Give a stream's workers the same seeds at all sites."""
    original(iterator, loader)
    source = getattr(iterator, INDEX_SAMPLER)
    if not (isinstance(source, Source) and source.is_stream):
        return
    source.use_common_random_numbers()
    if not loader.num_workers:
        _local.unopened = source
    elif loader.generator is None:
        with source.random_numbers():
            iterator._base_seed = int(torch.randint(2**62, (), device="cpu"))  # noqa: SLF001


def _create_fetcher(original: Callable[..., None], *args: Any, **options: Any) -> None:
    """A fetcher calls the stream's `__iter__`, which may shuffle."""
    source = vars(_local).pop("unopened", None)
    if source is None:
        original(*args, **options)
        return
    with source.random_numbers(), unwatched():
        original(*args, **options)


def _next_batch(original: Callable[[Any], Any], iterator: Any) -> Any:
    source = getattr(iterator, INDEX_SAMPLER, None)
    if not isinstance(source, Source):
        return original(iterator)
    if source.is_stream:
        return source.next_of_stream(lambda: original(iterator))
    try:
        batch = original(iterator)
    except StopIteration:
        source.is_exhausted = True
        raise
    # A loader that restores its state, such as torchdata's, draws from the sampler to skip batches.
    num_in_flight = getattr(iterator, "_send_idx", 0) - getattr(iterator, "_rcvd_idx", 0)
    is_first = not source.num_taken
    source.took_batch(max(0, source.num_drawn - num_in_flight - 1) if is_first else 0)
    return batch


def original_sampler(loader: DataLoader[Any]) -> Any:
    """The sampler from which the loader would draw its batches without Atoll."""
    sampler = getattr(loader, INDEX_SAMPLER)
    return sampler.original if isinstance(sampler, WatchedSampler) else sampler
