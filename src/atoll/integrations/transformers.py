"""A callback that turns the Hugging Face `Trainer` into a learner.

`Trainer` still decides when to step, evaluate and save, but the run decides when training ends. The
callback describes the config to the run as an `atoll.Job`, and divides the batch and the data with
the other sites. It makes the learning rate, the logs and the progress bar follow the run's
progress. `Trainer` evaluates and saves the merged model, so early stopping and
`load_best_model_at_end` are also based on the merged model.

The callback passes the Trainer's calls on to an `atoll.Site`, its connection to the run:

    prepare           `assign` divides the gradient accumulation. See `_patch_trainer_class`
    on_train_begin    `join` loads the run's weights, and `share` picks this site's samples
    on_step_begin     `resume` ends a pause, which swaps this site's own weights back in
    _training_step    `begin_batch` counts each micro-batch
    on_step_end       `step` exchanges weights with the run. Then `pause` swaps in the merged model,
                      if the Trainer is about to evaluate or save. `on_epoch_end` pauses likewise
    on_train_end      `close` sends the remaining work

Steps are counted in three ways:

    the config's    `_config_steps`: how many steps the Trainer would take without Atoll
    the run's       the work of all sites together. Loggers and the progress bar are shown these
    this site's     `state.global_step`, which stays as it is, because resuming depends on it

`atoll run` adds the callback to an unedited script, and calls `continue_curves`
(`learner/unedited/hooks.py`).
"""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Callable
from contextlib import ExitStack
from copy import copy
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from accelerate.optimizer import AcceleratedOptimizer
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

import atoll

ENDLESS_EPOCHS = 10**9
"""The number of epochs that the Trainer is given, so that it never stops by itself. A site may have
to make up for other sites that are away."""
LIBRARY = atoll.Library("transformers", last_tried="5.27.1")
"""Makes the errors that tell the user when the installed library doesn't fit this adapter."""
ACCELERATE = atoll.Library("accelerate", last_tried="1.16.0")
REQUIRED_ATTRIBUTES = (
    "accelerator",
    "create_scheduler",
    "lr_scheduler",
    "training_step",
    "callback_handler.callbacks",
    "callback_handler.on_log",
    "callback_handler.train_dataloader",
    "callback_handler.model",
    "callback_handler.optimizer",
    "callback_handler.lr_scheduler",
    "args.gradient_accumulation_steps",
    "args.train_batch_size",
    "args.world_size",
    "args.max_steps",
    "args.num_train_epochs",
    "args.ignore_data_skip",
    "args.learning_rate",
    "args.max_grad_norm",
    "args.deepspeed_plugin",
    "args.eval_strategy",
    "args.save_strategy",
    "args.load_best_model_at_end",
    "state.global_step",
    "state.max_steps",
    "state.num_train_epochs",
    "state.epoch",
    "control.should_training_stop",
    "control.should_evaluate",
    "control.should_save",
)
"""The attributes of a Trainer that this adapter uses. `check_names` checks these and a few more."""
PARALLEL_SIZES = ("tp_size", "cp_size")
"""The sizes of tensor and context parallelism, in which several processes share a batch.
Sequence parallelism (`sp_size`) does too, but `check_names` doesn't require that attribute."""
LoopValuesFor = Callable[[Any], Any]
"""Calls the original `Trainer.set_initial_training_values` with the given `TrainingArguments`. The
result is a tuple that sizes the loop: its first item is the number of epochs, and its last is
`max_steps`."""
MAX_STEPS_INDEX = -1

log = logging.getLogger("atoll.learner")


