"""A training run for tests: a model with a few thousand parameters, and a few steps."""

from __future__ import annotations

from functools import cache
from typing import Any

from atoll.core.order import EpochOrder
from atoll.core.settings import ProtocolSettings
from atoll.demo.trainer.data import Sources, load_batch, load_sources
from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.settings import DataSettings, ModelSettings, TrainSettings
from atoll.demo.trainer.step import (
    build_optimizer,
    evaluate,
    learning_rate_at,
    set_learning_rate,
    train_step,
)
from atoll.tensors.settings import MergeSettings, OuterSettings
from training import (
    Context,
    Look,
    TrainingResult,
    TrainingSettings,
    simulate_training,
)

CONTEXT = 16
NUM_STEPS = 48


def settings(num_learners: int, **protocol: Any) -> TrainingSettings:
    """Settings with 8 windows of 16 bytes per step, P = H = 8, plain outer SGD, and fp32."""
    train = TrainSettings(
        model=ModelSettings(dim=16, num_layers=1, num_heads=1, context=CONTEXT),
        data=DataSettings(max_megabytes=0.2),
        batch_size=8,
        budget_tokens=NUM_STEPS * 8 * CONTEXT,
        num_evaluation_batches=8,
    )
    return TrainingSettings(
        train,
        ProtocolSettings(**{"M": num_learners, "P": 8, "H": 8, "receipt": "keep", **protocol}),
        MergeSettings("mean", OuterSettings(1.0, 0.0, 0), "fp32"),
        uplink="fp32",
        context=Context(model_transfer_s=1.0),
        num_looks=2,
    )


@cache
def sources() -> Sources:
    """The data, loaded only once."""
    return load_sources(settings(1).train.data, CONTEXT)


def result_of(run: TrainingSettings) -> TrainingResult:
    """The result of a simulated run."""
    *looks, result = simulate_training(run, sources())
    assert all(isinstance(each, Look) for each in looks)
    assert isinstance(result, TrainingResult)
    return result


def alone(run: TrainingSettings) -> float:
    """The final held-out loss if one process trains on all batches."""
    train, data = run.train, sources()
    model = build_model(train.model, train.seed)
    optimizer = build_optimizer(model, train.optimizer)
    order = EpochOrder(len(data.train), train.seed)
    for step in range(train.num_steps):
        progress = (step + 1) / train.num_steps
        set_learning_rate(optimizer, learning_rate_at(progress, train.optimizer))
        places = range(step * train.batch_size, (step + 1) * train.batch_size)
        train_step(model, optimizer, load_batch(data.train, map(order.at, places)), train.step)
    return evaluate(model, data.held_out, len(data.held_out), train.batch_size, train.step)
