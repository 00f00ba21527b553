"""Decides which process of a learner owns which values of the model. Each has exactly one owner.

A `Box` is a part of a tensor that a process has (`boxes.py`). Processes that have the same box, as
under DDP, form a `Team` and split its ownership evenly. An owner handles its values in a *cut*
(copying weights for an upload) and in an *install* (applying merged weights). After an install,
each owner broadcasts its values to its team.

A fragment of the model is transferred in *tiles*, each of which holds *spans* of one or more
tensors (`tensors/tiles.py`). A `Slice` is what one process owns of a span. The codecs work on
*blocks* of `ALIGN` = 256 values, and a process's `Portion` of a tile consists of the blocks in
which it owns anything. With 600 values of one tensor, which FSDP shards over two processes:

    block           0           1                         2
    process 0       0 to 256    256 to 300
    process 1                                300 to 512   512 to 600, and 168 zeros

Both processes receive block 1 for an install. For a cut, both send their values of that block
unencoded, and the first process encodes it. So the uploaded bytes don't depend on how a site shards
its model. If a process has two boxes with values in one block, its portion has that block twice.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.core.arithmetic import ceil_div, round_up
from atoll.learner.distributed.boxes import Box, Boxes, Team, as_saved, teams_of
from atoll.learner.distributed.devices import HOST
from atoll.tensors.layout import Layout
from atoll.tensors.tiles import ALIGN, Tile, TileSpan


@dataclass(frozen=True, eq=False, slots=True)
class Slice:
    """Values `start` to `stop` of a flattened box. They lie in one span, and have one owner."""

    span: TileSpan
    box: Box
    start: int
    stop: int
    owner: int
    """The rank that owns the values. The rest of the `team` has replicas of them."""
    team: Team

    @property
    def name(self) -> str:
        """The name of the tensor."""
        return self.span.piece.name

    @property
    def is_statistic(self) -> bool:
        """Whether the tensor is from `register_buffer`, rather than a parameter."""
        return self.span.piece.is_buffer

    @property
    def numel(self) -> int:
        return self.stop - self.start


@dataclass(frozen=True, slots=True)
class Placed:
    """Where a slice lies in a portion: within `numel` values from index `at` on. If they are
    interleaved with other processes' values, `mask` is True for the slice's values.
    """

    slice: Slice
    at: int
    numel: int
    mask: Tensor | None = None


@dataclass(frozen=True, slots=True)
class Portion:
    """The blocks of a tile in which one process owns values."""

    tile: Tile
    blocks: Tensor | slice
    """The indices of the blocks in the tile."""
    size: int
    """How many values the blocks hold, including other processes' values and padding."""
    placed: Sequence[Placed]
    """Where each of the process's slices lies in these blocks."""
    shared: Tensor = field(default_factory=lambda: torch.empty(0, dtype=torch.int64, device=HOST))
    """The indices, within the portion, of the blocks that other processes may own values in too."""

    @property
    def is_whole_tile(self) -> bool:
        """Whether the portion has each of the tile's blocks once, and in order."""
        return isinstance(self.blocks, slice) and self.size == self.tile.size


class _SliceBlocks(NamedTuple):
    """The blocks of a tile in which one slice has values."""

    blocks: Tensor
    """Their indices in the tile."""
    counts: Tensor
    """How many values of each block belong to the slice."""
    offset: int = 0
    """Where the slice begins in its first block; 0 if there is a mask."""
    mask: Tensor | None = None
    """If the slice isn't contiguous in these blocks: True for each of its values in them."""


