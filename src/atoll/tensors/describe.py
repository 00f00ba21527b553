"""Describes a torch model for its `Layout`: which tensors are merged, with names and shapes.

Two learners with the same model get the same description, whatever wrappers, dtypes or devices they
use. The model isn't changed.

* Tied tensors are merged once, under their first name. A head that is tied to the embedding counts
  as the embedding.
* Frozen parameters (`requires_grad=False`) aren't merged, but their digests are compared. For
  quantized ones only the names are compared, because their values depend on the library.
* Persistent floating-point buffers are averaged, without the outer optimizer. All other buffers
  stay local, and so do the scales of frozen quantized layers, which never change.
"""

from __future__ import annotations

import hashlib
import random
import sys
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from atoll.tensors.frozen import SAMPLE_SIZE, FrozenDigest
from atoll.tensors.pieces import QUANTIZED, Kind, TensorSpec
from atoll.tensors.raw_bytes import byte_view
from atoll.threads import thread_pool

WRAPPER_PARTS = ("_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module")
DATA_PARALLEL_PREFIX = "module."
DIGEST_SLICE_NUMEL = 1 << 20
DIGEST_THREADS = 8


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
    tables = (nn.Embedding, nn.EmbeddingBag)
    embeddings = {
        _identity(module.weight) for module in model.modules() if isinstance(module, tables)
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
            specs.append(_spec(name, tensor, _identity(tensor) in embeddings, is_buffer))
            tensors[name] = tensor
    return ModelDescription(tuple(specs), tensors, frozen)


def tensors_of(model: nn.Module) -> dict[str, Tensor]:
    """The model's merged tensors by canonical name, for `gather` and `scatter_`."""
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

    A leading `module.` (DDP) is removed only if every name has it. In that case it is either a
    wrapper or the model's only child, so it carries no information.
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
    tables = {_identity(tensor) for name, tensor in tensors.items() if name in embeddings}
    return [
        _spec(name, tensor, _identity(tensor) in tables, is_buffer=False)
        for name, tensor in canonical_tensors(tensors).items()
    ]


def digest(name: str, tensor: Tensor, is_wanted: bool = True) -> str:
    """A frozen tensor's digest (`frozen.py`). The same values have the same digest in every dtype.

    A base model may have 70 billion frozen values, so several threads hash slices of the tensor. If
    it is sharded, all processes have to call this. With `is_wanted=False`, a process only helps to
    gather the tensor, and gets an empty digest.
    """
    if tensor.is_meta:
        raise ValueError(f"{name} is frozen and has no values yet: load the model first")
    if is_quantized(tensor):
        return QUANTIZED
    hasher = hashlib.sha256(repr(shape_of(tensor)).encode())
    with _gathered(tensor) as whole:
        if not is_wanted:
            return ""
        values = whole.detach().cpu().reshape(-1)
        slices = torch.split(values, DIGEST_SLICE_NUMEL)
        with thread_pool("digest", DIGEST_THREADS) as threads:
            hasher.update(b"".join(threads.map(_digest_of_slice, slices)))
        if not (values.is_floating_point() and len(values)):
            return hasher.hexdigest()
        # Only `random()` gives the same numbers in every version of Python.
        generator = random.Random(repr(shape_of(tensor)))
        positions = [int(generator.random() * len(values)) for _ in range(SAMPLE_SIZE - 1)]
        sample = values[[*positions, -1]].tolist()  # added tokens are an embedding's last rows
        return FrozenDigest(hasher.hexdigest(), _precision_of(slices), tuple(sample)).text()


def _precision_of(slices: Sequence[Tensor]) -> str:
    """Which 16-bit dtypes hold all values exactly. See `FrozenDigest.precision`."""

    def fits(values: Tensor, dtype: torch.dtype) -> bool:
        return values.dtype == dtype or torch.equal(values.to(dtype).float(), values.float())

    halves = {"bf16": torch.bfloat16, "fp16": torch.float16}
    exact = [name for name, dtype in halves.items() if all(fits(part, dtype) for part in slices)]
    return "+".join(exact) or "fp32"


@contextmanager
def _gathered(tensor: Tensor) -> Iterator[Tensor]:
    """Provide the whole tensor, gathering it if it is a DTensor or sharded by DeepSpeed's
    ZeRO-3.
    """
    if hasattr(tensor, "ds_shape"):
        with sys.modules["deepspeed"].zero.GatheredParameters(tensor):
            yield tensor
    else:
        yield tensor.full_tensor() if is_sharded(tensor) else tensor  # type: ignore[attr-defined]


def _digest_of_slice(values: Tensor) -> bytes:
    """Floating-point values are hashed as bf16 if that loses nothing, and otherwise as fp32."""
    if values.is_floating_point() and values.dtype != torch.bfloat16:
        halved = values.bfloat16()
        values = values.float()
        if torch.equal(halved.float(), values):
            values = halved
    return hashlib.sha256(byte_view(values.contiguous())).digest()


def _without_data_parallel(model: nn.Module, names: list[str]) -> list[str]:
    """Remove the `module` that DDP adds. Any other `module` may be the model's own, and stays."""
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
        local = module._non_persistent_buffers_set  # noqa: SLF001
        if _is_frozen_and_quantized(module):
            continue
        for name, buffer in module.named_buffers(recurse=False):
            if name not in local and buffer.is_floating_point():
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


def local_shard(tensor: Tensor) -> Tensor:
    """The part of a tensor that this process has."""
    if is_sharded(tensor):
        with torch.no_grad():
            part: Tensor = tensor.to_local()  # type: ignore[attr-defined]
            return part
    return tensor


def shape_of(tensor: Tensor) -> tuple[int, ...]:
    """The shape of the whole tensor. DeepSpeed's ZeRO-3 leaves an empty one in its place."""
    return tuple(getattr(tensor, "ds_shape", tensor.shape))


def num_values(tensors: Mapping[str, Tensor]) -> int:
    """The total number of values in these tensors, counting sharded tensors in full."""
    return sum(prod(shape_of(tensor)) for tensor in tensors.values())


def place_of(tensor: Tensor) -> int:
    """A key for a tensor's memory, which tied tensors share: its address, or its id if it is
    empty.
    """
    address = local_shard(tensor).data_ptr() if tensor.numel() else 0
    return address or id(tensor)


def is_sharded(tensor: Tensor) -> bool:
    """Whether a tensor is a DTensor."""
    return hasattr(tensor, "full_tensor")


def is_quantized(tensor: Tensor) -> bool:
    """Whether a tensor is quantized: it has 1-byte elements, or its class isn't from torch."""
    return tensor.element_size() == 1 or type(tensor).__module__.split(".")[0] != "torch"


def _identity(tensor: Tensor) -> object:
    """A key shared by tensors with the same memory and shape; unique if there is no storage."""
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
