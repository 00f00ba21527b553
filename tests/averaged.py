"""The result of a merge rule for a whole fragment of parameters."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import groupby

import torch
from torch import Tensor

from atoll.tensors import FragmentLayout, kernels
from atoll.tensors.measure import measure_tile
from atoll.tensors.merge import MergedTiles, TiledPseudoGradient
from atoll.tensors.settings import Codec, OuterSettings, Rule
from atoll.tensors.tile_files import TileFile, packed, unpack_
from atoll.tensors.tiles import TILE_NUMEL, tiles_of


def averaged(
    fragment: FragmentLayout,
    rule: Rule,
    vectors: Sequence[Tensor],
    shares: Sequence[float] = (1.0,),
    codec: Codec = "fp32",
    tile_numel: int = TILE_NUMEL,
    guests: Collection[int] = (),
) -> Tensor:
    """With lr 1 and no momentum, the first increment is the merged work."""
    found = torch.empty(fragment.numel)
    for _, grouped in groupby(tiles_of(fragment, tile_numel), lambda tile: tile.group):
        tiles, pseudo_gradients = list(grouped), []
        for number, (vector, share) in enumerate(zip(vectors, shares, strict=True)):
            sent = [
                measure_tile(kernels, each, TileFile.of(codec, packed(each, vector)))
                for each in tiles
            ]
            pseudo_gradients.append(TiledPseudoGradient(sent, share, number in guests))
        merged = MergedTiles(kernels, rule, tiles, pseudo_gradients)
        for index, tile in enumerate(tiles):
            momentum = torch.zeros(tile.size, dtype=torch.bfloat16)
            step = merged.step_(index, momentum, OuterSettings(1.0, 0.0), "fp32")
            unpack_(tile, step.file.values(), found)
    return found
