"""Gives the run's final model to the code after an unedited loop, such as a test and `torch.save`.

When a site's loop ends, the other sites may still be training, so its model isn't final yet. The
script doesn't tell Atoll that its loop has ended, so `LastLines` infers it. The first of these
events decides which model the script ends up with, and later events change nothing:

    event                                     method             result
    the run ends before the loop              `run_has_ended`    the script is ended
    an evaluation, save or load after the     `_before_use`      wait for the run's end, and
    loop (`guess/script_loop.py`)                                load the final model
    the script destroys its process group     `leave`            keep the own model, and warn
    the process exits                         `_at_exit`         keep the own model, and warn

The second row needs a run that ends when its sites' loops do (`may_wait`), and a site with a single
process. With several, often only one evaluates or saves, but all have to leave the run together.

If the process exits with the learner still open, these steps happen in order:

    1. `_at_exit`: if the script has crashed after its loop, report that training is done
    2. `_at_exit`: if it hasn't crashed, warn that what it saved isn't the merged model
    3. the learner's own exit handler leaves the run, unless step 1 has done so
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
from atoll.core.explain import explain
from atoll.core.outcomes import RunEnded
from atoll.learner.adapter.final_model import await_end, install_final_model
from atoll.learner.adapter.written_files import warn_if_shared
from atoll.learner.errors import raise_training_over
from atoll.learner.local_model import LocalModel
from atoll.learner.observing import module_hook
from atoll.learner.patching import not_copied, wrap
from atoll.learner.runtime import LearnerRuntime
from atoll.learner.site_options import SiteOptions
from atoll.learner.unedited.guess.script_loop import ScriptLoop

SCRIPT_CUT_OFF = problems.ModelNotSaved(
    "the run is over, so the command is ended here, and its last lines don't run"
)
NOT_MERGED = problems.ModelNotSaved(
    "what the command has tested or saved lacks the other sites' last steps"
)
TESTED_EARLY = (
    "the command's last evaluation lacked the other sites' last steps. From here on it has the "
    "merged model, whose score may differ"
)
TRAINED_AFTER_END = (
    "the command went on training after its loop had ended, and the run with it. Call "
    "atoll.attach(model, optimizer) in the script, and give the run a length with --steps"
)

log = logging.getLogger("atoll.learner")


class LastLines:
    """Watches for the end of an unedited loop. `learner` must already have joined. `loop` is None
    if the script's loop couldn't be read from its source.

    Call `watch` once, `stepped` after each step, and `run_has_ended` when the learner's `step`
    returns False.
    """

    def __init__(self, learner: LearnerRuntime, model: nn.Module, loop: ScriptLoop | None) -> None:
        self._learner, self._model, self._loop = learner, model, loop
        self._training_thread = _this_thread()
        """Only this thread's stack can show whether the loop has ended."""
        self._is_model_chosen = False
        """Whether one of the events in the module's docstring has happened."""
        self._has_evaluated = False
        """Whether the model has been evaluated since its last step."""
        self._may_wait = False
        """Whether the run ends when its sites' loops do, so that its end can be waited for."""
        self._has_several_processes = False
        """Whether the site has several processes. Only checked if `_may_wait`."""

    def watch(self, models: Sequence[nn.Module], may_wait: bool) -> None:
        """Start watching. Without `may_wait`, the script never waits for the final model, and only
        gets a warning at exit.
        """
        distributed = torch.distributed
        self._may_wait = may_wait
        self._has_several_processes = (
            may_wait and distributed.is_initialized() and distributed.get_world_size() > 1
        )
        # Exit handlers run in reverse order, and the learner registered its own while it joined.
        atexit.register(self._at_exit)
        if may_wait and not self._has_several_processes:
            self._install_hooks(models)

    def _install_hooks(self, models: Sequence[nn.Module]) -> None:
        """Call `_before_use` before each evaluation, save and load of these models.

        `not_copied` keeps a hook out of the script's copies of the model, such as an EMA.
        """
        for model in models:
            # The learner removes this hook when it closes. It would break `torch.jit.script`.
            handle = not_copied(model.register_forward_pre_hook(module_hook(self._before_forward)))
            self._learner.hooks.append(handle)
            # These two hooks stay, because the learner may close while torch iterates over them.
            # Loading counts as a use: a script that goes back to its best checkpoint must end up
            # with that checkpoint, and must not send the difference to the syncer as work.
            not_copied(model.register_state_dict_pre_hook(self._before_use))  # type: ignore[no-untyped-call]
            not_copied(model.register_load_state_dict_pre_hook(self._before_use))  # type: ignore[no-untyped-call]
        wrap(torch, "save", self._save)

    def stepped(self) -> None:
        """Note that the model has changed since any earlier evaluation."""
        self._has_evaluated = False

    def run_has_ended(self) -> NoReturn:
        """Leave the run, and end the script by raising `TrainingOver`."""
        self._is_model_chosen = True
        self._learner.close()
        log.warning(explain(SCRIPT_CUT_OFF, site.audience()))
        raise_training_over()

    def leave(self) -> None:
        """Send the remaining work, and don't wait for the final model."""
        self._keep_own_model()
        self._learner.close()

    def _save(self, original: Callable[..., None], *args: Any, **options: Any) -> None:
        """Wraps `torch.save`."""
        self._before_use()
        file = args[1] if len(args) > 1 else options.get("f")
        if isinstance(file, str | os.PathLike):  # torch doesn't open it with Python's `open`
            warn_if_shared(file)
        original(*args, **options)

    def _before_forward(self, *_: object) -> None:
        """Treat a forward pass without gradients, or in `eval()` mode, as an evaluation."""
        is_training = torch.is_grad_enabled() and self._model.training
        if not is_training:
            self._before_use()
            self._has_evaluated = True

    def _before_use(self, *_: object) -> None:
        """Called before an evaluation, save or load. If the loop has ended, get the final model."""
        if self._is_model_chosen or _this_thread() != self._training_thread:
            return
        is_handling_error = sys.exception() is not None  # as when a `finally` saves a checkpoint
        if self._loop is None or is_handling_error or not self._loop.has_ended:
            return
        self._is_model_chosen = True  # first, because what follows may trigger the hooks again
        with torch.inference_mode(False):  # the script's evaluation may have turned it on
            self._install_final_model()

    def _install_final_model(self) -> None:
        """Leave the run, wait for its end, and load its model. Refuse any further training."""
        learner = self._learner
        has_own_result = learner.were_weights_replaced
        learner.close()
        if has_own_result:  # the script has loaded other weights, such as its EMA, so keep them
            return
        if self._has_evaluated:
            log.warning(TESTED_EARLY)
        # With an empty invite and default options, the settings come from the environment.
        install_final_model(
            learner, LocalModel(self._model, optimizers=()), invite="", options=SiteOptions()
        )
        for optimizer in learner.optimizers:
            optimizer.register_step_pre_hook(lambda *_: site.refuse(TRAINED_AFTER_END))

    def _at_exit(self) -> None:
        """The only exit handler of this class. It runs before the learner's exit handler."""
        if self._may_wait and not self._is_model_chosen and self._has_crashed_after_loop():
            self._finish_despite_crash()
        self._keep_own_model()

    def _has_crashed_after_loop(self) -> bool:
        """Whether the process is exiting because of an exception in the lines after the loop."""
        error = getattr(sys, "last_value", None)  # Python stores an uncaught exception there
        if self._loop is None or not isinstance(error, Exception):  # Ctrl-C doesn't count
            return False
        # Check the whole chain: the error may come from a handler for an error inside the loop.
        return all(map(self._loop.had_ended_at, _exception_chain(error)))

    def _finish_despite_crash(self) -> None:
        """Report that training is done, so that `atoll run` doesn't run the whole loop again.

        If possible, also send the remaining work, wait for the run's end, and report that too.
        """
        loop_is_done = self._learner.part_done()
        site.report(loop_is_done)
        if self._has_several_processes:  # the others may be gone, so the last work can't be sent
            return
        self._learner.close()
        with suppress(SystemExit):  # raised if the run is suspended; we are exiting anyway
            await_end(self._learner, invite="")
            site.report(RunEnded())

    def _keep_own_model(self) -> None:
        """Stop waiting for the final model. Warn if the script has ended normally without it."""
        has_uncaught_error = hasattr(sys, "last_value")  # anywhere in the script, even Ctrl-C
        if not (self._is_model_chosen or self._learner.is_closed or has_uncaught_error):
            log.warning(explain(NOT_MERGED, site.audience()))
        self._is_model_chosen = True


def _exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception, then the one that was being handled when it was raised, and so on."""
    while error is not None:
        yield error
        error = error.__context__


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()  # a forked process has its parent's thread ID
