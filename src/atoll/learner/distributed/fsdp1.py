"""Support for FSDP1 (`FullyShardedDataParallel`), which hides a model's parameters.

Each FSDP module, or *unit*, concatenates its parameters into one flat parameter, and every process
trains an equal part of that. So a process has a range of each flattened parameter, which may be
empty. The model itself shows flat shards, or no parameters at all, and its `state_dict` needs all
processes.

`Fsdp1Model` therefore makes a copy of the module tree as it was before FSDP wrapped it, with
*placeholders* for the parameters. They have the whole shapes, but no memory. The rest of Atoll
takes the names, the shapes and the export's config from that copy.

FSDP has no public way to reach the trained memory, so this file uses its internal attributes.
`tests/learner/distributed/test_split_sites.py` checks them against the installed torch.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from atoll.learner.distributed.devices import HOST
from atoll.learner.distributed.module_pieces import FlatRange
from atoll.learner.patching import instances_of

# ruff: noqa: SLF001


def uses_fsdp1(model: nn.Module) -> bool:
    """Whether FSDP1 has flattened any of the model's parameters."""
    return any(getattr(parameter, "_fsdp_flattened", False) for parameter in model.parameters())


class Fsdp1Model:
    """A model that FSDP1 shards. `model` may be the outermost wrapper, or the module inside it.
    Raises ValueError if FSDP1 is combined with tensor parallelism.
    """

    def __init__(self, model: nn.Module):
        self._wrapper_class = sys.modules["torch.distributed.fsdp"].FullyShardedDataParallel
        self._units = self._find_units(model)
        self.ranges: dict[int, FlatRange] = {}
        """This process's range of each parameter, by the `id` of its placeholder."""
        self._placeholders = defaultdict[nn.Module, dict[str, nn.Parameter]](dict)
        """The placeholders of each module, by attribute name."""
        for unit in self._units:
            self._add_placeholders(unit._handle)
        self.unwrapped = self._copy_of(model)
        """The module tree without FSDP's wrappers. It shares its buffers with the real model."""

    def _find_units(self, model: nn.Module) -> list[Any]:
        """The units that have parameters, in the same order in every process."""
        from torch.distributed.fsdp._runtime_utils import _lazy_init

        # The module inside a wrapper doesn't refer to that wrapper, so search for it.
        wrappers = {each._fsdp_wrapped_module: each for each in instances_of(self._wrapper_class)}
        found = (wrappers[module] for module in model.modules() if module in wrappers)
        units = list(found)  # the outer ones come first
        for unit in units:
            _lazy_init(unit, unit)  # otherwise the shards only exist after the first forward pass
        return [unit for unit in units if unit._handle is not None]

    def _add_placeholders(self, handle: Any) -> None:
        flat = handle.flat_param
        if any(flat._param_extensions):
            raise ValueError("FSDP1 with tensor parallelism isn't supported: use FSDP2")
        for index, (attribute, module, _) in enumerate(flat._param_infos):
            # Only with `use_orig_params` can some of a unit's parameters be frozen.
            is_trained = (flat._params[index] if flat._params else flat).requires_grad
            # bitsandbytes stores 4-bit weights as floats, so that FSDP can shard them.
            is_quantized = attribute == "weight" and hasattr(module, "quant_state")
            value = torch.empty((), dtype=torch.uint8 if is_quantized else flat.dtype, device=HOST)
            placeholder = nn.Parameter(value.expand(flat._shapes[index]), is_trained)
            start = flat._shard_param_infos[index].intra_param_start_idx or 0
            own = self.ranges[id(placeholder)] = FlatRange(start, partial(_shard_of, flat, index))
            vars(placeholder)["gather_whole"] = partial(_gather, handle, own, placeholder.shape)
            self._placeholders[module][attribute] = placeholder
        for tied in flat._shared_param_infos:
            first = self._placeholders[tied.prim_module][tied.prim_param_name]
            self._placeholders[tied.module][tied.param_name] = first

    def _copy_of(self, module: nn.Module) -> nn.Module:
        """A shallow copy of a module and its children, with placeholders and without wrappers."""
        if isinstance(module, self._wrapper_class):
            return self._copy_of(module._fsdp_wrapped_module)
        placeholders = self._placeholders[module]
        copy = object.__new__(type(module))
        # Without `use_orig_params`, FSDP leaves plain tensors in place of the parameters.
        vars(copy).update({key: it for key, it in vars(module).items() if key not in placeholders})
        parameters = {key: it for key, it in module._parameters.items() if key != "_flat_param"}
        vars(copy)["_parameters"] = parameters | placeholders
        vars(copy)["_modules"] = {
            key: None if child is None else self._copy_of(child)
            for key, child in module._modules.items()
        }
        return copy

    def reshard(self) -> None:
        """Drop the gathered parameters, which FSDP keeps after an evaluation."""
        from torch.distributed.fsdp._runtime_utils import _reshard

        for unit in self._units:
            if unit._handle.uses_sharded_strategy and not unit._handle.needs_unshard():
                _reshard(unit, unit._handle, free_unsharded_flat_param=True)


def _shard_of(flat: Any, index: int) -> Tensor:
    """This process's range of a unit's parameter with this index."""
    info = flat._shard_param_infos[index]
    shard: Tensor = flat._local_shard.detach()
    return shard.narrow(0, info.offset_in_shard or 0, info.numel_in_shard or 0)


def _gather(handle: Any, own: FlatRange, shape: torch.Size) -> Tensor:
    """The whole parameter. All processes that shard it have to call this together."""
    values = own.values()
    whole = torch.zeros(shape.numel(), dtype=values.dtype, device=handle.device)
    whole[own.start : own.start + len(values)].copy_(values)
    if handle.uses_sharded_strategy:
        # Each byte comes from one process. Adding the values instead would turn -0 into 0.
        dist.all_reduce(whole.view(torch.uint8), group=handle.process_group)
    return whole.view(shape)
