"""What a merge costs. Other files test what it computes."""

from __future__ import annotations

import sys
from typing import Any

import torch

from atoll.tensors import Layout, TensorSpec, kernels
from atoll.tensors.measure import measure_tile
from atoll.tensors.merge import MergedTiles, TiledPseudoGradient
from atoll.tensors.tile_files import TileFile


def test_work_of_rda_grows_only_linearly_with_the_number_of_tensors() -> None:
    def num_lines(num_tensors: int) -> int:
        specs = [TensorSpec(f"t{n}", (2, 2), "matrix") for n in range(num_tensors)]
        (tile,) = Layout.from_specs(specs, 1).tiles[0]
        work = TiledPseudoGradient(
            [measure_tile(kernels, tile, TileFile.of("int4", torch.ones(tile.size)))], 1.0
        )
        lines = []

        def note(*_: object) -> Any:
            lines.append(None)
            return note

        before = sys.gettrace()
        sys.settrace(note)
        try:
            MergedTiles(kernels, "rda", [tile], [work])
        finally:
            sys.settrace(before)
        return len(lines)

    assert num_lines(400) < 4.2 * num_lines(100)
