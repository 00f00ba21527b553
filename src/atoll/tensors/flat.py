"""Copies a fragment out of a model as a flat fp32 vector (`gather`), and back into it (`scatter_`).

A fragment is a set of row ranges of the model's tensors (`layout.py`). The model may have any
floating-point dtype and device. `scatter_` writes in place, and changes only the fragment's rows. A
bf16 model rounds the values, so a later `gather` returns the rounded values.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from atoll.tensors.layout import Layout
from atoll.tensors.pieces import FragmentPiece


@torch.no_grad()
def gather(layout: Layout, fragment_index: int, tensors: Mapping[str, Tensor]) -> Tensor:
    """The fragment as one flat fp32 tensor."""
    fragment = layout.fragments[fragment_index]
    rows = rows_of(layout, fragment_index, tensors)
    out = torch.empty(fragment.numel, dtype=torch.float32, device=rows[0][1].device)
    for piece, source in rows:
        out[piece.offset : piece.stop].view(source.shape).copy_(source)
    return out


@torch.no_grad()
def scatter_(
    layout: Layout, fragment_index: int, flat: Tensor, tensors: Mapping[str, Tensor]
) -> None:
    """Write a flat fragment into the tensors, rounded to their dtype."""
    fragment = layout.fragments[fragment_index]
    assert flat.shape == (fragment.numel,) and flat.dtype == torch.float32
    for piece, target in rows_of(layout, fragment_index, tensors):
        target.copy_(flat[piece.offset : piece.stop].view(target.shape))


def rows_of(
    layout: Layout, fragment_index: int, tensors: Mapping[str, Tensor]
) -> list[tuple[FragmentPiece, Tensor]]:
    """Each piece of a fragment, with a view of its rows. Checks every shape first."""
    shapes = {spec.name: spec.shape for spec in layout.tensors}
    found = []
    for piece in layout.fragments[fragment_index].pieces:
        if piece.name not in tensors:
            raise ValueError(f"{piece.name} is missing")
        tensor, shape = tensors[piece.name], shapes[piece.name]
        if tuple(tensor.shape) != shape:
            raise ValueError(f"{piece.name} has shape {tuple(tensor.shape)} instead of {shape}")
        found.append((piece, tensor[piece.row_start : piece.row_stop] if shape else tensor))
    return found
