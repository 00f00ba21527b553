"""Reads facts from a script's optimizers: their kind, their learning rate, and their state.

A site tells the syncer these when it joins. From them, the syncer chooses how to merge, and whether
the site should scale its learning rate (`scaled_steps.py`). Nothing here changes an optimizer.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Literal

from torch.optim import Optimizer

from atoll.core.plans import Plan
from atoll.core.scaling import FINE_TUNE, NEW_GAME, NEW_MODEL, REWARDS, UNCHECKED
from atoll.tensors.settings import Start

KNOWN_TO_SCALE = re.compile(r"(Paged|Fused|DeepSpeedCPU)?(AdamW?|SGD)(\d+bit|Fp8)?")
"""Matches the optimizers that scaling is known to work for: plain Adam and SGD in torch,
bitsandbytes, torchao, apex and DeepSpeed.
"""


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
    return FINE_TUNE if len(others) == 1 and KNOWN_TO_SCALE.fullmatch(others[0]) else UNCHECKED


def is_known_to_scale(optimizer: Optimizer) -> bool:
    """Whether scaling is known to work for this optimizer."""
    return bool(KNOWN_TO_SCALE.fullmatch(_name_of(optimizer)))


def adam_groups(optimizer: Optimizer) -> list[dict[str, Any]]:
    """The parameter groups that Adam or a variant of it trains, such as nanochat's `MuonAdamW`."""
    groups = optimizer.param_groups if "Adam" in _name_of(optimizer) else []
    return [group for group in groups if "betas" in group and "eps" in group]


def _name_of(optimizer: Optimizer) -> str:
    """An optimizer's class name. For DeepSpeed's, it is that of the optimizer inside."""
    return getattr(optimizer, "inner_name", type(optimizer).__name__)


def with_optimizers(plan: Plan, optimizers: Sequence[Optimizer], ceiling: float) -> Plan:
    """Return `plan` with the kind and the learning rate of these optimizers filled in. `ceiling` is
    the result of `rate_ceiling`. It is added to the plan's remarks, only for display.
    """
    job = plan.job
    groups = [group for each in optimizers for group in each.param_groups]
    if optimizers:
        rate = job.learning_rate or max(map(_peak_rate_of, optimizers))
        kind: Literal["adam", "sgd"] = "adam" if any(map(is_adam_like, groups)) else "sgd"
        job = replace(job, optimizer=kind, learning_rate=rate)
    has_ceiling = job.optimizer == "adam" and ceiling < math.inf
    may_raise_beta2 = any(is_known_to_scale(each) and adam_groups(each) for each in optimizers)
    remarks = replace(
        plan.remarks, rate_ceiling=ceiling if has_ceiling else 0.0, may_raise_beta2=may_raise_beta2
    )
    return replace(plan, job=job, remarks=remarks)


def _peak_rate_of(optimizer: Optimizer) -> float:
    """The config's learning rate; 0 if it is unknown. The present one may be in warm-up."""
    default = getattr(optimizer, "defaults", {}).get("lr")  # DeepSpeed's optimizer has none
    # Schedulers note where they start from, and `OneCycleLR` also its peak.
    rates = [each.get("max_lr", each.get("initial_lr", default)) for each in optimizer.param_groups]
    return max((rate for rate in rates if isinstance(rate, float)), default=0.0)


def rate_of(optimizer: Optimizer) -> float:
    """The highest current learning rate among the optimizer's groups. Learning rates that are
    tensors are skipped, because reading them would wait for the GPU.
    """
    rates = [group.get("lr") for group in optimizer.param_groups]
    return max((rate for rate in rates if isinstance(rate, float)), default=0.0)


def has_state(optimizers: Sequence[Optimizer]) -> bool:
    """Whether the last optimizer has taken a step. Some, such as Adagrad, have state before that.

    In an unedited loop, the other optimizers step before the site joins.
    """
    states = [state for optimizer in optimizers[-1:] for state in optimizer.state.values()]
    return any(not isinstance(state, dict) or float(state.get("step", 1)) > 0 for state in states)


def is_adam_like(group: dict[str, Any]) -> bool:
    """Whether a parameter group belongs to Adam (`betas`) or Muon (`ns_steps`). Their step size
    depends only on the learning rate, while SGD's also depends on the size of the gradient.
    """
    return "betas" in group or "ns_steps" in group
