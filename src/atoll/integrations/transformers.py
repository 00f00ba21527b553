"""A callback that turns the Hugging Face `Trainer` into a learner.

`Trainer` decides when to take a step, evaluate and save. The run decides when it ends. The callback
tells the run what the config says, divides the batch and the data with the other sites, and makes
the learning rate, the logs and the progress bar follow the run. `Trainer` evaluates and saves the
merged model, so early stopping and `load_best_model_at_end` are also based on the merged model.

`state.global_step` stays the count of this site's own steps, because resuming depends on it.
"""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Callable
from contextlib import ExitStack
from copy import copy
from functools import cache
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from atoll.core.plans import SitePlan
from atoll.integrations.auto import own_files
from atoll.integrations.shared_rows import divide_rows, step_rows_of
from atoll.integrations.trainers import (
    IS_OFFLOADED,
    IS_RL,
    BatchDivision,
    check_invite,
    clipping_of,
    close_with_merged_model,
    division_in,
    figures_of_run,
    fingerprint,
    is_stream,
    leave_if_told,
    step_of_run,
    with_default_checkpoint,
)
from atoll.learner import JoinError, Learner, SiteOptions, join, lr_by_progress
from atoll.learner.attach import Forwards
from atoll.learner.island.zero import engine_of
from atoll.learner.join import terms_before_joining
from atoll.patching import wrap
from atoll.protocol.invite import Invite

ENDLESS = 10**9
"""How many epochs a Trainer is allowed. A site may have to make up for others that are away."""

log = logging.getLogger("atoll.learner")