class AtollCallback(TrainerCallback):
    """For the Trainer: `Trainer(..., callbacks=[AtollCallback("run.invite", name="site-a")])`.

    The arguments are the same as for `atoll.join`. During training, `callback.learner` is the
    learner.
    """

    def __init__(
        self,
        invite: str | Path | atoll.Invite = "",
        name: str = "",
        options: atoll.SiteOptions | None = None,
    ):
        self._site = atoll.Site(invite, name, options, LIBRARY)
        self._trainer: Any = None
        """The Trainer. Its model and arguments are used instead of those that come with each event,
        because SetFit passes other objects there."""
        self._trainer_to_reschedule: Any = None
        """The Trainer, which can create a new scheduler when the run's length changes. None if the
        script has supplied its own scheduler."""
        self._config_steps = 0
        """The steps that the Trainer would take without Atoll."""
        self._scheduled_steps = 0
        """The number of steps that the scheduler's curve was last built for."""
        self._undo = ExitStack()
        """Restores the original gradient accumulation in the Trainer's arguments."""
        self._loss: Any = None
        """The sum of the micro-batches' losses in the current step; None before the first."""
        _patch_trainer_class()

    @property
    def learner(self) -> atoll.Learner:
        """The learner of the last training."""
        return self._site.learner

    def prepare(
        self, trainer: Trainer, args: Any, loader: DataLoader[Any], loop_values_for: LoopValuesFor
    ) -> Any:
        """Describe the job to the run and divide the accumulation, before the Trainer's loop.

        This runs in place of `Trainer.set_initial_training_values`, and returns the same tuple,
        changed so that the loop never ends by itself.
        """
        # After running out of memory, the Trainer calls this again. Start from its own arguments.
        self._undo.close()
        check_names(trainer)
        self._trainer = trainer
        values = loop_values_for(args)
        if type(values) is not tuple:
            raise LIBRARY.changed("set_initial_training_values doesn't return a tuple")
        self._config_steps = values[MAX_STEPS_INDEX]
        assignment = self._site.assign(_job_of(trainer, args, loader, loop_values_for))
        self._apply_assignment(args, assignment)
        # A scheduler that exists already is the script's, or is from this Trainer's last training.
        makes_scheduler = trainer.lr_scheduler is None or trainer is self._trainer_to_reschedule
        self._trainer_to_reschedule = trainer if makes_scheduler else None
        self._wrap_methods(trainer)
        return _endless_loop_values(args, loop_values_for, assignment.division, self._config_steps)

    def _apply_assignment(self, args: Any, assignment: atoll.Assignment) -> None:
        """Change the Trainer's arguments, so that it does this site's part of the job."""
        own_accumulation = args.gradient_accumulation_steps
        self._undo.callback(setattr, args, "gradient_accumulation_steps", own_accumulation)
        args.gradient_accumulation_steps = assignment.accumulation
        sites_divide_samples = assignment.reading != "own"
        if sites_divide_samples:  # don't skip batches on resuming: the run knows what has been read
            args.ignore_data_skip = True

    def _wrap_methods(self, trainer: Trainer) -> None:
        """Count the Trainer's batches, and let its loggers and progress bar see the run's step."""
        # `atoll.wrap` replaces a method. The wrapper gets the original as its first argument.
        atoll.wrap(trainer, "training_step", self._training_step)
        atoll.wrap(trainer.callback_handler, "on_log", self._log_at_run_step)
        for callback in trainer.callback_handler.callbacks:
            if type(callback).__name__ == "ProgressCallback":
                atoll.wrap(callback, "on_step_end", self._show_run_in_bar)

    def _training_step(self, original: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Wraps `Trainer.training_step` to add up the step's loss. Atoll compares the sites'
        losses, and the Trainer logs them too rarely for that.
        """
        self._site.begin_batch()
        loss = original(*args, **more)
        # A CUDA graph overwrites its output in the next micro-batch.
        self._loss = loss.clone() if self._loss is None else self._loss + loss
        return loss

    def _log_at_run_step(
        self, original: Callable[..., Any], args: Any, state: Any, *rest: Any, **more: Any
    ) -> Any:
        """Wraps `CallbackHandler.on_log` to use the run's step, and to add Atoll's own metrics."""
        if self._site.has_joined:  # the Trainer may evaluate before it trains
            state = self._with_run_step(state)
            logs = rest[-1] if rest else None  # the call is `on_log(args, state, control, logs)`
            if isinstance(logs, dict):
                logs.update(self._site.figures)  # such as `run_progress`
        return original(args, state, *rest, **more)

    def _show_run_in_bar(
        self, original: Callable[..., Any], args: Any, state: Any, *rest: Any, **more: Any
    ) -> Any:
        """Wraps `ProgressCallback.on_step_end`, so that its bar shows the run's step and length."""
        if self._site.has_joined:
            state = self._with_run_step(state)
            progress_callback = getattr(original, "__self__", None)
            bar = getattr(progress_callback, "training_bar", None)  # only the main process has one
            if bar is not None:
                bar.total = state.max_steps
        return original(args, state, *rest, **more)

    def _with_run_step(self, state: TrainerState) -> TrainerState:
        """A copy of `state` with the run's step and length instead of this site's."""
        state = copy(state)
        state.global_step, state.max_steps = self._site.run_step
        return state

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        optimizer: Optimizer,
        lr_scheduler: LRScheduler,
        train_dataloader: DataLoader[Any],
        processing_class: Any = None,
        **_: object,
    ) -> None:
        """Join, and load the run's current parameters into the model."""
        if logging.getLogger("atoll").level == logging.NOTSET:  # many scripts silence all libraries
            logging.getLogger("atoll").setLevel(logging.INFO)
        if (state.num_train_epochs, state.max_steps) != (ENDLESS_EPOCHS, self._config_steps):
            raise LIBRARY.changed("its loop doesn't follow set_initial_training_values")
        model = self._trainer.callback_handler.model
        self._site.join(
            model,
            optimizer,
            steps_done=state.global_step,
            folder=self._trainer.args.output_dir,
            tokenizer=processing_class,
        )
        self._site.watch(model)  # counts the tokens that go into it
        self._site.share(train_dataloader)
        self._scheduled_steps = state.max_steps
        # From now on, the scheduler follows the run's progress instead of this site's steps.
        atoll.lr_by_progress(lr_scheduler, state.max_steps)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, *_: object, **__: object
    ) -> None:
        """Put this learner's own latest work back into the model, and follow the run's length."""
        self._site.resume()
        length = self.learner.run_steps or self._config_steps  # `run_steps` is 0 for a token budget
        # Only the run may end training. The Trainer would stop at `max_steps`, so keep that beyond
        # the end of this step, which is `global_step + 1`.
        state.max_steps = max(length, state.global_step + 2)
        if length != self._scheduled_steps and self._trainer_to_reschedule is not None:
            self._scheduled_steps = length
            _reschedule(self._trainer_to_reschedule, length)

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
        loss, self._loss = self._loss, None
        is_running = self._site.step(loss=loss, applied=applied)
        if not is_running:
            control.should_training_stop = True
            is_stopped_by_signal = not self.learner.why_over  # such as SIGTERM
            if not is_stopped_by_signal:
                # Evaluate and save, as the Trainer does after its own last step.
                args = self._trainer.args
                control.should_evaluate |= args.eval_strategy == "steps"
                control.should_save |= args.save_strategy == "steps"
        state.epoch = self._site.epoch or state.epoch
        self._pause_if_needed(control)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object
    ) -> None:
        """The Trainer may also evaluate or save after an epoch."""
        self._pause_if_needed(control)

    def _pause_if_needed(self, control: TrainerControl) -> None:
        """Swap in the merged model if the Trainer is about to evaluate or save."""
        may_load_best = control.should_training_stop and self._trainer.args.load_best_model_at_end
        if control.should_evaluate or control.should_save or may_load_best:
            self._site.pause("evaluation" if control.should_evaluate else "saving")

    def on_prediction_step(self, *_: object, **__: object) -> None:
        """Show that the site is alive. An evaluation that generates text may never call the module
        that `Site.watch` has hooked.
        """
        self._site.keep_alive()

    def on_save(
        self, args: TrainingArguments, state: TrainerState, *_: object, **__: object
    ) -> None:
        """Tell the run which checkpoint is the best."""
        if state.best_model_checkpoint and state.best_metric is not None:
            loss = -state.best_metric if self._trainer.args.greater_is_better else state.best_metric
            self._site.note_best(state.best_model_checkpoint, loss)

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float],
        **_: object,
    ) -> None:
        """Show the Trainer's metrics on the run's dashboard."""
        if self._site.has_joined:  # the Trainer may evaluate before it trains
            # The dashboard only has room for a few metrics, so put the most important first.
            names = sorted(logs, key=lambda name: not name.startswith(("loss", "eval", "reward")))
            metrics = {name: logs[name] for name in names if is_quality_metric(name, logs[name])}
            self.learner.show(**metrics)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, *_: object, **__: object
    ) -> None:
        """Send the remaining work, and leave."""
        if not self.learner.why_over:
            text = "%s: the Trainer stopped after %d steps, but the run is only %.0f%% complete"
            log.warning(text, self.learner.name, state.global_step, 100 * self.learner.progress)
        best = state.best_model_checkpoint if self._trainer.args.load_best_model_at_end else None
        self._site.close(keep_weights=bool(best))
        self._undo.close()
        if best:
            text = "%s: loaded the best merged model, from %s"
            log.info(text, self.learner.name, best)


