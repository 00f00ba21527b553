"""How much harm one of eight trusted learners can do by sending something else than its work.

    python studies/quality/broken.py --seeds 1

Each run is half as long as usual, with a smaller model. One learner answers every call with the
opposite of its work, with noise, or with nothing. The harm is the difference to a run without it:
only the other seven learners, with the same number of steps.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from dataclasses import replace
from unittest import mock

import torch
from torch import Tensor

import training
from atoll.demo.trainer.data import load_sources
from configuration import decoupled, half_run
from tensors import TensorPayload
from training import TrainingResult, simulate_training

LIAR = "island-7"
CLAIMS = 60
"""The boaster claims this many times the tokens that it has trained."""
BOASTER = "one sends nothing, and claims 60 times the tokens"
LIES: dict[str, Callable[[Tensor], Tensor]] = {
    "all are honest": lambda work: work,
    "one sends nothing": torch.zeros_like,
    BOASTER: torch.zeros_like,
    "one sends the opposite": lambda work: -work,
    "one sends the opposite, 9 times as strong": lambda work: -9 * work,
    "one sends noise, 9 times as strong": lambda work: 9 * own_direction(work),
    "one hides its own direction in its work": lambda work: 5 * (work + own_direction(work)),
}


def own_direction(work: Tensor) -> Tensor:
    """Noise as strong as the work. It is always the same, so that it adds up."""
    return work.std() * torch.randn(work.shape, generator=torch.Generator().manual_seed(1))


def lying(lie: Callable[[Tensor], Tensor], claims: int = 1) -> type[TensorPayload]:
    """The tensors of a run in which one learner lies."""

    class Lying(TensorPayload):
        def step(self, learner: str) -> int:
            tokens = super().step(learner)
            return claims * tokens if learner == LIAR else tokens

        def cut(self, learner: str, fragment: int, number: int) -> None:
            super().cut(learner, fragment, number)
            if learner == LIAR:
                cuts = self.learners[learner].cuts
                cuts[fragment, number] = lie(cuts[fragment, number])

    return Lying


def losses(seed: int) -> Iterator[tuple[str, float]]:
    """The final loss of each run."""
    settings = half_run(seed)
    train = settings.train
    sources = load_sources(train.data, train.model.context)
    share = train.batch_size // 8
    seven = replace(
        train,
        batch_size=7 * share,
        budget_tokens=train.budget_tokens // train.batch_size * 7 * share,
    )
    alone = replace(settings, train=seven, protocol=decoupled(7).training.protocol)
    *_, last = simulate_training(alone, sources)
    assert isinstance(last, TrainingResult)
    yield "seven honest ones alone", last.loss
    for name, lie in LIES.items():
        claims = CLAIMS if name == BOASTER else 1
        with mock.patch.object(training, "TensorPayload", lying(lie, claims)):
            *_, last = simulate_training(settings, sources)
        assert isinstance(last, TrainingResult)
        yield name, last.loss


def main() -> None:
    """Print a row for each lie."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=1)
    arguments = parser.parse_args()
    for seed in range(arguments.seeds):
        honest = 0.0
        for name, loss in losses(seed):
            honest = honest or loss
            print(f"| {seed} | {name} | {loss:.4f} | {loss / honest - 1:+.1%} |", flush=True)


if __name__ == "__main__":
    main()
