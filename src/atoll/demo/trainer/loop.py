"""The built-in trainer's loop, which `atoll learner` runs.

It is an ordinary PyTorch loop that joins a run with `atoll.join`. Each site of `atoll demo` and
`atoll chaos` runs it.
"""

from __future__ import annotations

import json
import logging
import time
from contextlib import suppress
from pathlib import Path

import torch
from torch import nn

from atoll.core.settings import SettingsError
from atoll.demo.trainer.data import Windows, load_sources
from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.settings import TrainSettings
from atoll.demo.trainer.step import build_optimizer, learning_rate_at, set_learning_rate, train_step
from atoll.learner.join import join
from atoll.learner.learner import Learner
from atoll.learner.site_options import SiteOptions

log = logging.getLogger("atoll.learner")


def take_part(
    settings: TrainSettings,
    invite: Path,
    name: str,
    options: SiteOptions,
    min_step_s: float,
    metrics_file: Path | None,
) -> Learner:
    """Build the model, join the run, and train until the run ends or this site has to leave.

    Each step takes at least `min_step_s`, and appends a line of JSON to `metrics_file` if that is
    given. Returns the closed learner, which knows why the training ended.
    """
    try:
        torch.empty(0, device=settings.device)
    except (RuntimeError, AssertionError) as error:  # AssertionError: not in this torch build
        why = str(error).partition("\n")[0]
        raise SettingsError(
            f"can't train on {settings.device!r} here ({why}): use another device"
        ) from error
    model = build_model(settings.model, settings.seed).to(settings.device)
    optimizer = build_optimizer(model, settings.optimizer)
    source = load_sources(settings.data, settings.model.context).train
    log.info("training data: %s", source.description)
    with join(model, optimizer, invite=invite, name=name, options=options) as learner:
        _train(settings, learner, model, optimizer, source, min_step_s, metrics_file)
    unconfirmed = ", but the syncer hasn't confirmed it yet"
    why = f": {learner.why_over}" if learner.why_over else unconfirmed
    log.info("this site has left%s", why)
    return learner


def _train(
    settings: TrainSettings,
    learner: Learner,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    source: Windows,
    min_step_s: float,
    metrics_file: Path | None,
) -> None:
    """Run the training loop.

    Three things differ from an ordinary loop: the learning rate follows the progress of the whole
    run, the run decides which samples this site gets, and `learner.step` reports each step.
    """
    began_s = time.monotonic()
    for step, batch in enumerate(learner.batches(source, settings.batch_size), start=1):
        set_learning_rate(optimizer, learning_rate_at(learner.progress, settings.optimizer))
        loss = train_step(model, optimizer, [ids.to(settings.device) for ids in batch])
        # Slower steps leave time for the other processes on a small machine.
        time.sleep(max(0.0, began_s + min_step_s - time.monotonic()))
        learner.step(tokens=settings.step_tokens, loss=loss)

        if metrics_file is not None:
            record = {"step": step, "tokens": step * settings.step_tokens, "loss": float(loss)}
            _append(metrics_file, record | {"step_s": time.monotonic() - began_s})
        if step % 50 == 0:
            log.info("step %d  loss %.3f  run %.0f%%", step, loss, 100 * learner.progress)
        began_s = time.monotonic()


def _append(path: Path, record: dict[str, float]) -> None:
    with suppress(OSError):  # training goes on, even if the disk is full
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            print(json.dumps(record), file=file)