def check_names(trainer: Trainer) -> None:
    """Raise JoinError if the library no longer has a name that we rely on."""
    LIBRARY.require(trainer, *REQUIRED_ATTRIBUTES)
    LIBRARY.require(
        TrainerCallback, *(name for name in vars(AtollCallback) if name.startswith("on_"))
    )
    if LIBRARY.is_at_least(5):
        sizes = (f"parallelism_config.{name}" for name in PARALLEL_SIZES)
        LIBRARY.require(trainer.accelerator, "parallelism_config", *sizes)
    ACCELERATE.require(AcceleratedOptimizer, "step_was_skipped")


@cache
def _patch_trainer_class() -> None:
    """Wrap `Trainer.set_initial_training_values`, so that it calls `AtollCallback.prepare`.

    An ordinary callback can neither access its Trainer nor give it more epochs. Trainers without
    our callback aren't affected.
    """
    if not LIBRARY.is_at_least(4, 50):
        raise atoll.JoinError("AtollCallback needs transformers 4.50 or newer: upgrade it")
    LIBRARY.require(Trainer, "set_initial_training_values")

    def set_initial_training_values(
        original: Any, trainer: Trainer, args: Any, dataloader: Any, *more: Any, **options: Any
    ) -> Any:
        def loop_values_for(arguments: Any) -> Any:
            return original(trainer, arguments, dataloader, *more, **options)

        for callback in trainer.callback_handler.callbacks:
            if isinstance(callback, AtollCallback):
                return callback.prepare(trainer, args, dataloader, loop_values_for)
        return loop_values_for(args)

    atoll.wrap(Trainer, "set_initial_training_values", set_initial_training_values)


