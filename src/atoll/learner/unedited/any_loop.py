"""Joins a run from a plain PyTorch training loop that doesn't call Atoll. This is a best effort.

`hooks.py` calls `AnyLoop` before every optimizer step. The first step shows that training has
begun, and which parameters are trained. Atoll then guesses the model and the job (`guess/`), and
joins through a `Site`, as an adapter for a trainer would.

A loop may have several optimizers, as in a GAN. New weights can only be installed safely after the
last of them has stepped, so Atoll waits until each has stepped once to learn their order. These
first updates are undone, so that the model joins with its initial weights, and a late site doesn't
apply the gradients of those to the run's model. The script keeps its gradients.
"""

from __future__ import annotations

import atexit
import inspect
import logging
import sys
from collections.abc import Iterable, Mapping, Sequence
from traceback import walk_stack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from atoll.common.protocol import site as site_process
from atoll.core.scaling import LEARNING_RATE_METRIC
from atoll.core.workload.changes import TURN_OFF
from atoll.learner.adapter import own_files
from atoll.learner.adapter.forwards import after_each_step
from atoll.learner.adapter.site import Site
from atoll.learner.dataloader.sources import Source
from atoll.learner.errors import JoinError, LearnerOverError
from atoll.learner.join import terms_of
from atoll.learner.learning_rate import current_learner
from atoll.learner.optimizer_facts import has_state, rate_of
from atoll.learner.optimizers import parameters_of
from atoll.learner.runtime import LearnerRuntime
from atoll.learner.site_options import SiteOptions, with_same_data
from atoll.learner.unedited.guess.loop import GuessedLoop, guess_loop
from atoll.learner.unedited.guess.model import live_instances, models_of, trained_by
from atoll.learner.unedited.last_lines import LastLines
from atoll.tensors.shards import local_shard

MAX_SKIPPED_STEPS = 20
"""How many steps to wait for an optimizer that hasn't stepped yet. It may never be used."""
CRASHED_ON_SLICES = (
    "the command has crashed while it trained on slices of its batches. If it relies on their "
    f"size, {TURN_OFF}"
)
OWN_LENGTH = (
    "the run has a length of its own (--steps). If it ends before this loop does, the script is "
    "ended there: its schedule is cut off, and its last lines won't run"
)
HAS_RESUMED = "the script has resumed its stream by itself, so Atoll skips none of its batches"
MEGATRON = (
    "the command trains with Megatron, which splits a model in ways that Atoll can't see from "
    "outside. Its loop has to list the model's pieces, and call atoll.join: "
    "docs/guides/split-models.md shows how, with a function for megatron-core that you can copy"
)
USE_ATTACH = "Call atoll.attach(model, optimizer) in the script instead"

log = logging.getLogger("atoll.learner")


class _GuessedSite(Site):
    """A `Site` whose job is guessed.

    It uses two parts of its base class. `_dealer` gives this site its share of the data, which may
    be a *slice* of every batch. `_inputs` takes checksums of the model's inputs, with which the
    syncer detects sites that train on identical batches.
    """

    def __init__(self, guessed: GuessedLoop, models: Sequence[nn.Module]) -> None:
        super().__init__(options=with_same_data(SiteOptions(), models))
        self._guesses = guessed.as_settings
        self._share_advice = guessed.script.share_advice if guessed.script else ""
        self._is_unedited_loop = True

    @property
    def runtime(self) -> LearnerRuntime:
        """The internals of the joined learner."""
        return self._runtime

    def follow(self, models: Sequence[nn.Module], sources: Sequence[Source]) -> None:
        """Observe the models' inputs, and give this site its share of the loaders that the loop is
        already reading. An adapter would call `watch` and `share` before its loop begins.
        """
        for model in models:
            self.watch(model)
        self._dealer.follow(models, sources)
        if self._runtime.run_progress.has_resumed:
            log.info(HAS_RESUMED)
        # These steps' batches were drawn before joining, so they are the same at every site.
        self._inputs.prefetched_steps = 1 + self._dealer.num_drawn_early
        atexit.register(self._warn_if_crashed)

    def _warn_if_crashed(self) -> None:
        """An exit handler. A script may crash because a slice is smaller than it expects."""
        error = getattr(sys, "last_value", None)  # the uncaught exception, if there was one
        is_script_error = isinstance(error, Exception) and not isinstance(error, LearnerOverError)
        if self._dealer.slicer.has_sliced and is_script_error:
            log.warning(CRASHED_ON_SLICES)


