"""A site's saved shards give the whole model back, however it was divided among processes."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from atoll.common.protocol.model_files import ModelFiles
from atoll.launcher.model.parameters import NotPublishedError
from atoll.launcher.model.site_copy import from_site_copy
from atoll.learner.distributed.boxes import Box, as_saved
from atoll.learner.distributed.division import Division
from atoll.learner.distributed.portion_files import portion_of
from atoll.learner.distributed.saved_shard import SavedShard, ShardDescription, shard_identity
from atoll.learner.distributed.shard import ModelShard
from atoll.tensors import Layout, kernels
from atoll.tensors.flat import gather
from atoll.tensors.published import TileUpdate, Version
from atoll.tensors.tile_files import TileFile, packed

SHAPES = {"wide": (40, 70), "tall": (300, 6), "bias": (8,)}
MODEL = {name: torch.randn(shape) for name, shape in SHAPES.items()}
LAYOUT = replace(Layout.from_tensors(MODEL, 2), tile_numel=1024)
Sharding = Callable[[tuple[int, ...], int], Box]


def replicated(shape: tuple[int, ...], rank: int) -> Box:
    return Box(shape, (0,) * len(shape), shape)


def by_rows(shape: tuple[int, ...], rank: int) -> Box:
    half = shape[0] // 2
    return Box(shape, (rank * half, 0)[: len(shape)], (half, *shape[1:]))


def by_columns(shape: tuple[int, ...], rank: int) -> Box:
    half = shape[-1] // 2
    return Box(shape, (0, rank * half)[-len(shape) :], (*shape[:-1], half))


def save(home: Path, sharding: Sharding, versions: tuple[int, ...] = (7, 7)) -> list[Path]:
    """Let a process for each of the `versions` install `MODEL`, and see its run end."""
    ranks = range(len(versions))
    boxes = [{name: [sharding(shape, rank)] for name, shape in SHAPES.items()} for rank in ranks]
    division, folders = Division(LAYOUT, boxes), [home / f"ann.{n}.model" for n in ranks]
    files = ModelFiles(dtypes={"tall": "bfloat16"})
    for rank, version in enumerate(versions):
        shard = ModelShard(division.portions(rank), dict.fromkeys(SHAPES, torch.float32), kernels)
        about = shard_identity("id", division, rank)
        saved = SavedShard(folders[rank], about, shard.values, lambda: 0.25, machine_bytes=0)
        saved.description = ShardDescription(
            "reef", "id", rank, len(versions), as_saved(boxes[rank]), LAYOUT.to_dict(), files
        )
        for fragment, portions in enumerate(shard.portions):
            flat = gather(LAYOUT, fragment, MODEL)
            updates = [
                TileUpdate(portion_of(TileFile.of("fp32", packed(portion.tile, flat)), portion))
                for portion in portions
            ]
            with saved.changing(fragment, Version(version, "digest"), saves=False):
                shard.advance(fragment, updates)
        saved.stop(limit_s=60)
        saved.finish(keep_files=True)
    return folders


@pytest.mark.parametrize("sharding", [replicated, by_rows, by_columns])
def test_copy_is_exact_or_has_the_dtypes_of_the_site(tmp_path: Path, sharding: Sharding) -> None:
    folders = save(tmp_path, sharding)
    exact = from_site_copy(folders, "id", fp32=True)
    assert exact.versions == (7, 7) and exact.run == "reef" and exact.share_done == 0.25
    torch.testing.assert_close(dict(exact.tensors), MODEL, rtol=0, atol=0)
    rounded = MODEL | {"tall": MODEL["tall"].bfloat16()}
    torch.testing.assert_close(dict(from_site_copy(folders, "id").tensors), rounded, rtol=0, atol=0)


def test_shards_from_when_the_site_had_more_processes_are_ignored(tmp_path: Path) -> None:
    folders = save(tmp_path, by_rows)
    save(tmp_path, replicated, versions=(9,))
    assert from_site_copy(folders, "id").versions == (9, 9)


@pytest.mark.parametrize("harm", ["a bit", "a fragment", "a process", "versions", "another run"])
def test_copy_that_is_not_whole_is_refused(tmp_path: Path, harm: str) -> None:
    folders = save(tmp_path, by_rows, (7, 8 if harm == "versions" else 7))
    file = folders[1] / "1.safetensors"
    if harm == "a bit":
        body = file.read_bytes()
        file.write_bytes(body[:-1] + bytes([body[-1] ^ 1]))
    elif harm == "a fragment":
        file.unlink()
    elif harm == "a process":
        shutil.rmtree(folders[1])
    with pytest.raises(NotPublishedError):
        from_site_copy(folders, "other" if harm == "another run" else "id")
