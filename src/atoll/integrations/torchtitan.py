"""Turns torchtitan's `Trainer` into a learner. `atoll run` does this for torchtitan 0.4 and later.

torchtitan has no callbacks, so this wraps a few methods of one trainer object. The learning rate
then follows the run's progress, the run decides when training ends, and the trainer validates and
saves the merged model. (A *learner* trains at one site, and the run merges all sites' work.)

Each wrapper gets the original method as its first argument. In the order of the trainer's calls:

    torchtitan's method         our wrapper
    load_checkpoint             `_load_and_join` joins the run
    should_continue_training    `_should_continue` lets the run end the loop
    microbatch_generator        `_own_batches` picks this site's batches
    optim_step                  `_step` reports the step, and exchanges weights with the run
    save_checkpoint, validate   `_save` and `_validate` swap in the merged model meanwhile

The other wrappers copy metrics between torchtitan's loggers and Atoll's dashboard. The adapter
reaches the run through an `atoll.Site`. `learner/unedited/hooks.py` is the caller of this module.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch.distributed as dist
from torch import Tensor

import atoll

LIBRARY = atoll.Library("torchtitan", last_tried="0.5.0")
"""Makes the errors that tell the user when the installed torchtitan doesn't fit this adapter."""
REQUIRED_ATTRIBUTES = (
    "microbatch_generator",
    "should_continue_training",
    "gradient_accumulation_steps",
    "engine.load_checkpoint",
    "engine.optim_step",
    "engine.save_checkpoint",
    "engine.num_completed_steps",
    "engine.model_parts",
    "engine.optim.optimizers",
    "engine.optim.lr_schedulers",
    "engine.pp_has_last_stage",
    "num_pp_microbatches",
    "engine.parallelism_context.dp_enabled",
    "config.training.steps",
    "config.training.num_tokens_per_microbatch_per_dp_rank",
    "config.optim.max_norm",
    "config.checkpointer.interval",
    "config.validator",
    "metrics_processor.log_validation",
)
"""The attributes of a Trainer that this adapter uses. `TitanLearner.connect` checks further ones
that depend on the version or the config."""


def continue_curve(logger: Any, curve: str) -> None:
    """Patch a TensorBoard logger class to write to a folder named `curve` instead of a timestamp,
    so that a restarted site continues its curve.
    """

    def renamed(argument: Any) -> Any:
        if not isinstance(argument, str):
            return argument
        # The time, as in tb/20260131-0930, may be followed by /replica_0 and /rank_0.
        return re.sub(r"\d{8}-\d{4}(?=(/(replica|rank)_\d+)*$)", curve, argument)

    def init(original: Callable[..., None], *args: Any, **options: Any) -> None:
        # 0.4 passes the folder by position, and 0.5 by name.
        original(*map(renamed, args), **{name: renamed(value) for name, value in options.items()})

    atoll.wrap(logger, "__init__", init)


