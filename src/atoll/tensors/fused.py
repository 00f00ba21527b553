"""The numba implementation of `kernels.Kernels`: faster than torch, with bitwise identical results.

Each kernel fuses several torch operations into one loop over the values. The loops are in
`fused_loops.py`. They release the GIL and work on raw addresses without bounds checks, so these
wrappers check the bounds, and convert the tensors to addresses.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from atoll.tensors import fused_loops, kernels
from atoll.tensors.kernels import Rates, Term
from atoll.tensors.settings import BITS
from atoll.tensors.sizes import num_blocks
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import ALIGN, HEADER_BYTES

FUSED_DTYPES = (torch.bfloat16, torch.float32)
"""numba has no fp16, so such weights are left to torch."""


def code_squares(file: TileFile) -> Tensor:
    """See `Kernels`."""
    out = np.empty(num_blocks(file.codec, file.size), np.int32)
    codes = np.frombuffer(file.body, np.int8, offset=HEADER_BYTES + out.nbytes)
    fused_loops.code_squares(BITS[file.codec], codes.reshape(len(out), -1), out)
    return torch.from_numpy(out)


def add_(out: Tensor, terms: Sequence[Term], start: int = 0) -> None:
    """See `Kernels`."""
    fused_loops.add(out.numpy(), *_terms(terms, start, len(out)), start)


def cut_(model: Tensor, published: Tensor, out: TileFile, start: int) -> None:
    """See `Kernels`."""
    if model.dtype not in FUSED_DTYPES:
        kernels.cut_(model, published, out, start)
        return
    target = np.array(_file(out, start, len(published)))
    fused_loops.cut(_weights(model, len(published)), published.numpy(), target, start)


def install_(
    out: Tensor, base: Tensor, terms: Sequence[Term], start: int, published: Tensor | None
) -> None:
    """See `Kernels`."""
    if out.dtype not in FUSED_DTYPES:
        kernels.install_(out, base, terms, start, published)
        return
    assert published is None or len(published) == len(base)
    old = np.empty(0, np.float32) if published is None else published.numpy()
    files, factors = _terms(terms, start, len(base))
    fused_loops.install(_weights(out, len(base)), base.numpy(), files, factors, start, old)


def step_(
    momentum: Tensor, terms: Sequence[Term], rates: Rates, out: TileFile, span: range
) -> None:
    """See `Kernels`."""
    assert len(momentum) == out.size
    state = momentum.view(torch.uint16).numpy()  # numpy has no bf16
    target = np.array(_file(out, span.start, len(span)))
    files, factors = _terms(terms, span.start, len(span))
    in_fp32 = np.array(rates, np.float32)
    fused_loops.step(state, files, factors, in_fp32, target, span.start, span.stop)


def _file(file: TileFile, start: int, numel: int) -> tuple[int, int, int]:
    """Describe a file for the loops: its address, bits per value and number of values. Also checks
    that `numel` values from `start` on are aligned and within the file.
    """
    assert start + numel <= file.size
    assert start % ALIGN == numel % ALIGN == 0
    return file.raw.data_ptr() + HEADER_BYTES, BITS[file.codec], file.size


def _terms(terms: Sequence[Term], start: int, numel: int) -> tuple[Any, Any]:
    """Describe a weighted sum for the loops: an array with one `_file` per row, and the factors."""
    files = np.array([_file(file, start, numel) for file, _ in terms], np.int64)
    return files.reshape(-1, 3), np.array([factor for _, factor in terms], np.float32)


def _weights(values: Tensor, numel: int) -> Any:
    """Describe a model's values for the loops, in the same form as `_file`."""
    assert values.is_cpu and values.is_contiguous()
    assert len(values) == numel and numel % ALIGN == 0
    return np.array([values.data_ptr(), 8 * values.element_size(), numel])
