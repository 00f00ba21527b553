"""`Weights`: a process's list of pieces (`split_model.py`), checked and indexed."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from math import prod

import torch
from torch import Tensor

from atoll.learner.distributed.boxes import Box
from atoll.learner.distributed.split_model import Piece, UpdateModel
from atoll.tensors import Kind, TensorSpec


class Weights:
    """This process's pieces of the merged tensors. Raises ValueError for an invalid piece."""

    def __init__(self, pieces: Iterable[Piece], update_model: UpdateModel = lambda _: None):
        self.update_model = update_model
        """After tensors were written, updates the copies that the forward pass uses. All processes
        call this together."""
        self.specs: dict[str, TensorSpec] = {}
        """The whole tensors of which this process has a piece, by name. A piece may be empty."""
        self.boxes: dict[str, list[Box]] = {}
        self.dtypes: dict[str, torch.dtype] = {}
        self._pieces: dict[tuple[str, Box], Piece] = {}
        for piece in pieces:
            self._add(piece)

    def _add(self, piece: Piece) -> None:
        name, tensor = piece.name, piece.tensor
        if tensor.is_meta:
            raise ValueError(
                f"{name} is on the meta device and has no values: call "
                "model.to_empty(device=...) and initialise or load the weights first"
            )
        if not tensor.is_floating_point():
            raise ValueError(f"{name} is {tensor.dtype}: only floating-point tensors can be merged")
        box = _box_of(piece)
        kind: Kind = "embedding" if piece.is_embedding else "matrix"
        spec = TensorSpec(
            name, box.whole, kind if len(box.whole) > 1 else "vector", piece.is_buffer
        )
        known = self.specs.setdefault(name, spec), self.dtypes.setdefault(name, tensor.dtype)
        if known != (spec, tensor.dtype):
            raise ValueError(f"the pieces of {name} differ in their whole_shape, dtype or kind")
        if box.numel and (name, box) in self._pieces:
            raise ValueError(
                f"this process has the same piece of {name} twice. Pipeline stages must use the "
                "whole model's names, so that different layers have different names"
            )
        self.boxes.setdefault(name, []).append(box)
        self._pieces[name, box] = piece

    def tensor(self, name: str, box: Box) -> Tensor:
        """A piece's current memory. Raises ValueError if its size has changed."""
        tensor = self._pieces[name, box].tensor
        if tensor.numel() != box.numel:
            raise ValueError(
                f"{name} has {tensor.numel()} values, but had {box.numel} when it joined"
            )
        return tensor

    def tensors(self) -> Iterator[Tensor]:
        """The current memory of all pieces."""
        return (piece.tensor for piece in self._pieces.values())

    def named(self, names: Collection[str]) -> Iterator[tuple[str, Tensor]]:
        """The current memory of the pieces of these tensors, each with its tensor's name."""
        return ((name, piece.tensor) for (name, _), piece in self._pieces.items() if name in names)


def _box_of(piece: Piece) -> Box:
    """Where a piece lies in its tensor. Raises ValueError if it doesn't fit into it."""
    own_shape, numel = tuple(piece.tensor.shape), piece.tensor.numel()
    whole = own_shape if piece.whole_shape is None else tuple(piece.whole_shape)
    shape = own_shape if piece.flat_start is None else whole
    shape = shape if piece.shape is None else tuple(piece.shape)
    offset = (0,) * len(whole) if piece.offset is None else tuple(piece.offset)
    is_inside = len(offset) == len(shape) == len(whole) and all(
        0 <= at <= at + size <= whole_size
        for at, size, whole_size in zip(offset, shape, whole, strict=True)
    )
    if not is_inside:
        raise ValueError(
            f"a piece of {piece.name} has the shape {list(shape)} and the offset {list(offset)}, "
            f"so it isn't inside the whole_shape {list(whole)}"
        )
    start = piece.flat_start or 0
    fills_block = (start, numel) == (0, prod(shape))
    is_range = piece.flat_start is not None and 0 <= start <= prod(shape) - numel
    if not (fills_block or is_range):
        raise ValueError(
            f"a piece of {piece.name} has {numel} values from flat_start={piece.flat_start} on, "
            f"which doesn't fit its shape {list(shape)}"
        )
    return Box(whole, offset, shape, flat=None if fills_block else (start, start + numel))
