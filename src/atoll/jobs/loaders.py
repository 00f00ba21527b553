"""The facts about a DataLoader, and how to give it an order of this site's own."""

from __future__ import annotations

import hashlib
import logging
import math
import random
import sys
from collections.abc import Iterator, Mapping
from datetime import date, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Any, Literal

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
)

from atoll.core.job import Data
from atoll.jobs.library import Library

NUM_SAMPLED_ROWS = 16
UNREADABLE = (
    "can't tell whether the sites have the same data (%s), so each reads all of its rows in its "
    'own order. To say which it is, set data = "same" under [run], or "own"'
)
PLAIN_SAMPLERS = ("RandomSampler", "SeedableRandomSampler")
"""Those of torch and accelerate. Other subclasses may choose their rows in any way."""
TORCH, ACCELERATE = Library("torch", "2.13.0"), Library("accelerate", "1.16.0")
log = logging.getLogger("atoll.learner")


def data_of(loader: DataLoader[Any]) -> Data:
    """The facts about a training loader. This reads a few rows, to tell data sets apart."""
    if not isinstance(loader, DataLoader):  # such as several loaders, or a list of batches
        return Data(num_batches=length_of(loader))  # type: ignore[unreachable]
    _check_names(loader)
    num_batches = length_of(loader)
    batch_size = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
    if is_stream(loader):
        return Data(batch_size or 1, num_batches, order="stream")
    num_rows, digest, is_stable = _fingerprint_in_worker(loader)
    order: Literal["shuffled", "sampled"] = "sampled"
    if num_batches and _only_shuffles(loader):
        order = "shuffled"
    batch_size = batch_size or math.ceil(num_rows / max(1, num_batches))
    return Data(batch_size, num_batches, num_rows, order, digest, is_stable)


def _check_names(loader: DataLoader[Any]) -> None:
    """These are all the private names that sharing a loader's rows depends on."""
    if any(kind.__module__.startswith("accelerate.") for kind in type(loader).__mro__):
        ACCELERATE.require(loader, "base_dataloader")
        classes = ("BatchSamplerShard", "IterableDatasetShard", "SeedableRandomSampler")
        ACCELERATE.require(sys.modules["accelerate.data_loader"], *classes)
    TORCH.require(loader, "_iterator")


def length_of(collection: Any) -> int:
    """0 if it has none."""
    try:
        return len(collection)
    except (TypeError, NotImplementedError, OverflowError):
        return 0


def inner_loader(loader: DataLoader[Any]) -> Any:
    """The loader that really reads: accelerate's has another inside."""
    return getattr(loader, "base_dataloader", loader)


def batcher_of(loader: DataLoader[Any]) -> Any:
    """The sampler that makes batches of rows, before accelerate deals them to the processes."""
    batcher: Any = loader.batch_sampler
    return batcher.batch_sampler if type(batcher).__name__ == "BatchSamplerShard" else batcher


def _only_shuffles(loader: Any) -> bool:
    """Whether the loader's batches are nothing but all of its rows in a random order."""
    batcher = batcher_of(loader)
    if type(batcher) is not BatchSampler:
        return False
    sampler: Any = batcher.sampler
    if type(sampler) is DistributedSampler:
        return sampler.shuffle and sampler.dataset is loader.dataset
    if isinstance(sampler, RandomSampler) and type(sampler).__name__ in PLAIN_SAMPLERS:
        return not sampler.replacement and len(sampler) == len(loader.dataset)
    return False


@torch.no_grad()  # or this loader would seem to train
def _fingerprint_in_worker(loader: DataLoader[Any]) -> tuple[int, str, bool]:
    """If the loader has workers, only a worker may read rows. Some data sets open their file at the
    first read, and workers that are forked afterwards would share its position.
    """
    if not loader.num_workers:
        return fingerprint(loader.dataset)
    worker = DataLoader(
        _OnlyFingerprint(loader.dataset),
        batch_size=None,
        num_workers=1,
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator(),  # or it would draw from the script's random numbers
    )
    ((num_rows, digest, is_stable),) = worker
    return num_rows, digest, is_stable


