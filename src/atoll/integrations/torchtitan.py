"""Turns torchtitan's `Trainer` into a learner. `atoll run` does this for torchtitan 0.4 and later.

torchtitan has no callbacks, so this wraps a few methods of one trainer object. The learning rate
then follows the run's progress, the run decides when training ends, and the trainer validates and
saves the merged model.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch.distributed as dist
from torch import Tensor

import atoll

LIBRARY = atoll.Library("torchtitan", last_tried="0.5.0")
NAMES = (
    *("microbatch_generator", "should_continue_training", "gradient_accumulation_steps"),
    *(f"engine.{name}" for name in ("load_checkpoint", "optim_step", "save_checkpoint")),
    *(f"engine.{name}" for name in ("num_completed_steps", "model_parts")),
    *(f"engine.optim.{name}" for name in ("optimizers", "lr_schedulers")),
    *(f"engine.parallelism_context.{name}" for name in ("pp_enabled", "dp_enabled")),
    *(f"config.training.{name}" for name in ("steps", "num_tokens_per_microbatch_per_dp_rank")),
    *("config.optim.max_norm", "config.checkpointer.interval", "config.validator"),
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
        LIBRARY.require(trainer, *NAMES)
        self._trainer, self._engine, self._config = trainer, trainer.engine, trainer.config
        self._site = atoll.Site(library=LIBRARY)
        self._is_running = True
        self._expected_calls = {"load_checkpoint"}
        """The wrapped methods that the trainer still has to call before its next step. If it
        doesn't, torchtitan has changed, and `_should_continue` raises."""

    def connect(self) -> None:
        """Wrap the trainer's methods."""
        trainer, metrics = self._trainer, self._trainer.metrics_processor
        is_0_4 = hasattr(metrics, "logger")
        if not is_0_4:
            offload = "config.parallelism.fsdp_enable_cpu_offloading"
            LIBRARY.require(trainer, "metrics_processor.loggers", offload)
        if self._config.validator is not None:
            LIBRARY.require(trainer, "validator")
        loggers = [metrics.logger] if is_0_4 else metrics.loggers
        wrappers: list[tuple[Any, str, Callable[..., Any]]] = [
            (self._engine, "load_checkpoint", self._load_and_join),
            (self._engine, "optim_step", self._step),
            (self._engine, "save_checkpoint", self._save),
            (trainer, "microbatch_generator", self._own_batches),
            (trainer, "should_continue_training", self._should_continue),
            (getattr(trainer, "validator", None), "validate", self._validate),
            (metrics, "log" if is_0_4 else "log_async", self._show_loss),
            (metrics, "log_validation", self._show_held_out_loss),
            *((logger, "log", self._log) for logger in loggers),
        ]
        for owner, name, wrapper in wrappers:
            if owner is not None:
                LIBRARY.require(owner, name)
                atoll.wrap(owner, name, wrapper)

    def _load_and_join(self, load: Callable[[], bool]) -> bool:
        is_loaded = load()
        engine, config = self._engine, self._config
        if engine.parallelism_context.pp_enabled:
            raise atoll.JoinError(
                "pipeline parallelism isn't supported: use data or tensor parallelism"
            )
        context = engine.parallelism_context
        job = atoll.Job(
            atoll.Data(config.training.num_tokens_per_microbatch_per_dp_rank, order="stream"),
            self._trainer.gradient_accumulation_steps,
            config.training.steps,
            replicas=context.get_mesh("dp").size() if context.dp_enabled else 1,
            is_offloaded=_is_offloaded(config),
            clipping=config.optim.max_norm or 0.0,
        )
        self._trainer.gradient_accumulation_steps = self._site.assign(job).accumulation
        optimizers = list(engine.optim.optimizers)
        self._site.join(engine.model_parts[0], optimizers, steps_done=engine.num_completed_steps)
        for scheduler in engine.optim.lr_schedulers:
            atoll.lr_by_progress(scheduler, config.training.steps)
        self._expected_calls.discard("load_checkpoint")
        return is_loaded

    def _own_batches(self, original: Callable[[Iterable[Any]], Iterator[Any]], loader: Any) -> Any:
        """Give the trainer this site's micro-batches, out of a stream that all sites read alike."""

        def counted(batches: Iterator[Any]) -> Iterator[Any]:
            for batch in batches:
                self._expected_calls.discard("microbatch_generator")
                self._site.begin_batch(batch)
                yield batch

        return original(counted(self._site.share_batches(loader)))

    def _step(self, step: Callable[[], Any]) -> Any:
        norm = step()
        self._expected_calls.discard("optim_step")
        tokens = self._site.assignment.step_size // dist.get_world_size()
        self._is_running = self._site.step(tokens=tokens)
        return norm

    def _save(self, save: Callable[..., bool], last_step: bool = False) -> bool:
        """Save the merged model if a checkpoint is due. The run decides which step is the last."""
        asked, last_step = self._config.checkpointer, not self._is_running
        step = self._engine.num_completed_steps
        if asked is None or not (last_step or step % asked.interval == 0):
            return save(last_step=False)
        with self._site.learner.merged("saving"):
            is_saved = save(last_step=last_step)
            self._engine.checkpointer.maybe_wait_for_staging()  # until it has copied the weights
        return is_saved

    def _should_continue(self, _original: Callable[[], bool]) -> bool:
        if self._expected_calls:
            raise LIBRARY.changed(f"its loop doesn't call {min(self._expected_calls)}")
        self._expected_calls = {"microbatch_generator", "optim_step"}
        if not self._is_running:
            self._site.close()
        return self._is_running

    def _validate(self, validate: Callable[..., None], *args: Any) -> None:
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
        self._site.learner.show(loss=loss)
        original(step, loss, *args, **more)

    def _show_held_out_loss(
        self, original: Callable[..., None], loss: float, *args: Any, **more: Any
    ) -> None:
        self._site.learner.show(eval_loss=loss)
        original(loss, *args, **more)

    def _log(self, original: Callable[..., None], metrics: dict[str, Any], _step: int) -> None:
        original(metrics | self._site.figures, self._site.run_step[0])


def _is_offloaded(config: Any) -> bool:
    if hasattr(config.training, "enable_cpu_offload"):  # 0.4
        return bool(config.training.enable_cpu_offload)
    return bool(config.parallelism.fsdp_enable_cpu_offloading)
