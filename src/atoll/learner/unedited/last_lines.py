"""Lets the lines after an unknown loop, such as a test and `torch.save`, use the run's final model.

The script's first evaluation or save after its last step waits for the run's end. That needs a run
which ends with its loops, and a single process: of several, often only one evaluates or saves, but
all have to leave together. If the run ends before the loop, the script is ended.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NoReturn

import torch
from torch import nn

from atoll.common.protocol import site
from atoll.core import problems
from atoll.core.advice import explain
from atoll.core.outcomes import RunEnded
from atoll.learner.adapter.final_model import await_end, install_final_model
from atoll.learner.adapter.own_files import warn_if_shared
from atoll.learner.errors import TrainingOver
from atoll.learner.join import LocalModel
from atoll.learner.patching import not_copied, wrap
from atoll.learner.runtime import LearnerRuntime
from atoll.learner.site_options import SiteOptions
from atoll.learner.unedited.guess.script_loop import ScriptLoop

CUT_OFF = problems.ModelNotSaved(
    "the run is over, so the command is ended here, and its last lines don't run"
)
NOT_MERGED = problems.ModelNotSaved(
    "what the command has tested or saved lacks the other sites' last steps"
)
TESTED_EARLY = (
    "the command's last evaluation lacked the other sites' last steps. From here on it has the "
    "merged model, whose score may differ"
)
TRAINS_ON = (
    "the command went on training after its loop had ended, and the run with it. Call "
    "atoll.attach(model, optimizer) in the script, and give the run a length with --steps"
)

log = logging.getLogger("atoll.learner")


class LastLines:
    """Call `watch` after joining, and `run_has_ended` when the learner's `step` returns False."""

    def __init__(self, learner: LearnerRuntime, model: nn.Module, loop: ScriptLoop | None) -> None:
        self._learner, self._model, self._loop = learner, model, loop
        self._training_thread = _this_thread()
        self._is_model_chosen = False
        """Whether it is decided which model the last lines get."""
        self._has_evaluated = False
        """Whether the model has been evaluated since its last step."""

    def watch(self, models: Sequence[nn.Module], may_wait: bool) -> None:
        """Look out for the first evaluation or save after the loop."""
        atexit.register(self._warn_if_not_merged)  # this runs before the learner's own handler
        if not may_wait:
            return
        has_ranks = torch.distributed.is_initialized() and torch.distributed.get_world_size() > 1
        atexit.register(self._finish_if_last_lines_failed, has_ranks)
        if has_ranks:
            return
        for model in models:
            handle = not_copied(model.register_forward_pre_hook(self._before_forward))
            self._learner.hooks.append(handle)  # it would be in the way of `torch.jit.script`
            # The other hooks stay, because the learner closes while torch goes through them. A
            # script that goes back to its best checkpoint must get that, and not send it as work.
            not_copied(model.register_state_dict_pre_hook(self._before_use))  # type: ignore[no-untyped-call]
            not_copied(model.register_load_state_dict_pre_hook(self._before_use))  # type: ignore[no-untyped-call]
        wrap(torch, "save", self._save)

    def stepped(self) -> None:
        """Call this after each step."""
        self._has_evaluated = False

    def run_has_ended(self) -> NoReturn:
        """End the loop."""
        self._is_model_chosen = True
        self._learner.close()
        log.warning(explain(CUT_OFF, site.audience()))
        raise TrainingOver

    def leave(self) -> None:
        """Send the remaining work, and don't wait for the final model."""
        self._warn_if_not_merged()
        self._learner.close()

    def _save(self, original: Callable[..., None], *args: Any, **options: Any) -> None:
        self._before_use()
        file = args[1] if len(args) > 1 else options.get("f")
        if isinstance(file, str | os.PathLike):  # torch doesn't open it with Python's `open`
            warn_if_shared(file)
        original(*args, **options)

    # Otherwise a compiled model would compile Atoll too.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_forward(self, *_: object) -> None:
        if not (torch.is_grad_enabled() and self._model.training):
            self._before_use()
            self._has_evaluated = True

    def _before_use(self, *_: object) -> None:
        """Before an evaluation, a save or a load: after the loop, wait for the final model."""
        if self._is_model_chosen or _this_thread() != self._training_thread:
            return
        is_crashing = sys.exception() is not None  # as in a `finally` that saves a checkpoint
        if self._loop is not None and not is_crashing and self._loop.has_ended:
            self._is_model_chosen = True
            with torch.inference_mode(False):
                self._install_final_model()

    def _install_final_model(self) -> None:
        learner = self._learner
        has_own_result = learner.were_weights_replaced  # such as its EMA
        learner.close()
        if has_own_result:
            return
        if self._has_evaluated:
            log.warning(TESTED_EARLY)
        install_final_model(learner, LocalModel(self._model, (), None, None), "", SiteOptions())
        for optimizer in learner.optimizers:
            optimizer.register_step_pre_hook(lambda *_: site.refuse(TRAINS_ON))

    def _finish_if_last_lines_failed(self, has_ranks: bool) -> None:
        """A mistake after the loop mustn't make `atoll run` start the whole loop again."""
        error = getattr(sys, "last_value", None)
        if self._is_model_chosen or self._loop is None or not isinstance(error, Exception):
            return
        # An error may come from a handler for one inside the loop.
        if not all(map(self._loop.had_ended_at, _with_contexts(error))):
            return
        site.report(self._learner.part_done())
        if has_ranks:  # the others may be gone, so this one can't send its last work
            return
        self._learner.close()
        with suppress(SystemExit):  # it is sent home, and is exiting anyway
            await_end(self._learner, "")
            site.report(RunEnded())

    def _warn_if_not_merged(self) -> None:
        has_crashed = hasattr(sys, "last_value")
        if not (self._is_model_chosen or self._learner.is_closed or has_crashed):
            log.warning(explain(NOT_MERGED, site.audience()))
        self._is_model_chosen = True


def _with_contexts(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__context__


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()  # a forked process has its parent's thread ID
