"""Turns torchtitan's `Trainer` into a learner. `atoll run` does this for torchtitan 0.4 and later.

torchtitan has no callbacks, so a few methods of one trainer are wrapped. Its learning rate and its
end follow the run, and it validates and saves the merged model.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import torch.distributed as dist
from torch import Tensor

from atoll.core.plans import SitePlan
from atoll.integrations.trainers import (
    IS_OFFLOADED,
    clipping_of,
    division_in,
    figures_of_run,
    leave_if_told,
    step_of_run,
)
from atoll.learner import JoinError, Learner, SiteOptions, join, lr_by_progress
from atoll.learner.join import terms_before_joining
from atoll.patching import wrap


def continue_curve(logger: Any, curve: str) -> None:
    """Have this class of TensorBoard logger write to a folder named `curve`, not after the time."""

    def renamed(argument: Any) -> Any:
        if not isinstance(argument, str):
            return argument
        # The time, as in tb/20260131-0930, may be followed by /replica_0 and /rank_0.
        return re.sub(r"\d{8}-\d{4}(?=(/(replica|rank)_\d+)*$)", curve, argument)

    def init(own: Callable[..., None], *args: Any, **options: Any) -> None:
        # 0.4 passes the folder by position, and 0.5 by name.
        own(*map(renamed, args), **{name: renamed(value) for name, value in options.items()})

    wrap(logger, "__init__", init)


class TitanLearner:
    """Call `connect` before `trainer.train()`. It joins once any checkpoint is loaded."""

    learner: Learner

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._engine, self._config = trainer, trainer.engine, trainer.config
        self._goes_on = True

    def connect(self) -> None:
        """Wrap the trainer's methods."""
        trainer, metrics = self._trainer, self._trainer.metrics_processor
        is_0_4 = hasattr(metrics, "logger")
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
                wrap(owner, name, wrapper)

    def _load_and_join(self, load: Callable[[], bool]) -> bool:
        is_loaded = load()
        engine, config = self._engine, self._config
        if engine.parallelism_context.pp_enabled:
            raise JoinError("pipeline parallelism isn't supported: use data or tensor parallelism")
        optimizers = list(engine.optim.optimizers)
        rate = float(optimizers[0].defaults["lr"])
        terms = terms_before_joining("", "", SiteOptions())
        obstacle = IS_OFFLOADED if _is_offloaded(config) else ""
        division = division_in(terms, self._trainer.gradient_accumulation_steps, obstacle)
        self._trainer.gradient_accumulation_steps //= division.b
        plan = SitePlan(
            config.training.steps * division.b,
            learning_rate=rate,
            clipping=clipping_of(config.optim.max_norm),
            step_size=self._step_tokens(),
            division=division.b,
            why_whole=division.why_whole,
            is_stream=True,
        )
        self.learner = join(engine.model_parts[0], optimizers, plan=plan)
        for scheduler in engine.optim.lr_schedulers:
            lr_by_progress(scheduler, config.training.steps)
        return is_loaded

    def _own_batches(self, own: Callable[[Iterable[Any]], Iterator[Any]], loader: Any) -> Any:
        """All sites read the data in the same order, and each takes its own micro-batches."""
        seat, num_seats = self.learner.stream_seat

        def every_nth(batches: Iterator[Any]) -> Iterator[Any]:
            # Whole turns, so that a checkpoint of the loader is at the beginning of one.
            while len(turn := list(islice(batches, num_seats))) == num_seats:
                yield turn[seat]

        return own(every_nth(iter(loader)))

    def _step_tokens(self) -> int:
        """The tokens of one step, in all processes together."""
        context = self._engine.parallelism_context
        num_replicas = context.get_mesh("dp").size() if context.dp_enabled else 1
        tokens = self._config.training.num_tokens_per_microbatch_per_dp_rank * num_replicas
        return int(tokens * self._trainer.gradient_accumulation_steps)

    def _step(self, step: Callable[[], Any]) -> Any:
        norm = step()
        self._goes_on = self.learner.step(tokens=self._step_tokens() // dist.get_world_size())
        if not self._goes_on:
            leave_if_told(self.learner)
        return norm

    def _save(self, save: Callable[..., bool], last_step: bool = False) -> bool:
        """The last step is the run's, not the config's."""
        asked, last_step = self._config.checkpointer, not self._goes_on
        step = self._engine.num_completed_steps
        if asked is None or not (last_step or step % asked.interval == 0):
            return save(last_step=False)
        with self.learner.merged("saving"):
            is_saved = save(last_step=last_step)
            self._engine.checkpointer.maybe_wait_for_staging()  # until it has copied the weights
        return is_saved

    def _should_continue(self, _own: Callable[[], bool]) -> bool:
        if not self._goes_on:
            self.learner.close()
        return self._goes_on

    def _validate(self, validate: Callable[..., None], *args: Any) -> None:
        with self.learner.merged():
            validate(*args)

    def _show_loss(
        self, own: Callable[..., None], step: int, loss: float | Tensor, *args: Any, **more: Any
    ) -> None:
        self.learner.show(loss=loss)
        own(step, loss, *args, **more)

    def _show_held_out_loss(
        self, own: Callable[..., None], loss: float, *args: Any, **more: Any
    ) -> None:
        self.learner.show(eval_loss=loss)
        own(loss, *args, **more)

    def _log(self, own: Callable[..., None], metrics: dict[str, Any], _step: int) -> None:
        step = step_of_run(self.learner, self._config.training.steps)[0]
        own(metrics | figures_of_run(self.learner), step)


def _is_offloaded(config: Any) -> bool:
    if hasattr(config.training, "enable_cpu_offload"):  # 0.4
        return bool(config.training.enable_cpu_offload)
    return bool(config.parallelism.fsdp_enable_cpu_offloading)
