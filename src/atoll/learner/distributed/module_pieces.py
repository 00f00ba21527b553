"""Lists the pieces (`split_model.py`) that this process has of a torch module's tensors.

    a plain tensor, as under DDP    one piece: all of it
    a DTensor                       one block, or several if the tensor packs several matrices
    under ZeRO or FSDP1             a range of the flattened tensor (`zero.py`, `fsdp1.py`)

A piece looks up its memory again on every access. Moving a model replaces its buffers and, under
FSDP2, the shards inside its parameters. Some modules also replace a buffer at every step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise, product
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from atoll.learner.distributed.devices import HOST
from atoll.learner.distributed.split_model import Piece
from atoll.tensors.describe import ModelDescription
from atoll.tensors.shards import is_sharded, local_shard

TENSOR_PARALLEL_NAMES = ("tp", "tensor_parallel")
"""What transformers, accelerate, torchtitan and Lightning call that dimension of a device mesh."""


class FlatRange(NamedTuple):
    """The range of a flattened parameter that this process trains."""

    start: int
    values: Callable[[], Tensor]


FlatRanges = Mapping[int, FlatRange]
"""By the `id` of each parameter."""


class _Run(NamedTuple):
    """Consecutive indices, along one dimension of a DTensor, that this process has."""

    in_whole: int
    in_shard: slice


def module_pieces(
    model: nn.Module | None, described: ModelDescription, ranges: FlatRanges
) -> Iterator[Piece]:
    """This process's pieces of the described tensors. A tensor of which it has no values gets an
    empty piece. `model` is None for a script that merges bare tensors.
    """
    buffers: dict[int, Callable[[], Tensor]] = {}
    for module in modules_of(model):
        for attribute, buffer in module.named_buffers(recurse=False):
            buffers.setdefault(id(buffer), partial(getattr, module, attribute))
    for spec in described.specs:
        tensor = described.tensors[spec.name]
        current = buffers.get(id(tensor)) or partial(_identity, tensor)
        piece = partial(
            Piece,
            spec.name,
            whole_shape=spec.shape,
            is_embedding=spec.kind == "embedding",
            is_buffer=spec.is_buffer,
        )
        if id(tensor) in ranges:
            yield piece(ranges[id(tensor)].values, flat_start=ranges[id(tensor)].start)
        elif is_sharded(tensor):
            for runs in product(*_runs_of(spec.name, tensor)):
                values = partial(_block, current, tuple(run.in_shard for run in runs))
                yield piece(values, offset=[run.in_whole for run in runs])
        else:
            yield piece(current)


def _identity(tensor: Tensor) -> Tensor:
    return tensor


def _block(current: Callable[[], Tensor], in_shard: tuple[slice, ...]) -> Tensor:
    return local_shard(current()).detach()[in_shard]


def _runs_of(name: str, tensor: Any) -> list[list[_Run]]:
    """For each dimension of a DTensor, the indices that this process has.

    A placement with a `split_factor` first splits the dimension into that many parts, and shards
    each. With a factor of 2, the first of two processes has the indices 0, 1, 4 and 5 of 8.
    """
    mesh = tensor.device_mesh
    indices = [torch.arange(size, device=HOST) for size in tensor.shape]
    for placement, size, own in zip(
        tensor.placements, mesh.shape, mesh.get_coordinate(), strict=True
    ):
        if placement.is_partial():
            raise ValueError(f"{name} is a sum over processes (Partial), which can't be merged")
        if not placement.is_replicate():
            parts = indices[placement.dim].chunk(getattr(placement, "split_factor", 1))
            # `chunk` returns too few chunks for a short dimension. The last processes get nothing.
            chunks = [chunk for part in parts for chunk in part.chunk(size)[own : own + 1]]
            indices[placement.dim] = torch.cat([parts[0][:0], *chunks])
    shape = [len(own) for own in indices]
    if shape != list(local_shard(tensor).shape):
        raise ValueError(
            f"this process's shard of {name} has the shape {list(local_shard(tensor).shape)}, but "
            f"its placements give {shape}. Pass its pieces as an atoll.SplitModel"
        )
    return [_consecutive(own) for own in indices]


def _consecutive(indices: Tensor) -> list[_Run]:
    if not len(indices):
        return [_Run(0, slice(0, 0))]
    jumps = (indices.diff() != 1).nonzero().flatten().add(1).tolist()
    bounds = pairwise([0, *jumps, len(indices)])
    return [_Run(int(indices[start]), slice(start, stop)) for start, stop in bounds]


def modules_of(model: nn.Module | None) -> list[nn.Module]:
    """A model and all its submodules. Empty for a script that merges bare tensors."""
    return [] if model is None else list(model.modules())


def meshes_of(models: Sequence[nn.Module]) -> set[Any]:
    """The device meshes on which these models are sharded."""
    tensors = [tensor for model in models for tensor in model.parameters()]
    meshes = {getattr(tensor, "device_mesh", None) for tensor in tensors}
    # transformers keeps its whole mesh here, also if only the experts are sharded.
    meshes |= {vars(module).get("_device_mesh") for model in models for module in model.modules()}
    return {mesh for mesh in meshes if hasattr(mesh, "mesh_dim_names")}


def tensor_parallel_ranks(models: Sequence[nn.Module]) -> list[int] | None:
    """The ranks of this process's tensor-parallel group, if a mesh of these models names one."""
    for mesh in meshes_of(models):
        for dim, name in enumerate(mesh.mesh_dim_names or ()):
            if name in TENSOR_PARALLEL_NAMES and mesh.size(dim) > 1:
                return dist.get_process_group_ranks(mesh.get_group(dim))
    return None


def fsdp2_modules(model: nn.Module | None) -> list[Any]:
    """The modules that `fully_shard` was applied to."""
    kind = getattr(sys.modules.get("torch.distributed.fsdp"), "FSDPModule", ())
    return [module for module in modules_of(model) if isinstance(module, kind)]
