"""Watches where a loop gets its batches from, and hands it this site's part of a stream.

A `Source` stands for one iterator: that of a `DataLoader` (`sampler_hook.py`), or one from
`atoll.share`. It records when the loop reads from it, so that an *unedited* loop's training data
can be found at its first step. From then on, the site's `Dealer` decides what the source yields.

A *stream* is a source without a sampler: an `IterableDataset`, or whatever is passed to `share`.
Sites can only divide a stream if they all read it in the same order. So a stream runs with random
numbers of its own, which are the same at all sites, and a few windows of its batches are sketched
for the syncer to compare.

`atoll run` imports this file into every process, so its top-level imports must stay light.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Any, Protocol, TypeVar
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.core.received import window_of
from atoll.learner.dataloader.epochs import PrivateRandom, Seeds
from atoll.learner.dataloader.fetching import BatchFetch, BatchRequest, FetchedBatch, unwatched
from atoll.learner.dataloader.sketching import Table, WindowSketches
from atoll.learner.seeding import seeds_of_script

if TYPE_CHECKING:
    from atoll.core.workload.stream_epoch import StreamEpoch

T = TypeVar("T")
MANY_SKIPPED = 64
"""Skipping fewer batches than this isn't worth a message. Sites that take turns do it all day."""
SKIPPING = (
    "skipping %d batches of the stream, which the run has trained. That is quicker if the script "
    "restores the stream's position from a checkpoint"
)
log = logging.getLogger("atoll.learner")


class DealerProtocol(Protocol):
    """The methods of `dealing.Dealer` that a source calls."""

    def has_adopted(self, loader: DataLoader[Any]) -> bool:
        """Whether the dealer provides this loader's training batches."""

    def may_train_on(self, source: Source) -> bool:
        """Whether a source that is being created may turn out to be for training."""

    def trains_on(self, source: Source) -> bool:
        """Whether the dealer decides on the batch that this source is about to draw."""

    def batches(self, source: Source) -> Iterator[Any]:
        """This site's remaining batches of the source's epoch, as lists of indices."""

    def request(self, source: Source) -> BatchRequest:
        """What to fetch as the next batch of a stream."""

    def delivered(self, source: Source, num_batches: int) -> None:
        """Note that the loop has taken batches from this source."""


@dataclass
class HookState:
    """What decides which sources are watched. There is one per process, like the patches."""

    dealer: DealerProtocol | None = None
    """The joined site's dealer, whose loaders are always watched. None before joining."""
    watches_all: Callable[[], bool] = lambda: False
    """Whether to watch the other loaders too."""
    live: WeakSet[Source] = field(default_factory=WeakSet)
    """The sources whose iterator still exists."""
    seeds: Seeds | None = None
    """The script's seeds when it began its first stream."""
    stream_numbers: Iterator[int] = field(default_factory=count)


state = HookState()


