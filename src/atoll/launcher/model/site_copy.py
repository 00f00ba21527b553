"""Reads the merged model from the copy that a site keeps on its disk.

This recovers a model when the syncer's log isn't available. The copy is written by
`learner/distributed/saved_shard.py`: each process of the site has a folder with its shard of every
fragment. To find out which values are in which file, we recompute how the model was divided among
the processes. Every file is verified before any tensor is read.

A *fragment* is a piece of the model with its own version. A process's file for a fragment has one
flat tensor, "values". That is a sequence of *portions*, one for each tile (unit of transfer), and
each portion holds *slices*: ranges of the values that the process has of one tensor.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import torch
from safetensors import safe_open
from torch import Tensor

from atoll.common.protocol.sanitize import model_files_in
from atoll.launcher.model.parameters import LazyTensors, NotPublishedError, Parameters
from atoll.learner.distributed.boxes import Box, from_saved
from atoll.learner.distributed.division import Division
from atoll.learner.distributed.saved_shard import (
    DESCRIPTION_FILE,
    READ_ERRORS,
    ShardDescription,
    fragment_file,
    read_fragment,
    saved_progress,
    shard_identity,
)
from atoll.tensors import Layout, TensorSpec


class _Shard(NamedTuple):
    """The folder of one process of the site, and the description in it."""

    folder: Path
    description: ShardDescription


class _StoredSlice(NamedTuple):
    """Where a slice of a tensor is stored, and where in the tensor it belongs."""

    file: Path
    in_file: range
    """The indices in the file's "values" that contain the slice."""
    mask: Tensor | None
    """Which of those values are the slice's. None if all of them are."""
    box: Box
    """The part of the tensor that the process held, such as some of its rows."""
    in_box: range
    """The slice's indices in the flattened `box`."""


def from_site_copy(folders: Sequence[Path], run_id: str | None, fp32: bool = False) -> Parameters:
    """Assemble the model from the folders of a site's processes. Raises NotPublishedError.

    With `run_id`, folders of other runs are ignored. With `fp32`, tensors aren't cast to the dtypes
    in which they were trained.
    """
    try:
        shards = _newest_shards(folders, run_id)
        first = shards[0].description
        layout = Layout.from_dict(first.layout)
        division = Division(layout, [from_saved(shard.description.boxes) for shard in shards])
        folders_by_rank = [shard.folder for shard in shards]
        versions = _verified_versions(folders_by_rank, division, first.run_id)
        slices = _locate_slices(folders_by_rank, division)
        # The configuration and the tokenizer are sanitized as if the site had uploaded them.
        files = model_files_in(msgspec.json.encode(first.files))
        fragments = range(layout.num_fragments)
        first_files = [fragment_file(shards[0].folder, fragment) for fragment in fragments]
        progress = max(map(saved_progress, first_files))  # the files are saved at different times
    except READ_ERRORS as error:
        raise NotPublishedError(str(error)) from error
    specs = {spec.name: spec for spec in layout.tensors}
    dtypes = {} if fp32 else files.dtypes

    def read(name: str) -> Tensor:
        dtype = getattr(torch, dtypes.get(name, "float32"))
        return _read_tensor(specs[name], slices[name]).to(dtype)

    tensors = LazyTensors(specs, read)
    return Parameters(first.run, layout, tensors, versions, "site's copy", files, progress)


def _newest_shards(folders: Sequence[Path], run_id: str | None) -> list[_Shard]:
    """The newest folder of each process and its description, in order of rank.

    There may be leftover folders, because the site may have had a different number of processes
    earlier.
    """
    described = [folder for folder in folders if (folder / DESCRIPTION_FILE).exists()]
    described.sort(key=lambda folder: (folder / DESCRIPTION_FILE).stat().st_mtime)
    by_rank = {}
    for folder in described:
        description = msgspec.json.decode(
            (folder / DESCRIPTION_FILE).read_bytes(), type=ShardDescription
        )
        if run_id in (None, description.run_id):
            by_rank[description.rank] = _Shard(folder, description)  # replaces an older one
    num_processes = by_rank[0].description.num_processes if 0 in by_rank else 1
    for rank in range(num_processes):
        if rank not in by_rank:
            raise ValueError(f"the shard of process {rank} is missing")
    return [by_rank[rank] for rank in range(num_processes)]


def _verified_versions(folders: Sequence[Path], division: Division, run_id: str) -> tuple[int, ...]:
    """Verify all files, and return each fragment's version. `folders` is in order of rank."""
    seen: dict[int, tuple[int, str]] = {}  # each fragment's version and digest at rank 0
    for rank, folder in enumerate(folders):
        identity = shard_identity(run_id, division, rank)
        for fragment in range(division.layout.num_fragments):
            try:
                _, (version, digest) = read_fragment(fragment_file(folder, fragment), identity)
            except READ_ERRORS as error:
                raise ValueError(f"fragment {fragment} of process {rank}: {error}") from error
            if seen.setdefault(fragment, (version, digest)) != (version, digest):
                raise ValueError(f"its processes have different versions of fragment {fragment}")
    return tuple(version for version, _ in seen.values())


def _locate_slices(folders: Sequence[Path], division: Division) -> dict[str, list[_StoredSlice]]:
    """Where the slices of each tensor are stored, by its name. `folders` is in order of rank."""
    slices: dict[str, list[_StoredSlice]] = {spec.name: [] for spec in division.layout.tensors}
    for rank, folder in enumerate(folders):
        for fragment, portions in enumerate(division.portions(rank)):
            portion_start = 0
            for portion in portions:
                for placed in portion.placed:  # a slice, with its offset `at` in the portion
                    name, start = placed.slice.name, portion_start + placed.at
                    stored = _StoredSlice(
                        file=fragment_file(folder, fragment),
                        in_file=range(start, start + placed.numel),
                        mask=placed.mask,
                        box=placed.slice.box,
                        in_box=range(placed.slice.start, placed.slice.stop),
                    )
                    slices[name].append(stored)
                portion_start += portion.size
    return slices


def _read_tensor(spec: TensorSpec, slices: list[_StoredSlice]) -> Tensor:
    """Read a tensor's values from the files that hold them."""
    flat = torch.empty(spec.numel, dtype=torch.float32, device="cpu")
    for path, in_file, mask, box, in_box in slices:
        with safe_open(path, "pt") as file:
            values = file.get_slice("values")[in_file.start : in_file.stop]
        if mask is not None:
            values = values[mask]
        indices_in_tensor = box.position(torch.arange(in_box.start, in_box.stop, device="cpu"))
        flat[indices_in_tensor] = values
    return flat.view(spec.shape)
