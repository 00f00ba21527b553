"""Writes version 0 from a safetensors file, one tile at a time."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from atoll.store.interface import Blobs
from atoll.store.log.chain import Stored
from atoll.store.log.values import write_full
from atoll.tensors import Layout
from atoll.tensors.canonical_names import canonical_names
from atoll.tensors.tiles import Tile


def store_initial(blobs: Blobs, name: str, path: str, layout: Layout, fragment: int) -> Stored:
    """Write a fragment under this name. Raises StoreError, or ValueError for a bad file."""
    try:
        with safe_open(path, "pt") as file:
            keys = list(file.keys())
            slices = {
                canonical: file.get_slice(key)
                for canonical, key in zip(canonical_names(keys), keys, strict=True)
            }
            for spec in layout.tensors:
                if spec.name not in slices:
                    raise ValueError(f"{spec.name} is missing")
                shape = tuple(slices[spec.name].get_shape())
                if shape != spec.shape:
                    raise ValueError(f"{spec.name} has shape {shape} instead of {spec.shape}")
            saved = write_full(blobs, name, layout.tiles[fragment], partial(tile_values, slices))
    except (OSError, SafetensorError) as error:
        raise ValueError(f"can't read the initial weights from {path}: {error}") from error
    except ValueError as error:
        raise ValueError(f"the initial weights in {path} don't fit: {error}") from error
    return saved.stored(name, 1)


def tile_values(slices: dict[str, Any], tile: Tile) -> Tensor:
    """Read a tile from the slices of safetensors files, which are keyed by canonical name."""
    values = torch.zeros(tile.size)
    for span in tile.spans:
        tensor = slices[span.piece.name]
        rows = tensor[span.rows] if tensor.get_shape() else tensor[...]  # a scalar has no rows
        skipped = span.in_tensor.start % span.piece.row_numel  # a huge row may span several tiles
        values[span.in_tile] = rows.reshape(-1)[skipped : skipped + span.numel]
    return values
