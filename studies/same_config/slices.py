"""What slices of a batch do to a loop's time and to its model. Prints the table in the docs.

    python studies/same_config/slices.py [--write]

The training and the merges are real, and Atoll's own cores decide what happens, in simulated time:
a step takes as long as its samples need. Each result is the share of one machine's gain in held-out
loss, as the mean of three seeds. It takes ten minutes, and needs what `own_data/study.py` needs.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize
from torch.optim import AdamW, Optimizer

import atoll
from atoll.core.scaling import NO_LIMIT
from atoll.simulator.training.run import Simulation
from harness import parser_of, write_results
from own_data.tasks import Classifier, Mlp, NewModel, Problem

SEEDS = (0, 1, 2)
BATCH_ROWS, NUM_STEPS = 32, 200


class Head(Classifier):
    """A fine-tune: a new head on a frozen MiniLM."""

    def optimizers(self, model: Any) -> list[Optimizer]:
        return [AdamW(model[1:].parameters(), 1e-2, fused=True)]

    def score(self, model: Any) -> float:
        return float(cross_entropy(model(self.held_out[0]), self.held_out[1]))


class BatchNorm(Mlp):
    """A small CNN with BatchNorm, from random weights, on MNIST."""

    def model(self) -> nn.Module:
        def block(before: int, after: int) -> list[nn.Module]:
            return [nn.Conv2d(before, after, 3, 2, 1), nn.BatchNorm2d(after), nn.ReLU()]

        head = [nn.Flatten(), nn.Linear(128, 10)]
        layers = [*block(1, 8), *block(8, 16), *block(16, 32), *head]
        return nn.Sequential(nn.Unflatten(1, (1, 14, 14)), *layers)

    def optimizers(self, model: Any) -> list[Optimizer]:
        return [AdamW(model.parameters(), 1e-2, fused=True)]

    def score(self, model: Any) -> float:
        return float(cross_entropy(model(self.held_out[0]), self.held_out[1]))


class Contrastive(Mlp):
    """Matches the upper half of a digit with its lower half, among the others in the batch."""

    def model(self) -> nn.Module:
        towers = (nn.Sequential(nn.Linear(98, 64), nn.ReLU(), nn.Linear(64, 32)) for _ in "ab")
        return nn.ModuleList(towers)

    def optimizers(self, model: Any) -> list[Optimizer]:
        return [AdamW(model.parameters(), 1e-2, fused=True)]

    def _matching(self, model: Any, images: Tensor) -> Tensor:
        upper, lower = normalize(model[0](images[:, :98])), normalize(model[1](images[:, 98:]))
        return cross_entropy(10 * upper @ lower.T, torch.arange(len(images)))

    def loss(self, model: Any, indices: Tensor) -> Tensor:
        return self._matching(model, self.features[indices])

    def score(self, model: Any) -> float:
        return float(self._matching(model, self.held_out[0]))


Maker = Callable[[atoll.Task, int], Simulation]
SITE = atoll.SimulatedSite()


def measured(problem: Problem, make: Maker, batch_rows: int = BATCH_ROWS) -> dict[str, float]:
    task = problem.task(batch_size=batch_rows, steps=NUM_STEPS, loop="sliced")
    shares, speeds, trained = [], [], []
    for seed in SEEDS:
        curve, (before, goal) = make(task, seed).curve, task.alone(seed, 1).scores
        shares.append((before - curve.score) / (before - goal))
        speeds.append(NUM_STEPS * SITE.step_s / curve.seconds[-1])
        trained.append(curve.steps[-1] / NUM_STEPS)
    metrics = {"gain": shares, "speed": speeds, "rows": trained}
    return {name: round(fmean(values), 3) for name, values in metrics.items()}


def loops(num_sites: int, slowness: float = 1.0, least_rows: int = 2, **changes: Any) -> Maker:
    """The last site is `slowness` times slower. The `changes` are to the task."""
    sites = [SITE] * (num_sites - 1) + [replace(SITE, step_s=slowness * SITE.step_s)]
    settings = {"job": {"least_rows": least_rows}}
    return lambda task, seed: atoll.simulate(
        replace(task, **changes), sites, settings=settings, seed=seed, num_scores=1
    )


def restarted(task: atoll.Task, seed: int) -> Simulation:
    """Two sites, of which one is killed at 60% of the run, and starts its loop again."""
    kill = atoll.Failure("killed", 0.6 * NUM_STEPS * SITE.step_s / 2, 30)
    return atoll.simulate(task, [SITE, replace(SITE, failures=[kill])], seed=seed, num_scores=1)


def survivor(factor: float) -> Maker:
    """A lone trainer with a quarter of the batch, at `factor` times the config's learning rate."""

    def make(task: Any, seed: int) -> Simulation:
        scaled = replace(task, loop="trainer", schedule=lambda at: factor * task.schedule(at))
        sites = [SITE] + [replace(SITE, failures=[atoll.Failure("killed", 10)])] * 3
        settings = {"run": {"data": "iid"}}
        return atoll.simulate(scaled, sites, settings=settings, seed=seed, num_scores=1)

    return make


def main() -> None:
    arguments = parser_of(__doc__).parse_args()
    torch.set_num_threads(1)
    results = {}

    def add(label: str, task: Any, make: Maker, batch_rows: int = BATCH_ROWS) -> None:
        results[label] = measured(task, make, batch_rows)
        print(label, results[label], flush=True)

    tasks = {"head": Head(), "BatchNorm": BatchNorm(), "contrastive": Contrastive()}
    for name, task in tasks.items():
        least_rows = 8 if name == "BatchNorm" else 2
        add(f"{name}, two sites", task, loops(2, 1, least_rows))
        add(f"{name}, one half as fast", task, loops(2, 2, least_rows))
        add(f"{name}, smallest slices", task, loops(2, 1, least_rows), 2 * least_rows)
        add(f"{name}, restarted", task, restarted)
        with patch("atoll.core.workload.loop_orders.learning_rate_limit", lambda *_: NO_LIMIT):
            add(f"{name}, restarted, at its own rate", task, restarted)
        add(f"{name}, speeds of 4:1", task, loops(2, 4))
        with (
            patch("atoll.core.method.weights.weight_of", operator.mul),
            patch("atoll.core.method.merge_order.weight_of", operator.mul),
        ):
            add(f"{name}, speeds of 4:1, weighed by rows", task, loops(2, 4))
    for factor in (1.0, 0.5):
        add(f"new model, lone survivor at {factor:g} times the rate", NewModel(), survivor(factor))
    if arguments.write:
        write_results("same_config_slices", results)


if __name__ == "__main__":
    main()
