"""Measures encoded tiles: their norms, largest values and inner products.

A *tile* is a chunk of a fragment (`tiles.py`). `trust.py` judges pseudo-gradients by these numbers,
and the merge rules in `merge.py` use the norms.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

import numpy as np
import torch
from torch import Tensor

from atoll.tensors.codecs import LARGEST_CODE
from atoll.tensors.kernels import Kernels
from atoll.tensors.sizes import BLOCK_NUMEL
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import ALIGN, HEADER_BYTES, SAMPLES, Tile

STRIP_NUMEL = 1 << 16
"""Long vectors are processed this many values at a time."""
FLOAT32_MAX = torch.finfo(torch.float32).max


@dataclass(frozen=True, slots=True)
class Measured:
    """A tile's file, and the squared norm of each of its spans (the parts of tensors in it)."""

    file: TileFile
    squares: tuple[float, ...]


def measure_tile(kernels: Kernels, tile: Tile, file: TileFile) -> Measured:
    """Compute the squared norm of each span in a tile's file. If a value is huge, infinite or NaN,
    at least one of the norms is infinite.
    """
    if file.codec in LARGEST_CODE:  # an integer codec
        # A block's squared norm is its squared scale times the sum of its squared integer codes.
        # In numpy, because every call of torch makes a busy merger switch threads.
        block_numel = BLOCK_NUMEL[file.codec]
        scales = np.frombuffer(file.body, np.float32, tile.size // block_numel, HEADER_BYTES)
        if np.abs(scales).max() <= FLOAT32_MAX / (LARGEST_CODE[file.codec] + 1):
            scales = scales.astype(np.float64)
            block_squares = scales * scales * kernels.code_squares(file).numpy()
        else:  # a value would overflow, or a scale is NaN
            block_squares = np.full(len(scales), inf)
    else:
        block_numel = ALIGN
        rows = file.arrays[0].view(-1, ALIGN)
        norms = torch.linalg.vector_norm(rows, dim=1, dtype=torch.float32)
        block_squares = norms.nan_to_num_(inf, inf).double().square_().numpy()
    # Spans begin at whole blocks, so each span's sum runs up to the next span's first block.
    sums = np.add.reduceat(block_squares, [span.at // block_numel for span in tile.spans])
    return Measured(file, tuple(sums.tolist()))


def peak(file: TileFile) -> float:
    """The largest absolute value in a file, or a little more."""
    # The first array holds the values or, in an integer codec, the blocks' scales.
    return float(file.arrays[0].abs().max()) * (LARGEST_CODE.get(file.codec, 0) + 1)


def products(kernels: Kernels, files: Sequence[TileFile], sample: int | None) -> Tensor:
    """The matrix of inner products between all pairs of files. If `sample` isn't None, the files
    are divided into `SAMPLES` equal parts, and only the part with that number is used.
    """
    first, stop = 0, files[0].size
    if sample is not None:
        num_blocks = files[0].size // ALIGN
        first = num_blocks * sample // SAMPLES * ALIGN
        stop = num_blocks * (sample + 1) // SAMPLES * ALIGN
    inner_products = torch.zeros(len(files), len(files), dtype=torch.float64)
    for start in range(first, stop, STRIP_NUMEL):
        values = torch.zeros(len(files), min(STRIP_NUMEL, stop - start))
        for row, file in zip(values, files, strict=True):
            kernels.add_(row, [(file, 1.0)], start)
        inner_products += values @ values.T
    return inner_products
