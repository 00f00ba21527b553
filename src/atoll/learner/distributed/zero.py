"""Support for DeepSpeed's ZeRO, whose optimizer trains an fp32 copy of the weights.

That copy overwrites the model at every step, so Atoll has to read and write the copy instead of the
model. Each process has a range of each flattened parameter. After installing a merged version in
the copy, Atoll updates the model from it:

    stages 1 and 2    every process has the whole model, so each broadcasts its range
    stage 3           the model is partitioned in the same way, and gathered when it is used

DeepSpeed's public functions for this gather or copy whole tensors, so this file uses some of its
internal attributes. `tests/learner/distributed/test_zero.py` checks them against the real package.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from atoll.learner.distributed.devices import HOST
from atoll.learner.distributed.division import Box, Boxes
from atoll.learner.distributed.ranks import explain_lost_connection
from atoll.learner.distributed.weights import Weights
from atoll.learner.errors import JoinError
from atoll.learner.patching import wrap
from atoll.tensors.describe import place_of, shape_of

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
    one_batch = engine.train_batch_size() // engine.gradient_accumulation_steps()
    engine.set_train_batch_size(one_batch * accumulation)


def engine_of(parameters: Iterable[Tensor]) -> Any:
    """The DeepSpeed engine whose optimizer has its own copy of these parameters, or None. Raises
    JoinError if Atoll can't merge that copy.
    """
    kind = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", None)
    if kind is None:
        return None
    # We may be given the engine, the model inside it or bare tensors, with or without an optimizer.
    # These needn't refer to their engine, but every engine refers to its class, so search from
    # there. `gc.get_objects()` would crash any other thread that is building a tuple.
    places = set(map(place_of, parameters))
    referrers = gc.get_referrers(*_with_subclasses(kind))
    for engine in [referrer for referrer in referrers if issubclass(type(referrer), kind)]:
        if not places.isdisjoint(map(place_of, engine.parameters())):
            why = _why_unsupported(engine)
            if why:
                raise JoinError(f"this DeepSpeed setup can't join a run: {why}")
            return engine if _flat_copies(engine.optimizer) else None
    return None


def _with_subclasses(kind: type) -> list[type]:
    kinds = [kind]
    for known in kinds:  # the list grows during the loop
        kinds += known.__subclasses__()
    return kinds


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
    if not _flat_copies(optimizer) and getattr(optimizer, "optimizer", None) is not None:
        return 'its fp32 weights can\'t be reached. Set "zero_optimization": {"stage": 1}'
    return ""


def _flat_copies(optimizer: Any) -> list[Tensor]:
    found = (list(getattr(optimizer, name)) for name in FLAT_COPIES if hasattr(optimizer, name))
    return next(found, [])


class ZeroWeights(Weights):
    """Maps each parameter to this process's range of the fp32 copy. Buffers come from the model."""

    def __init__(self, tensors: Mapping[str, Tensor], engine: Any):
        super().__init__(tensors, engine.module)
        self._optimizer, self._is_stage_3 = engine.optimizer, engine.zero_optimization_stage() == 3
        self._trained: dict[str, Any] = {
            name: tensor for name, tensor in tensors.items() if isinstance(tensor, nn.Parameter)
        }
        for name, tensor in self._trained.items():
            if not hasattr(tensor, "_z3_optimizer" if self._is_stage_3 else "_hp_mapping"):
                raise ValueError(f"DeepSpeed's optimizer doesn't train {name}: freeze it")

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._trained:
            return super().__getitem__(name)
        parameter = self._trained[name]
        if self._is_stage_3:
            optimizer = self._optimizer
            group, start, _ = optimizer.grad_position[optimizer.get_param_id(parameter)]
            flat: Tensor = _flat_copies(optimizer)[group]
            return flat.detach().narrow(0, start, self.box(name).numel)
        mapping = parameter._hp_mapping  # noqa: SLF001
        if mapping is None:  # other processes have all of this parameter
            return _flat_copies(self._optimizer)[0].detach()[:0]
        found: Tensor = mapping.hp_fragment.detach()
        return found

    def box(self, name: str) -> Box:
        """Which range of the flattened tensor this process has."""
        if name not in self._trained:
            return super().box(name)
        parameter = self._trained[name]
        whole = torch.Size(shape_of(parameter)).numel()
        mapping = getattr(parameter, "_hp_mapping", None)
        if self._is_stage_3:  # the last ranges are padded
            numel = parameter.ds_tensor.ds_numel
            start = min(whole, numel * dist.get_rank(parameter.ds_process_group))
        elif mapping is not None:
            start, numel = mapping.lp_fragment_address.start, mapping.lp_fragment_address.numel
        else:
            start, numel = 0, 0
        return Box((whole,), (start,), (min(numel, whole - start),))

    def changed(self, names: Sequence[str], boxes: Sequence[Boxes]) -> None:
        """Copy these tensors from the fp32 copy into the model. All processes call this
        together.
        """
        trained = {name: self._trained[name] for name in names if name in self._trained}
        with explain_lost_connection():
            if self._is_stage_3:
                self._update_partitions(trained)
            else:
                for name, parameter in trained.items():
                    self._update_whole(name, parameter.detach().view(-1), boxes)

    def _update_whole(self, name: str, flat: Tensor, boxes: Sequence[Boxes]) -> None:
        for rank, of_rank in enumerate(boxes):
            box = of_rank[name]
            if box.numel:
                values = flat.narrow(0, box.start[0], box.numel)
                if rank == dist.get_rank():
                    values.copy_(self[name])
                dist.broadcast(values, rank)

    def _update_partitions(self, trained: Mapping[str, Any]) -> None:
        """For stage 3: update the model's partitions, as DeepSpeed does at the end of its step."""
        optimizer = self._optimizer
        optimizer.empty_partition_cache()
        for name, parameter in trained.items():
            values = self[name]
            parameter.ds_tensor.detach()[: len(values)].copy_(values)
        small = optimizer.persistent_parameters  # these always stay gathered
        if small:
            small[0].all_gather(small)
        optimizer.invalidate_secondary_tensor()


class ZeroSteps(Optimizer):
    """Presents an engine's optimizer as a torch `Optimizer`, so that step hooks run once per step.

    Hooks on the torch optimizer inside the engine wouldn't do: it steps once for each parameter
    group, and before the model is updated.
    """

    def __init__(self, engine: Any):
        zero, flats = engine.optimizer, _flat_copies(engine.optimizer)
        super().__init__([torch.empty(0, device=HOST)], zero.optimizer.defaults)
        self._zero, self._step, self.state = zero, zero.step, zero.optimizer.state
        self.inner_name = type(zero.optimizer).__name__
        # Stage 3 fills its groups only during a step.
        rest = [] if any(group["params"] for group in zero.optimizer.param_groups) else flats
        self.param_groups = [*zero.optimizer.param_groups, {"params": rest}]
        wrap(zero, "step", lambda _, *args, **options: self.step(*args, **options))
        zero.step.zero_steps = self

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
        return self._step(*args, **options)
