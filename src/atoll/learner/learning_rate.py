"""Learning-rate schedules that follow the run's progress rather than this process's step count.

This way a restarted learner picks up the schedule at the run's current point.
"""

from __future__ import annotations

import logging
import math
import warnings
import weakref
from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau

from atoll.learner.patching import wrap
from atoll.learner.runtime import LearnerRuntime

COUNTERS = ("last_epoch", "last_batch_iteration")
"""The attributes in which the schedulers of torch and of DeepSpeed count their steps."""
log = logging.getLogger("atoll.learner")
_current: list[weakref.ReferenceType[LearnerRuntime]] = []
"""The most recent learner to join in this process. Schedules may be created before it exists."""


def set_current(learner: LearnerRuntime) -> None:
    """From now on, schedules in this process follow this learner."""
    _current[:] = [weakref.ref(learner)]


def current_learner() -> LearnerRuntime | None:
    """The most recent learner to join in this process."""
    return _current[0]() if _current else None


def lr_lambda(fn: Callable[[float], float]) -> Callable[[int], float]:
    """Make the learning rate follow the run's progress: `LambdaLR(optimizer, atoll.lr_lambda(fn))`.

    `fn` takes the progress, from 0 to 1, and returns the learning-rate multiplier.
    """

    def factor(_num_steps: int) -> float:
        return fn(_progress())

    return factor


def _progress() -> float:
    learner = current_learner()
    return 0.0 if learner is None else learner.progress


def lr_by_progress(scheduler: Any, num_steps: float) -> bool:
    """Make an existing scheduler, built for `num_steps` steps, follow the run's progress.

    A `LambdaLR`, which is what most libraries use, follows exactly. Other schedulers can only go
    forward, so after a rollback they wait for the run to catch up. Returns False, and leaves the
    scheduler unchanged, if it doesn't count steps, like `ReduceLROnPlateau`.
    """
    scheduler = getattr(scheduler, "scheduler", scheduler)  # accelerate wraps it
    if isinstance(scheduler, ReduceLROnPlateau):
        return False
    counter = next((name for name in COUNTERS if hasattr(scheduler, name)), None)
    if counter is None or not 0 < num_steps < math.inf:
        log.warning(
            "%s counts this process's steps, so its schedule resets after a restart. To follow the "
            "run's progress, use LambdaLR(optimizer, atoll.lr_lambda(...))",
            type(scheduler).__name__,
        )
        return False

    if isinstance(scheduler, LambdaLR):
        scheduler.lr_lambdas = [_by_progress(fn, num_steps) for fn in scheduler.lr_lambdas]
    else:
        _make_step_catch_up(scheduler, counter, num_steps)
    # Step once, to apply the learning rate for the run's current progress.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # about a step before the optimizer's
        scheduler.step()
    return True


def _by_progress(fn: Callable[[int], float], num_steps: float) -> Callable[[int], float]:
    """Make a `LambdaLR` function ignore its step, and use `progress * num_steps` instead."""
    return lr_lambda(lambda progress: fn(int(progress * num_steps)))


def _make_step_catch_up(scheduler: Any, counter: str, num_steps: float) -> None:
    """Patch `scheduler.step`, so that it steps as often as needed to reach the run's progress.
    `counter` is the attribute in which the scheduler counts its steps.
    """

    def step(
        original: Callable[[Any], None], self: Any, *_args: object, **_options: object
    ) -> None:
        # Stop one short of the end, because some schedulers raise an error beyond their last step.
        target = int(min(num_steps - 1, _progress() * num_steps))
        for _ in range(getattr(self, counter), target):
            original(self)

    # Patch a new subclass with the same name. Patching the class would affect other schedulers, and
    # an attribute of the instance would become part of its saved state.
    kind = type(scheduler)
    attributes = {"__module__": kind.__module__, "__doc__": kind.__doc__}
    scheduler.__class__ = type(kind.__name__, (kind,), attributes)
    wrap(type(scheduler), "step", step)
