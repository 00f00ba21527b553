"""Lets the lines after an unknown loop, such as a test and `torch.save`, use the run's final model.

    the run ends first    each remaining epoch ends after one step, which changes nothing
    the loop ends first   the script's next evaluation or save waits for the run's end

The first needs a loop over a DataLoader. The second needs `atoll up`, under which the run ends with
the last site's loop, and a single process: of several, often only one evaluates or saves, but all
have to leave together. In any other case the user is told.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import wraps
from typing import Any, NoReturn

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter

from atoll.core.reasons import ENDED
from atoll.integrations.auto.own_files import warn_if_shared
from atoll.integrations.auto.script_loop import ScriptLoop
from atoll.learner import Learner, join
from atoll.learner.errors import TrainingOver
from atoll.learner.island.zero import ZeroSteps
from atoll.learner.learning_rate import set_current
from atoll.links.endpoint import find_invite
from atoll.protocol import site
from atoll.runs.watcher import announce_final_loss, fetch_status, tell_done

MOST_EPOCHS = 1000
"""A loop with more is meant to run for ever. Skipping an epoch still costs its evaluation."""
POLL_S = 1.0
CUT_OFF = (
    "the run is over, so the command is ended here, and its last lines don't run. Get the model "
    "with `atoll export`"
)
SKIPPING = (
    "the run is over, so the loop's remaining epochs are skipped. What they print isn't training, "
    "and the last lines get the final model"
)
NOT_MERGED = (
    "the loop has ended before the run, so what the command has tested or saved isn't the merged "
    "model. Get that with `atoll export`"
)
TRAINS_ON = (
    "the command went on training after its loop had ended, and the run with it. Call "
    "atoll.attach(model, optimizer) in the script, and give the run a length with --steps"
)

log = logging.getLogger("atoll.learner")


def drop_gradients(optimizer: Optimizer) -> None:
    """Make the optimizer's next step change nothing."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            parameter.grad = None


class LastLines:
    """Call `watch` after joining, and `run_has_ended` when the learner's `step` returns False."""

    def __init__(self, learner: Learner, model: nn.Module, loop: ScriptLoop | None) -> None:
        self._learner, self._model, self._loop = learner, model, loop
        self._trainer = _this_thread()
        self._is_settled = False
        """Whether it is decided which model the last lines get."""

    def watch(self, models: Sequence[nn.Module]) -> None:
        """Look out for the first evaluation or save after the loop."""
        atexit.register(self._warn_at_exit)  # this runs before the learner's own handler
        has_ranks = torch.distributed.is_initialized() and torch.distributed.get_world_size() > 1
        if has_ranks or not site.is_under_up():
            return
        hook = _ModelHook(self._before_use)
        for model in models:
            handle = model.register_forward_pre_hook(_ModelHook(self._before_forward))
            self._learner.hooks.append(handle)  # it would be in the way of `torch.jit.script`
            # The other hooks stay, because the learner closes while torch goes through them.
            model.register_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
            # A script that goes back to its best checkpoint must get that, and not send it as work.
            model.register_load_state_dict_pre_hook(hook)  # type: ignore[no-untyped-call]
        save = torch.save

        @wraps(save)
        def save_final(*args: Any, **options: Any) -> None:
            self._before_use()
            file = args[1] if len(args) > 1 else options.get("f")
            if isinstance(file, str | os.PathLike):  # torch doesn't open it with Python's `open`
                warn_if_shared(file)
            save(*args, **options)

        torch.save = save_final

    def run_has_ended(self) -> None:
        """Skip the rest of the loop, or else end it by raising TrainingOver."""
        if self._is_settled:
            return
        self._is_settled = True
        loop = self._loop
        # DeepSpeed keeps the gradients in buffers of its own, which we can't drop.
        is_deepspeed = isinstance(self._learner.optimizers[0], ZeroSteps)
        if loop is None or loop.loader is None or loop.num_epochs > MOST_EPOCHS or is_deepspeed:
            self._learner.close()
            _cut_off()
        log.warning(SKIPPING)
        _SkippedEpochs(self._learner, self._model, loop.loader, loop.num_epochs).start()

    def _before_forward(self) -> None:
        if not (torch.is_grad_enabled() and self._model.training):
            self._before_use()

    def _before_use(self) -> None:
        """Before an evaluation, a save or a load: after the loop, wait for the final model."""
        if self._is_settled or _this_thread() != self._trainer:
            return
        is_crashing = sys.exception() is not None  # as in a `finally` that saves a checkpoint
        if self._loop is not None and not is_crashing and self._loop.is_behind:
            self._is_settled = True
            with torch.inference_mode(False):
                self._install_final_model()

    def _install_final_model(self) -> None:
        learner, invite = self._learner, find_invite(os.environ[site.INVITE])
        learner.close()
        log.info("the loop has ended: waiting for the other sites, and for the final model")
        while fetch_status(invite).get("phase") != ENDED:
            tell_done(invite, learner.name)
            announce_final_loss(invite, learner.name)  # so that the syncer waits for us
            time.sleep(POLL_S)
        os.environ.pop(site.MUST_TRAIN, None)  # it has trained
        join(self._model).close()  # whoever joins after the end gets the final model
        set_current(learner)  # or `AnyLoop` would think that the script has joined by itself
        for optimizer in learner.optimizers:
            optimizer.register_step_pre_hook(lambda *_: site.refuse(TRAINS_ON))

    def _warn_at_exit(self) -> None:
        has_crashed = hasattr(sys, "last_value")
        if not (self._is_settled or self._learner.is_closed or has_crashed):
            log.warning(NOT_MERGED)
        self._is_settled = True


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()  # a forked process has its parent's thread ID


