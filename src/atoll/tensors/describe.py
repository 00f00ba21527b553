"""Describes a torch model for its `Layout`: which tensors are merged, with names and shapes.

Two learners with the same model get the same description, whatever wrappers, dtypes or devices they
use. The model isn't changed.

* Tied tensors are merged once, under their first name. A head that is tied to the embedding counts
  as the embedding.
* Frozen parameters (`requires_grad=False`) aren't merged, but their digests are compared. For
  quantized ones only the names are compared, because their values depend on the library.
* Persistent floating-point buffers are averaged, without the outer optimizer. All other buffers
  stay local, and so do the scales of frozen quantized layers, which never change.

A tensor's *canonical name* is its name without the parts that wrappers add.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from atoll.tensors.pieces import Kind, TensorSpec
from atoll.tensors.shards import local_shard, shape_of

WRAPPER_PARTS = ("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module")
"""What `torch.compile`, FSDP and activation checkpointing insert into tensor names."""
DATA_PARALLEL_PREFIX = "module."


@dataclass(frozen=True, slots=True)
class ModelDescription:
    """The merged tensors (`specs` and `tensors`, in the same order) and the frozen ones."""

    specs: tuple[TensorSpec, ...]
    tensors: Mapping[str, Tensor]
    frozen: Mapping[str, Tensor]


def describe(model: nn.Module) -> ModelDescription:
    """Describe a model, keeping its tensors in model order."""
    # Parameters, then persistent floating-point buffers, each under its first name.
    named = _without_tied_duplicates(
        [*model.named_parameters(), *_floating_persistent_buffers(model)]
    )
    names = canonical_names(_without_data_parallel(model, [name for name, _ in named]))
    embedding_types = (nn.Embedding, nn.EmbeddingBag)
    embedding_keys = {
        _identity(module.weight)
        for module in model.modules()
        if isinstance(module, embedding_types)
    }
    specs: list[TensorSpec] = []
    tensors: dict[str, Tensor] = {}
    frozen: dict[str, Tensor] = {}
    unused_prefixes = _replaced_by_peft(model)
    for name, (original_name, tensor) in zip(names, named, strict=True):
        is_buffer = not isinstance(tensor, nn.Parameter)
        if original_name.startswith(unused_prefixes):
            continue
        if not is_buffer and not tensor.requires_grad:
            frozen[name] = tensor
        elif prod(shape_of(tensor)) > 0:
            specs.append(_spec(name, tensor, _identity(tensor) in embedding_keys, is_buffer))
            tensors[name] = tensor
    return ModelDescription(tuple(specs), tensors, frozen)


def describe_tensors(tensors: Mapping[str, Tensor]) -> ModelDescription:
    """Describe tensors that don't come from a module. None counts as an embedding."""
    return ModelDescription(tuple(specs_of_tensors(tensors, ())), canonical_tensors(tensors), {})


def tensors_of(model: nn.Module) -> dict[str, Tensor]:
    """The model's merged tensors by canonical name, for `flat.gather` and `flat.scatter_`."""
    return dict(describe(model).tensors)


