"""Mergers on a store: what they write, and that only the log says what counts."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor

from atoll.common.store import DiskFailed, StoreError
from atoll.common.store.interface import ANY, Body
from atoll.common.store.log.chain import (
    ALL,
    INCREMENT,
    Chain,
    Saved,
    Stored,
    extended,
    tile_digest,
    version_name,
)
from atoll.common.store.log.entries import Folded, LaidOut, NewVersion
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.retention import remove_unneeded
from atoll.common.store.log.snapshots import Kept, Snapshot, snapshot_name, write_snapshot
from atoll.common.store.log.values import write_full
from atoll.common.store.log.versions import LogFollower, stored_model
from atoll.common.store.log.writer import begin_run
from atoll.core.effects import Merge
from atoll.launcher.model_upload import tile_values
from atoll.simulator.blobs import MemoryBlobs
from atoll.syncer.merger import MergerFailed
from atoll.syncer.merger.merger import Merger
from atoll.syncer.merger.orders import NOT_FINITE, MergeOrder, MergerSetup, UploadId, UploadTerm
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.codecs import as_uint8
from atoll.tensors.flat import gather
from atoll.tensors.settings import MergeSettings, OuterSettings, Rule
from atoll.tensors.tile_files import packed
from tiled import copy_of, files_of

SPECS = [
    TensorSpec("table", (20, 32), "embedding"),
    TensorSpec("w", (24, 30), "matrix"),
    TensorSpec("wide", (2, 300), "matrix"),
    TensorSpec("scalar", (), "vector"),
    TensorSpec("variance", (5,), "vector", is_buffer=True),
]
LAYOUT = replace(Layout.from_specs(SPECS, 1), tile_numel=256)
TILES = LAYOUT.tiles[0]


class Run:
    """A fragment whose merges all have about the same direction."""

    def __init__(
        self, rule: Rule = "mean", num_mergers: int = 2, state_bytes: int = ANY, scratch: str = ""
    ) -> None:
        self.settings = MergeSettings(rule, OuterSettings(0.7, 0.9, ramp_merges=0), "int4")
        self.setups = [
            MergerSetup(LAYOUT.to_dict(), "int8", n, num_mergers, "", scratch, state_bytes, 1 + n)
            for n in range(num_mergers)
        ]
        self.blobs, self.numbers, self.mergers = MemoryBlobs(), count(1), list[Merger]()
        self.writer = begin_run(self.blobs, "run", {})
        self.dice = torch.Generator().manual_seed(1)
        first, self.drift = torch.randn(2, LAYOUT.numel, generator=self.dice)
        name = version_name(0, 0, 1, 0, ALL)
        saved = write_full(self.blobs, name, TILES, lambda tile: packed(tile, first))
        self.chain = Chain(saved.stored(name, 1))
        self.writer.append([LaidOut(LAYOUT.to_dict()), NewVersion(Merge(0, 0), self.chain.full)])
        self.restart()

    def restart(self) -> None:
        self.close()
        self.mergers = [Merger(each, self.blobs) for each in self.setups]

    def close(self) -> None:
        for merger in self.mergers:
            merger.close()

    def upload(self, files: Sequence[bytes]) -> tuple[int, bool]:
        """Returns the upload's number, and whether it is finite."""
        upload, digests = UploadId(next(self.numbers), 0), tuple(map(tile_digest, files))
        for tile, body in zip(TILES, files, strict=True):
            merger = self.mergers[tile.owner(len(self.mergers))]
            merger.uploads.keep(upload, tile.number, as_uint8(body), is_protected=False)
        found = [each.check(upload, digests, ()) for each in self.mergers]
        assert not any(each.missing for each in found)
        return upload.number, all(each.is_finite for each in found)

    def attempt(self, *works: Tensor, name: str = "") -> Stored:
        """Merge, but don't commit."""
        uploads = [self.upload(files_of(TILES, "int8", each))[0] for each in works]
        parts = tuple(UploadTerm(each, 1 / len(works), 1 / len(works), False) for each in uploads)
        name = name or version_name(0, self.chain.version + 1, 1, next(self.numbers), INCREMENT)
        order = MergeOrder(0, name, self.chain, parts, self.settings)
        saved = sum((each.merge(order) for each in self.mergers), Saved())
        return saved.stored(name, len(self.mergers), self.chain.newest)

    def merge(self, times: int = 1) -> Run:
        for _ in range(times):
            works = (self.drift + torch.randn(2, LAYOUT.numel, generator=self.dice)) / 100
            self.chain = extended(self.chain, self.attempt(*works))
            self.writer.append([NewVersion(Merge(0, self.chain.version), self.chain.newest)])
        return self

    def snapshot(self, before: tuple[Kept, ...] = ()) -> Snapshot:
        at = (self.writer.number, self.writer.digest, self.writer.epoch, self.writer.owners)
        name = version_name(0, self.chain.version, 1, next(self.numbers), ALL)
        saved = sum((each.fold(0, self.chain, name) for each in self.mergers), Saved())
        self.chain = self.chain.folded(saved.stored(name, len(self.mergers), self.chain.newest))
        self.writer.append([Folded(self.chain.full)])
        kept = (*before[-1:], Kept(at[0], 0, 0, ""))
        found = Snapshot(*at, {}, None, LAYOUT.to_dict(), {0: self.chain}, b"", kept)
        write_snapshot(self.blobs, found)
        remove_unneeded(self.blobs, found)
        return found

    def values(self) -> Tensor:
        """The newest values, from nothing but the store."""
        found = stored_model(read_run(self.blobs))
        assert found is not None and found.chains[0].newest.digest == self.chain.newest.digest
        return copy_of(self.blobs.get, TILES, found.chains[0]).values


