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
        self._may_wait = self._has_ranks = False
        """The argument of `watch`, and whether the site had several processes then."""

    def watch(self, models: Sequence[nn.Module], may_wait: bool) -> None:
        """Look out for the first evaluation or save after the loop."""
        distributed = torch.distributed
        self._may_wait = may_wait
        self._has_ranks = (
            may_wait and distributed.is_initialized() and distributed.get_world_size() > 1
        )
        # Exit handlers run in reverse order, and the learner registered its own while it joined.
        atexit.register(self._at_exit)
        if may_wait and not self._has_ranks:
            self._install_hooks(models)

    def _install_hooks(self, models: Sequence[nn.Module]) -> None:
        """Call `_before_use` before each evaluation, save and load of these models."""
        for model in models:
            # The learner removes this hook when it closes. It would break `torch.jit.script`.
            handle = not_copied(model.register_forward_pre_hook(self._before_forward))
            self._learner.hooks.append(handle)
            # These two hooks stay, because the learner may close while torch iterates over them.
            # Loading counts as a use: a script that goes back to its best checkpoint must end up
            # with that checkpoint, and must not send the difference to the syncer as work.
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
        self._keep_own_model()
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
        if self._loop is None or is_crashing or not self._loop.has_ended:
            return
        self._is_model_chosen = True  # first, because what follows may trigger the hooks again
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

    def _at_exit(self) -> None:
        """The only exit handler of this class. It runs while the learner is still open."""
        if self._may_wait and not self._is_model_chosen and self._has_crashed_after_loop():
            self._finish_despite_crash()
        self._keep_own_model()

    def _has_crashed_after_loop(self) -> bool:
        """Whether the process is exiting because of an exception in the lines after the loop."""
        error = getattr(sys, "last_value", None)
        if self._loop is None or not isinstance(error, Exception):
            return False
        # Check the whole chain: the error may come from a handler for an error inside the loop.
        return all(map(self._loop.had_ended_at, _with_contexts(error)))

    def _finish_despite_crash(self) -> None:
        """Report that training is done, so that `atoll run` doesn't run the whole loop again."""
        site.report(self._learner.part_done())
        if self._has_ranks:  # the other processes may be gone, so the last work can't be sent
            return
        self._learner.close()
        with suppress(SystemExit):  # it is sent home, and is exiting anyway
            await_end(self._learner, "")
            site.report(RunEnded())

    def _keep_own_model(self) -> None:
        """Stop waiting for the final model. Warn if the script has ended normally without it."""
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
