"""Describes a training `DataLoader` for the syncer: its batch size, its length and its dataset.

The description (`Data`) includes a fingerprint of the dataset, computed from its size and a
few samples. The syncer compares fingerprints to find out whether two sites have the same dataset.
"""

from __future__ import annotations

import math
import sys
from typing import Any

from torch.utils.data import DataLoader, dataloader
from torch.utils.data._utils import fetch

from atoll.core.job import Data
from atoll.learner.dataloader.fetching import FETCHER
from atoll.learner.dataloader.fingerprint import fingerprint_of
from atoll.learner.dataloader.sampler_hook import INDEX_SAMPLER, ITERATOR
from atoll.learner.dataloader.sources import is_stream
from atoll.learner.library import Library

TORCH = Library("torch", last_tried="2.13.0")
ACCELERATE = Library("accelerate", last_tried="1.16.0")


def data_of(loader: DataLoader[Any]) -> Data:
    """Describe a training loader. This reads a few samples, to tell datasets apart."""
    if not isinstance(loader, DataLoader):  # such as several loaders, or a list of batches
        return Data(num_batches=length_of(loader))  # type: ignore[unreachable]
    require_loader_internals(loader)
    num_batches = length_of(loader)
    batch_size = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
    if is_stream(loader):
        return Data(batch_size=batch_size or 1, num_batches=num_batches, order="stream")
    num_samples = length_of(loader.dataset)
    digest, sketch, is_stable = fingerprint_of(loader, num_samples)
    batch_size = batch_size or math.ceil(num_samples / max(1, num_batches))
    return Data(
        batch_size=batch_size,
        num_batches=num_batches,
        num_rows=num_samples,
        order="indexed",
        digest=digest,
        is_stable=is_stable,
        sketch=sketch,
    )


def require_loader_internals(loader: object = None) -> None:
    """Raise JoinError if torch or accelerate lacks a private name that dividing the data needs."""
    TORCH.require(DataLoader, INDEX_SAMPLER)
    TORCH.require(dataloader, f"{ITERATOR}.__next__")
    TORCH.require(fetch, f"{FETCHER}.fetch")
    is_accelerate = any(kind.__module__.startswith("accelerate.") for kind in type(loader).__mro__)
    if is_accelerate:
        ACCELERATE.require(loader, "base_dataloader")
        ACCELERATE.require(sys.modules["accelerate.data_loader"], "IterableDatasetShard")
    if loader is not None:
        TORCH.require(loader, "_iterator")


def length_of(collection: Any) -> int:
    """`len(collection)`, or 0 if it has no length."""
    try:
        return len(collection)
    except (TypeError, NotImplementedError, OverflowError):
        return 0


def inner_loader(loader: DataLoader[Any]) -> Any:
    """The loader that actually reads the data: accelerate's loaders wrap another loader."""
    return getattr(loader, "base_dataloader", loader)
