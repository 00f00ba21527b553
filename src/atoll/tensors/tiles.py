"""Splits a fragment into *tiles*: the chunks in which it is sent, hashed, stored and merged.

A fragment is the part of the model that is merged in one round, and can take gigabytes. A tile has
a few million of its values: some rows of a large tensor, or several small tensors. With tiles of
1,024 values, a fragment might be split like this:

    tensor     shape      tile 0        tile 1        tile 2              tile 3
    w          16 x 128   rows 0 to 8   rows 8 to 16
    norm       100                                    100, and 156 zeros
    bias       300                                    300, and 212 zeros
    variance   100                                                        100, and 156 zeros

Each tensor is padded with zeros to a whole quantization block (`codecs.py`). Otherwise a block
could span two tensors, and the tensor with smaller changes would be rounded away. Buffers, such as
the variance, have tiles of their own, because they are sent as exact values rather than as changes.

A fragment's *layout* lists its *pieces*: tensors, or ranges of their rows, which are concatenated
into one flat vector. Tiles depend on nothing but the layout, so all sites agree on them however
they shard their model. The syncer divides the tiles among its *mergers*, which work in parallel.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from atoll.core.arithmetic import ceil_div, round_up
from atoll.tensors.pieces import FragmentLayout, FragmentPiece
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes

TILE_NUMEL = 1 << 23
"""The maximum number of values in a tile, which is 4 MB in int4. That is small enough to send
again, and large enough that asking the syncer about each tile costs little. With tiles of half the
size, that overhead was 50% higher.
"""
ALIGN = 256
"""Tensors in a tile are padded to a multiple of this. Every codec's block size divides it."""
SAMPLES = 32
"""To estimate inner products cheaply, a tile is divided into this many parts, and one is used."""
MAGIC, HEADER_BYTES = b"TILE", 8
"""A tile's file is these four bytes, the four letters of its codec, and the encoded values."""


@dataclass(frozen=True, slots=True)
class TileSpan:
    """The part of one tensor that is in a tile: `numel` values of `piece`. They begin at `start` in
    the flat fragment, and at `at` in the tile.
    """

    piece: FragmentPiece
    start: int
    numel: int
    at: int = 0

    @property
    def in_fragment(self) -> slice:
        return slice(self.start, self.start + self.numel)

    @property
    def in_tile(self) -> slice:
        return slice(self.at, self.at + self.numel)

    @property
    def rows(self) -> slice:
        """The rows of the tensor that the span touches."""
        first, stop = self.in_tensor.start, self.in_tensor.stop
        return slice(first // self.piece.row_numel, ceil_div(stop, self.piece.row_numel))

    @property
    def in_tensor(self) -> slice:
        """The span's position in the flattened tensor."""
        first = self.piece.row_start * self.piece.row_numel + self.start - self.piece.offset
        return slice(first, first + self.numel)

    @property
    def end(self) -> int:
        """Where the next span begins in the tile, after the zeros."""
        return self.at + round_up(self.numel, ALIGN)


@dataclass(frozen=True, slots=True)
class Tile:
    """One tile. All tiles of a matrix have the same `group`, because some merge rules need the
    whole matrix. Groups are assigned to the mergers round-robin.
    """

    number: int
    group: int
    spans: tuple[TileSpan, ...]

    @property
    def size(self) -> int:
        """How many values are encoded, including the zeros."""
        return self.spans[-1].end

    @property
    def is_buffer(self) -> bool:
        return self.spans[0].piece.is_buffer

    def codec(self, usual: Codec) -> Codec:
        """The codec for this tile in a run that uses `usual`. Buffers are always sent in fp32: a
        variance may be a million times smaller than the value next to it, and must not become
        negative.
        """
        return "fp32" if self.is_buffer else usual

    def file_bytes(self, usual: Codec) -> int:
        """The exact size of this tile's file."""
        return file_bytes(self.codec(usual), self.size)

    def owner(self, num_mergers: int) -> int:
        """The number of the merger that merges this tile."""
        return self.group % num_mergers


def tiles_of(
    fragment: FragmentLayout, tile_numel: int = TILE_NUMEL, first_group: int = 0
) -> tuple[Tile, ...]:
    """Split a fragment into tiles. The largest groups come first, so that mergers which take groups
    in turn get about the same number of values. The groups are numbered from `first_group`.
    """
    parameters = [piece for piece in fragment.pieces if not piece.is_buffer]
    buffers = [piece for piece in fragment.pieces if piece.is_buffer]
    groups = _groups_of(parameters, tile_numel) + _groups_of(buffers, tile_numel)
    groups.sort(key=lambda group: -sum(spans[-1].end for spans in group))
    tiles: list[Tile] = []
    for group_number, group in enumerate(groups, first_group):
        for spans in group:
            tiles.append(Tile(number=len(tiles), group=group_number, spans=tuple(spans)))
    return tuple(tiles)


def _groups_of(pieces: Sequence[FragmentPiece], tile_numel: int) -> list[list[list[TileSpan]]]:
    """Pack pieces into tiles. Returns a list of groups: each group is a list of tiles, and each
    tile is a list of spans.
    """
    groups: list[list[list[TileSpan]]] = []
    shared: list[TileSpan] = []  # the tile that is being filled with small pieces
    for piece in pieces:
        if piece.numel > tile_numel:
            tiles = [[span] for span in _split(piece, tile_numel)]
            if piece.kind == "embedding" or piece.is_buffer:
                # No merge rule needs all of these at once, so each tile may go to another merger.
                groups += [[tile] for tile in tiles]
            else:
                groups.append(tiles)
        elif shared and shared[-1].end + piece.numel <= tile_numel:
            shared.append(TileSpan(piece, piece.offset, piece.numel, at=shared[-1].end))
        else:
            # Begin a new tile. It is already in `groups` when later small pieces are appended.
            shared = [TileSpan(piece, piece.offset, piece.numel)]
            groups.append([shared])
    return groups


def file_bytes(codec: Codec, size: int) -> int:
    """The exact size of a file with this many values."""
    return HEADER_BYTES + encoded_bytes(codec, size)


def bytes_of(tiles: Sequence[Tile], codec: Codec) -> int:
    """The size of these tiles' files together."""
    return sum(tile.file_bytes(codec) for tile in tiles)


def _split(piece: FragmentPiece, tile_numel: int) -> list[TileSpan]:
    """Split a large piece into nearly equal spans, one per tile. Rows stay whole, unless a single
    row is too large for a tile.
    """
    unit = piece.row_numel if piece.row_numel <= tile_numel else ALIGN
    num_units = ceil_div(piece.numel, unit)
    num_spans = ceil_div(num_units, tile_numel // unit)
    starts = [number * num_units // num_spans * unit for number in range(num_spans)]
    bounds = [*starts, piece.numel]
    return [TileSpan(piece, piece.offset + start, stop - start) for start, stop in pairwise(bounds)]
