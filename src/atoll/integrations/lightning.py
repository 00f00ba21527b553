"""A callback that turns Lightning's `Trainer` into a learner.

The site joins at the start of `fit`, or later if the strategy loads its checkpoint later. The run
takes its length from `max_epochs` or `max_steps`, and then decides when training ends. Lightning
validates and saves the merged model, which has the work of all sites.

The callback passes Lightning's hooks on to an `atoll.Site`, its connection to the run:

    on_fit_start           `assign` divides the gradient accumulation among the sites; `join`
    on_train_start         `share` makes the loaders yield this site's batches
    on_train_batch_start   `begin_batch` counts the batch, and ends a pause
    on_train_batch_end     `step` exchanges weights with the run, and says whether to go on
    on_validation_start    `pause` swaps in the merged model. So does `on_save_checkpoint`
    on_fit_end             `close` sends the remaining work

A pause outlasts the hook that begins it, because Lightning validates or saves afterwards. The next
batch hook ends it, which swaps this site's own weights back in.

The *config* is the Trainer as the script has set it up, for one machine. The callback changes:

    accumulate_grad_batches   to this site's share of it
    max_epochs, max_steps     kept ahead of the site, as only the run may stop it (`_raise_limits`)
    current_epoch             advanced to the run's epoch (`on_train_epoch_start`)
    val_check_batch           set after each batch, to follow the run (`_schedule_validation`)
    schedulers, logs, bar     follow the run's progress, which counts the work of all sites

`atoll run` adds the callback to an unedited script (`learner/unedited/hooks.py`). It also calls
`continue_curves` and `move_checkpoints`.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import DataLoader

import atoll

# Lightning is published as two packages, and each refuses the other's callbacks.
if not TYPE_CHECKING and "pytorch_lightning" in sys.modules and "lightning" not in sys.modules:
    from pytorch_lightning import Callback, LightningModule, Trainer, strategies
else:
    from lightning.pytorch import Callback, LightningModule, Trainer, strategies

LIBRARY = atoll.Library(Trainer.__module__.partition(".")[0], last_tried="2.6.6")
"""Makes the errors that tell the user when the installed Lightning doesn't fit this adapter."""
REQUIRED_ATTRIBUTES = (
    "accumulate_grad_batches",
    "estimated_stepping_batches",
    "num_training_batches",
    "max_steps",
    "max_epochs",
    "should_stop",
    "train_dataloader",
    "lr_scheduler_configs",
    "optimizers",
    "strategy.restore_checkpoint_after_setup",
    "fit_loop._combined_loader.flattened",
    "fit_loop._data_fetcher",
    "fit_loop.setup_data",
    "val_check_batch",
    "check_val_every_n_epoch",
    "fit_loop.epoch_progress.current.processed",
    "fit_loop.epoch_loop.batch_progress.is_last_batch",
    "fit_loop.max_epochs",
    "fit_loop.min_epochs",
    "fit_loop.epoch_loop.max_steps",
    "fit_loop.epoch_loop.min_steps",
)
"""The attributes of a Trainer that this adapter uses. `check_names` checks these and a few more."""