def _cut_off() -> NoReturn:
    log.warning(CUT_OFF)
    raise TrainingOver


class _ModelHook:
    """A hook that doesn't keep a model from being compiled, copied or pickled."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __call__(self, *_: object) -> None:
        self._function()

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (nullcontext(), "__exit__")  # does nothing, see `Forwards.__reduce__`


class _SkippedEpochs:
    """Ends each epoch after one step, and keeps the model as it is.

    An epoch without any batch would break scripts that divide by their number.
    """

    def __init__(
        self, learner: Learner, model: nn.Module, loader: DataLoader[Any], num_epochs: int
    ) -> None:
        self._learner, self._dataset, self._num_left = learner, loader.dataset, num_epochs
        self._has_stepped = True
        # Batch norm changes its statistics in a forward pass.
        self._buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]

    def start(self) -> None:
        """Hook into the optimizers, and into every DataLoader's iterator."""
        for optimizer in self._learner.optimizers:
            optimizer.register_step_pre_hook(self._before_step)
        next_batch = _BaseDataLoaderIter.__next__

        def next_or_stop(batches: _BaseDataLoaderIter) -> Any:
            self._before_batch(batches)
            return next_batch(batches)

        _BaseDataLoaderIter.__next__ = next_or_stop  # type: ignore[method-assign,assignment]

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        drop_gradients(optimizer)
        for buffer, final in self._buffers:
            buffer.data.copy_(final)
        self._has_stepped = True
        if optimizer is self._learner.optimizers[-1]:
            self._num_left -= 1
        if self._num_left < 0:  # this isn't the loop that we have read
            self._learner.close()
            _cut_off()

    def _before_batch(self, batches: _BaseDataLoaderIter) -> None:
        self._learner.close()  # not earlier, while torch went through the optimizer's hooks
        if batches._dataset is not self._dataset:  # noqa: SLF001
            return
        has_stepped, self._has_stepped = self._has_stepped, False
        # A new pass over the same data may be an evaluation, which needs all of it.
        if has_stepped and batches._num_yielded:  # noqa: SLF001
            raise StopIteration
