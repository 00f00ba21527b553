"""Converts between the file of a whole tile and each process's portion of it.

A fragment is transferred in files called *tiles*, made of *blocks* of `ALIGN` (256) values. A
process's *portion* of a tile is all blocks in which it owns values (`division.py`). A block is
encoded as a whole, so one with several owners can only be encoded once their values are together.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.learner.distributed.devices import HOST
from atoll.learner.distributed.division import Portion
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import ALIGN, Tile


class Encoded(NamedTuple):
    """One process's portion of a pseudo-gradient."""

    file: TileFile
    """All blocks of the portion, encoded."""
    shared: Tensor
    """Unencoded copies of the blocks that may have other owners too (`Portion.shared`).
    The shape is (blocks, ALIGN), and the values of other owners are 0.
    """


def portion_of(file: TileFile, portion: Portion) -> TileFile:
    """Extract a portion's blocks from the file of a whole tile."""
    if portion.is_whole_tile:
        return file
    found = TileFile.empty(file.codec, portion.size)
    for target, source in zip(by_block(found), by_block(file), strict=True):
        target.copy_(source[portion.blocks])
    return found


def put_together(tile: Tile, portions: Sequence[tuple[Portion, Encoded]]) -> TileFile:
    """Assemble a tile's file from the encoded portions of all its owners."""
    files = [encoded.file for _, encoded in portions]
    if len(files) == 1 and portions[0][0].is_whole_tile:
        return files[0]
    # In a lossless copy, one process may have only bf16 tensors, and another also fp32 ones.
    is_mixed = any(file.codec != files[0].codec for file in files)
    whole = TileFile.empty("fp32" if is_mixed else files[0].codec, tile.size)
    for (portion, _), file in zip(portions, files, strict=True):
        _put(whole, portion.blocks, TileFile.of("fp32", file.values()) if is_mixed else file)
    # A block with several owners now has only one owner's values. Rebuild each such block from
    # the unencoded copies, and encode it here.
    all_blocks = torch.arange(tile.size // ALIGN, device=HOST)
    # For each unencoded copy, the index of its block in the tile.
    shared = torch.cat([all_blocks[portion.blocks][portion.shared] for portion, _ in portions])
    if len(shared):
        blocks, row_of_copy = torch.unique(shared, return_inverse=True)
        # Each value has one owner, and the others sent 0. Adding the bits also keeps a -0.
        bits = torch.cat([encoded.shared for _, encoded in portions]).view(torch.int32)
        values = bits.new_zeros(len(blocks), ALIGN).index_add_(0, row_of_copy, bits)
        _put(whole, blocks, TileFile.of(whole.codec, values.view(torch.float32).flatten()))
    return whole


def _put(whole: TileFile, blocks: Tensor | slice, file: TileFile) -> None:
    """Copy all blocks of `file` to the indices `blocks` of `whole`."""
    for target, source in zip(by_block(whole), by_block(file), strict=True):
        target[blocks] = source


def by_block(file: TileFile) -> list[Tensor]:
    """Views of a file's scales and codes, with a row for each block."""
    return [array.view(file.size // ALIGN, -1) for array in file.arrays]
