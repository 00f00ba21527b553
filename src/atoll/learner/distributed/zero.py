"""Support for DeepSpeed's ZeRO, whose optimizer trains an fp32 copy of the weights.

That copy overwrites the model at every step, so Atoll has to read and write the copy instead of the
model. Each process has a range of each flattened parameter. After installing a merged version in
the copy, Atoll updates the model from it:

    stages 1 and 2    every process has the whole model, so each broadcasts its range
    stage 3           the model is partitioned in the same way, and gathered when it is used

In DeepSpeed's names, *hp* (high precision) is the fp32 copy, *lp* (low precision) is the model's
own parameter, and a *fragment* is one process's range of a parameter
(not one of Atoll's fragments).

`engine_of` finds DeepSpeed's engine. `ZeroCopy` then locates the parameters in the fp32 copy, and
`ZeroSteps` stands in for the optimizer.

DeepSpeed's public functions for this gather or copy whole tensors, so this file uses some of its
internal attributes. `tests/learner/distributed/test_zero.py` checks them against the real package.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from atoll.learner.distributed.devices import HOST
from atoll.learner.distributed.module_pieces import FlatRange, FlatRanges
from atoll.learner.distributed.ranks import Alone, Ranks, explain_lost_connection
from atoll.learner.errors import JoinError
from atoll.learner.patching import instances_of, wrap
from atoll.tensors.shards import place_of, shape_of

FLAT_COPIES = (
    "fp32_partitioned_groups_flat",
    "single_partition_of_fp32_groups",
    "fp32_groups_flat_partition",
)
"""The attribute with the fp32 copies: for stage 3, for stages 1 and 2, and for bf16 without
ZeRO.
"""


def set_accumulation(engine: Any, accumulation: int) -> None:
    """Change an engine's gradient accumulation. The engine has its own value, from its config."""
    samples_per_micro_step = engine.train_batch_size() // engine.gradient_accumulation_steps()
    engine.set_train_batch_size(samples_per_micro_step * accumulation)


def engine_of(parameters: Iterable[Tensor]) -> Any:
    """The DeepSpeed engine whose optimizer has its own copy of these parameters, or None. Raises
    JoinError if Atoll can't merge that copy.
    """
    # Don't import DeepSpeed: if the script hasn't, there is no engine.
    engine_class = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", None)
    if engine_class is None:
        return None
    # We may be given the engine, the model inside it or bare tensors, with or without an optimizer.
    # These needn't refer to their engine, so search all engines.
    addresses = set(map(place_of, parameters))
    for engine in instances_of(engine_class):
        if not addresses.isdisjoint(map(place_of, engine.parameters())):
            why = _why_unsupported(engine)
            if why:
                raise JoinError(f"this DeepSpeed setup can't join a run: {why}")
            return engine if _flat_copies(engine.optimizer) else None
    return None


def _why_unsupported(engine: Any) -> str:
    """Why Atoll can't merge this engine's weights; empty if it can."""
    optimizer = engine.optimizer
    if engine.pipeline_parallelism:
        return "pipeline parallelism isn't supported. Use ZeRO stage 3 instead of a PipelineModule"
    if engine.has_moe_layers or engine.mp_world_size > 1:
        return "its processes hold different experts or columns. Use ZeRO alone, or FSDP2"
    on_nvme = ("swap_optimizer", "params_in_nvme_and_cpu")
    if any(getattr(optimizer, name, False) for name in on_nvme):
        return 'it swaps weights out to a disk. Offload with "device": "cpu" instead of "nvme"'
    if getattr(optimizer, "zenflow", False):
        return "ZenFlow updates the weights in the background. Remove it from the config"
    is_wrapper = getattr(optimizer, "optimizer", None) is not None  # as for fp16 without ZeRO
    if is_wrapper and not _flat_copies(optimizer):
        return 'its fp32 weights can\'t be reached. Set "zero_optimization": {"stage": 1}'
    return ""


def _flat_copies(optimizer: Any) -> list[Tensor]:
    """This process's fp32 copy, as one flat tensor for each group; empty if there is no copy."""
    found = (list(getattr(optimizer, name)) for name in FLAT_COPIES if hasattr(optimizer, name))
    return next(found, [])