class AnyLoop:
    """Watches the steps of this process's optimizers, and joins the run when training begins."""

    def __init__(self) -> None:
        self._learner: LearnerRuntime | None = None
        """The learner with which this object has joined. None before that."""
        self._last_lines: LastLines | None = None
        """Gives the final model to the code after the loop. None before joining."""
        self._parameter_ids: dict[Optimizer, set[int]] = {}
        """The ids of each optimizer's trained parameters, in the order of the optimizers' first
        steps."""
        self._num_skipped = 0
        """How many optimizer steps were undone. Reset by the first reported step."""
        self._saved: list[tuple[Tensor, Tensor]] = []
        """During a step that will be undone: each weight and gradient, with a copy on the host."""

    @property
    def is_responsible(self) -> bool:
        """Whether this object handles the training. False if the script has joined by itself."""
        # Before anybody has joined, both are None.
        return current_learner() is self._learner

    @property
    def has_found_training(self) -> bool:
        """Whether an optimizer of a model's parameters has stepped, or the site has joined."""
        return bool(self._parameter_ids) or current_learner() is not None

    def before_step(self, optimizer: Optimizer) -> None:
        """Call this before each optimizer step. It joins once all optimizers have been seen."""
        if not self.is_responsible:
            return
        if self._learner is not None and optimizer in self._parameter_ids:
            return  # an ordinary step after joining
        if _uses_megatron():
            site_process.refuse(MEGATRON)
        parameter_ids = trained_by(optimizer)
        if not parameter_ids:
            return  # it optimizes something else, such as an adversarial input
        if _is_for_checkpoint():
            return
        if self._learner is not None:
            site_process.refuse(
                f"the command began to train with a second {type(optimizer).__name__}, which "
                f"isn't part of the run. A run trains one model once. {USE_ATTACH}"
            )
        if optimizer not in self._parameter_ids:  # this hook comes before those of the learner
            optimizer.register_step_post_hook(self._undo_step)
        self._undo_step()  # if this optimizer is inside another, whose step has just begun
        self._parameter_ids[optimizer] = parameter_ids
        self._num_skipped += 1
        # Is there another optimizer in this process that trains something, but hasn't stepped yet?
        is_waiting = any(
            other not in self._parameter_ids and trained_by(other)
            for other in live_instances(Optimizer)
        )
        if not is_waiting or self._num_skipped >= MAX_SKIPPED_STEPS:
            self._join_or_exit(_without_wrappers(self._parameter_ids))
        self._prepare_undo(optimizer)

    @torch.no_grad()
    def _prepare_undo(self, optimizer: Optimizer) -> None:
        """Copy the weights and the gradients. During the step, the gradients are zero, so that they
        don't stay in the optimizer's momentum.
        """
        parameters = [each for each in parameters_of(optimizer) if each.requires_grad]
        gradients = [local_shard(each.grad) for each in parameters if each.grad is not None]
        gradients = [each for each in gradients if each.layout == torch.strided]
        tensors = [*map(local_shard, parameters), *gradients]
        self._saved = [(tensor, tensor.to("cpu", copy=True)) for tensor in tensors]
        for gradient in gradients:
            gradient.zero_()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @torch.no_grad()
    def _undo_step(self, *_: object) -> None:
        """Restore the weights and gradients after a step that began before the site had joined."""
        while self._saved:
            tensor, saved = self._saved.pop()
            tensor.copy_(saved)

    def before_forward(self, engine: Any) -> None:
        """Call this before a DeepSpeed engine's forward pass. With ZeRO, it joins at the first one
        that computes gradients.
        """
        is_first = self.is_responsible and self._learner is None and torch.is_grad_enabled()
        if is_first and engine.zero_optimization():
            self._join_or_exit([engine.optimizer], engine.module)

    def before_group_is_destroyed(self) -> None:
        """Leave the run now, because the remaining work can't be sent without the process group."""
        if self._last_lines is not None and sys.exception() is None:
            self._last_lines.leave()

    def _join_or_exit(
        self, optimizers: list[Optimizer], known_model: nn.Module | None = None
    ) -> None:
        try:
            self._guess_and_join(optimizers, known_model)
        except JoinError as error:  # the script might catch it, and go on training alone
            raise SystemExit(f"atoll: {error}") from None

    def _guess_and_join(self, optimizers: list[Optimizer], known_model: nn.Module | None) -> None:
        """Guess the model and the job, join, and report every later step to the learner.

        `known_model` is a DeepSpeed engine's module, which needn't be guessed.
        """
        # Ask the syncer for the user's `[job]` settings, which override the guesses. An empty
        # invite and name are taken from the environment.
        corrections = terms_of(invite="", name="", options=SiteOptions()).job
        try:
            is_known = known_model is not None and not corrections.model
            models: Any = [known_model] if is_known else models_of(optimizers, corrections.model)
            guessed = guess_loop(models, corrections, has_checkpoint=has_state(optimizers))
        except LookupError as error:
            site_process.refuse(f"{error}. {USE_ATTACH}")
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        own_files.check_command_line()
        guessed_site = _GuessedSite(guessed, models)
        assignment = guessed_site.assign(guessed.job)
        run_waits_for_loop = assignment.ends_itself  # otherwise the run ends the loop
        guessed_site.join(model, optimizers)
        learner = self._learner = guessed_site.runtime
        if learner.data_group.group == 0:  # don't log in every data-parallel process
            log.info("found %s, trained by %s", _names(models), _names(optimizers))
            if not run_waits_for_loop:
                log.warning(OWN_LENGTH)
        last_lines = self._last_lines = LastLines(learner, model, guessed.script)
        # The script can wait for the final model only if the run ends when its sites' loops do.
        # A run of `atoll up` also ends once all its commands have finished.
        run_ends_with_loops = run_waits_for_loop or site_process.is_under_up()
        is_guest = assignment.batch == "guest"  # the run doesn't trust this site
        last_lines.watch(models, may_wait=run_ends_with_loops and not is_guest)
        guessed_site.follow(models, guessed.sources)

        def report_step() -> None:
            learner.show(**{LEARNING_RATE_METRIC: max(map(rate_of, optimizers))})
            # The first report is for the step in which we joined, which was undone.
            should_continue = guessed_site.step(applied=self._num_skipped == 0)
            if not should_continue:
                last_lines.run_has_ended()
            self._num_skipped = 0
            last_lines.stepped()

        after_each_step(learner, report_step)


def _uses_megatron() -> bool:
    """Whether Megatron has set up its process groups. Other libraries may merely import it."""
    state = sys.modules.get("megatron.core.parallel_state")
    return bool(getattr(state, "is_initialized", bool)())


def _is_for_checkpoint() -> bool:
    """Whether torch only takes this step to create the optimizer's state, to save or load that."""
    modules = (
        frame.f_globals.get("__name__", "") for frame, _ in walk_stack(inspect.currentframe())
    )
    return any(name.startswith("torch.distributed.checkpoint") for name in modules)


def _without_wrappers(parameter_ids: Mapping[Optimizer, set[int]]) -> list[Optimizer]:
    """Drop each optimizer whose parameters are all trained by the remaining ones.

    The optimizers are in the order of their first steps. A wrapper's step begins before those of
    the optimizers inside it, so the wrapper is checked first, and the inner ones remain.
    """
    remaining = dict(parameter_ids)
    for optimizer, own_ids in parameter_ids.items():
        other_ids = [ids for other, ids in remaining.items() if other is not optimizer]
        if own_ids <= set[int]().union(*other_ids):
            del remaining[optimizer]
    return list(remaining)


def _names(objects: Iterable[object]) -> str:
    return " and ".join(type(each).__name__ for each in objects)
