"""Scales an optimizer's learning rate and betas for the duration of each step.

When fine-tuning, sites multiply their learning rate by a factor that the syncer chooses
(`core/workload/learning_rate.py`). They also shorten Adam's momentum, so that it spans the same
share of the run as on one machine: with four sites and whole batches, a beta1 of 0.9 becomes
`0.9 ** 4 = 0.66`. When training a new model, sites only raise Adam's beta2. In both cases, an
optimizer that has lost its state warms up again.

**The ceiling.** A learning rate that is already high can't be multiplied: MiniLM stops learning at
1.7e-3. Adam changes every weight by about the learning rate, so a layer's output changes by the
learning rate times its width. The factor therefore never raises Adam's learning rate above 0.12 /
width. For MiniLM, which is 384 wide, that is 3.1e-4. With a factor of 2.8:

    set by the scheduler   5e-5     2e-4     1e-3
    used in the step       1.4e-4   3.1e-4   1e-3

The original values are restored after the step. So schedulers, loggers and the trainer's
checkpoints only ever see what the config says.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median
from typing import Any, Literal

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from atoll.core.plans import Plan
from atoll.core.scaling import (
    FINE_TUNE,
    NEW_GAME,
    NEW_MODEL,
    NO_LIMIT,
    REWARDS,
    UNCHECKED,
    Scaling,
    scaled_beta2,
    scaled_learning_rate,
)
from atoll.tensors.layout import Layout
from atoll.tensors.settings import Start

REWARM_STEPS = 20
"""Number of warm-up steps after a fresh start."""
CHECKED = re.compile(r"(Paged|Fused|DeepSpeedCPU)?(AdamW?|SGD)(\d+bit|Fp8)?")
"""Matches the optimizers that scaling is known to work for: plain Adam and SGD in torch,
bitsandbytes, torchao, apex and DeepSpeed.
"""
CEILING_TIMES_WIDTH = 0.12
"""The ceiling is this divided by the model's width. For comparison, roberta-base, which is 768
wide, learned at 1.7e-4, and collapsed for good at 3.4e-4.
"""
ADAPTER_RATE_RATIO = 10
"""A LoRA adapter tolerates about this many times the learning rate of the matrix that it adapts."""


def kind_of_training(
    start: Start, optimizers: Sequence[Optimizer], plan: Plan | None, is_reinforcement: bool = False
) -> str:
    """Classify this training for the syncer, which then chooses the merge rule and what to scale.

    `is_reinforcement` is what the run's settings say. It only matters for a site without a plan,
    because a plan's assignment already accounts for the settings.

        NEW_MODEL   random initial weights
        NEW_GAME    the same with several optimizers, as in a GAN
        REWARDS     a pretrained model whose learning rate must stay, as in reinforcement learning
        FINE_TUNE   a pretrained model, with one optimizer for which scaling is known to work
        UNCHECKED   a pretrained model with any other optimizers
    """
    names = list(map(_name_of, optimizers))
    if start == "new":
        has_muon = any("Muon" in name for name in names)  # Muon is paired with another optimizer
        return NEW_GAME if len(names) > 1 and not has_muon else NEW_MODEL
    scales_rate = plan.assignment.scales_rate if plan else not is_reinforcement
    if not scales_rate:
        return REWARDS
    if plan and not optimizers and plan.job.optimizer != "unknown":  # the loop scales it itself
        return FINE_TUNE
    others = [name for name in names if name != "Muon"]
    return FINE_TUNE if len(others) == 1 and CHECKED.fullmatch(others[0]) else UNCHECKED


def _name_of(optimizer: Optimizer) -> str:
    """An optimizer's class name. For DeepSpeed's, it is that of the optimizer inside."""
    return getattr(optimizer, "inner_name", type(optimizer).__name__)


def rate_ceiling(layout: Layout) -> float:
    """The highest learning rate to which the factor may raise Adam's, for a model with this
    layout.
    """
    widths = []
    for tensor in layout.tensors:
        if tensor.kind == "matrix" and tensor.numel:
            if tensor.stacked_columns:  # a stack of matrices, such as experts
                shorter, longer = sorted(tensor.shape[1:])
            else:
                shorter, longer = sorted((tensor.num_rows, tensor.row_numel))
            # A matrix's width is its shorter side. But a thin LoRA matrix of 8 x 4096 counts as
            # 410 wide, a tenth of the layer that it adapts.
            widths.append(max(shorter, longer / ADAPTER_RATE_RATIO))
    return CEILING_TIMES_WIDTH / median(widths) if widths else math.inf


def with_optimizers(plan: Plan, optimizers: Sequence[Optimizer], ceiling: float) -> Plan:
    """Return `plan` with the kind and the learning rate of these optimizers filled in. `ceiling` is
    added to its remarks, for display.
    """
    job = plan.job
    groups = [group for each in optimizers for group in each.param_groups]
    if optimizers:
        # Read the default, because the groups may be in warm-up. DeepSpeed's optimizer has none.
        rate = getattr(optimizers[-1], "defaults", {}).get("lr")
        rate = job.learning_rate or (rate if isinstance(rate, float) else 0.0)
        kind: Literal["adam", "sgd"] = "adam" if any(map(_has_ceiling, groups)) else "sgd"
        job = replace(job, optimizer=kind, learning_rate=rate)
    has_ceiling = job.optimizer == "adam" and ceiling < math.inf
    remarks = replace(plan.remarks, rate_ceiling=ceiling if has_ceiling else 0.0)
    return replace(plan, job=job, remarks=remarks)


def rate_of(optimizer: Optimizer) -> float:
    """The highest current learning rate among the optimizer's groups. Learning rates that are
    tensors are skipped, because reading them would wait for the GPU.
    """
    rates = [group.get("lr") for group in optimizer.param_groups]
    return max((rate for rate in rates if isinstance(rate, float)), default=0.0)


def has_state(optimizers: Sequence[Optimizer]) -> bool:
    """Whether an optimizer has taken a step. Some, such as Adagrad, have state before that."""
    states = [state for optimizer in optimizers for state in optimizer.state.values()]
    return any(not isinstance(state, dict) or float(state.get("step", 1)) > 0 for state in states)


def _has_ceiling(group: dict[str, Any]) -> bool:
    """Whether the ceiling applies to this parameter group. The step size of Adam and Muon depends
    only on the learning rate, while SGD's also depends on the size of the gradient.
    """
    return "betas" in group or "ns_steps" in group


def _scaled(rate: Any, factor: float, ceiling: float) -> Any:
    if isinstance(rate, torch.Tensor):  # comparing it would wait for the GPU
        return torch.minimum(rate * factor, rate.clamp(min=ceiling))
    return scaled_learning_rate(rate, factor, ceiling)


class ScaledSteps:
    """Hooks that apply the run's current `scaling()` to each step of one optimizer."""

    def __init__(
        self, optimizer: Optimizer, scaling: Callable[[], Scaling], ceiling: float = math.inf
    ):
        self._optimizer, self._scaling, self._ceiling = optimizer, scaling, ceiling
        self._original_settings: list[tuple[dict[str, Any], str, Any]] = []
        """The parameter group, key and original value of each setting to restore after the step."""
        self._warm_steps = REWARM_STEPS
        """The number of the next step in the warm-up. It stays at `REWARM_STEPS` afterwards."""
        self._is_checked = bool(CHECKED.fullmatch(_name_of(optimizer)))

    def hook(self) -> list[RemovableHandle]:
        """Register the hooks, and return their handles."""
        return [
            self._optimizer.register_step_pre_hook(self._before_step),
            self._optimizer.register_step_post_hook(self._after_step),
        ]

    def warm_up(self) -> None:
        """Use lower learning rates for the next `REWARM_STEPS` steps."""
        self._warm_steps = 1

    # Otherwise a compiled `optimizer.step` would compile Atoll too.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(
        self, _: Optimizer, args: tuple[Any, ...], options: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Scale the settings now or, if the step has a closure, only once that has run. The closure
        is the script's code, which must see the original learning rate.
        """
        # The first argument is the optimizer itself.
        closure = args[1] if len(args) == 2 else options.get("closure")
        if not callable(closure):
            self._scale()
            return args, options

        def closure_then_scale() -> Any:
            self._restore()
            loss = closure()  # Lightning's whole training step, which may log the learning rate
            self._scale()
            return loss

        if len(args) == 2:
            return (args[0], closure_then_scale), options
        return args, options | {"closure": closure_then_scale}

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_step(self, *_: object) -> None:
        self._restore()
        self._warm_steps = min(REWARM_STEPS, self._warm_steps + 1)

    def _scale(self) -> None:
        """Change the settings of every parameter group, until `_restore`."""
        self._restore()  # in case the last step raised
        factor, beta1_power, limit, beta2_power = self._scaling()
        # `multiplier` lowers the learning rate: for the warm-up, and to stay below the run's limit.
        multiplier = self._warm_steps / REWARM_STEPS
        if limit < NO_LIMIT and rate_of(self._optimizer) > limit:
            multiplier *= limit / rate_of(self._optimizer)
        if factor == beta1_power == beta2_power == multiplier == 1:
            return  # nothing to change
        for group in self._optimizer.param_groups:
            if group.get("lr") is not None:
                ceiling = self._ceiling if _has_ceiling(group) else math.inf
                self._change(group, "lr", _scaled(group["lr"], factor, ceiling) * multiplier)
            if "betas" in group and beta1_power > 1:
                beta1, *others = group["betas"]
                self._change(group, "betas", (beta1**beta1_power, *others))
            if "betas" in group and beta2_power < 1 and self._is_checked:
                beta1, beta2 = group["betas"]
                self._change(group, "betas", (beta1, scaled_beta2(beta2, beta2_power)))

    def _change(self, group: dict[str, Any], key: str, value: Any) -> None:
        self._original_settings.append((group, key, group[key]))
        group[key] = value

    def _restore(self) -> None:
        while self._original_settings:
            group, key, value = self._original_settings.pop()
            group[key] = value
