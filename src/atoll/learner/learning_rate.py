"""Learning rates that follow the run's progress rather than this process's step count.

This way a restarted learner picks up the schedule at the run's current point.
"""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from atoll.learner.learner import Learner

log = logging.getLogger("atoll.learner")
_current: list[weakref.ReferenceType[Learner]] = []
"""The most recent learner to join in this process. Schedules may be created before it exists."""


def set_current(learner: Learner) -> None:
    """From now on, schedules in this process follow this learner."""
    _current[:] = [weakref.ref(learner)]


def lr_lambda(fn: Callable[[float], float]) -> Callable[[int], float]:
    """Make the learning rate follow the run's progress: `LambdaLR(optimizer, atoll.lr_lambda(fn))`.

    `fn` takes the progress, from 0 to 1, and returns the learning-rate multiplier.
    """

    def factor(_num_steps: int) -> float:
        learner = _current[0]() if _current else None
        return fn(0.0 if learner is None else learner.progress)

    return factor


def lr_by_progress(scheduler: Any, num_steps: float) -> None:
    """Make an existing scheduler, built for `num_steps` steps, follow the run's progress.

    The scheduler must be a `LambdaLR`, which is what most libraries use. Any other kind is left
    unchanged, with a warning.
    """
    scheduler = getattr(scheduler, "scheduler", scheduler)  # accelerate wraps it
    if not isinstance(scheduler, LambdaLR) or not 0 < num_steps < math.inf:
        log.warning(
            "%s counts this process's steps, so its schedule resets after a restart. To follow the "
            "run's progress, use LambdaLR(optimizer, atoll.lr_lambda(...))",
            type(scheduler).__name__,
        )
        return

    def at(fn: Callable[[int], float]) -> Callable[[int], float]:
        return lr_lambda(lambda share: fn(int(share * num_steps)))

    scheduler.lr_lambdas = [at(fn) for fn in scheduler.lr_lambdas]
    for group, base, fn in zip(
        scheduler.optimizer.param_groups, scheduler.base_lrs, scheduler.lr_lambdas, strict=True
    ):
        group["lr"] = base * fn(0)
