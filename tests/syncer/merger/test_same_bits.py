"""A version doesn't depend on how many mergers and threads computed it."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import cast, get_args

import pytest
import torch

from atoll.common import machine
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.chain import (
    ALL,
    INCREMENT,
    Chain,
    Saved,
    extended,
    tile_digest,
    version_name,
)
from atoll.syncer.merger import pool
from atoll.syncer.merger.orders import MergeOrder, UploadId, UploadTerm
from atoll.syncer.merger.pool import MergerPool, PoolOptions
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.codecs import as_uint8
from atoll.tensors.settings import MergeSettings, Rule
from tiled import copy_of, files_of

SPECS = [
    TensorSpec("embedding", (50, 20), "embedding"),
    *(TensorSpec(f"w{rows}", (rows, 33), "matrix") for rows in (5, 17, 40)),
    TensorSpec("bias", (300,), "vector"),
    TensorSpec("variance", (70,), "vector", is_buffer=True),
]
LAYOUT = replace(Layout.from_specs(SPECS, 1), tile_numel=256)
TILES = LAYOUT.tiles[0]


def results(root: Path, rule: Rule, num_mergers: int, num_threads: int) -> list[object]:
    """All that the syncer and the learners get from version 0, three merges and a snapshot."""
    blobs, dice = FolderBlobs(root), torch.Generator().manual_seed(0)
    options = PoolOptions(blobs, "", None, "int4", 2, 2, 0, None, False, None, print)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pool, "num_processes", lambda *_: num_mergers)
        patch.setattr(pool, "MIN_THREADS", num_threads)
        patch.setattr(machine, "num_cores", lambda: 1)
        patch.setattr(pool, "MergerProcess", lambda own, *_: pool._InProcessMerger(own, options))
        mergers = MergerPool(LAYOUT, options)

    def upload(number: int, into: str = "") -> Saved:
        values = torch.randn(LAYOUT.numel, generator=dice) / (1 if into else 100)
        files, id = files_of(TILES, "fp32" if into else "int4", values), UploadId(number, 0, into)
        for tile, body in zip(TILES, files, strict=True):
            owner = cast(pool._InProcessMerger, mergers.mergers[tile.owner(num_mergers)]).merger
            owner.uploads.keep(id, tile.number, as_uint8(body), is_protected=False)
        checked = mergers.check(id, tuple(map(tile_digest, files)), ())
        assert not checked.missing
        return checked.saved

    with closing(mergers):
        name, found = version_name(0, 0, 1, 0, ALL), []
        chain = Chain(upload(1, name).stored(name, num_mergers))
        for version in (1, 2, 3):
            numbers = (10 * version, 10 * version + 1)
            for number in numbers:
                upload(number)
            found.append(mergers.measure(0, chain, numbers, None if version == 1 else version, 1.0))
            parts = tuple(UploadTerm(number, 0.5, 0.5, False) for number in numbers)
            name = version_name(0, version, 1, 0, INCREMENT)
            chain = extended(
                chain, mergers.merge(MergeOrder(0, name, chain, parts, MergeSettings(rule)))
            )
        full = mergers.fold(0, chain, version_name(0, 3, 1, 0, ALL))
    files = [(e.digest, e.tiles, e.squares, e.checksum) for e in (*chain.needed, full)]
    return [*found, *files, copy_of(blobs.get, TILES, chain).values.tolist()]


@pytest.mark.slow
@pytest.mark.parametrize("rule", get_args(Rule))
def test_any_number_of_mergers_and_threads_gives_the_same_bits(tmp_path: Path, rule: Rule) -> None:
    expected = results(tmp_path / "one", rule, 1, 1)
    for num_mergers, num_threads in ((1, 5), (2, 1), (3, 2), (12, 1)):
        assert results(tmp_path / f"{num_mergers}", rule, num_mergers, num_threads) == expected
