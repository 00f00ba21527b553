"""A callback that turns the Hugging Face `Trainer` into a learner.

`Trainer` decides when to take a step, evaluate and save. The callback shuffles the data with this
learner's seed, makes the learning rate follow the run's progress, and stops the `Trainer` when the
run is over. `Trainer` evaluates and saves the merged model, so early stopping and
`load_best_model_at_end` are also based on the merged model.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from atoll.access.invite import Invite
from atoll.integrations.trainers import check_invite, shuffle_per_learner, with_default_checkpoint
from atoll.learner import IslandOptions, Learner, join, lr_by_progress
from atoll.learner.attach import Forwards

log = logging.getLogger("atoll.learner")


class AtollCallback(TrainerCallback):
    """For the Trainer: `Trainer(..., callbacks=[AtollCallback("run.invite", name="site-a")])`.

    The arguments are the same as for `atoll.join`. During training, `callback.learner` is the
    learner.
    """

    learner: Learner

    def __init__(
        self, invite: str | Path | Invite, name: str = "", options: IslandOptions | None = None
    ):
        self._join = partial(join, invite=check_invite(invite), name=name)
        self._name, self._options = name, options or IslandOptions()
        self._merged = ExitStack()
        """Holds the merged model in place, from the end of a step to the start of the next."""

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
        options = with_default_checkpoint(args.output_dir, self._name, self._options)
        self.learner = self._join(model, optimizer, tokenizer=processing_class, options=options)
        self._forwards = Forwards(self.learner)
        self._forwards.watch(model)
        shuffle_per_learner(train_dataloader, self.learner.data_seed)
        lr_by_progress(lr_scheduler, state.max_steps)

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
        tokens, self._forwards.tokens = self._forwards.tokens, 0
        if not self.learner.step(tokens=tokens, applied=applied):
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

    def on_step_begin(self, *_: object, **__: object) -> None:
        """Put this learner's own latest work back into the model."""
        self._merged.close()

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float],
        **_: object,
    ) -> None:
        """Show the Trainer's metrics on the run's page, and add the run's progress to its logs."""
        if hasattr(self, "learner"):  # unset if the Trainer evaluates before it trains
            # The page only has room for a few metrics, so the most important ones come first.
            names = sorted(logs, key=lambda name: not name.startswith(("loss", "eval", "reward")))
            figures = {name: logs[name] for name in names if is_quality_metric(name, logs[name])}
            self.learner.show(**figures)
            logs["run_progress"] = round(self.learner.progress, 4)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, *_: object, **__: object
    ) -> None:
        """Send the remaining work, and leave."""
        if not self.learner.why_over:
            text = "%s: the Trainer stopped after %d steps, but the run is only %.0f%% complete"
            if state.global_step >= state.max_steps:  # otherwise it was stopped on purpose
                text += ". To finish the run, raise num_train_epochs or max_steps and start again"
            log.warning(text, self.learner.name, state.global_step, 100 * self.learner.progress)
        best = state.best_model_checkpoint if args.load_best_model_at_end else None
        # The Trainer has loaded its best model, but `close` has to send this learner's own work.
        # `merged()` sets the best model aside, and restores it when the block ends.
        with self.learner.merged() if best else nullcontext():
            self._merged.close()
            self.learner.close()
        if best:
            text = "%s: loaded the best merged model, from %s"
            log.info(text, self.learner.name, best)


def is_quality_metric(name: str, value: object) -> bool:
    """Whether a metric measures model quality. The run's page already shows times and counts."""
    is_count = name in ("epoch", "total_flos", "num_tokens")
    is_time = name.endswith(("_runtime", "_per_second", "_time"))
    return isinstance(value, int | float) and not is_count and not is_time
