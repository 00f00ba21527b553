"""Which part of the model each process of a learner has.

FSDP gives a process some rows of a tensor, tensor parallelism some columns, a 2-D mesh both, and
DDP everything. Each of these is a box, as in torch's distributed checkpoints. A process has its own
layout (`local_layout`), with its part of each fragment.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, Partial
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

from atoll.tensors.layout import Layout
from atoll.tensors.pieces import FragmentLayout, Piece


@dataclass(frozen=True, slots=True)
class Box:
    """Where a process's part of a tensor begins, and its size, for each dimension."""

    start: tuple[int, ...]
    shape: tuple[int, ...]

    @property
    def numel(self) -> int:
        return prod(self.shape)


Boxes = Mapping[str, Box]


def box_of(tensor: Tensor) -> Box:
    """The box of `local_part(tensor)`."""
    if not isinstance(tensor, DTensor):
        return Box((0,) * tensor.dim(), tuple(tensor.shape))
    if any(isinstance(each, Partial) for each in tensor.placements):
        raise ValueError("parameters that are sums over processes (Partial) can't be merged")
    shape, start = compute_local_shape_and_global_offset(
        tensor.shape, tensor.device_mesh, tensor.placements
    )
    return Box(tuple(start) if start else (0,) * tensor.dim(), tuple(shape))


def local_layout(layout: Layout, boxes: Boxes) -> Layout:
    """The same fragments, with only the parts that one process has. Some may be empty."""
    specs = tuple(replace(spec, shape=boxes[spec.name].shape) for spec in layout.tensors)
    fragments = tuple(_local_fragment(fragment, boxes) for fragment in layout.fragments)
    return replace(layout, tensors=specs, fragments=fragments)


def _local_fragment(fragment: FragmentLayout, boxes: Boxes) -> FragmentLayout:
    pieces: list[Piece] = []
    offset = 0
    for piece, box, first, stop in _held(fragment, boxes):
        begin = box.start[0] if box.start else 0
        numel = (stop - first) * prod(box.shape[1:])
        part = replace(piece, row_start=first - begin, row_stop=stop - begin, offset=offset)
        pieces.append(replace(part, numel=numel))
        offset += numel
    return FragmentLayout(tuple(pieces))


def _held(fragment: FragmentLayout, boxes: Boxes) -> Iterator[tuple[Piece, Box, int, int]]:
    """The pieces that a process holds part of, each with its box and its row range (the end is
    exclusive).
    """
    for piece in fragment.pieces:
        box, first, stop = boxes[piece.name], piece.row_start, piece.row_stop
        if box.shape:
            first, stop = max(first, box.start[0]), min(stop, box.start[0] + box.shape[0])
        if first < stop and box.numel:
            yield piece, box, first, stop


def share_of(layout: Layout, fragment: int, boxes: Boxes, flat: Tensor) -> Tensor:
    """A process's part of a flat fragment, in the order of its local layout."""
    parts = [part.reshape(-1) for part in _parts(layout, fragment, boxes, flat)]
    if sum(part.numel() for part in parts) == flat.numel():
        return flat  # the process has all of it, and the order is the same
    return torch.cat(parts) if parts else flat[:0]


def put_share(layout: Layout, fragment: int, boxes: Boxes, share: Tensor, flat: Tensor) -> None:
    """Write a process's part of a fragment into the full flat fragment."""
    offset = 0
    for part in _parts(layout, fragment, boxes, flat):
        part.copy_(share[offset : offset + part.numel()].view(part.shape))
        offset += part.numel()


def _parts(layout: Layout, fragment: int, boxes: Boxes, flat: Tensor) -> Iterator[Tensor]:
    shapes = {spec.name: spec.shape for spec in layout.tensors}
    for piece, box, first, stop in _held(layout.fragments[fragment], boxes):
        whole = flat[piece.offset : piece.stop].view(-1, *shapes[piece.name][1:])
        columns = (
            slice(begin, begin + size)
            for begin, size in zip(box.start[1:], box.shape[1:], strict=True)
        )
        yield whole[(slice(first - piece.row_start, stop - piece.row_start), *columns)]


def givers(layout: Layout, boxes: Sequence[Boxes]) -> list[list[int]]:
    """For each fragment, the processes that together have all of it, without duplicates.

    Raises ValueError if something is missing.
    """
    new: dict[int, set[str]] = {rank: set() for rank in range(len(boxes))}
    for spec in layout.tensors:
        seen: dict[Box, int] = {}
        for rank, each in enumerate(boxes):
            if each[spec.name].numel:
                seen.setdefault(each[spec.name], rank)
        if sum(box.numel for box in seen) != spec.numel:
            raise ValueError(
                f"the processes' shards don't add up to {spec.name} (shape {list(spec.shape)}): "
                "pass the same model in every process, sharded over all of them or replicated"
            )
        for rank in seen.values():
            new[rank].add(spec.name)
    names = [{piece.name for piece in fragment.pieces} for fragment in layout.fragments]
    return [[rank for rank in new if new[rank] & each] for each in names]