class AtollCallback(Callback):
    """For Lightning: `Trainer(..., callbacks=[AtollCallback("run.invite", name="site-a")])`.

    The arguments are the same as for `atoll.join`. During `fit`, `callback.learner` is the learner.
    """

    def __init__(
        self,
        invite: str | Path | atoll.Invite = "",
        name: str = "",
        options: atoll.SiteOptions | None = None,
    ):
        self._site = atoll.Site(invite, name, options, LIBRARY)
        self._undo = ExitStack()
        """Undoes what was changed in the script's own objects."""
        self._has_stepped = False
        """Whether any optimizer has stepped during the current batch."""
        self._config_steps = 0
        """The steps that the Trainer would take without Atoll; 0 if that is unknown or endless."""
        self._config_epochs = 0
        """The Trainer's original `max_epochs`; 0 if it has no such limit."""
        self._resumed_epoch = 0
        """The epoch of the checkpoint that was loaded, if any."""
        self._resumed_step = 0
        """The `global_step` of that checkpoint."""
        self._divided_loaders: object = None
        """The trainer's combined loader whose data was last divided with the other sites."""
        self._epoch_schedulers: list[Any] = []
        """The schedulers that count epochs and follow the run's progress."""
        self._config_val_check_batch: Any = None
        """The trainer's original `val_check_batch`: the number of batches between validations."""
        self._num_validations = 0
        """How many validations have been due in this epoch."""

    @property
    def learner(self) -> atoll.Learner:
        """The learner of the last training."""
        return self._site.learner

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Describe the job to the run, divide the accumulation, and join."""
        check_names(trainer)
        self._divided_loaders = None
        move_checkpoints(trainer)  # a default folder has only just been chosen
        self._config_steps = _steps_of(trainer)
        self._config_epochs = max(0, trainer.max_epochs or 0)  # -1 means no limit
        job = _job_of(trainer, self._config_steps)
        self._undo.callback(setattr, trainer, "accumulate_grad_batches", job.accumulation)
        trainer.accumulate_grad_batches = self._site.assign(job).accumulation
        if not trainer.strategy.restore_checkpoint_after_setup:  # else `on_train_start` joins
            self._join(trainer, pl_module)

    def _join(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the run, and load its current parameters into the model."""
        # With two optimizers, `global_step` grows by 2 per update. `steps_done` has to count like
        # the job's length: `max_steps` also counts 2, but a length in epochs counts only 1.
        num_optimizers = max(1, len(trainer.optimizers)) if self._site.job.epochs else 1
        steps_done = self._resumed_step // num_optimizers
        folder = trainer.default_root_dir
        self._site.join(pl_module, trainer.optimizers, steps_done=steps_done, folder=folder)
        self._show_run_step(trainer)
        _raise_limits(trainer, self._resumed_epoch, self._resumed_step)

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def stepped(*_: object) -> None:
            self._has_stepped = True

        self.learner.hooks += [  # the learner removes these when it closes
            optimizer.register_step_post_hook(stepped) for optimizer in trainer.optimizers
        ]

    def _show_run_step(self, trainer: Trainer) -> None:
        """Make the loggers and the progress bar show the run's step instead of this site's."""
        for logger in trainer.loggers:
            atoll.wrap(logger, "log_metrics", self._log)
        is_length_known = self._config_steps or self.learner.run_steps
        if is_length_known:
            _show_run_in_bar(trainer.progress_bar_callback, lambda: self._site.run_step)

    def _log(
        self, original: Callable[..., None], metrics: Mapping[str, float], step: int | None = None
    ) -> None:
        """Wraps a logger's `log_metrics` to use the run's step, and to add Atoll's own metrics."""
        run_step, total_steps = self._site.run_step
        atoll_metrics = self._site.figures
        original({**metrics, **atoll_metrics}, run_step if total_steps else step)

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Note where the checkpoint is. A site may have trained beyond the config's length, and
        Lightning would refuse to resume unless its limits are raised.
        """
        self._resumed_epoch = checkpoint.get("epoch", 0)
        self._resumed_step = checkpoint.get("global_step", 0)
        if trainer.state.fn == "fit" and trainer.strategy.restore_checkpoint_after_setup:
            _raise_limits(trainer, self._resumed_epoch, self._resumed_step)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Make learning rates follow the run's progress, and divide the data with other sites."""
        if trainer.strategy.restore_checkpoint_after_setup:  # as with FSDP and DeepSpeed
            self._join(trainer, pl_module)
        self._share_loaders(trainer)
        self._epoch_schedulers = []
        for config in trainer.lr_scheduler_configs:
            is_per_step = config.interval == "step"
            length = self._config_steps if is_per_step else self._config_epochs
            if not is_per_step and not length:  # there is only `max_steps`: convert it to epochs
                config_batches = self._config_steps * self._site.job.accumulation
                length = config_batches / _batches_per_epoch(trainer)
            follows_run = atoll.lr_by_progress(config.scheduler, length)
            if follows_run and not is_per_step:
                self._epoch_schedulers.append(config.scheduler)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Share any new loader, and advance a restarted site's epoch counter to the run's epoch."""
        self._share_loaders(trainer)
        self._num_validations = 0
        counters = trainer.fit_loop.epoch_progress.current
        epochs_behind = max(0, int(self._site.epoch or 0) - trainer.current_epoch)
        for name in ("ready", "started", "processed", "completed"):  # Lightning has four counters
            setattr(counters, name, getattr(counters, name) + epochs_behind)

    def _share_loaders(self, trainer: Trainer) -> None:
        """Make the training loaders yield this site's batches, unless they already do."""
        loaders = trainer.fit_loop._combined_loader  # noqa: SLF001
        if loaders is not self._divided_loaders:
            self._divided_loaders = loaders
            self._config_val_check_batch = trainer.val_check_batch
            # A `Job` can only describe a single loader. Several get no leases.
            for loader in loaders.flattened:
                if isinstance(loader, DataLoader):
                    self._site.share(loader)
            iter(trainer.fit_loop._data_fetcher)  # noqa: SLF001  # restart its iterator

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """End any pause for evaluation or saving, and count the batch's tokens."""
        self._site.begin_batch(batch)
        self._note_best(trainer)  # only now: Lightning saves after all other callbacks have run
        # The loader stops early when the run's epoch is over, which Lightning can't foresee.
        trainer.fit_loop.epoch_loop.batch_progress.is_last_batch |= self._site.is_last_batch

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, _: Any, batch_idx: int
    ) -> None:
        """Report the module's logged metrics, and the step if any optimizer has taken one.

        A step may install new weights. That is only safe now: between two optimizers' steps, as in
        a GAN, a graph may still be waiting for its backward pass.
        """
        self._site.resume()  # end the pause, if an earlier callback has saved a checkpoint
        self.learner.show(**trainer.callback_metrics)
        if self._has_stepped:
            self._has_stepped = False
            self._report_step(trainer, pl_module, outputs)
        self._schedule_validation(trainer, batch_idx)
        _raise_limits(trainer, trainer.current_epoch, trainer.global_step)

    def _report_step(self, trainer: Trainer, pl_module: LightningModule, outputs: Any) -> None:
        """Report an optimizer step to the run, and stop Lightning if the run is over."""
        loss = (outputs or {}).get("loss")  # manual optimization may return no loss
        if loss is not None and pl_module.automatic_optimization:
            loss = loss * trainer.accumulate_grad_batches  # Lightning has divided by that
        is_running = self._site.step(loss=loss)
        if not is_running:
            trainer.should_stop = True  # Lightning ignores this below its minimum length
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = 0
        for scheduler in self._epoch_schedulers:  # don't wait for the site's epoch to end
            scheduler.step()

    def _schedule_validation(self, trainer: Trainer, batch_idx: int) -> None:
        """Make Lightning validate after this batch if the run has reached a validation point.

        Lightning counts this site's batches in an epoch. But a site only trains on a share of the
        epoch, so it might never reach `val_check_batch`.
        """
        run_epoch = self._site.epoch  # such as 2.25; None if this site counts its own epochs
        interval = self._config_val_check_batch
        counts_across_epochs = trainer.check_val_every_n_epoch is None
        if run_epoch is None or counts_across_epochs or not interval:
            return
        num_batches = _batches_per_epoch(trainer)
        # `done` is the run's position in this epoch, in the batches of one machine. With 1,000
        # batches and the run at epoch 2.25, it is 250. Only the last batch completes the epoch.
        done = min(num_batches - 1, (run_epoch - trainer.current_epoch) * num_batches)
        if trainer.fit_loop.epoch_loop.batch_progress.is_last_batch or batch_idx + 1 == num_batches:
            done = num_batches
        is_due = done // interval > self._num_validations
        self._num_validations = max(self._num_validations, done // interval)
        # Lightning validates if `batch_idx + 1` is a multiple of `val_check_batch`. So the first
        # value triggers a validation now, and the second prevents one.
        trainer.val_check_batch = batch_idx + 1 if is_due else batch_idx + 2

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Swap in the merged model for Lightning to evaluate. The run doesn't wait."""
        if trainer.state.fn == "fit":
            self._site.pause("evaluation")

    def on_validation_batch_end(self, *_: object, **__: object) -> None:
        """Show that the site is alive, so that a long validation isn't taken for a hang."""
        self._site.keep_alive()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Report the results now, because no batch follows the last evaluation."""
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            self.learner.show(**trainer.callback_metrics)

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Swap in the merged model. The checkpoint still refers to the model's own tensors."""
        self._site.pause("saving")

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Lightning raises an exception after SIGTERM. Send the remaining work even so."""
        is_told_to_leave = self._site.has_joined and self.learner.notice.is_given  # by a signal
        if is_told_to_leave:
            self._site.resume()
            self.learner.close()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Send the remaining work, and leave."""
        self._undo.close()
        trainer.val_check_batch = self._config_val_check_batch
        self._note_best(trainer)
        self._site.close()

    def _note_best(self, trainer: Trainer) -> None:
        """Tell the run which checkpoint is the best so far, with a score where lower is better."""
        saver: Any = trainer.checkpoint_callback
        score = getattr(saver, "best_model_score", None)  # only a ModelCheckpoint has one
        if score is not None:
            self._site.note_best(saver.best_model_path, -score if saver.mode == "max" else score)


def check_names(trainer: Trainer) -> None:
    """Raise JoinError if the library no longer has a name that we rely on."""
    LIBRARY.require(trainer, *REQUIRED_ATTRIBUTES)
    LIBRARY.require(Callback, *(name for name in vars(AtollCallback) if name.startswith("on_")))
    LIBRARY.require(strategies, "DeepSpeedStrategy")


def _batches_per_epoch(trainer: Trainer) -> Any:
    """The batches in one epoch without Atoll; infinite for a dataset without a length."""
    return max(1, trainer.num_training_batches)


def _steps_of(trainer: Trainer) -> int:
    """The config's length in steps, or 0. Lightning creates the data loaders to count them."""
    steps = trainer.estimated_stepping_batches
    return int(steps) if 0 < steps < math.inf else 0


def _job_of(trainer: Trainer, config_steps: int) -> atoll.Job:
    """Describe the training as it would be on one machine. Its length is in epochs if `max_epochs`
    would end it, and otherwise in steps.
    """
    trainer.fit_loop.setup_data()  # with only `max_steps`, Lightning hasn't created the loaders yet
    data = atoll.data_of(trainer.train_dataloader)
    # `config_steps` comes from whichever of `max_steps` and `max_epochs` is reached first.
    ends_by_epochs = config_steps not in (0, trainer.max_steps)
    if ends_by_epochs:  # `limit_train_batches` may shorten an epoch
        data = replace(data, num_batches=int(trainer.num_training_batches))
    is_on_host = all(parameter.is_cpu for parameter in trainer.lightning_module.parameters())
    return atoll.Job(
        replace(data, batch_size=data.batch_size or 1),
        trainer.accumulate_grad_batches,
        steps=0 if ends_by_epochs else config_steps,
        epochs=trainer.max_epochs if ends_by_epochs else 0,
        replicas=(trainer.distributed_sampler_kwargs or {}).get("num_replicas", 0),
        is_offloaded=is_on_host and trainer.strategy.root_device.type != "cpu",
        has_fixed_accumulation=isinstance(trainer.strategy, strategies.DeepSpeedStrategy),
        clipping=trainer.gradient_clip_val or 0.0,
    )


def move_checkpoints(trainer: Trainer) -> None:
    """Save to a folder of this site's own, if another site on this machine has the same one."""
    for saver in trainer.checkpoint_callbacks:
        if getattr(saver, "dirpath", None):
            saver.dirpath = atoll.own_folder(str(saver.dirpath))


def continue_curves(trainer: Trainer, curve: str) -> None:
    """Write TensorBoard's events to a folder named `curve`, unless the script has named one.

    A restarted site then continues its curve, instead of beginning a new `version_N` folder.
    The logger keeps its own version, which also decides where the checkpoints go.
    """
    for logger in trainer.loggers:
        if type(logger).__name__ == "TensorBoardLogger" and not isinstance(logger.version, str):
            LIBRARY.require(logger, "_experiment")
            logger._experiment = type(logger)(logger.save_dir, logger.name, curve).experiment  # noqa: SLF001


def _show_run_in_bar(bar: Any, step_of_run: Callable[[], tuple[int, int]]) -> None:
    """Make tqdm's or rich's progress bar one bar for the run, instead of one for each epoch."""
    is_rich = hasattr(bar, "train_progress_bar_id")
    if not is_rich and not hasattr(bar, "init_train_tqdm"):
        return
    has_begun = False

    def on_batch_end(
        original: Any, trainer: Trainer, module: Any, outputs: Any, batch: Any, _: int
    ) -> None:
        nonlocal has_begun
        step, length = step_of_run()
        if not has_begun:  # set up the bar once, with the class's unwrapped method
            type(bar).on_train_epoch_start(bar, trainer, module)
        update_bar = _update_rich_bar if is_rich else _update_tqdm_bar
        update_bar(bar, step, length, has_begun)
        has_begun = True
        original(trainer, module, outputs, batch, step - 1)  # the bar shows `batch_idx + 1`

    atoll.wrap(bar, "on_train_epoch_start", lambda *_: None)
    atoll.wrap(bar, "on_train_batch_end", on_batch_end)


def _update_tqdm_bar(bar: Any, step: int, length: int, has_begun: bool) -> None:
    """Give the bar the run's length. Its speed only counts the steps since the first call."""
    tqdm = bar.train_progress_bar
    tqdm.desc, tqdm.total = "Run", length
    tqdm.initial = tqdm.initial if has_begun else step


def _update_rich_bar(bar: Any, step: int, length: int, has_begun: bool) -> None:
    """Like `_update_tqdm_bar`, for a `RichProgressBar`."""
    if bar.progress is not None and bar.train_progress_bar_id is not None:
        change = bar.progress.update if has_begun else bar.progress.reset
        change(bar.train_progress_bar_id, description="Run", total=length, completed=step)


def _raise_limits(trainer: Trainer, epoch: int, step: int) -> None:
    """Keep `max_epochs` and `max_steps` just ahead of this site, so that Lightning doesn't stop it.
    A site may have to make up for other sites that are away.

    The limits aren't simply removed, because modules use them, for example in their schedules.
    """
    loop = trainer.fit_loop
    if loop.max_epochs is not None and loop.max_epochs >= 0:
        # `epoch` counts from 0, so `epoch + 1` epochs are done when it ends. Allow one more.
        loop.max_epochs = max(loop.max_epochs, epoch + 2)
    if loop.epoch_loop.max_steps >= 0:
        loop.epoch_loop.max_steps = max(loop.epoch_loop.max_steps, step + 1)
