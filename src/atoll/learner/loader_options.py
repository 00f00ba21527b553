"""Checks the arguments of `learner.batches`, and chooses the options of its DataLoader."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.learner.errors import DataError

_ORDER_OPTIONS = (
    "batch_size",
    "shuffle",
    "sampler",
    "batch_sampler",
    "drop_last",
    "in_order",
    "generator",
)
"""DataLoader options that decide the order of the samples. The loop can't set them."""
_KEPT_OPTIONS = ("pin_memory", "timeout", "worker_init_fn", "multiprocessing_context")
"""Options that are copied from the loop's own DataLoader."""


def loader_options(
    data: Any, batch_size: int, options: Mapping[str, Any], seed: int
) -> tuple[Any, int, dict[str, Any]]:
    """Check the arguments of `learner.batches`. Returns the dataset, the batch size, and the
    options for its DataLoader.

    If `data` is a DataLoader, its options are reused, except for those that affect the order of the
    samples. `seed` seeds the workers.
    """
    chosen = {key: value for key, value in options.items() if value is not None}
    for key in _ORDER_OPTIONS:
        if key in chosen:
            raise DataError(
                f"you can't set {key} here, because the run decides the order of the items"
            )
    if isinstance(data, DataLoader):
        kept = {key: getattr(data, key) for key in _KEPT_OPTIONS} | {"collate_fn": data.collate_fn}
        num_workers = chosen.pop("num_workers", 0) or data.num_workers
        if num_workers:
            kept["prefetch_factor"] = data.prefetch_factor
        chosen = {**kept, "num_workers": num_workers, **chosen}
        data, batch_size = data.dataset, batch_size or data.batch_size or 0
    is_map_style = hasattr(data, "__getitem__") and hasattr(data, "__len__")
    if isinstance(data, IterableDataset) or not is_map_style:
        raise DataError(
            f"{type(data).__name__} has no length or can't be indexed, so it can't be shared: use "
            "a map-style dataset, or learner.streams for streams"
        )
    if batch_size < 1:
        raise DataError(f"batch_size = {batch_size}: it has to be 1 or more")
    if len(data) < 1:
        raise DataError("the dataset is empty")
    # Without its own generator, a DataLoader uses torch's global RNG.
    return data, batch_size, chosen | {"generator": torch.Generator().manual_seed(seed)}
