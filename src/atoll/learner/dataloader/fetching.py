"""Cuts a site's slice out of a stream's samples, just before they are collated.

A collated batch can't be cut safely: its first dimension may count patches or time steps, and its
labels may index the batch. So the script's own collate function builds each batch, from a slice.

That may happen in a loader's worker. So torch's request for a batch is replaced with a
`BatchRequest`, and the answer is a `FetchedBatch`, which `sampler_hook.py` unpacks before the
script sees it. The samples are cut in one of two places:

    DataLoader(stream, batch_size=32)                  in torch's fetcher
    DataLoader(dataset.batched(32), batch_size=None)   in webdataset (`stream_libraries.py`)

Any other stream that yields finished batches can't be cut.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, NamedTuple

from torch.utils.data import get_worker_info
from torch.utils.data._utils import fetch as torch_fetch

from atoll.core.batch_slices import WHOLE, BatchSlice
from atoll.learner.dataloader.epochs import reseed
from atoll.learner.dataloader.sketching import Table, table_of_batch, table_of_samples
from atoll.learner.observing import Observing
from atoll.learner.patching import wrap

FETCHER = "_IterableDatasetFetcher"
"""The name of torch's class that reads a stream's samples and collates them."""


class BatchRequest(NamedTuple):
    """What to fetch as a stream's next batch."""

    indices: Any = None
    """What torch would have asked for: a list with one None for each sample."""
    part: BatchSlice = WHOLE
    least_samples: int = 0
    wants_table: bool = False
    """Whether to describe the batch, so that the sites' orders can be compared."""
    own_seed: str = ""
    """If set, the sites don't share this stream, and a worker has to go on with this seed."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _request_in_worker, tuple(self)


def _request_in_worker(*fields: Any) -> BatchRequest:
    """Unpickle a request. A worker that wasn't forked, as is the default since Python 3.14, doesn't
    have its parent's patches yet.
    """
    patch_fetcher()
    return BatchRequest(*fields)


class FetchedBatch(NamedTuple):
    """A batch, with what is known about the samples that it was cut from."""

    batch: Any
    num_samples: int
    """The samples before the cut; 0 if the stream has yielded a finished batch."""
    table: Table


@dataclass
class BatchFetch:
    """A request that is being answered."""

    request: BatchRequest
    is_collated_by_torch: bool = False
    num_samples: int = 0
    table: Table = field(default_factory=list)

    def collate(self, collate: Callable[[Any], Any], samples: list[Any]) -> Any:
        """Collate the requested slice of these samples."""
        self.num_samples = len(samples)
        if self.request.wants_table:
            with Observing("a stream's samples"):
                self.table = table_of_samples(samples)
        part = self.request.part
        return collate(samples if part == WHOLE else part.of(samples, self.request.least_samples))

    def result(self, batch: Any) -> FetchedBatch:
        """The answer to the request."""
        if self.request.wants_table and not self.num_samples:
            with Observing("a stream's batch"):
                self.table = table_of_batch(batch)
        return FetchedBatch(batch, self.num_samples, self.table)


_local = threading.local()


def current_fetch() -> BatchFetch | None:
    """The request that this thread is answering, if any."""
    return getattr(_local, "fetch", None)


@contextmanager
def answering(fetch: BatchFetch) -> Iterator[None]:
    """Make `fetch` the current one for this block."""
    outer, _local.fetch = current_fetch(), fetch
    try:
        yield
    finally:
        _local.fetch = outer


def unwatched() -> AbstractContextManager[None]:
    """A block whose loaders are left alone, like those inside a stream that is being read."""
    return answering(BatchFetch(BatchRequest()))


@cache
def patch_fetcher() -> None:
    """Make torch's fetcher answer a `BatchRequest`."""
    wrap(getattr(torch_fetch, FETCHER), "fetch", _fetch_slice)


def _fetch_slice(original: Callable[[Any, Any], Any], fetcher: Any, request: Any) -> Any:
    if not isinstance(request, BatchRequest):
        return original(fetcher, request)
    worker = get_worker_info()
    if worker and request.own_seed and not hasattr(_local, "has_own_seed"):
        _local.has_own_seed = True  # only once, also if the worker lives for many epochs
        reseed(f"{request.own_seed}/{worker.seed}")
    fetch, collate = BatchFetch(request, fetcher.auto_collation), fetcher.collate_fn
    if fetcher.auto_collation:
        fetcher.collate_fn = partial(fetch.collate, collate)
    try:
        with answering(fetch):
            return fetch.result(original(fetcher, request.indices))
    finally:
        fetcher.collate_fn = collate
