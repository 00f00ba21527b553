"""A callback that turns Lightning's `Trainer` into a learner.

It joins before Lightning creates the data loaders, so that each learner gets its own data order.
The run takes its length from `max_epochs` or `max_steps`, and then decides when training ends.
Lightning validates and saves the merged model.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader

from atoll.core.plans import SitePlan
from atoll.integrations.auto import own_files
from atoll.integrations.shared_rows import divide_rows, restore_sampler, step_rows_of
from atoll.integrations.trainers import (
    IS_OFFLOADED,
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
from atoll.learner import Learner, SiteOptions, join, lr_by_progress
from atoll.learner.attach import num_tokens
from atoll.learner.join import terms_before_joining
from atoll.patching import wrap
from atoll.protocol.invite import Invite

# Lightning has two names, and refuses a callback made for the other one.
if not TYPE_CHECKING and "pytorch_lightning" in sys.modules and "lightning" not in sys.modules:
    from pytorch_lightning import Callback, LightningModule, Trainer
else:
    from lightning.pytorch import Callback, LightningModule, Trainer


class AtollCallback(Callback):
    """For Lightning: `Trainer(..., callbacks=[AtollCallback("run.invite", name="site-a")])`.

    The arguments are the same as for `atoll.join`. During `fit`, `callback.learner` is the learner.
    """

    learner: Learner

    def __init__(
        self, invite: str | Path | Invite = "", name: str = "", options: SiteOptions | None = None
    ):
        self._invite, self._name = check_invite(invite), name
        self._options = options or SiteOptions()
        self._pause = ExitStack()
        self._changes = ExitStack()
        """Undoes what was changed in the script's own objects."""
        self._tokens = 0
        self._has_stepped = self._is_merged = False
        self._own_steps = self._own_epochs = 0
        """The length in the config; 0 if it has none."""
        self._reached = (0, 0)
        """The epoch and step of the checkpoint that was loaded."""

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join, and load the run's current parameters into the model."""
        move_checkpoints(trainer)  # a default folder has only just been chosen
        options = with_default_checkpoint(trainer.default_root_dir, self._options)
        self._own_steps, self._own_epochs = _steps_of(trainer), max(0, trainer.max_epochs or 0)
        terms = terms_before_joining(self._invite, self._name, options)
        accumulation = trainer.accumulate_grad_batches
        division = division_in(terms, accumulation, _obstacle_in(trainer))
        self._changes.callback(setattr, trainer, "accumulate_grad_batches", accumulation)
        trainer.accumulate_grad_batches //= division.b
        plan = _plan_of(trainer, self._own_steps, division)
        self.learner = join(
            pl_module,
            trainer.optimizers,
            invite=self._invite,
            name=self._name,
            options=options,
            plan=plan,
        )
        for logger in trainer.loggers:
            wrap(logger, "log_metrics", self._log)
        if self._own_steps or self.learner.run_steps:
            _follow_run(trainer.progress_bar_callback, self._step_of_run)
        # Lightning uses this seed for the samplers that it creates in multi-process training.
        os.environ["PL_GLOBAL_SEED"] = str(self.learner.data_seed % 2**32)

        _allow_more(trainer, *self._reached)

        def stepped(*_: object) -> None:
            self._has_stepped = True

        self.learner.hooks += [
            optimizer.register_step_post_hook(stepped) for optimizer in trainer.optimizers
        ]

    def _step_of_run(self) -> tuple[int, int]:
        return step_of_run(self.learner, self._own_steps)

    def _log(
        self, own: Callable[..., None], metrics: Mapping[str, float], step: int | None = None
    ) -> None:
        """Log on the axis that all sites share, with Atoll's own figures."""
        run_step, length = self._step_of_run()
        own({**metrics, **figures_of_run(self.learner)}, run_step if length else step)

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """A site may have gone beyond the config's length. Lightning would refuse to resume."""
        self._reached = checkpoint.get("epoch", 0), checkpoint.get("global_step", 0)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Make learning rates follow the run's progress, and divide the data with other sites."""
        loader, batches_per_step = trainer.train_dataloader, trainer.accumulate_grad_batches
        if isinstance(loader, DataLoader):
            has_leases = divide_rows(loader, self.learner, batches_per_step)
            if has_leases:
                self._changes.callback(restore_sampler, loader)
            if has_leases or is_stream(loader):
                loader._iterator = None  # noqa: SLF001  # persistent workers have the old stream
                iter(trainer.fit_loop._data_fetcher)  # noqa: SLF001  # they have begun to read
        for config in trainer.lr_scheduler_configs:
            by_step = config.interval == "step"
            lr_by_progress(config.scheduler, self._own_steps if by_step else self._own_epochs)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """End any pause for evaluation or saving, and count the batch's tokens."""
        self._pause.close()
        self._is_merged = False
        self._tokens += num_tokens(batch)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: object
    ) -> None:
        """Report the module's logged metrics, and the step if any optimizer has taken one.

        A step may install new weights. That is only safe now: between two optimizers' steps, as in
        a GAN, a graph may still be waiting for its backward pass.
        """
        self.learner.show(**trainer.callback_metrics)
        if self._has_stepped:
            self._has_stepped = False
            tokens, self._tokens = self._tokens, 0
            loss = (outputs or {}).get("loss")  # manual optimization may return no loss
            if loss is not None and pl_module.automatic_optimization:
                loss = loss * trainer.accumulate_grad_batches  # Lightning has divided by that
            if not self.learner.step(tokens=tokens, loss=loss):
                leave_if_told(self.learner)
                trainer.should_stop = True
                trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = 0
        _allow_more(trainer, trainer.current_epoch, trainer.global_step)

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Swap in the merged model for Lightning to evaluate. The run doesn't wait."""
        if trainer.state.fn == "fit":
            self._use_merged("evaluation")

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Report the results now, because no batch follows the last evaluation."""
        if trainer.state.fn == "fit" and not trainer.sanity_checking:
            self.learner.show(**trainer.callback_metrics)

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Swap in the merged model. The checkpoint still refers to the model's own tensors."""
        if hasattr(self, "learner") and not self.learner.is_closed:
            self._use_merged("saving")

    def _use_merged(self, what: str) -> None:
        if not self._is_merged:
            self._is_merged = True
            self._pause.enter_context(self.learner.merged(what))

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Lightning raises an exception after SIGTERM. Send the remaining work even so."""
        if hasattr(self, "learner") and self.learner.notice.is_given:
            self._pause.close()
            self.learner.close()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Send the remaining work, and leave."""
        self._is_merged = False
        self._changes.close()
        close_with_merged_model(self.learner, self._pause)


