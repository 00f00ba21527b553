"""What the parts of a merge cost, in CPU seconds per 10^9 parameters, on one thread.

Four pseudo-gradients of one matrix of 4,096 x 4,096 are merged with each rule and codec: with the
fused kernels and with torch alone. `lifted` costs more for wider
matrices. For scale, `copy` is the time to copy the bytes that an int4 merge has to read and write.
Everything is measured in turn (A B A B), because the speed of a shared machine drifts.

    python benchmarks/merge_speed.py [--repeats 3] [--width 4096]
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from functools import partial
from statistics import median

import torch
from _common import instructions, processor, write_results

from atoll.common.store.log.chain import tile_digest
from atoll.tensors import Layout, TensorSpec, fused, kernels
from atoll.tensors.kernels import Kernels
from atoll.tensors.measure import measure_tile, products
from atoll.tensors.merge import MergedTiles, TiledPseudoGradient
from atoll.tensors.settings import Codec, OuterSettings, Rule
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile

M = 4
CODECS: tuple[Codec, ...] = ("int4", "int8")
RULES: tuple[Rule, ...] = ("mean", "rda", "lifted")


def parts(use: Kernels, codec: Codec, tiles: tuple[Tile, ...]) -> dict[str, Callable[[], object]]:
    files = [[TileFile.of(codec, 1e-3 * torch.randn(t.size)) for t in tiles] for _ in range(M)]
    momentum = [torch.zeros(tile.size, dtype=torch.bfloat16) for tile in tiles]

    def arrive() -> list[TiledPseudoGradient]:
        return [
            TiledPseudoGradient(list(map(partial(measure_tile, use), tiles, each)), 1 / M)
            for each in files
        ]

    def merge(rule: Rule) -> None:
        merged = MergedTiles(use, rule, tiles, pseudo_gradients)
        for index, state in enumerate(momentum):
            merged.step_(index, state, OuterSettings(), codec)

    pseudo_gradients = arrive()
    return {
        "measure": arrive,
        "compare": lambda: [products(use, each, 0) for each in zip(*files, strict=True)],
        "digest": lambda: [tile_digest(each.body) for each in files[0]],
        **{rule: partial(merge, rule) for rule in RULES},
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--width", type=int, default=4096)
    asked = parser.parse_args()
    torch.set_num_threads(1)
    layout = Layout.from_specs([TensorSpec("w", (asked.width, asked.width), "matrix")], 1)
    # Each byte of a copy is read and written, so half as many are enough.
    source = torch.ones(int(layout.numel * (4 + 0.53 * (M + 1)) / 2), dtype=torch.uint8)
    timed: dict[str, Callable[[], object]] = {"copy": partial(source.clone().copy_, source)}
    for name, use in {"fused": fused, "torch": kernels}.items():
        for codec in CODECS:
            found = parts(use, codec, layout.tiles[0])
            timed |= {f"{name} {codec} {part}": work for part, work in found.items()}
    costs: dict[str, list[float]] = {name: [] for name in timed}
    for _ in range(asked.repeats):
        for name, work in timed.items():
            began_s = time.process_time()
            work()
            costs[name].append((time.process_time() - began_s) / layout.numel * 1e9)
    report = {name: round(median(each), 2) for name, each in costs.items()}
    print(
        f"{processor()}, {instructions()}", *(f"{c:8.2f}  {n}" for n, c in report.items()), sep="\n"
    )
    about = {"processor": processor(), "instructions": instructions(), "M": M, "width": asked.width}
    write_results("merge_speed", processor(), about | {"cost": report})


if __name__ == "__main__":
    main()
