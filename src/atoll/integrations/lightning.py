"""A callback that turns Lightning's `Trainer` into a learner.

It joins before Lightning creates the data loaders, so that each learner gets its own data order.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from torch.utils.data import DataLoader

from atoll.access.invite import Invite
from atoll.integrations.trainers import check_invite, shuffle_per_learner, with_default_checkpoint
from atoll.learner import IslandOptions, Learner, join, lr_by_progress
from atoll.learner.attach import num_tokens


class AtollCallback(Callback):
    """For Lightning: `Trainer(..., callbacks=[AtollCallback("run.invite", name="site-a")])`.

    The arguments are the same as for `atoll.join`. During `fit`, `callback.learner` is the learner.
    """

    learner: Learner

    def __init__(
        self, invite: str | Path | Invite, name: str = "", options: IslandOptions | None = None
    ):
        self._join = partial(join, invite=check_invite(invite), name=name)
        self._name, self._options = name, options or IslandOptions()
        self._pause = ExitStack()
        self._tokens = 0
        self._has_stepped = False

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join, and load the run's current parameters into the model."""
        options = with_default_checkpoint(trainer.default_root_dir, self._name, self._options)
        self.learner = self._join(pl_module, trainer.optimizers, options=options)
        # Lightning uses this seed for the samplers that it creates in multi-process training.
        os.environ["PL_GLOBAL_SEED"] = str(self.learner.data_seed % 2**32)

        def stepped(*_: object) -> None:
            self._has_stepped = True

        self.learner.hooks += [each.register_step_post_hook(stepped) for each in trainer.optimizers]

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Make learning rates follow the run's progress, and shuffle the data with our own seed."""
        if isinstance(trainer.train_dataloader, DataLoader):
            shuffle_per_learner(trainer.train_dataloader, self.learner.data_seed)
        for config in trainer.lr_scheduler_configs:
            by_step = config.interval == "step"
            num_steps = trainer.estimated_stepping_batches if by_step else trainer.max_epochs
            lr_by_progress(config.scheduler, num_steps)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """End any pause for evaluation or saving, and count the batch's tokens."""
        self._pause.close()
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
            tokens, self._tokens, self._has_stepped = self._tokens, 0, False
            loss = (outputs or {}).get("loss")  # manual optimization may return no loss
            if not self.learner.step(tokens=tokens, loss=loss):
                trainer.should_stop = True

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Swap in the merged model for Lightning to evaluate and save. The run doesn't wait."""
        if trainer.state.fn == "fit":
            self._pause.close()
            self._pause.enter_context(self.learner.merged())

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Report the learner as busy while it saves, so that the run doesn't wait for it."""
        self._pause.enter_context(self.learner.busy("saving"))

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Send the remaining work, and leave."""
        self._pause.close()
        self.learner.close()