def _endless_loop_values(
    args: Any, loop_values_for: LoopValuesFor, division: int, config_steps: int
) -> tuple[Any, ...]:
    """The values for a loop with `ENDLESS_EPOCHS`, and the config's own `max_steps`.

    `division` is the factor by which the batch was divided: this site takes that many smaller steps
    for each step of the config.
    """
    # For a stream without a length, the Trainer makes an epoch `max_steps` steps long. Lengthen
    # that epoch, so that it has as many samples as before.
    longer = copy(args)
    if args.max_steps > 0:
        longer.max_steps *= division
    _num_epochs, *other_values, _max_steps = loop_values_for(longer)
    return (ENDLESS_EPOCHS, *other_values, config_steps)


def _job_of(
    trainer: Trainer, args: Any, loader: DataLoader[Any], loop_values_for: LoopValuesFor
) -> atoll.Job:
    """Describe the training as it would be on one machine."""
    data = replace(atoll.data_of(loader), batch_size=args.train_batch_size)
    accumulation = args.gradient_accumulation_steps
    # Trainers that generate text have already built a loader whose batches are whole steps, so
    # their accumulation can't be changed any more.
    loaded_samples = getattr(getattr(loader, "batch_sampler", None), "batch_size", 0)
    loads_whole_steps = accumulation > 1 and loaded_samples == accumulation * args.train_batch_size
    if args.max_steps <= 0:  # with sequence parallelism, an epoch has more batches than the loader
        one_epoch = copy(args)
        one_epoch.num_train_epochs = one_epoch.gradient_accumulation_steps = 1
        batches_per_epoch = loop_values_for(one_epoch)[MAX_STEPS_INDEX]  # one batch per step
        data = replace(data, num_batches=batches_per_epoch)
    return atoll.Job(
        data,
        accumulation,
        steps=max(0, int(args.max_steps)),
        epochs=0 if args.max_steps > 0 else args.num_train_epochs,
        training=atoll.guess_training(trainer),
        replicas=_replicas(trainer, args),
        is_offloaded=_is_offloaded(args),
        has_fixed_accumulation=loads_whole_steps,
        learning_rate=float(args.learning_rate),
        clipping=args.max_grad_norm or 0.0,
    )