class TitanLearner:
    """Connects a trainer to a run. Call `connect` before `trainer.train()`. The site joins after
    the trainer has loaded any checkpoint.
    """

    def __init__(self, trainer: Any) -> None:
        LIBRARY.require(trainer, *REQUIRED_ATTRIBUTES)
        self._trainer = trainer
        """Has the loop, the data, the validator and the metrics."""
        self._engine = trainer.engine
        """Has the model, the optimizers and the checkpoints."""
        self._config = trainer.config
        options = atoll.SiteOptions(
            same_data=_ranks_with_same_data(self._engine.parallelism_context)
        )
        self._site = atoll.Site(options=options, library=LIBRARY)
        """The connection to the run. `atoll run` provides the invite and the site's name."""
        self._is_running = True
        """False once a step has found that the run is over."""
        self._expected_calls = {"load_checkpoint"}
        """The wrapped methods that the trainer still has to call before its next step. If it
        doesn't, torchtitan has changed, and `_should_continue` raises."""

    def connect(self) -> None:
        """Wrap the trainer's methods."""
        trainer, metrics = self._trainer, self._trainer.metrics_processor
        is_version_0_4 = hasattr(metrics, "logger")  # torchtitan 0.4 has one logger, and 0.5 a list
        if not is_version_0_4:
            LIBRARY.require(
                trainer,
                "metrics_processor.loggers",
                "config.parallelism.fsdp_enable_cpu_offloading",
            )
        if self._config.validator is not None:
            LIBRARY.require(trainer, "validator")
        loggers = [metrics.logger] if is_version_0_4 else metrics.loggers
        wrappers: list[tuple[Any, str, Callable[..., Any]]] = [
            (self._engine, "load_checkpoint", self._load_and_join),
            (self._engine, "optim_step", self._step),
            (self._engine, "save_checkpoint", self._save),
            (trainer, "microbatch_generator", self._own_batches),
            (trainer, "should_continue_training", self._should_continue),
            (getattr(trainer, "validator", None), "validate", self._validate),
            (metrics, "log" if is_version_0_4 else "log_async", self._show_loss),
            (metrics, "log_validation", self._show_eval_loss),
            *((logger, "log", self._log) for logger in loggers),
        ]
        for owner, name, wrapper in wrappers:
            if owner is not None:  # a trainer may have no validator
                LIBRARY.require(owner, name)
                atoll.wrap(owner, name, wrapper)

    def _load_and_join(self, load: Callable[[], bool]) -> bool:
        """Load the trainer's checkpoint, if any. Then describe the training to the run, take over
        the gradient accumulation that the run assigns to this site, and join.
        """
        is_loaded = load()
        engine, config = self._engine, self._config
        # torchtitan measures its batches in tokens, so each token counts as one sample. A
        # pipeline has a fixed number of micro-batches, so together they count as one batch.
        micro_batch_size = config.training.num_tokens_per_microbatch_per_dp_rank
        batch_size = micro_batch_size * self._trainer.num_pp_microbatches
        accumulation = self._trainer.gradient_accumulation_steps
        job = atoll.Job(
            atoll.Data(batch_size, order="stream"),
            accumulation,
            config.training.steps,
            is_offloaded=_is_offloaded(config),
            clipping=config.optim.max_norm or 0.0,
        )
        self._trainer.gradient_accumulation_steps = self._site.assign(job).accumulation
        optimizers = list(engine.optim.optimizers)
        model = atoll.SplitModel(engine.model_parts)  # the whole model, or this process's stages
        self._site.join(model, optimizers, steps_done=engine.num_completed_steps)
        for scheduler in engine.optim.lr_schedulers:
            atoll.lr_by_progress(scheduler, config.training.steps)
        self._expected_calls.discard("load_checkpoint")
        return is_loaded

    def _own_batches(self, original: Callable[[Iterable[Any]], Iterator[Any]], loader: Any) -> Any:
        """Give the trainer this site's micro-batches, out of a stream that all sites read alike."""

        def announce_each(batches: Iterator[Any]) -> Iterator[Any]:
            for number, batch in enumerate(batches):
                self._expected_calls.discard("microbatch_generator")
                if number % num_micro_batches == 0:
                    self._site.begin_batch(batch)
                yield batch

        num_micro_batches = self._trainer.num_pp_microbatches
        return original(announce_each(self._site.share_batches(loader, num_micro_batches)))

    def _step(self, step: Callable[[], Any]) -> Any:
        """Take the optimizer step, and report it to the run, which may update the weights."""
        grad_norm = step()
        self._expected_calls.discard("optim_step")
        # `step_size` counts the tokens of all data-parallel replicas, and each reports its share.
        tokens = self._site.assignment.step_size // self._site.job.replicas
        self._is_running = self._site.step(tokens=tokens)
        return grad_norm

    def _save(self, save: Callable[..., bool], last_step: bool = False) -> bool:
        """Save the merged model if a checkpoint is due.

        The trainer's `last_step` is ignored, because the run decides which step is the last.
        """
        last_step = not self._is_running
        settings = self._config.checkpointer  # None if checkpoints are turned off
        step = self._engine.num_completed_steps
        is_due = settings is not None and (last_step or step % settings.interval == 0)
        if not is_due:  # torchtitan checks that again, so there is no need to swap the weights
            return save(last_step=False)
        with self._site.learner.merged("saving"):
            is_saved = save(last_step=last_step)
            # Saving may be asynchronous, so wait until the merged weights have been copied.
            self._engine.checkpointer.maybe_wait_for_staging()
        return is_saved

    def _should_continue(self, _original: Callable[[], bool]) -> bool:
        """Called before each step. Returns whether the run continues, and leaves it if it doesn't.

        This replaces the trainer's own check, which only counts this site's steps.
        """
        if self._expected_calls:
            raise LIBRARY.changed(f"its loop doesn't call {min(self._expected_calls)}")
        self._expected_calls = {"microbatch_generator", "optim_step"}
        if not self._is_running:
            self._site.close()
        return self._is_running

    def _validate(self, validate: Callable[..., None], *args: Any) -> None:
        """Validate the merged model instead of this site's own."""
        with self._site.learner.merged():
            validate(*args)

    def _show_loss(
        self,
        original: Callable[..., None],
        step: int,
        loss: float | Tensor,
        *args: Any,
        **more: Any,
    ) -> None:
        """Also send the training loss to Atoll's dashboard."""
        if self._engine.pp_has_last_stage:  # the other stages log -1
            self._site.learner.show(loss=loss)
        original(step, loss, *args, **more)

    def _show_eval_loss(
        self, original: Callable[..., None], loss: float, *args: Any, **more: Any
    ) -> None:
        """Also send the validation loss to Atoll's dashboard."""
        if self._engine.pp_has_last_stage:
            self._site.learner.show(eval_loss=loss)
        original(loss, *args, **more)

    def _log(self, original: Callable[..., None], metrics: dict[str, Any], _step: int) -> None:
        """Add Atoll's metrics to the trainer's, and log them at the step of the whole run."""
        run_step, _ = self._site.run_step
        original(metrics | self._site.figures, run_step)


def _ranks_with_same_data(context: Any) -> list[int]:
    """The processes with this process's data-parallel rank. All processes call this together."""
    own = context.get_mesh("dp").get_local_rank() if context.dp_enabled else 0
    dp_ranks = [own] * dist.get_world_size()
    dist.all_gather_object(dp_ranks, own)
    return [rank for rank, dp_rank in enumerate(dp_ranks) if dp_rank == own]


def _is_offloaded(config: Any) -> bool:
    """Whether FSDP keeps the parameters in host memory."""
    if hasattr(config.training, "enable_cpu_offload"):  # 0.4
        return bool(config.training.enable_cpu_offload)
    return bool(config.parallelism.fsdp_enable_cpu_offloading)