def canonical_tensors(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """These tensors by canonical name. Tied ones appear once, under their first name."""
    kept = [
        (name, tensor)
        for name, tensor in _without_tied_duplicates(tensors.items())
        if prod(shape_of(tensor))
    ]
    names = canonical_names([name for name, _ in kept])
    return {name: tensor for name, (_, tensor) in zip(names, kept, strict=True)}


def canonical_names(names: Sequence[str]) -> list[str]:
    """The canonical form of all names of a model, in order.

    `torch.compile`, DDP, FSDP and activation checkpointing add their own parts to tensor names.
    This removes them, and raises ValueError if two names then collide.

    Names alone don't tell DDP's `module.` from a child that is called `module`. So it is only
    removed if every name begins with it, because it then carries no information.
    """
    stripped = [
        ".".join(part for part in name.split(".") if part not in WRAPPER_PARTS) for name in names
    ]
    while stripped and all(name.startswith(DATA_PARALLEL_PREFIX) for name in stripped):
        stripped = [name.removeprefix(DATA_PARALLEL_PREFIX) for name in stripped]
    seen: dict[str, str] = {}
    for name, canonical in zip(names, stripped, strict=True):
        if canonical in seen:
            raise ValueError(
                f"{seen[canonical]} and {name} both become {canonical} once unwrapped: rename "
                "one of the modules"
            )
        seen[canonical] = name
    return stripped


def _without_tied_duplicates(named: Iterable[tuple[str, Tensor]]) -> list[tuple[str, Tensor]]:
    """Keep only the first name of each set of tied tensors."""
    first: dict[object, tuple[str, Tensor]] = {}
    for name, tensor in named:
        first.setdefault(_identity(tensor), (name, tensor))
    return list(first.values())


def specs_of_tensors(tensors: Mapping[str, Tensor], embeddings: Container[str]) -> list[TensorSpec]:
    """Describe tensors that don't come from a module. All of them are merged, and `embeddings`
    names the tensors that are embeddings.
    """
    embedding_keys = {_identity(tensor) for name, tensor in tensors.items() if name in embeddings}
    return [
        _spec(name, tensor, _identity(tensor) in embedding_keys, is_buffer=False)
        for name, tensor in canonical_tensors(tensors).items()
    ]


def _without_data_parallel(model: nn.Module, names: list[str]) -> list[str]:
    """Remove the `module.` of each DDP wrapper: `encoder.module.weight` becomes `encoder.weight`.

    This finds DDP around a part of the model, which `canonical_names` can't see in the names.
    """
    for path, wrapper in model.named_modules():
        if isinstance(wrapper, DistributedDataParallel):
            outside = f"{path}." if path else ""
            inside = f"{outside}module."
            names = [
                outside + name.removeprefix(inside) if name.startswith(inside) else name
                for name in names
            ]
    return names


def _floating_persistent_buffers(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    # torch has no public way to ask which buffers are persistent
    for prefix, module in model.named_modules():
        non_persistent = module._non_persistent_buffers_set  # noqa: SLF001
        if _is_frozen_and_quantized(module):
            continue
        for name, buffer in module.named_buffers(recurse=False):
            if name not in non_persistent and buffer.is_floating_point():
                yield f"{prefix}.{name}" if prefix else name, buffer


def _is_frozen_and_quantized(layer: nn.Module) -> bool:
    """Whether a layer is quantized and not trained. GPTQ and AWQ layers have the buffers `qweight`
    and `scales`; other quantized layers have an 8-bit weight.
    """
    own = dict([*layer.named_parameters(recurse=False), *layer.named_buffers(recurse=False)])
    if any(tensor.requires_grad for tensor in own.values()):
        return False
    weights = [tensor for name, tensor in own.items() if "weight" in name and tensor.ndim > 1]
    is_packed = any(is_quantized(weight) or not weight.is_floating_point() for weight in weights)
    return is_packed or "scales" in own


def _replaced_by_peft(model: nn.Module) -> tuple[str, ...]:
    """Name prefixes of the original modules that PEFT replaces with trainable copies
    (`modules_to_save`). The originals are unused, and a new head is initialised randomly, so they
    may differ between sites.
    """
    replaced = (
        path
        for path, module in model.named_modules()
        if {"original_module", "modules_to_save"} <= dict(module.named_children()).keys()
    )
    return tuple(f"{path}.original_module." for path in replaced)


def is_quantized(tensor: Tensor) -> bool:
    """Whether a tensor is quantized: it has 1-byte elements, or its class isn't from torch."""
    return tensor.element_size() == 1 or type(tensor).__module__.split(".")[0] != "torch"


def _identity(tensor: Tensor) -> object:
    """A key that only tied tensors share: they have the same memory, shape, strides and dtype. It
    is unique if there is no storage.
    """
    part = local_shard(tensor)
    # A tensor that only wraps others has no storage, and reports its offset as its address.
    if not part.numel() or part.data_ptr() <= part.storage_offset() * part.element_size():
        return id(tensor)
    return part.device, part.data_ptr(), tuple(tensor.shape), part.stride(), part.dtype


def _spec(name: str, tensor: Tensor, is_embedding: bool, is_buffer: bool) -> TensorSpec:
    if not torch.is_floating_point(tensor):
        raise ValueError(f"{name} is {tensor.dtype}: only floating-point tensors can be merged")
    kind: Kind = "embedding" if is_embedding else "matrix"
    if len(shape_of(tensor)) <= 1:
        kind = "vector"
    return TensorSpec(name, shape_of(tensor), kind, is_buffer)