Start = Callable[..., Run]


@pytest.fixture
def start() -> Iterator[Start]:
    runs, num_threads = list[Run](), torch.get_num_threads()

    def started(*args: Any, **options: Any) -> Run:
        runs.append(Run(*args, **options))
        return runs[-1]

    yield started
    for run in runs:
        run.close()
    torch.set_num_threads(num_threads)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["mean", "rda", "lifted"])
def test_bits_do_not_depend_on_the_mergers_or_on_where_their_state_is(
    start: Start, rule: Rule, tmp_path: Path
) -> None:
    runs = [start(rule, 1), start(rule, 3), start(rule, 2, 1024, str(tmp_path))]
    assert len({run.merge(3).chain.newest.digest for run in runs}) == 1


@pytest.mark.parametrize("how", ["full", "missing"])
def test_merges_continue_if_their_state_cannot_be_written(
    start: Start,
    how: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    scratch = str(tmp_path / "missing" if how == "missing" else tmp_path)
    run, restarted = start("mean", 1, 0, scratch).merge(), start().merge()
    if how == "full":
        monkeypatch.setattr(os, "pwrite", lambda *_: 100)
        run.merge(), restarted.merge()
    for _ in range(2):
        restarted.restart()
        assert run.merge().chain.newest.digest == restarted.merge().chain.newest.digest
    assert caplog.text.count(f"can't keep the outer optimizer's state in {scratch}") == 1


@pytest.mark.slow
@pytest.mark.parametrize("num_after", [0, 3, 12])
def test_values_read_back_exactly_and_the_state_approximately(start: Start, num_after: int) -> None:
    run, steady = start().merge(10), start().merge(10 + num_after)
    run.snapshot()
    before = run.merge(num_after).values()
    assert torch.equal(before, steady.values())
    run.restart()
    step, expected = (each.merge().values() - before for each in (run, steady))
    assert 0 < (step - expected).norm() < 0.2 * expected.norm(), "about the error of int4"


@pytest.mark.slow
@pytest.mark.parametrize("why", ["not committed", "not finite", "not written"])
def test_merge_that_does_not_count_leaves_no_trace_in_the_next(
    start: Start, why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, restarted = start("mean", 1).merge(3), start().merge(3)
    create = run.blobs.create

    def breaks(name: str, body: Body) -> bool:
        if name.endswith("0003"):
            raise StoreError("no answer")
        return create(name, body)

    with monkeypatch.context() as patched:
        if why == "not written":
            patched.setattr(run.blobs, "create", breaks)
        if why == "not committed":
            run.attempt(torch.ones(LAYOUT.numel))
        else:
            with pytest.raises(MergerFailed) as failed:
                run.attempt(torch.full((LAYOUT.numel,), 1e35 if why == "not finite" else 1.0))
            assert (failed.value.code == NOT_FINITE) == (why == "not finite")
    restarted.restart()
    assert (run.merge().values() - restarted.merge().values()).abs().max() < 0.02


@pytest.mark.parametrize("tile", [0, -1], ids=["parameters", "buffers"])
def test_upload_that_is_not_finite_is_noticed(start: Start, tile: int) -> None:
    files = files_of(TILES, "int8", torch.ones(LAYOUT.numel))
    assert start().upload(files)[1]
    files[tile] = files[tile][:8] + b"\xff" * 4 + files[tile][12:]
    assert not start().upload(files)[1]


def test_files_of_an_owner_whose_log_was_lost_are_not_taken_for_new_ones(start: Start) -> None:
    run = start()
    name = run.attempt(run.drift).name
    with pytest.raises(MergerFailed, match="left over from an earlier attempt"):
        run.attempt(-run.drift, name=name)


@pytest.mark.slow
def test_run_continues_with_an_unreadable_tile_in_each_version(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    run, sound = start().merge(3), start().merge(3)
    run.blobs.delete([f"{run.chain.full.name}.0001"])
    get = run.blobs.get

    def bad_sectors(name: str, max_bytes: int = ANY) -> bytes | None:
        if name.endswith(f"step.{len(TILES) - 1:04d}"):
            raise DiskFailed(Path(name), OSError(errno.EIO, "Input/output error"))
        return get(name, max_bytes)

    monkeypatch.setattr(run.blobs, "get", bad_sectors)
    for each in (run, sound):
        each.restart()
        each.merge().snapshot()
    assert run.chain.full.tiles == sound.chain.full.tiles
    assert "its spare was used: check the disk" in caplog.text


def test_damaged_snapshot_is_replaced_by_the_one_before(start: Start) -> None:
    run = start()
    first = run.merge(10).snapshot()
    name = snapshot_name(run.merge(10).snapshot(first.kept).entry)
    expected = run.merge().values()
    run.blobs.delete([name])
    run.blobs.create(name, b"damaged")
    assert torch.equal(run.values(), expected)


def test_follower_catches_up_after_the_entries_it_missed_were_deleted(start: Start) -> None:
    run = start()
    following, first = LogFollower(run.blobs), run.merge().snapshot()
    run.merge().snapshot(first.kept)
    following.reach(0, run.merge().chain.version)
    assert following.model.chains[0] == run.chain


def test_follower_does_not_skip_a_version_that_it_once_failed_to_read(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = start()
    following, get = LogFollower(run.blobs), run.blobs.get
    run.merge(3)

    def flaky(name: str) -> bytes | None:
        if name.endswith(str(run.writer.number - 1)):
            raise StoreError("503 Slow Down")
        return get(name)

    with monkeypatch.context() as patched:
        patched.setattr(run.blobs, "get", flaky)
        with pytest.raises(StoreError):
            following.reach(0, ANY)
    following.reach(0, ANY)
    assert following.model.chains[0] == run.chain


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_model_file_is_read_tile_by_tile(tmp_path: Path, dtype: torch.dtype) -> None:
    tensors = {spec.name: torch.randn(spec.shape).to(dtype) for spec in SPECS}
    layout, blobs = replace(Layout.from_specs(SPECS, 4), tile_numel=256), MemoryBlobs()
    save_file(tensors, path := str(tmp_path / "model.safetensors"))
    file = safe_open(path, "pt")
    values_of = partial(tile_values, {name: file.get_slice(name) for name in tensors})
    for fragment, tiles in enumerate(layout.tiles):
        name = version_name(fragment, 0, 1, 0, ALL)
        full = write_full(blobs, name, tiles, values_of).stored(name, 1)
        found = copy_of(blobs.get, tiles, Chain(full)).values
        assert torch.equal(found, gather(layout, fragment, tensors))
        assert full.num_bytes <= sum(8 + dtype.itemsize * tile.size for tile in tiles)
