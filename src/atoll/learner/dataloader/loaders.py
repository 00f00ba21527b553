"""Describes a training `DataLoader` for the syncer: its batch size, its length and its dataset.

The description (`Data`) includes a fingerprint of the dataset, a hash of its size and a few
samples. The syncer compares fingerprints to find out whether two sites have the same dataset.
"""

from __future__ import annotations

import hashlib
import logging
import math
import sys
from collections.abc import Iterator, Mapping
from datetime import date, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.common.protocol import site
from atoll.core import problems
from atoll.core.explain import explain
from atoll.core.job import Data
from atoll.learner.dataloader.epochs import seeded
from atoll.learner.dataloader.sampler_hook import INDEX_SAMPLER, is_stream
from atoll.learner.library import Library

NUM_HASHED_SAMPLES = 16
TORCH = Library("torch", last_tried="2.13.0")
ACCELERATE = Library("accelerate", last_tried="1.16.0")
log = logging.getLogger("atoll.learner")


class DatasetFingerprint(NamedTuple):
    """What the syncer compares to tell datasets apart."""

    num_samples: int
    digest: str
    """A hash of the size and of a few samples. Empty if the samples can't be read: a hash of the
    size alone would make two datasets of the same size look identical.
    """
    is_stable: bool
    """Whether reading the samples again gives the same digest."""


def data_of(loader: DataLoader[Any]) -> Data:
    """Describe a training loader. This reads a few samples, to tell datasets apart."""
    if not isinstance(loader, DataLoader):  # such as several loaders, or a list of batches
        return Data(num_batches=length_of(loader))  # type: ignore[unreachable]
    require_loader_internals(loader)
    num_batches = length_of(loader)
    batch_size = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
    if is_stream(loader):
        return Data(batch_size=batch_size or 1, num_batches=num_batches, order="stream")
    num_samples, digest, is_stable = _fingerprint_in_worker(loader)
    batch_size = batch_size or math.ceil(num_samples / max(1, num_batches))
    return Data(
        batch_size=batch_size,
        num_batches=num_batches,
        num_rows=num_samples,
        order="indexed",
        digest=digest,
        is_stable=is_stable,
    )


def require_loader_internals(loader: object = None) -> None:
    """Raise JoinError if torch or accelerate lacks a private name that dividing the data needs."""
    TORCH.require(DataLoader, INDEX_SAMPLER)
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


# `sampler_hook.py` takes a loader that is read with gradients enabled for a training loader.
@torch.no_grad()
def _fingerprint_in_worker(loader: DataLoader[Any]) -> DatasetFingerprint:
    """Compute the fingerprint of a loader's dataset, in a worker process if it uses workers.

    Some datasets open their file on the first read. If that happened in the main process, all
    workers that are forked later would share one file position.
    """
    if not loader.num_workers:
        return fingerprint(loader.dataset)
    worker = DataLoader(
        _OnlyFingerprint(loader.dataset),
        batch_size=None,
        num_workers=1,
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator(),  # don't consume the script's random numbers
    )
    (found,) = worker
    return DatasetFingerprint(*found)


class _OnlyFingerprint(IterableDataset[Any]):
    """Yields a dataset's fingerprint as its only item. It is an `IterableDataset` because trainers
    such as axolotl patch how torch fetches samples by index.
    """

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[DatasetFingerprint]:
        yield fingerprint(self._dataset)


def fingerprint(dataset: Any) -> DatasetFingerprint:
    """Compute a dataset's fingerprint in this process."""
    num_samples = length_of(dataset)
    digest = _digest_of(dataset, num_samples) if num_samples else ""
    is_stable = not digest or digest == _digest_of(dataset, num_samples)
    return DatasetFingerprint(num_samples, digest, is_stable)


def _digest_of(dataset: Any, num_samples: int) -> str:
    digest = hashlib.sha256(str(num_samples).encode())
    # Samples may be augmented at random. With the same seeds, the same data gives the same digest.
    try:
        with seeded("digest"):
            for index in range(0, num_samples, max(1, num_samples // NUM_HASHED_SAMPLES)):
                for piece in _bytes_of(dataset[index]):
                    digest.update(piece)
    except (TypeError, LookupError, ValueError, NotImplementedError) as error:
        # Perhaps only its own sampler knows how to ask for samples.
        log.info(explain(problems.SamplesUnreadable(str(error)), site.audience()))
        return ""
    return digest.hexdigest()[:32]


def _bytes_of(sample: object) -> Iterator[bytes]:
    if isinstance(sample, Mapping):
        yield from _bytes_of(list(sample.values()))
    elif isinstance(sample, list | tuple):
        for part in sample:
            yield from _bytes_of(part)
    elif isinstance(sample, torch.Tensor):
        yield sample.detach().cpu().to_dense().float().numpy().tobytes()
    elif isinstance(sample, str | bytes | int | float | None):
        yield repr(sample).encode()
    elif hasattr(sample, "tobytes"):  # arrays and images
        yield sample.tobytes()
    elif hasattr(sample, "__dataclass_fields__"):
        yield from _bytes_of([getattr(sample, name) for name in sample.__dataclass_fields__])
    elif isinstance(sample, PurePath | date | timedelta | Decimal):
        yield str(sample).encode()
    else:
        raise TypeError(f"a sample contains a {type(sample).__name__}")
