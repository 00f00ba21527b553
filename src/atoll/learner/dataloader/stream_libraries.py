"""Patches the two libraries whose streams need more than torch's hooks (`sampler_hook.py`).

webdataset collates its own batches, and seeds its shuffles from the clock, so that no two sites
would draw the same order. MosaicML's streaming saves its position as the number of samples that the
loop has received, which is too few if the loop gets slices.

`atoll run` calls a function from `PATCHES` right after its module has been imported.
"""

from __future__ import annotations

import inspect
import random
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any

from atoll.learner.dataloader.fetching import current_fetch, unwatched
from atoll.learner.dataloader.sources import sources_read
from atoll.learner.patching import wrap


def _patch_webdataset_filters(filters: ModuleType) -> None:
    """Cut the samples in `batched`, and let `shuffle` use Python's global random numbers."""

    def call_stage(original: Callable[..., Any], stage: Any, data: Iterable[Any]) -> Any:
        if stage.f not in (filters.batched.f, filters.shuffle.f):
            return original(stage, data)
        bound = inspect.signature(stage.f).bind(data, *stage.args, **stage.kw)
        bound.apply_defaults()
        options = bound.arguments
        if stage.f is filters.batched.f:
            options["data"] = _left_uncut(data)
            options["collation_fn"] = _cutting(options["collation_fn"] or list)
        elif options["rng"] is None and options.get("seed") is None:
            options["rng"] = random
        return stage.f(**options)

    wrap(filters.FilterFunction, "__call__", call_stage)


def _cutting(collate: Callable[[Any], Any]) -> Callable[[list[Any]], Any]:
    def collate_slice(samples: list[Any]) -> Any:
        fetch = current_fetch()
        if fetch is None or fetch.is_collated_by_torch:
            return collate(samples)
        return fetch.collate(collate, samples)

    return collate_slice


def _left_uncut(samples: Iterable[Any]) -> Iterator[Any]:
    """Read the input of a `batched`. A pipeline may have earlier ones, which must not cut too."""
    source, end = iter(samples), object()
    while True:
        with unwatched():
            sample = next(source, end)
        if sample is end:
            return
        yield sample


def _patch_webdataset_shards(shardlists: ModuleType) -> None:
    """Let `ResampledShards` take its seed from Python's global random numbers."""

    def iterate(original: Callable[[Any], Iterator[Any]], shards: Any) -> Iterator[Any]:
        if not shards.deterministic:
            shards.deterministic, shards.seed = True, random.getrandbits(31)
        return original(shards)

    wrap(shardlists.ResampledShards, "__iter__", iterate)


def _patch_mosaic(module: ModuleType) -> None:
    """Let a `StreamingDataset` save how far it has really been read."""

    def state_dict(
        original: Callable[..., Any], dataset: Any, num_samples: int, from_beginning: bool
    ) -> Any:
        divided = [each for each in sources_read() if each.data is dataset and each.epoch]
        if divided and num_samples:  # 0 stands for the start of an epoch
            num_readers = module.World.detect().num_ranks // (dataset.replication or 1)
            num_samples, from_beginning = divided[-1].num_samples_read * num_readers, False
        return original(dataset, num_samples, from_beginning)

    wrap(module.StreamingDataset, "state_dict", state_dict)


PATCHES = {
    "webdataset.filters": _patch_webdataset_filters,
    "webdataset.shardlists": _patch_webdataset_shards,
    "streaming.base.dataset": _patch_mosaic,
}
