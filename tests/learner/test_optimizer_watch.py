"""A learner notices training that large outer steps may not suit."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
import torch
from torch.optim import SGD, AdamW, RMSprop

from atoll.core.syncer.causes import CONSTANT_RATE, OTHER_OPTIMIZER
from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.settings import ModelSettings, OptimizerSettings
from atoll.demo.trainer.step import build_optimizer
from atoll.learner.optimizer_watch import OptimizerWatch

WEIGHTS = [torch.zeros(2, requires_grad=True)]


def test_only_a_single_adam_is_known_to_be_safe() -> None:
    muon = build_optimizer(build_model(ModelSettings(), 0), OptimizerSettings("muon"))
    for optimizers in (
        [],
        [SGD(WEIGHTS)],
        [RMSprop(WEIGHTS)],
        [muon],
        [AdamW(WEIGHTS), AdamW(WEIGHTS)],
    ):
        assert OptimizerWatch(optimizers).hint == OTHER_OPTIMIZER


@pytest.mark.parametrize(
    ("rate", "hint"),
    [
        (lambda progress: min(1.0, 10 * progress), CONSTANT_RATE),
        (lambda progress: math.cos(progress), ""),
        (lambda progress: 0.8 ** int(10 * progress), ""),
    ],
)
def test_constant_rate_is_noticed(rate: Callable[[float], float], hint: str) -> None:
    watch = OptimizerWatch([optimizer := AdamW(WEIGHTS)])
    for step in (*range(20), *[20] * 500, *range(20, 100)):  # the model is held for a while
        optimizer.param_groups[0]["lr"] = rate(step / 100)
        watch.stepped(step / 100)
    assert watch.hint == hint
