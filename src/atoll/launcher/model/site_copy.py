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
from atoll.learner.distributed.division import Box, Division, Placed
from atoll.learner.distributed.saved_shard import (
    DESCRIPTION,
    READ_ERRORS,
    ShardDescription,
    about_shard,
    fragment_file,
    read_fragment,
    share_done_in,
)
from atoll.tensors import Layout, TensorSpec


class _Shard(NamedTuple):
    """The folder of one process of the site, and the description in it."""

    folder: Path
    description: ShardDescription


class _StoredSlice(NamedTuple):
    """Where a slice of a tensor is stored: at offset `start + placed.at` of the values in `file`.

    `box` is the region of the tensor that the process held.
    """

    file: Path
    start: int
    placed: Placed
    box: Box


def from_site_copy(folders: Sequence[Path], run_id: str | None, fp32: bool = False) -> Parameters:
    """Assemble the model from the folders of a site's processes. Raises NotPublishedError.

    With `run_id`, folders of other runs are ignored.
    """
    try:
        shards = _newest_shards(folders, run_id)
        first = shards[0].description
        layout = Layout.from_dict(first.layout)
        division = Division(layout, [shard.description.boxes for shard in shards])
        versions, slices = _check_shards([shard.folder for shard in shards], division, first.run_id)
        files = model_files_in(msgspec.json.encode(first.files))
        fragments = range(layout.num_fragments)
        first_files = [fragment_file(shards[0].folder, fragment) for fragment in fragments]
        share_done = max(map(share_done_in, first_files))
    except READ_ERRORS as error:
        raise NotPublishedError(str(error)) from error
    specs = {spec.name: spec for spec in layout.tensors}
    dtypes = {} if fp32 else files.dtypes

    def read(name: str) -> Tensor:
        dtype = getattr(torch, dtypes.get(name, "float32"))
        return _read_tensor(specs[name], slices[name]).to(dtype)

    tensors = LazyTensors(specs, read)
    return Parameters(first.run, layout, tensors, versions, "site's copy", files, share_done)


def _newest_shards(folders: Sequence[Path], run_id: str | None) -> list[_Shard]:
    """The newest folder of each process and its description, in order of rank.

    There may be leftover folders, because the site may have had a different number of processes
    earlier.
    """
    described = [folder for folder in folders if (folder / DESCRIPTION).exists()]
    described.sort(key=lambda folder: (folder / DESCRIPTION).stat().st_mtime)
    by_rank = {}
    for folder in described:
        description = msgspec.json.decode(
            (folder / DESCRIPTION).read_bytes(), type=ShardDescription
        )
        if run_id in (None, description.run_id):
            by_rank[description.rank] = _Shard(folder, description)  # replaces an older one
    num_processes = by_rank[0].description.num_processes if 0 in by_rank else 1
    for rank in range(num_processes):
        if rank not in by_rank:
            raise ValueError(f"the shard of process {rank} is missing")
    return [by_rank[rank] for rank in range(num_processes)]


def _check_shards(
    folders: Sequence[Path], division: Division, run_id: str
) -> tuple[tuple[int, ...], dict[str, list[_StoredSlice]]]:
    """Verify all files. Returns each fragment's version, and where each tensor is stored."""
    versions: dict[int, tuple[int, str]] = {}  # as `read_fragment` returns them, number first
    slices: dict[str, list[_StoredSlice]] = {spec.name: [] for spec in division.layout.tensors}
    for rank, folder in enumerate(folders):
        expected_metadata = about_shard(run_id, division, rank)
        for fragment, portions in enumerate(division.portions(rank)):
            file = fragment_file(folder, fragment)
            try:
                _, version = read_fragment(file, expected_metadata)
            except READ_ERRORS as error:
                raise ValueError(f"fragment {fragment} of process {rank}: {error}") from error
            if versions.setdefault(fragment, version) != version:
                raise ValueError(f"its processes have different versions of fragment {fragment}")
            start = 0
            for portion in portions:
                for placed in portion.placed:
                    name = placed.slice.name
                    slices[name].append(
                        _StoredSlice(file, start, placed, division.boxes[rank][name])
                    )
                start += portion.size
    return tuple(version for version, _ in versions.values()), slices


def _read_tensor(spec: TensorSpec, slices: list[_StoredSlice]) -> Tensor:
    """Read a tensor's values from the files that hold them."""
    flat = torch.empty(spec.numel, dtype=torch.float32, device="cpu")
    for path, start, placed, box in slices:
        with safe_open(path, "pt") as file:
            at = start + placed.at
            values = file.get_slice("values")[at : at + placed.numel]
        if placed.mask is not None:  # the range also has values that aren't this process's
            values = values[placed.mask]
        indices_in_box = torch.arange(placed.slice.start, placed.slice.stop, device="cpu")
        flat[box.position(indices_in_box)] = values
    return flat.view(spec.shape)