class Division:
    """Assigns an owner to each value of a layout. `boxes` has each process's boxes, by rank. Raises
    ValueError if they don't cover the model.
    """

    def __init__(self, layout: Layout, boxes: Sequence[Boxes]):
        self.layout, self.boxes = layout, boxes
        teams = teams_of(layout.tensors, boxes)
        self.teams = sorted({team for by_box in teams.values() for team in by_box.values()})
        """The distinct teams of all tensors."""
        self.slices = [self._assign_owners(tiles, teams) for tiles in layout.tiles]
        """For each tile of each fragment, the slices of all processes."""

    def _assign_owners(
        self, tiles: Sequence[Tile], teams: Mapping[str, Mapping[Box, Team]]
    ) -> list[list[Slice]]:
        """Split one fragment's tiles into slices, so that a team's members own about equally
        much. A team's first member gets the first share of the team's values, and so on.

        Slices are rounded up to whole blocks. A team of two with one span of 600 values has shares
        of 300, so the first member gets 512 values, and the second 88.
        """
        # Find the range of each span that each team has, as indices in the team's box.
        team_ranges = []
        team_numels = Counter[Team]()
        for tile in tiles:
            for span in tile.spans:
                first = span.in_tensor.start
                for box, team in teams[span.piece.name].items():
                    start, stop = box.num_before(first), box.num_before(first + span.numel)
                    team_ranges.append((tile.number, span, box, start, stop, team))
                    team_numels[team] += stop - start
        # Assign the ranges in order. Split a range where a member's share is full.
        by_tile: list[list[Slice]] = [[] for _ in tiles]
        num_assigned = Counter[Team]()
        for tile_number, span, box, start, stop, team in team_ranges:
            share = ceil_div(team_numels[team], len(team))
            while start < stop:
                member, num_owned = divmod(num_assigned[team], share)
                numel = min(stop - start, round_up(share - num_owned, ALIGN))
                owned = Slice(span, box, start, start + numel, team[member], team)
                by_tile[tile_number].append(owned)
                start += numel
                num_assigned[team] += numel
        return by_tile

    def portions(self, rank: int) -> list[list[Portion]]:
        """For each fragment, a process's portions of the tiles in which it owns anything."""
        by_fragment = []
        for tiles, slices_by_tile in zip(self.layout.tiles, self.slices, strict=True):
            portions = []
            for tile, slices in zip(tiles, slices_by_tile, strict=True):
                if owned := [part for part in slices if part.owner == rank]:
                    portions.append(self._portion(tile, owned))
            by_fragment.append(portions)
        return by_fragment

    def _portion(self, tile: Tile, slices: Sequence[Slice]) -> Portion:
        """The portion of a tile that holds these slices, which have the same owner."""
        owns_all = sum(part.numel for part in slices) == sum(span.numel for span in tile.spans)
        if owns_all and len(slices) == len(tile.spans):  # as with a single process
            whole = [Placed(part, at=part.span.in_tile.start, numel=part.numel) for part in slices]
            return Portion(tile, slice(0, tile.size // ALIGN), tile.size, whole)
        # Put each slice's blocks after those of the previous slice. Two slices of one span may have
        # a block in common, or be out of order.
        located = [self._blocks_of(part) for part in slices]
        placed = []
        size = 0
        for part, where in zip(slices, located, strict=True):
            numel = part.numel if where.mask is None else len(where.mask)
            placed.append(Placed(part, at=size + where.offset, numel=numel, mask=where.mask))
            size += len(where.blocks) * ALIGN
        blocks = torch.cat([where.blocks for where in located])
        counts = torch.cat([where.counts for where in located])
        shared = (counts < ALIGN).nonzero().flatten()  # the blocks that a slice doesn't fill
        if (blocks.diff() == 1).all():  # with a range, indexing needs no copy
            return Portion(tile, slice(int(blocks[0]), int(blocks[-1]) + 1), size, placed, shared)
        return Portion(tile, blocks, size, placed, shared)

    def _blocks_of(self, part: Slice) -> _SliceBlocks:
        """Locate a slice in its tile. The last of the three cases would work for every slice. The
        first two avoid its mask, which has an item for each value.
        """
        box, span = part.box, part.span
        # Adding this converts an index in the flattened tensor to an index in the tile.
        to_tile = span.in_tile.start - span.in_tensor.start
        first, last = (box.position(index) + to_tile for index in (part.start, part.stop - 1))
        if last - first + 1 == part.numel:  # rows, or a part of the flattened tensor
            blocks = torch.arange(first // ALIGN, last // ALIGN + 1, device=HOST)
            # Values 200 to 599 have 56 values in block 0, 256 in block 1, and 88 in block 2.
            block_stops = ((blocks + 1) * ALIGN).clamp(max=last + 1)
            counts = block_stops - (blocks * ALIGN).clamp(min=first)
            return _SliceBlocks(blocks, counts, offset=first % ALIGN)
        # Split the slice into runs of `ALIGN` values, and see whether each is exactly one block.
        run_starts_in_box = torch.arange(part.start, part.stop, ALIGN, device=HOST)
        starts = box.position(run_starts_in_box) + to_tile
        ends = box.position(run_starts_in_box + (ALIGN - 1)) + to_tile
        is_aligned = part.numel % ALIGN == 0 and not (starts % ALIGN).any()
        if is_aligned and (ends - starts < ALIGN).all():  # columns that fill whole blocks
            return _SliceBlocks(starts // ALIGN, counts=torch.full_like(starts, ALIGN))
        # Otherwise the slice is interleaved with other processes' values, and needs a mask.
        positions = box.position(torch.arange(part.start, part.stop, device=HOST)) + to_tile
        blocks, inverse, counts = torch.unique_consecutive(
            positions // ALIGN, return_inverse=True, return_counts=True
        )
        mask = torch.zeros(len(blocks) * ALIGN, dtype=torch.bool, device=HOST)
        mask[inverse * ALIGN + positions % ALIGN] = True
        return _SliceBlocks(blocks, counts, mask=mask)

    def fingerprint(self, rank: int) -> str:
        """A hash of the model's layout and of this process's part in its division."""
        own = self.boxes[rank]
        text = repr((self.layout.fingerprint(), len(self.boxes), self.teams, as_saved(own)))
        text += "".join(str(box.flat) for boxes in own.values() for box in boxes if box.flat)
        return hashlib.sha256(text.encode()).hexdigest()

    def of_fragment(self, fragment: int) -> Iterator[Slice]:
        """The slices of all processes in one fragment."""
        return (part for slices in self.slices[fragment] for part in slices)