def _is_offloaded(args: TrainingArguments) -> bool:
    """Whether the optimizer runs on the CPU. If this misses a case, the batch is divided, which is
    slower but still correct.
    """
    deepspeed = getattr(args.deepspeed_plugin, "deepspeed_config", {})
    device = deepspeed.get("zero_optimization", {}).get("offload_optimizer", {}).get("device")
    fsdp = getattr(args, "fsdp_plugin_args", None) or {}
    is_fsdp_offloaded = fsdp.get("cpu_offload") or os.environ.get("FSDP_OFFLOAD_PARAMS") == "true"
    return device in ("cpu", "nvme") or bool(is_fsdp_offloaded)


def _replicas(trainer: Trainer, args: TrainingArguments) -> int:
    """How many processes read their own batches. Processes that share a batch count as one."""
    # A model that was sharded by `from_pretrained` only shows in the accelerator's config.
    config = getattr(trainer.accelerator, "parallelism_config", None)
    sharing = [getattr(config, name, 1) or 1 for name in (*PARALLEL_SIZES, "sp_size")]
    return max(1, int(args.world_size) // math.prod(sharing))


def continue_curves(trainer: Trainer, curve: str) -> None:
    """Make a restarted site continue its TensorBoard or W&B curve, named `curve`. By default, each
    restart would begin a new curve, or all sites would have the same name.
    """
    check_names(trainer)
    args = trainer.args
    folder = str(Path(args.output_dir, "runs", curve))
    # Before version 5, the folder is `logging_dir`, and the run is named after `output_dir`.
    # Only replace the default folder, such as runs/Jan31_09-30-00_myhost.
    if re.search(r"runs/[^/]+_\d\d-\d\d-\d\d_[^/]*$", getattr(args, "logging_dir", None) or ""):
        args.logging_dir = folder
    if args.run_name == args.output_dir:
        args.run_name = None  # so that W&B takes the name from the environment
    for callback in trainer.callback_handler.callbacks:
        if type(callback).__name__ == "TensorBoardCallback":
            callback.logging_dir = getattr(callback, "logging_dir", None) or folder


def _reschedule(trainer: Trainer, num_steps: int) -> None:
    """Rebuild the scheduler's curve for this length, so that `warmup_steps` still holds."""
    scheduler = trainer.lr_scheduler
    if not isinstance(scheduler, LambdaLR):
        return  # `lr_by_progress` stretches other schedulers instead
    # Let the Trainer build a new scheduler, and move its curve into the old one.
    trainer.lr_scheduler = None
    trainer.create_scheduler(num_training_steps=num_steps, optimizer=scheduler.optimizer)
    scheduler.lr_lambdas = trainer.lr_scheduler.lr_lambdas
    trainer.lr_scheduler = scheduler  # the Trainer's loop already holds this object
    atoll.lr_by_progress(scheduler, num_steps)


def is_quality_metric(name: str, value: object) -> bool:
    """Whether a metric measures model quality. The dashboard already shows times and counts."""
    is_count = name in ("epoch", "total_flos", "num_tokens") or name.startswith("run_")
    is_time = name.endswith(("_runtime", "_per_second", "_time"))
    return isinstance(value, int | float) and not is_count and not is_time