class _OnlyFingerprint(IterableDataset[Any]):
    """A stream, because trainers such as axolotl replace how torch fetches rows by their index."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset

    def __iter__(self) -> Iterator[tuple[int, str, bool]]:
        yield fingerprint(self._dataset)


def fingerprint(dataset: Any) -> tuple[int, str, bool]:
    """The number of rows, a digest of a few of them, and whether a second reading agrees.

    Rows that we can't read have no digest: two data sets of one size would seem to be the same.
    """
    num_rows = length_of(dataset)
    digest = _digest_of(dataset, num_rows) if num_rows else ""
    return num_rows, digest, not digest or digest == _digest_of(dataset, num_rows)


def _digest_of(dataset: Any, num_rows: int) -> str:
    digest = hashlib.sha256(str(num_rows).encode())
    # Rows may be augmented at random. With the same seeds, the same data gives the same digest.
    before = random.getstate(), np.random.get_state(), torch.get_rng_state()
    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)
    try:
        for index in range(0, num_rows, max(1, num_rows // NUM_SAMPLED_ROWS)):
            for piece in _bytes_of(dataset[index]):
                digest.update(piece)
    except (TypeError, LookupError, ValueError, NotImplementedError) as error:
        log.warning(UNREADABLE, error)  # or only its own sampler knows how to ask for rows
        return ""
    finally:
        random.setstate(before[0])
        np.random.set_state(before[1])
        torch.set_rng_state(before[2])
    return digest.hexdigest()[:32]


def _bytes_of(row: object) -> Iterator[bytes]:
    if isinstance(row, Mapping):
        yield from _bytes_of(list(row.values()))
    elif isinstance(row, list | tuple):
        for part in row:
            yield from _bytes_of(part)
    elif isinstance(row, torch.Tensor):
        yield row.detach().cpu().to_dense().float().numpy().tobytes()
    elif isinstance(row, str | bytes | int | float | None):
        yield repr(row).encode()
    elif hasattr(row, "tobytes"):  # arrays and images
        yield row.tobytes()
    elif hasattr(row, "__dataclass_fields__"):
        yield from _bytes_of([getattr(row, name) for name in row.__dataclass_fields__])
    elif isinstance(row, PurePath | date | timedelta | Decimal):
        yield str(row).encode()
    else:
        raise TypeError(f"a row contains a {type(row).__name__}")


def shuffle_per_learner(loader: DataLoader[Any], seed: int) -> None:
    """Make a loader shuffle differently in each learner, or warn if that is impossible."""
    if is_stream(loader):
        log.warning(
            "the training data is a stream, and every site reads it in the same order: shuffle "
            "it differently at each site, for example with dataset.shuffle(seed=...)"
        )
    elif not reseed_samplers(loader, seed):
        log.warning(
            "with %s, every site gets the same items in the same order: shuffle the training "
            "data, or give each site its own part",
            type([loader, *_samplers_in(loader)][-1]).__name__,
        )


def is_stream(loader: object) -> bool:
    """Whether a loader's rows can only be read one after another."""
    return isinstance(getattr(loader, "dataset", None), IterableDataset)


def reseed_samplers(loader: DataLoader[Any], seed: int) -> bool:
    """Seed a loader's samplers. Returns whether any of them shuffles.

    Most samplers use torch's global RNG, which `join` has seeded. But some have their own seed or
    generator, which is the same at every site. These include the samplers in accelerate and TRL,
    and distributed samplers. Samplers may also wrap each other.
    """
    shuffles = False
    for sampler in _samplers_in(loader):
        if not getattr(sampler, "shuffle", True):
            continue
        for name in ("initial_seed", "seed"):
            if isinstance(getattr(sampler, name, ""), int | None):
                setattr(sampler, name, seed % 2**32)  # NumPy's limit
                shuffles = True
        generator = getattr(sampler, "generator", "")
        if isinstance(generator, torch.Generator | None):
            shuffles = True
            if generator is not None:
                generator.manual_seed(seed)
    return shuffles


def _samplers_in(outer: object) -> list[object]:
    """The samplers inside a loader or another sampler, the outermost first."""
    inner = getattr(outer, "batch_sampler", None)
    if inner is None:
        inner = getattr(outer, "sampler", None)
    return [] if inner is None else [inner, *_samplers_in(inner)]