def _steps_of(trainer: Trainer) -> int:
    """The config's length, or 0. Lightning creates the data loaders to count their batches."""
    steps = trainer.estimated_stepping_batches
    return int(steps) if 0 < steps < math.inf else 0


def _obstacle_in(trainer: Trainer) -> str:
    """Why this trainer's accumulation has to stay as it is; empty if it needn't."""
    strategy = trainer.strategy
    if type(strategy).__name__ == "DeepSpeedStrategy":
        return "DeepSpeed keeps its own accumulation under Lightning"
    is_on_host = all(parameter.is_cpu for parameter in trainer.lightning_module.parameters())
    return IS_OFFLOADED if is_on_host and strategy.root_device.type != "cpu" else ""


def _plan_of(trainer: Trainer, config_steps: int, division: BatchDivision) -> SitePlan:
    """What the config says, once its accumulation is divided."""
    steps, epochs = config_steps * division.b, 0.0
    if config_steps not in (0, trainer.max_steps):
        epochs = float(trainer.max_epochs)
        steps = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
        steps *= trainer.max_epochs
    num_rows, digest = fingerprint(getattr(trainer.train_dataloader, "dataset", None))
    step_rows = step_rows_of(trainer.train_dataloader, trainer.accumulate_grad_batches)
    batch_size = getattr(trainer.train_dataloader, "batch_size", None) or 1
    step_size = step_rows or batch_size * trainer.accumulate_grad_batches * trainer.world_size
    if trainer.reload_dataloaders_every_n_epochs:  # the next epoch may have other data
        step_rows = 0
    reads_stream = is_stream(trainer.train_dataloader)
    # They have begun to read, in the same order as at every other site. Have them made again.
    trainer.fit_loop._combined_loader = None  # noqa: SLF001
    rate = trainer.optimizers[0].defaults.get("lr") if trainer.optimizers else 0.0
    clipping = clipping_of(trainer.gradient_clip_val)
    return SitePlan(
        steps,
        epochs,
        num_rows,
        digest,
        learning_rate=float(rate or 0),
        clipping=clipping,
        step_rows=step_rows,
        step_size=step_size,
        division=division.b,
        why_whole=division.why_whole,
        is_stream=reads_stream,
        files=own_files.remarks(),
    )


def move_checkpoints(trainer: Trainer) -> None:
    """Save to a folder of this site's own, if another site on this machine has the same one."""
    for saver in trainer.checkpoint_callbacks:
        if getattr(saver, "dirpath", None):
            saver.dirpath = own_files.own_folder(str(saver.dirpath))
            own_files.note_if_moved(saver.dirpath)


def continue_curves(trainer: Trainer, curve: str) -> None:
    """Write TensorBoard's events to a folder named `curve`, unless the script has named one.

    The logger keeps its own version, which also decides where the checkpoints go.
    """
    for logger in trainer.loggers:
        if type(logger).__name__ == "TensorBoardLogger" and not isinstance(logger.version, str):
            logger._experiment = type(logger)(logger.save_dir, logger.name, curve).experiment  # noqa: SLF001


def _follow_run(bar: Any, step_of_run: Callable[[], tuple[int, int]]) -> None:
    """Make tqdm's or rich's progress bar one bar for the run, instead of one for each epoch."""
    is_rich = hasattr(bar, "train_progress_bar_id")
    if not is_rich and not hasattr(bar, "init_train_tqdm"):
        return
    has_begun = False

    def on_batch_end(
        own: Any, trainer: Trainer, module: Any, outputs: Any, batch: Any, _: int
    ) -> None:
        nonlocal has_begun
        step, length = step_of_run()
        if not has_begun:  # what the run did before says nothing about the speed
            type(bar).on_train_epoch_start(bar, trainer, module)
        if not is_rich:
            shown = bar.train_progress_bar
            shown.desc, shown.total = "Run", length
            shown.initial = shown.initial if has_begun else step
        elif bar.progress is not None and bar.train_progress_bar_id is not None:
            change = bar.progress.update if has_begun else bar.progress.reset
            change(bar.train_progress_bar_id, description="Run", total=length, completed=step)
        has_begun = True
        own(trainer, module, outputs, batch, step - 1)

    wrap(bar, "on_train_epoch_start", lambda *_: None)
    wrap(bar, "on_train_batch_end", on_batch_end)


def _allow_more(trainer: Trainer, epoch: int, step: int) -> None:
    """Keep Lightning's own limits just ahead. A site may have to make up for others that are away.

    They aren't simply removed, because modules compute with them.
    """
    loop = trainer.fit_loop
    if loop.max_epochs is not None and loop.max_epochs >= 0:
        loop.max_epochs = max(loop.max_epochs, epoch + 2)
    if loop.epoch_loop.max_steps >= 0:
        loop.epoch_loop.max_steps = max(loop.epoch_loop.max_steps, step + 1)
