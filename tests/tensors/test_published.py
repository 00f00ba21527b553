"""Published versions: all readers get the same bytes, with every codec and in every way."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import cast

import msgspec
import pytest
import torch
from torch import Tensor

from atoll.common.store.interface import Blobs
from atoll.common.store.log import TileDamaged
from atoll.common.store.log.chain import ALL, Chain, tile_name, version_name
from atoll.common.store.log.download import Arrivals, CopyDiffers, Download
from atoll.common.store.log.values import TileReader, write_full
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.published import Published
from atoll.tensors.settings import CODECS, Codec
from atoll.tensors.tile_files import TileFile, packed
from tiled import Versions, copy_of

SPECS = [
    TensorSpec("w", (30, 70), "matrix"),
    TensorSpec("bias", (30,), "vector"),
    TensorSpec("scalar", (), "vector"),
    TensorSpec("variance", (5,), "vector", is_buffer=True),
]
LAYOUT = replace(Layout.from_specs(SPECS, 1), tile_numel=1024)
TILES = LAYOUT.tiles[0]


class History(Versions):
    """Keeps every version, and the names of the files that were read."""

    def __init__(self, codec: Codec, num_steps: int, first: Tensor | None = None) -> None:
        self.asked: list[str] = []
        self.dice, self.codec = torch.Generator().manual_seed(0), codec
        self.theta = torch.randn(LAYOUT.numel, generator=self.dice) if first is None else first
        super().__init__(0, TILES, self.theta)
        self.copies = [self.published]
        self.walk(num_steps)

    def get(self, name: str, max_bytes: int = 0) -> bytes | None:
        self.asked.append(name)
        return super().get(name)

    def walk(self, num_steps: int) -> None:
        for _ in range(num_steps):
            self.theta = self.theta + 1e-3 * torch.randn(LAYOUT.numel, generator=self.dice)
            self.copies.append(self.move_to(self.theta, self.codec))

    def fold(self) -> None:
        name = version_name(0, self.chain.version, 1, 0, ALL)
        saved = write_full(
            cast(Blobs, self), name, TILES, lambda tile: packed(tile, self.published.values)
        )
        self.chain = self.chain.folded(saved.stored(name, 1, self.chain.newest))

    def read(
        self,
        base: Published | None,
        is_served: bool = False,
        own: Tensor | None = None,
        kept: Arrivals | None = None,
    ) -> Published:
        """As a learner does, which only gets a part of the chain from a syncer."""
        chain = self.chain.for_reader(base.version if base else -1) if is_served else self.chain
        files = [] if own is None else [TileFile.exact(packed(tile, own)) for tile in TILES]
        copy = Download(chain, TILES, base, files.copy, is_served, kept)
        self.asked = []
        for tile in reversed(TILES):
            copy.read(TileReader(self.get, TILES), tile.number)
        return Published.after(copy.result(), TILES, base)


def assert_same_bytes(mine: Published, theirs: Published) -> None:
    assert mine.version == theirs.version and mine.digest == theirs.digest
    assert torch.equal(mine.values.view(torch.int32), theirs.values.view(torch.int32))


@pytest.mark.slow
@pytest.mark.parametrize("is_served", [False, True])
@pytest.mark.parametrize("codec", CODECS)
def test_every_holder_has_the_same_bytes(codec: Codec, is_served: bool) -> None:
    """Learners that have the newest version, have missed some, or start from nothing."""
    history = History(codec, 0)
    for happens in ("nothing", "steps", "fold", "steps"):
        history.walk(10 * (happens == "steps"))
        if happens == "fold":
            history.fold()
        for base in [*history.copies, None]:
            assert_same_bytes(history.read(base, is_served), history.published)


@pytest.mark.parametrize("is_served", [False, True])
def test_interrupted_download_resumes_even_if_newer_versions_are_out(is_served: bool) -> None:
    history, kept = History("int4", 6), Arrivals()
    Download(history.chain, TILES, None, None, is_served, kept).read(
        TileReader(history.get, TILES), 0
    )
    history.walk(2)
    assert_same_bytes(history.read(None, is_served, kept=kept), history.published)
    assert [name[-9:] for name in history.asked if name.endswith("0000")] == ["step.0000"] * 2


def test_bf16_copy_and_a_few_steps_are_smaller_than_folded_tiles() -> None:
    history = History("int4", 2, torch.randn(LAYOUT.numel).bfloat16().float())
    assert_same_bytes(history.read(None, is_served=True), history.published)
    assert not [name for name in history.asked if ".folded" in name]


def test_step_rounds_after_the_product_and_after_the_sum() -> None:
    """Compared with float32 arithmetic on single values, with rounding after each operation."""
    history = History("int8", 1)
    base, published = (packed(TILES[0], each.values) for each in history.copies)
    scales, codes = TileReader(history.get, TILES).file(history.chain.newest, TILES[0]).arrays
    product = (codes.double() * scales.double().unsqueeze(-1)).float().view(-1)
    assert torch.equal(published, (product.double() + base.double()).float())


def test_digest_is_sha256_of_the_last_digest_and_those_of_the_files() -> None:
    history, digest = History("int4", 1), ""
    for stored in history.chain.needed:
        files = [history.files[tile_name(stored.name, tile.number)] for tile in TILES]
        text = " ".join([digest, *(hashlib.sha256(each).hexdigest()[:32] for each in files)])
        digest = hashlib.sha256(text.encode()).hexdigest()
        assert stored.digest == digest


@pytest.mark.parametrize(
    ("codec", "behind", "form"),
    [
        ("bf16", 2, "step"),
        ("bf16", 3, "folded"),
        ("int4", 4, "step"),
        ("int4", 8, "folded"),
        ("int4", None, "folded"),
    ],
)
def test_reader_gets_the_smaller_of_steps_and_folded_tiles(
    codec: Codec, behind: int | None, form: str
) -> None:
    history = History(codec, 12)
    history.read(None if behind is None else history.copies[12 - behind], is_served=True)
    assert all((".folded" in name) == (form == "folded") for name in history.asked)
    assert form == "step" or len(history.asked) == len(TILES)


def test_bf16_model_is_stored_in_bf16() -> None:
    values = torch.randn(LAYOUT.numel)
    exact, half = History("int4", 0, values), History("int4", 0, values.bfloat16().float())
    assert half.chain.full.num_bytes < 0.51 * exact.chain.full.num_bytes
    assert torch.equal(exact.published.values, values)
    assert torch.equal(half.published.values, values.bfloat16().float())


@pytest.mark.parametrize("is_served", [False, True])
@pytest.mark.parametrize("num_steps", [0, 3])
def test_site_with_the_same_model_only_downloads_the_tiles_that_differ(
    num_steps: int, is_served: bool
) -> None:
    history = History("int4", num_steps)
    own = history.copies[0].values.clone()
    own[TILES[1].spans[0].start] = 7.0
    assert_same_bytes(history.read(None, is_served, own), history.published)
    whole = [name for name in history.asked if ".all." in name or ".folded" in name]
    assert [name[-4:] for name in whole] == ["0001"]


@pytest.mark.parametrize("is_served", [False, True])
@pytest.mark.parametrize(("codec", "num_steps"), [("int4", 4), ("int2", 6)])
def test_late_site_with_the_base_reads_only_steps_even_after_a_snapshot(
    codec: Codec, num_steps: int, is_served: bool
) -> None:
    history = History(codec, num_steps)
    history.fold()
    base = history.copies[0].values
    assert_same_bytes(history.read(None, is_served, base), history.published)
    assert all(".step.0" in name for name in history.asked)
    assert_same_bytes(history.read(None, is_served, base + 1), history.published)


@pytest.mark.parametrize("is_served", [False, True])
def test_flipped_bit_in_a_copy_is_noticed_at_the_next_snapshot(is_served: bool) -> None:
    history = History("int8", 2)
    mine = history.read(None)
    mine.values.view(torch.int32)[17] ^= 1 << 20
    for _ in range(2):
        history.walk(1)
        mine = history.read(mine, is_served)
    history.fold()
    history.walk(1)
    with pytest.raises(CopyDiffers, match="test this machine's memory"):
        history.read(mine, is_served)


def test_base_from_another_history_is_refused() -> None:
    history = History("int8", 3)
    for version in (1, 3):
        with pytest.raises(CopyDiffers, match=f"version {version} isn't the one that we have"):
            history.read(Published(version, history.copies[2].digest, history.copies[2].values))


@pytest.mark.parametrize("how", ["flipped", "cut", "empty", "gone"])
def test_any_one_damaged_file_is_restored_and_two_are_refused(how: str) -> None:
    history = History("int4", 1)

    def damaged(*names: str) -> Published:
        def get(name: str, _: int) -> bytes | None:
            body = history.files[name]
            harmed = {"flipped": body[:-1] + bytes([body[-1] ^ 4]), "cut": body[:99], "empty": b""}
            return harmed.get(how) if name in names else body

        return copy_of(get, TILES, history.chain)

    for stored in history.chain.needed:
        for name in stored.files:
            assert_same_bytes(damaged(name), history.published)
    with pytest.raises(TileDamaged, match=r"step\.0000 is damaged.*backup.*atoll rollback"):
        damaged(*history.chain.newest.files[:2])


def test_reading_does_not_change_the_base() -> None:
    history = History("int4", 2)
    before = history.copies[0].values.clone()
    history.read(history.copies[0])
    assert torch.equal(history.copies[0].values, before)


def test_chain_with_a_gap_gives_no_values() -> None:
    history = History("int4", 3)
    with pytest.raises(ValueError, match="aren't listed"):
        copy_of(history.get, TILES, Chain(history.chain.full, history.chain.increments[1:]))


def test_snapshot_keeps_as_many_small_steps_as_are_cheaper_than_its_copy() -> None:
    history = History("int2", 20)
    before = history.chain
    history.fold()
    larger = msgspec.structs.replace(history.chain.full, num_bytes=15 * before.newest.num_bytes)
    assert (len(history.chain.increments), len(before.folded(larger).increments)) == (8, 15)