class AtollCallback(TrainerCallback):
    """For the Trainer: `Trainer(..., callbacks=[AtollCallback("run.invite", name="site-a")])`.

    The arguments are the same as for `atoll.join`. During training, `callback.learner` is the
    learner.
    """

    learner: Learner

    def __init__(
        self, invite: str | Path | Invite = "", name: str = "", options: SiteOptions | None = None
    ):
        self._invite, self._name = check_invite(invite), name
        self._options = options or SiteOptions()
        self._merged = ExitStack()
        """Holds the merged model in place, from the end of a step to the start of the next."""
        self._trainer: Any = None
        """The Trainer, if it has made its scheduler itself, and so can make another."""
        self._own_steps = self._scheduled_steps = 0
        """The length in the config, and the one that the scheduler was made for."""
        self._division = BatchDivision()
        self._divided_steps = 0
        """The config's length in steps with the divided batch."""
        self._changes = ExitStack()
        """Gives the Trainer's arguments their own accumulation back."""
        self._loss: Any = None
        _introduce_trainers()

    def divide_batch(self, args: TrainingArguments, values_for: Callable[[Any], Any]) -> Any:
        """Divide the accumulation, before the Trainer builds its loop with `values_for(args)`.

        Returns those values. The last, `max_steps`, stays the config's, for the schedule.
        """
        self._changes.close()  # the Trainer tries again if it has run out of memory
        config_steps, accumulation = values_for(args)[-1], args.gradient_accumulation_steps
        terms = terms_before_joining(self._invite, self._name, self._options)
        self._division = division_in(terms, accumulation, _obstacle_in(args))
        self._changes.callback(setattr, args, "gradient_accumulation_steps", accumulation)
        args.gradient_accumulation_steps //= self._division.b
        longer = copy(args)
        longer.max_steps *= self._division.b if args.max_steps > 0 else 1
        _, *values, self._divided_steps = values_for(longer)
        return (ENDLESS, *values, config_steps)

    def meet(self, trainer: Trainer, loader: DataLoader[Any]) -> None:
        """Called before training: let the Trainer's loggers and progress bar see the run's step."""
        if step_rows_of(loader, 1):
            trainer.args.ignore_data_skip = True  # the run knows which rows have been read
        makes_scheduler = trainer.lr_scheduler is None or trainer is self._trainer
        self._trainer = trainer if makes_scheduler else None
        wrap(trainer, "training_step", self._training_step)
        wrap(trainer.callback_handler, "on_log", self._on_axis_of_run)
        for callback in trainer.callback_handler.callbacks:
            if type(callback).__name__ == "ProgressCallback":
                wrap(callback, "on_step_end", self._on_axis_of_run)

    def _training_step(self, own: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Add up the step's loss. The Trainer logs it too rarely to compare the sites' data."""
        loss = own(*args, **more)
        # A CUDA graph overwrites its output in the next micro-batch.
        self._loss = loss.clone() if self._loss is None else self._loss + loss
        return loss

    def _on_axis_of_run(
        self, own: Callable[..., Any], args: Any, state: Any, *rest: Any, **more: Any
    ) -> Any:
        if hasattr(self, "learner"):  # unset if the Trainer evaluates before it trains
            state = copy(state)
            state.global_step, state.max_steps = step_of_run(self.learner, self._own_steps)
            bar = getattr(getattr(own, "__self__", None), "training_bar", None)
            if bar is not None:
                bar.total = state.max_steps
            if rest and isinstance(rest[-1], dict):  # the metrics to log
                rest[-1].update(figures_of_run(self.learner))
        return own(args, state, *rest, **more)

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        model: nn.Module,
        optimizer: Optimizer,
        lr_scheduler: LRScheduler,
        train_dataloader: DataLoader[Any],
        processing_class: Any = None,
        **_: object,
    ) -> None:
        """Join, and load the run's current parameters into the model."""
        if logging.getLogger("atoll").level == logging.NOTSET:  # many scripts silence all libraries
            logging.getLogger("atoll").setLevel(logging.INFO)
        options = with_default_checkpoint(args.output_dir, self._options)
        epochs = 0.0 if args.max_steps > 0 else float(args.num_train_epochs)
        num_rows, digest = fingerprint(train_dataloader.dataset)
        step_rows = step_rows_of(train_dataloader, args.gradient_accumulation_steps)
        plan = SitePlan(
            self._divided_steps,
            epochs,
            num_rows,
            digest,
            learning_rate=float(args.learning_rate),
            clipping=clipping_of(args.max_grad_norm),
            is_rl=_is_rl(args),
            step_rows=step_rows,
            step_size=args.train_batch_size * args.gradient_accumulation_steps * _replicas(args),
            division=self._division.b,
            why_whole=self._division.why_whole,
            is_stream=is_stream(train_dataloader),
            files=own_files.remarks(),
        )
        joining = {"tokenizer": processing_class, "options": options, "plan": plan}
        self.learner = join(model, optimizer, invite=self._invite, name=self._name, **joining)
        _tell_deepspeed(model, args.gradient_accumulation_steps)
        self._forwards = Forwards(self.learner)
        self._forwards.watch(model)
        divide_rows(train_dataloader, self.learner, args.gradient_accumulation_steps)
        self._own_steps = self._scheduled_steps = state.max_steps
        lr_by_progress(lr_scheduler, state.max_steps)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, *_: object, **__: object
    ) -> None:
        """Put this learner's own latest work back into the model, and follow the run's length."""
        self._merged.close()
        length = self.learner.run_steps or self._own_steps
        state.max_steps = max(length, state.global_step + 2)  # or the Trainer would stop itself
        if length != self._scheduled_steps and self._trainer is not None:
            self._scheduled_steps = length
            _reschedule(self._trainer, length)

    def on_step_end(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        optimizer: Optimizer,
        **_: object,
    ) -> None:
        """Report the step to the learner, and stop training if the run is over."""
        applied = not getattr(optimizer, "step_was_skipped", False)
        tokens = self._forwards.end_step()
        loss, self._loss = self._loss, None
        if not self.learner.step(tokens=tokens, loss=loss, applied=applied):
            leave_if_told(self.learner)
            control.should_training_stop = True
            if self.learner.why_over:  # as the Trainer does after its own last step
                control.should_evaluate |= args.eval_strategy == "steps"
                control.should_save |= args.save_strategy == "steps"
        self.on_epoch_end(args, state, control)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """Swap in the merged model if the Trainer is about to evaluate or save."""
        may_load_best = control.should_training_stop and args.load_best_model_at_end
        if control.should_evaluate or control.should_save or may_load_best:
            self._merged.close()
            what = "evaluation" if control.should_evaluate else "saving"
            self._merged.enter_context(self.learner.merged(what))

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float],
        **_: object,
    ) -> None:
        """Show the Trainer's metrics on the run's page."""
        if hasattr(self, "learner"):  # unset if the Trainer evaluates before it trains
            # The page only has room for a few metrics, so the most important ones come first.
            names = sorted(logs, key=lambda name: not name.startswith(("loss", "eval", "reward")))
            figures = {name: logs[name] for name in names if is_quality_metric(name, logs[name])}
            self.learner.show(**figures)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, *_: object, **__: object
    ) -> None:
        """Send the remaining work, and leave."""
        if not self.learner.why_over:
            text = "%s: the Trainer stopped after %d steps, but the run is only %.0f%% complete"
            log.warning(text, self.learner.name, state.global_step, 100 * self.learner.progress)
        best = state.best_model_checkpoint if args.load_best_model_at_end else None
        close_with_merged_model(self.learner, self._merged, keep_current=bool(best))
        self._changes.close()
        if best:
            text = "%s: loaded the best merged model, from %s"
            log.info(text, self.learner.name, best)


