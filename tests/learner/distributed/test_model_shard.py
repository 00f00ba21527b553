"""Dividing a model among processes changes no byte of a cut, and no value of an install."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise, product
from math import prod
from random import Random
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from atoll.learner.distributed import shard
from atoll.learner.distributed.boxes import Box
from atoll.learner.distributed.division import Division, Slice
from atoll.learner.distributed.portion_files import portion_of, put_together
from atoll.learner.distributed.shard import ModelShard, NotFiniteError
from atoll.tensors import Layout, TensorSpec, kernels
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.kernels import Kernels
from atoll.tensors.published import TileUpdate
from atoll.tensors.settings import CODECS, Codec
from atoll.tensors.tile_files import TileFile, checksum, packed
from tiled import files_of, values_in

HOWS = ("replicated", "rows", "columns", "mesh", "inner", "flat", "two replicas")
SHAPES = [(37, 33), (6, 1024), (3, 1500), (300,), (5, 6, 20), (), (2,)]


def boxes_of(shape: tuple[int, ...], how: str, size: int) -> list[Box]:
    """Each process's part of a tensor. Some may be empty."""
    whole = (prod(shape),) if how == "flat" else shape
    halves = 2 - size % 2
    ways = {
        "rows": {0: size},
        "flat": {0: size},
        "columns": {len(whole) - 1: size},
        "mesh": {0: size // halves, len(whole) - 1: halves},
        "inner": {len(whole) - 2: size // halves, len(whole) - 1: halves},
        "two replicas": {0: size // halves},
    }.get(how, {})
    ranges = []
    for dim, length in enumerate(whole):
        each = -(-length // ways.get(dim, 1))
        ranges.append([*pairwise(min(length, n * each) for n in range(ways.get(dim, 1) + 1))])
    found = [
        Box(whole, tuple(start for start, _ in box), tuple(stop - start for start, stop in box))
        for box in product(*ranges)
    ]
    return [found[rank % len(found)] for rank in range(size)]


def random_boxes(shape: tuple[int, ...], dice: Random, size: int) -> list[list[Box]]:
    """Each process's parts of a tensor. A process may have several, or none. Some are flat ranges
    of a block, and some have copies.
    """
    by_rank: list[list[Box]] = [[] for _ in range(size)]
    edges = [sorted({0, n, *dice.choices(range(n), k=dice.randint(0, 2))}) for n in shape]
    for block in product(*map(pairwise, edges)):
        start, own_shape = tuple(at for at, _ in block), tuple(to - at for at, to in block)
        for flat in pairwise(sorted({0, prod(own_shape), dice.randint(0, prod(own_shape))})):
            for own in dice.sample(by_rank, dice.choice([1, dice.randint(1, size)])):
                own.append(Box(shape, start, own_shape, flat))
    return by_rank


class Island:
    """The shards of all processes, and a model of one fragment. `hows` says how to shard each
    tensor, or is a seed for random pieces.
    """

    def __init__(
        self, hows: list[str] | int, size: int, dtype: torch.dtype, use: Kernels = kernels
    ):
        specs = [TensorSpec(f"t{n}", shape, "matrix") for n, shape in enumerate(SHAPES)]
        specs.append(TensorSpec("variance", (9,), "vector", is_buffer=True))
        self.layout = replace(Layout.from_specs(specs, 1), tile_numel=2048)
        self.tiles, self.dice = self.layout.tiles[0], torch.Generator().manual_seed(0)
        if isinstance(hows, int):
            dice = Random(hows)
            parts = {spec.name: random_boxes(spec.shape, dice, size) for spec in specs}
        else:
            parts = {
                spec.name: [[box] for box in boxes_of(spec.shape, how, size)]
                for spec, how in zip(specs, hows, strict=True)
            }
        boxes = [{name: each[rank] for name, each in parts.items()} for rank in range(size)]
        division = Division(self.layout, boxes)
        dtypes = {each.name: dtype for each in specs}
        with mock.patch.object(shard, "WINDOW_NUMEL", 768):
            self.shards = [ModelShard(division.portions(rank), dtypes, use) for rank in range(size)]
        self.slices = list(division.of_fragment(0))
        self.model = {each.name: torch.zeros(each.shape, dtype=dtype) for each in specs}

    def noise(self, size: float = 1.0) -> Tensor:
        return size * torch.randn(self.layout.numel, generator=self.dice)

    @property
    def theta(self) -> Tensor:
        return gather(self.layout, 0, self.model)

    def train(self) -> None:
        scatter_(self.layout, 0, self.theta + self.noise(0.05), self.model)

    def positions(self, each: Slice) -> Tensor:
        box, first = each.box, each.box.flat[0] if each.box.flat else 0
        cuts = tuple(slice(at, at + size) for at, size in zip(box.start, box.shape, strict=True))
        in_block = torch.arange(prod(box.whole)).view(box.whole)[cuts].flatten()
        return in_block[first + each.start : first + each.stop]

    def copies(self) -> dict[Slice, Tensor]:
        return {each: self.model[each.name].view(-1)[self.positions(each)] for each in self.slices}

    def cut(self, codec: Codec | None) -> list[TileFile]:
        encoded = [
            pair
            for each in self.shards
            for pair in zip(each.portions[0], each.encode(0, self.copies(), codec), strict=True)
        ]
        return [put_together(t, [e for e in encoded if e[0].tile is t]) for t in self.tiles]

    def files(self, codec: Codec, flat: Tensor) -> list[TileFile]:
        return [TileFile.of(tile.codec(codec), packed(tile, flat)) for tile in self.tiles]

    def install(self, updates: list[TileUpdate], accepted: list[TileFile] | None = None) -> int:
        """Keeps the work if `accepted` is given. Returns the checksum."""
        out, total = self.copies(), 0
        for each in self.shards:
            portions = each.portions[0]
            own = [
                TileUpdate(full and portion_of(full, p), tuple(portion_of(s, p) for s in steps))
                for p in portions
                for full, steps in [updates[p.tile.number]]
            ]
            cut = [portion_of(accepted[p.tile.number], p) for p in portions if accepted]
            each.prepare(0, own, cut, 0.5, accepted is not None, out)
            total += each.advance(0, own)
        for part, values in out.items():
            adds = accepted is not None and not part.span.piece.is_buffer
            self.model[part.name].view(-1).index_put_((self.positions(part),), values, adds)
        return total % 2**32


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(
    hows=st.lists(st.sampled_from(HOWS), min_size=8, max_size=8),
    size=st.integers(1, 8),
    codec=st.sampled_from(CODECS),
    dtype=st.sampled_from([torch.float32, torch.bfloat16, torch.float16]),
)
def test_any_sharding_follows_the_formulas_exactly(
    hows: list[str], size: int, codec: Codec, dtype: torch.dtype
) -> None:
    follow_the_formulas(Island(hows, size, dtype), codec, dtype)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    seed=st.integers(0, 10**6),
    size=st.integers(1, 4),
    codec=st.sampled_from(CODECS),
    dtype=st.sampled_from([torch.float32, torch.bfloat16]),
)
def test_any_pieces_follow_the_formulas_exactly(
    seed: int, size: int, codec: Codec, dtype: torch.dtype
) -> None:
    follow_the_formulas(Island(seed, size, dtype), codec, dtype)


@pytest.mark.parametrize("size", [1, 3])
def test_pieces_of_one_process_may_share_a_block(size: int) -> None:
    follow_the_formulas(Island(0, size, torch.float32), "int4", torch.float32)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("codec", CODECS)
def test_fused_kernels_give_the_same_bits(codec: Codec, dtype: torch.dtype) -> None:
    from atoll.tensors import fused

    island = Island([*HOWS, "rows"], 4, dtype, fused)
    follow_the_formulas(island, codec, dtype)
    island.model["t1"][3, 3] = torch.nan
    with pytest.raises(NotFiniteError, match="t1 has"):
        island.cut(codec)


def follow_the_formulas(island: Island, codec: Codec, dtype: torch.dtype) -> None:
    tiles, first_buffer = island.tiles, island.layout.fragments[0].first_buffer
    published = island.noise()
    island.install([TileUpdate(each) for each in island.files("fp32", published)])
    base = published.to(dtype).float()
    assert torch.equal(island.theta, base)
    idle = values_in(tiles, [each.body for each in island.cut(codec)])
    assert not idle[:first_buffer].any(), "rounding is no work"
    assert torch.equal(idle[first_buffer:], published[first_buffer:]), "and no measurement"
    assert torch.equal(values_in(tiles, [each.body for each in island.cut(None)]), base)

    island.train()
    work = (island.theta - base).to(dtype).float()
    work[first_buffer:] = torch.where(work == 0, published, island.theta)[first_buffer:]
    cut = island.cut(codec)
    assert [bytes(each.body) for each in cut] == files_of(tiles, codec, work)

    island.train()
    theta, steps = island.theta, island.files(codec, island.noise(0.1))
    updates = [
        TileUpdate(step) if tile.is_buffer else TileUpdate(None, (step, step))
        for tile, step in zip(tiles, steps, strict=True)
    ]
    found = island.install(updates, cut)
    step, accepted = (values_in(tiles, [each.body for each in files]) for files in (steps, cut))
    newer = published + step + step
    newer[first_buffer:] = step[first_buffer:]
    change = (newer - 0.5 * accepted).to(dtype) - published.to(dtype)
    expected = theta.to(dtype) + change
    expected[first_buffer:] = newer[first_buffer:]
    assert torch.equal(island.theta, expected.float())
    assert found == sum(checksum(tile, packed(tile, newer)) for tile in tiles) % 2**32
    shown = {each: values for own in island.shards for each, values in own.slices(0)}
    scatter_(island.layout, 0, newer, island.model)
    assert all(torch.equal(shown[each].to(dtype), it) for each, it in island.copies().items())


@pytest.mark.parametrize("size", [2, 8])
def test_replicas_get_equal_parts(size: int) -> None:
    layout = Layout.from_specs([TensorSpec(f"t{n}", (999, 333), "matrix") for n in range(7)], 2)
    boxes = {each.name: boxes_of(each.shape, "replicated", 1) for each in layout.tensors}
    division = Division(layout, [boxes] * size)
    for rank in range(size):
        num_values = sum(each.size for portions in division.portions(rank) for each in portions)
        assert num_values == pytest.approx(layout.numel / size, rel=0.02)


def test_columns_in_whole_blocks_need_no_unencoded_values() -> None:
    layout = Layout.from_specs([TensorSpec("w", (64, 1024), "matrix")], 1)
    division = Division(layout, [{"w": [each]} for each in boxes_of((64, 1024), "columns", 4)])
    ((portion,),) = division.portions(1)
    assert (portion.size, len(portion.shared)) == (64 * 256, 0)


def test_shards_that_leave_something_out_are_refused() -> None:
    layout = Layout.from_specs([TensorSpec("w", (8, 8), "matrix")], 1)
    with pytest.raises(ValueError, match=r"pieces of w \(shape \[8, 8\]\) have 48 of its 64"):
        Division(layout, [{"w": [each]} for each in boxes_of((8, 8), "rows", 4)[1:]])


@pytest.mark.parametrize(
    "other",
    [
        Box((8, 8), (3, 0), (4, 8)),
        Box((8, 8), (0, 4), (8, 4)),
        Box((8, 8), (0, 0), (8, 8), flat=(31, 63)),
    ],
)
def test_overlap_does_not_hide_a_gap(other: Box) -> None:
    layout = Layout.from_specs([TensorSpec("w", (8, 8), "matrix")], 1)
    with pytest.raises(ValueError, match="overlap"):
        Division(layout, [{"w": [Box((8, 8), (0, 0), (4, 8))]}, {"w": [other]}])