class ZeroCopy:
    """Locates this process's range of each parameter in the fp32 copy, and updates the model from
    it. `tensors` are the merged tensors by name. All processes create this object together.
    """

    def __init__(self, tensors: Mapping[str, Tensor], engine: Any, ranks: Ranks | Alone):
        self._optimizer = engine.optimizer
        self._is_stage_3 = engine.zero_optimization_stage() == 3
        self._trained: dict[str, Any] = {
            name: tensor for name, tensor in tensors.items() if isinstance(tensor, nn.Parameter)
        }
        self._bounds = {name: self._bounds_of(each) for name, each in self._trained.items()}
        """Where this process's range of each flattened parameter begins, and its length."""
        self._bounds_by_rank = [] if self._is_stage_3 else ranks.exchange(self._bounds)
        # DeepSpeed sets this attribute on every parameter that its optimizer trains.
        link_to_copy = "_z3_optimizer" if self._is_stage_3 else "_hp_mapping"
        for name, tensor in self._trained.items():
            if not hasattr(tensor, link_to_copy):
                raise ValueError(f"DeepSpeed's optimizer doesn't train {name}: freeze it")

    def ranges(self) -> FlatRanges:
        """This process's range of each parameter."""
        return {
            id(self._trained[name]): FlatRange(start, partial(self._values, name))
            for name, (start, _) in self._bounds.items()
        }

    def _bounds_of(self, parameter: Any) -> tuple[int, int]:
        total_numel = torch.Size(shape_of(parameter)).numel()
        mapping = getattr(parameter, "_hp_mapping", None)
        if self._is_stage_3:
            # Equal ranges by rank, padded beyond the tensor's end: 10 values in 4 processes have
            # `ds_numel` 3, and the real lengths 3, 3, 3 and 1.
            numel = parameter.ds_tensor.ds_numel
            start = min(total_numel, numel * dist.get_rank(parameter.ds_process_group))
        elif mapping is not None:
            start, numel = mapping.lp_fragment_address.start, mapping.lp_fragment_address.numel
        else:
            start, numel = 0, 0  # other processes have all of this parameter
        return start, min(numel, total_numel - start)

    def _values(self, name: str) -> Tensor:
        """A view of this process's range of a parameter. Writing to it changes the fp32 copy."""
        parameter, optimizer = self._trained[name], self._optimizer
        if self._is_stage_3:
            # Despite its name, this also locates the parameter in the flat fp32 copy.
            group, start, _ = optimizer.grad_position[optimizer.get_param_id(parameter)]
            flat: Tensor = _flat_copies(optimizer)[group]
            return flat.detach().narrow(0, start, self._bounds[name][1])
        mapping = parameter._hp_mapping  # noqa: SLF001
        if mapping is None:  # other processes have all of this parameter, so our range is empty
            return _flat_copies(optimizer)[0].detach()[:0]
        fp32_range: Tensor = mapping.hp_fragment.detach()
        return fp32_range

    def update_model(self, names: Sequence[str]) -> None:
        """Copy these tensors from the fp32 copy into the model. This runs collectives, so all
        processes have to call it together.
        """
        trained = {name: self._trained[name] for name in names if name in self._trained}
        with explain_lost_connection():
            if self._is_stage_3:
                self._update_partitions(trained)
            else:
                for name, parameter in trained.items():
                    self._update_whole(name, parameter.detach().view(-1))

    def _update_whole(self, name: str, flat: Tensor) -> None:
        """For stages 1 and 2: each process writes its range into `flat`, and broadcasts it."""
        for rank, bounds in enumerate(self._bounds_by_rank):
            values = flat.narrow(0, *bounds[name])
            if len(values):
                if rank == dist.get_rank():
                    values.copy_(self._values(name))
                dist.broadcast(values, rank)

    def _update_partitions(self, trained: Mapping[str, Any]) -> None:
        """For stage 3: update the model's partitions, as DeepSpeed does at the end of its step."""
        optimizer = self._optimizer
        optimizer.empty_partition_cache()  # drop the gathered parameters, which are out of date
        for name, parameter in trained.items():
            values = self._values(name)
            parameter.ds_tensor.detach()[: len(values)].copy_(values)
        # Small parameters always stay gathered, so gather them again. One call does the whole list.
        persistent = optimizer.persistent_parameters
        if persistent:
            persistent[0].all_gather(persistent)
        optimizer.invalidate_secondary_tensor()  # ZeRO++ keeps a second copy on each machine


class ZeroSteps(Optimizer):
    """Presents an engine's optimizer as a torch `Optimizer`, so that step hooks run once per step.

    Atoll needs torch's step hooks, which ZeRO's optimizer doesn't have. Hooks on the torch
    optimizer inside ZeRO's wouldn't do: that steps once for each parameter group, and before the
    model is updated. So the constructor redirects ZeRO's `step` through this object:

        engine.step()
          engine.optimizer.step()    patched to call:
            ZeroSteps.step()         torch runs the step hooks around this
              `_original_step()`     ZeRO's real step

    Use `of`, so that an engine is only patched once.
    """

    def __init__(self, engine: Any):
        zero = engine.optimizer
        inner = zero.optimizer  # such as torch's AdamW
        # This sets up the hooks. It refuses an empty list, so pass a dummy, which is dropped below.
        super().__init__([torch.empty(0, device=HOST)], inner.defaults)
        self._zero = zero
        self._original_step = zero.step
        self.inner_name = type(inner).__name__
        """The class of the real optimizer, which decides how its settings may be scaled."""
        # Share the inner optimizer's state and groups, so that a hook which scales the learning
        # rate here changes the real one.
        self.state = inner.state
        # Stage 3 fills its groups only during a step, so list its tensors in an extra group.
        has_tensors = any(group["params"] for group in inner.param_groups)
        extra_group = {"params": [] if has_tensors else _flat_copies(zero)}
        self.param_groups = [*inner.param_groups, extra_group]
        wrap(zero, "step", lambda _original, *args, **options: self.step(*args, **options))
        zero.step.zero_steps = self  # where `of` finds this object again

    @classmethod
    def of(cls, engine: Any) -> ZeroSteps:
        """The engine's `ZeroSteps`, which is created on first use."""
        return getattr(engine.optimizer.step, "zero_steps", None) or cls(engine)

    @property
    def step_was_skipped(self) -> bool:
        """Whether the gradients of the last step overflowed."""
        return bool(getattr(self._zero, "overflow", False))

    def step(self, *args: Any, **options: Any) -> Any:
        """Run DeepSpeed's optimizer step."""
        return self._original_step(*args, **options)