@cache
def _introduce_trainers() -> None:
    """Callbacks can neither see their Trainer nor give it more epochs, so wrap the method in which
    it computes them. Trainers without our callback aren't affected.
    """
    if not hasattr(Trainer, "set_initial_training_values"):
        raise JoinError("AtollCallback needs transformers 4.50 or newer: upgrade it")

    def values(
        own: Any, trainer: Trainer, args: Any, dataloader: Any, *more: Any, **options: Any
    ) -> Any:
        def values_for(arguments: Any) -> Any:
            return own(trainer, arguments, dataloader, *more, **options)

        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, AtollCallback):
                callback.meet(trainer, dataloader)
                return callback.divide_batch(args, values_for)
        return values_for(args)

    wrap(Trainer, "set_initial_training_values", values)


def _is_rl(args: TrainingArguments) -> bool:
    return hasattr(args, "temperature")  # TRL's trainers that sample from the model have one


def _obstacle_in(args: TrainingArguments) -> str:
    """Why this config's accumulation has to stay as it is; empty if it needn't."""
    if _is_rl(args):  # GRPO generates once for all the batches of a step
        return IS_RL
    zero = getattr(getattr(args, "deepspeed_plugin", None), "deepspeed_config", {})
    device = zero.get("zero_optimization", {}).get("offload_optimizer", {}).get("device")
    fsdp = getattr(args, "fsdp_plugin_args", None) or {}
    is_fsdp_offloaded = fsdp.get("cpu_offload") or os.environ.get("FSDP_OFFLOAD_PARAMS") == "true"
    return IS_OFFLOADED if device in ("cpu", "nvme") or is_fsdp_offloaded else ""


def _tell_deepspeed(model: nn.Module, accumulation: int) -> None:
    """An engine has a copy of the accumulation, from the config."""
    engine = engine_of(model.parameters())
    if engine is not None:
        one_batch = engine.train_batch_size() // engine.gradient_accumulation_steps()
        engine.set_train_batch_size(one_batch * accumulation)


def _replicas(args: TrainingArguments) -> int:
    """How many processes read batches of their own. Those that split one model's work don't."""
    config = getattr(args, "parallelism_config", None)
    sharing = [getattr(config, name, 1) or 1 for name in ("tp_size", "cp_size", "sp_size")]
    return max(1, int(args.world_size) // math.prod(sharing))


def continue_curves(trainer: Trainer, curve: str) -> None:
    """Replace the defaults that give a restart a new curve, or all sites the same name."""
    args = trainer.args
    folder = str(Path(args.output_dir, "runs", curve))
    # Before version 5, the arguments have the folder, and call the run after `output_dir`.
    if re.search(r"runs/[^/]+_\d\d-\d\d-\d\d_[^/]*$", getattr(args, "logging_dir", None) or ""):
        args.logging_dir = folder
    if args.run_name == args.output_dir:
        args.run_name = None  # so that W&B takes the name from the environment
    for callback in trainer.callback_handler.callbacks:
        if type(callback).__name__ == "TensorBoardCallback":
            callback.logging_dir = getattr(callback, "logging_dir", None) or folder


def _reschedule(trainer: Trainer, num_steps: int) -> None:
    """Give the scheduler the shape for a run of this length, so that `warmup_steps` stays true."""
    scheduler = trainer.lr_scheduler
    if not isinstance(scheduler, LambdaLR):
        return  # it is stretched instead
    trainer.lr_scheduler = None
    trainer.create_scheduler(num_training_steps=num_steps, optimizer=scheduler.optimizer)
    scheduler.lr_lambdas = trainer.lr_scheduler.lr_lambdas
    trainer.lr_scheduler = scheduler  # the Trainer's loop already holds this object
    lr_by_progress(scheduler, num_steps)


def is_quality_metric(name: str, value: object) -> bool:
    """Whether a metric measures model quality. The run's page already shows times and counts."""
    is_count = name in ("epoch", "total_flos", "num_tokens") or name.startswith("run_")
    is_time = name.endswith(("_runtime", "_per_second", "_time"))
    return isinstance(value, int | float) and not is_count and not is_time
