"""Reads a few samples of a dataset, so that the syncer can tell whether two sites have the same.

Reading a sample may change the dataset: some ignore the index and advance a cursor, and some open a
file that workers mustn't inherit. So a worker process reads them. If that fails in any way, the
fingerprint is unknown.
"""

from __future__ import annotations

import hashlib
import logging
import os
import stat
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset

from atoll.common.protocol import site
from atoll.core import problems
from atoll.core.explain import explain
from atoll.core.sketches import Sketch
from atoll.learner.dataloader.epochs import reseed
from atoll.learner.dataloader.fetching import unwatched
from atoll.learner.dataloader.sketching import sketch_of_dataset

NUM_HASHED_SAMPLES = 16
LIMIT_S = 120.0
"""How long the worker may take. A forked library can hang on a lock."""
log = logging.getLogger("atoll.learner")


class DatasetFingerprint(NamedTuple):
    """What the syncer compares to tell datasets apart."""

    digest: str = ""
    """A hash of the size and of a few samples. Empty if the samples can't be read: a hash of the
    size alone would make two datasets of the same size look identical.
    """
    sketch: Sketch = ()
    """Describes the same samples, without their rounding errors."""
    is_stable: bool = True
    """Whether reading the samples again gives the same digest."""


def fingerprint_of(loader: DataLoader[Any], num_samples: int) -> DatasetFingerprint:
    """The fingerprint of a loader's dataset, which has this many samples."""
    if not num_samples:
        return DatasetFingerprint()
    try:
        if _only_holds_samples(loader.dataset):  # they may be on a GPU, which a worker can't use
            return _fingerprint(lambda: _read(loader.dataset, num_samples), num_samples)
        with unwatched(), warnings.catch_warnings(action="ignore"):  # about forking with threads
            (found,) = DataLoader(
                _OnlyFingerprint(loader.dataset, num_samples),
                batch_size=None,
                collate_fn=tuple,
                num_workers=1,
                # A script that spawns its workers may have a dataset that can't be forked.
                multiprocessing_context=loader.multiprocessing_context
                if loader.num_workers
                else "fork",
                timeout=LIMIT_S,
                generator=torch.Generator(),  # don't consume the script's random numbers
            )
    except Exception as error:  # noqa: BLE001  # perhaps only its own sampler knows its indices
        last_line = str(error).strip().rpartition("\n")[2]  # torch adds the worker's traceback
        log.info(explain(problems.SamplesUnreadable(last_line), site.audience()))
        return DatasetFingerprint()
    return DatasetFingerprint(*found)


class _OnlyFingerprint(IterableDataset[Any]):
    """Yields a dataset's fingerprint as its only item. It is an `IterableDataset` because trainers
    such as axolotl patch how torch fetches samples by index.
    """

    def __init__(self, dataset: Any, num_samples: int) -> None:
        self._dataset, self._num_samples = dataset, num_samples

    def __iter__(self) -> Iterator[DatasetFingerprint]:
        _unshare_files()
        yield _fingerprint(self._read_seeded, self._num_samples)

    def _read_seeded(self) -> list[object]:
        reseed("digest")  # samples may be augmented at random
        return _read(self._dataset, self._num_samples)


def _only_holds_samples(dataset: Any) -> bool:
    """Whether reading a sample runs none of the script's code."""
    if type(dataset) is Subset:
        return _only_holds_samples(dataset.dataset)
    return type(dataset) in (TensorDataset, torch.Tensor, list)


def _fingerprint(read: Callable[[], list[object]], num_samples: int) -> DatasetFingerprint:
    first, again = read(), read()
    digest = _digest_of(first, num_samples)
    is_stable = digest == _digest_of(again, num_samples)
    return DatasetFingerprint(digest, sketch_of_dataset(first), is_stable)


def _unshare_files() -> None:
    """Keep a forked worker from moving its parent's file positions, or using its connections."""
    for link in Path("/proc/self/fd").glob("*"):  # only Linux has this
        with suppress(OSError):
            descriptor = int(link.name)
            mode = os.fstat(descriptor).st_mode
            if descriptor > 2 and (stat.S_ISREG(mode) or stat.S_ISSOCK(mode)):
                own = os.open(link if stat.S_ISREG(mode) else os.devnull, os.O_RDONLY)
                if stat.S_ISREG(mode):
                    os.lseek(own, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
                os.dup2(own, descriptor)
                os.close(own)


def _read(dataset: Any, num_samples: int) -> list[object]:
    indices = range(0, num_samples, max(1, num_samples // NUM_HASHED_SAMPLES))
    return [dataset[index] for index in indices]


def _digest_of(samples: list[object], num_samples: int) -> str:
    digest = hashlib.sha256(str(num_samples).encode())
    for piece in _bytes_of(samples):
        digest.update(piece)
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