class Source:
    """One iterator from which the loop takes batches. `loader` is None for `share`.

    Iterators with the same `data` continue each other, as those of two epochs do.
    """

    def __init__(self, loader: DataLoader[Any] | None, data: object) -> None:
        self.loader, self.data = loader, data
        self.is_stream = loader is None or is_stream(loader)
        self.batch_size = 0
        """The size of the largest batch so far; 0 for a stream of finished batches."""
        self.last_read_at_s = 0.0
        """When the loop last took a batch with gradients enabled; 0 if it hasn't yet."""
        self.num_begun = 0
        """How often `begin` was called."""
        self._random: PrivateRandom | None = None
        self._reset()

    def _reset(self) -> None:
        self.num_drawn = 0
        """The batches that have been requested, including those that workers are preparing."""
        self.num_taken = 0
        """The batches that the loop has got."""
        self.num_samples_read = 0
        """The samples in a stream's batches so far, including other sites' samples."""
        self.is_exhausted = False
        self.first_indices: Any = None
        """A sampler's first batch. Loaders that begin with the same indices are paired."""
        self.first_table: Table = []
        """Describes a stream's first batch."""
        self.epoch: StreamEpoch | None = None
        """Decides on a stream's batches, once the dealer has taken it over."""
        self.windows = WindowSketches()
        self._num_arrived = 0

    def begin(self) -> None:
        """Start an epoch. A loader with persistent workers uses one source for all its epochs."""
        self._reset()
        self.num_begun += 1
        state.live.add(self)

    def use_common_random_numbers(self) -> None:
        """Give a stream random numbers that are the same at all sites, if it may be divided."""
        if state.dealer is None or state.dealer.may_train_on(self):
            state.seeds = state.seeds or Seeds(*seeds_of_script())
            # Before joining, only some sites may read a stream to its end, as to fill a cache.
            num_open = sum(each.is_stream and not each.is_exhausted for each in state.live)
            number = f"first {num_open}" if state.dealer is None else next(state.stream_numbers)
            self._random = PrivateRandom(Seeds(*(f"{seed}/{number}" for seed in state.seeds)))

    def random_numbers(self) -> AbstractContextManager[None]:
        """A block in which the global generators have the stream's own state, if it has one."""
        return nullcontext() if self._random is None else self._random.in_use()

    def took_batch(self, num_skipped: int = 0) -> None:
        """Note that the loop has got a batch, after its loader has skipped some by itself."""
        self.num_taken += num_skipped + 1
        if torch.is_grad_enabled():
            self.last_read_at_s = time.monotonic()
        if state.dealer is not None:
            state.dealer.delivered(self, num_skipped + 1)

    # ------------------------------------------------------------ a stream

    @property
    def num_requested(self) -> int:
        """How many of a stream's batches have been requested, but have yet to arrive."""
        # Requests to a worker whose shard has ended are never answered.
        return min(self.num_drawn - self._num_arrived, self._most_requested)

    @property
    def _most_requested(self) -> int:
        return 0 if self.loader is None else num_prefetched(self.loader)

    def request(self) -> BatchRequest:
        """What to fetch as the stream's next batch."""
        request = BatchRequest()
        if state.dealer is not None and state.dealer.trains_on(self):
            request = state.dealer.request(self)
        if request.own_seed:
            self._random = None
        numbers = self._next_number, self._next_number + self.num_requested
        self.num_drawn += 1
        return request._replace(wants_table=any(window_of(n) is not None for n in numbers))

    @property
    def _next_number(self) -> int:
        return self._num_arrived if self.epoch is None else self.epoch.next_number

    def next_of_stream(self, fetch: Callable[[], FetchedBatch]) -> Any:
        """Call `fetch` until it returns a batch for this site. Raises StopIteration at the end."""
        if self.epoch is not None and self.epoch.num_to_skip >= MANY_SKIPPED:
            log.info(SKIPPING, self.epoch.num_to_skip)
        skipped: FetchedBatch | None = None
        while True:
            try:
                with self.random_numbers():
                    fetched = fetch()
            except StopIteration:
                self.is_exhausted = True
                if self.epoch is not None:
                    self.epoch.has_ended = True
                if self.epoch is None or skipped is None or self.num_taken:
                    raise
                self.epoch.keep_last()  # a script may divide by the length of its epoch
                fetched = skipped
                break
            self._note(fetched)
            if self.epoch is None or self.epoch.keeps_next():
                break
            skipped = fetched
        self.took_batch()
        return fetched.batch

    def _note(self, fetched: FetchedBatch) -> None:
        if not self._num_arrived:
            self.first_table = fetched.table
            # A loader that restores its state, such as torchdata's, discards its first requests.
            self.num_drawn = min(self.num_drawn, 1 + self._most_requested)
        self.windows.add(self._next_number, fetched.table)
        self.batch_size = max(self.batch_size, fetched.num_samples)
        self.num_samples_read += fetched.num_samples
        self._num_arrived += 1


def share(batches: Iterable[T]) -> Iterator[T]:
    """Divide batches that don't come from a `DataLoader` among the sites of a run.

    With M sites, each gets every M-th item, and a restarted site continues where it was. Every site
    has to produce the same items in the same order. Outside a run, or if each site has its own
    data, this yields all items.

        for inputs, targets in atoll.share(make_batches()):
            ...

    A loop that ends with its data then takes an M-th of its steps. A loop that counts its steps
    also needs a placeholder in its command, such as `--steps {length:2000}`.
    """
    caller = sys._getframe(1)  # noqa: SLF001
    return _Shared(batches, place=sys.intern(f"{id(caller.f_code)}/{caller.f_lasti}"))


class _Shared(Iterator[T]):
    """The result of `share`. `place` identifies the call in the script."""

    def __init__(self, batches: Iterable[T], place: str) -> None:
        self._source = source = Source(loader=None, data=place)
        source.begin()
        if state.watches_all():
            source.use_common_random_numbers()
        with source.random_numbers(), unwatched():
            self._batches = iter(batches)

    def __next__(self) -> T:
        batch: T = self._source.next_of_stream(self._fetch)
        return batch

    def _fetch(self) -> FetchedBatch:
        request = self._source.request()
        with unwatched():  # so that a loader inside it is left alone
            batch = next(self._batches)
        return BatchFetch(request).result(batch)


def sources_read(since_s: float = 0.0) -> list[Source]:
    """The sources from which the loop has taken a training batch since `since_s`, oldest first."""
    read = (source for source in state.live if source.last_read_at_s > since_s)
    return sorted(read, key=lambda source: source.last_read_at_s)


def num_prefetched(loader: DataLoader[Any]) -> int:
    """How many batches a loader's workers draw ahead of the loop."""
    return loader.num_workers * (loader.prefetch_factor or 0)


def is_stream(loader: object) -> bool:
    """Whether a loader's dataset is an `IterableDataset`, which can only be read in order."""
    return isinstance(getattr(loader, "dataset", None), IterableDataset)
