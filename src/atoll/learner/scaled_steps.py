"""Scales an optimizer's learning rate and betas for the duration of each step.

When fine-tuning, sites multiply their learning rate by a factor that the syncer chooses
(`core/workload/learning_rate.py`). They also shorten Adam's momentum, so that it spans the same
share of the run as on one machine: with four sites and whole batches, a beta1 of 0.9 becomes
`0.9 ** 4 = 0.66`. When training a new model, sites only raise Adam's beta2. In both cases, an
optimizer that has lost its state warms up again. For a new model, it also gets a larger `eps`
(`fading_eps.py`).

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
from collections.abc import Callable
from statistics import median
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from atoll.core.scaling import (
    NO_LIMIT,
    Scaling,
    scaled_beta2,
    scaled_learning_rate,
)
from atoll.learner.fading_eps import Exchange, FadingEps
from atoll.learner.optimizer_facts import (
    adam_groups,
    has_state,
    is_adam_like,
    is_known_to_scale,
    rate_of,
)
from atoll.tensors.layout import Layout

REWARM_STEPS = 20
"""Number of warm-up steps after a fresh start."""
CEILING_TIMES_WIDTH = 0.12
"""The ceiling is this divided by the model's width. For comparison, roberta-base, which is 768
wide, learned at 1.7e-4, and collapsed for good at 3.4e-4.
"""
ADAPTER_RATE_RATIO = 10
"""A LoRA adapter tolerates about this many times the learning rate of the matrix that it adapts."""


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


def _scaled_rate(rate: Any, factor: float, ceiling: float) -> Any:
    """Multiply a learning rate by `factor`, but don't raise it above `ceiling`."""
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
        self._warm_up_step = REWARM_STEPS
        """The number of the next step in the warm-up. It stays at `REWARM_STEPS` afterwards."""
        self._may_scale_beta2 = is_known_to_scale(optimizer)
        self._eps: FadingEps | None = None
        """None unless the optimizer is an Adam that has lost its state."""

    def hook(self) -> list[RemovableHandle]:
        """Register the hooks, and return their handles."""
        return [
            self._optimizer.register_step_pre_hook(self._before_step),
            self._optimizer.register_step_post_hook(self._after_step),
            self._optimizer.register_load_state_dict_post_hook(self._after_loading),
        ]

    def warm_up(self, exchange: Exchange | None = lambda own: [own]) -> None:
        """Go easy on an optimizer that starts without state in a run that is under way.

        It gets lower learning rates for the next `REWARM_STEPS` steps. `exchange` gathers a value
        from each of the site's processes. If it is None, Adam's `eps` isn't raised.
        """
        self._warm_up_step = 1
        if exchange is not None and adam_groups(self._optimizer):
            self._eps = FadingEps(self._optimizer, exchange)

    def _after_loading(self, optimizer: Optimizer) -> None:
        """A script may restore its checkpoint after it has joined."""
        if has_state([optimizer]):
            self._warm_up_step, self._eps = REWARM_STEPS, None

    # Otherwise a compiled `optimizer.step` would compile Atoll too.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(
        self, _: Optimizer, args: tuple[Any, ...], options: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Scale the settings now or, if the step has a closure, only once that has run. The closure
        is the script's code, which must see the original learning rate.
        """
        is_positional = len(args) == 2  # the first argument is the optimizer itself
        closure = args[1] if is_positional else options.get("closure")
        if not callable(closure):
            self._scale()
            return args, options

        def closure_then_scale() -> Any:
            self._restore()  # an optimizer such as LBFGS calls its closure several times
            loss = closure()  # Lightning's whole training step, which may log the learning rate
            self._scale()
            return loss

        if is_positional:
            return (args[0], closure_then_scale), options
        return args, options | {"closure": closure_then_scale}

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_step(self, *_: object) -> None:
        self._restore()
        self._warm_up_step = min(REWARM_STEPS, self._warm_up_step + 1)

    def _scale(self) -> None:
        """Change the settings of every parameter group, until `_restore`.

        There are two upper bounds. The run's `rate_limit` applies to the scheduler's learning rate,
        before the factor. The model's ceiling only restricts what the factor adds.
        """
        self._restore()  # in case the last step raised
        factor, beta1_power, rate_limit, beta2_power, is_new_model = self._scaling()
        # `multiplier` lowers the learning rate: for the warm-up, and to stay below the run's limit.
        multiplier = self._warm_up_step / REWARM_STEPS
        if rate_limit < NO_LIMIT and rate_of(self._optimizer) > rate_limit:
            multiplier *= rate_limit / rate_of(self._optimizer)
        for group in self._optimizer.param_groups:
            if group.get("lr") is not None and not factor == multiplier == 1:
                ceiling = self._ceiling if is_adam_like(group) else math.inf
                self._change(group, "lr", _scaled_rate(group["lr"], factor, ceiling) * multiplier)
            if "betas" in group and beta1_power > 1:
                beta1, *others = group["betas"]
                self._change(group, "betas", (beta1**beta1_power, *others))
            if "betas" in group and beta2_power < 1 and self._may_scale_beta2:
                beta1, beta2 = group["betas"]
                self._change(group, "betas", (beta1, scaled_beta2(beta2, beta2_power)))
        if self._eps is not None and is_new_model:
            self._raise_eps(self._eps)

    def _raise_eps(self, eps: FadingEps) -> None:
        if not eps.extra and self._warm_up_step < REWARM_STEPS:
            eps.measure()
        groups = adam_groups(self._optimizer)
        eps.fade(beta2=float(groups[0]["betas"][1]))
        for group in groups:
            if eps.extra > group["eps"]:
                value = group["eps"] + eps.extra
                # A learning rate is a tensor if the step is compiled. Each new value of a plain
                # number would compile it again.
                if isinstance(group["lr"], torch.Tensor):
                    value = torch.full_like(group["lr"], value)
                self._change(group, "eps", value)

    def _change(self, group: dict[str, Any], key: str, value: Any) -> None:
        self._original_settings.append((group, key, group[key]))
        group[key] = value

    def _restore(self) -> None:
        while self._original_settings:
            group, key, value = self._original_settings.pop()
            group[key] = value
