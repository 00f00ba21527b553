"""What slices of a batch do to a loop's time and to its model. Prints the tables in the docs.

    python studies/same_config/slices.py [--write]

The training and the merges are real, and Atoll's own cores decide what happens, in simulated time:
a step takes as long as its rows need. Each figure is the share of one machine's gain in held-out
loss, as the mean of three seeds. It takes ten minutes, and needs what `own_data/study.py` needs.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize
from torch.optim import AdamW, Optimizer

from common import parser_of, write_results
from own_data.sites import alone
from own_data.tasks import Lora, Mlp, NewModel
from same_config.sites import WHOLE_STEP_S, Loops, SameData, Trainers

SEEDS = (0, 1, 2)
BATCH_ROWS, NUM_STEPS = 32, 200


class Adapters(Lora):
    name = "LoRA"
    CONTEXT = 32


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

    def loss(self, model: Any, rows: Tensor) -> Tensor:
        return self._matching(model, self.features[rows])

    def score(self, model: Any) -> float:
        return float(self._matching(model, self.held_out[0]))


Maker = Callable[[Any, int], SameData]


def measured(task: Any, make: Maker, batch_rows: int = BATCH_ROWS) -> dict[str, float]:
    task.batch_size, task.budget_steps = batch_rows, NUM_STEPS
    rows, shares, speeds, trained = torch.arange(len(task.parts)), [], [], []
    for seed in SEEDS:
        before, goal = alone(task, rows, 0, seed), alone(task, rows, NUM_STEPS, seed)
        sites = make(task, seed)
        shares.append((before - sites.run()) / (before - goal))
        speeds.append(NUM_STEPS * WHOLE_STEP_S / sites.world.clock.now_s)
        trained.append(sites.num_rows / (NUM_STEPS * batch_rows))
    figures = {"gain": shares, "speed": speeds, "rows": trained}
    return {name: round(fmean(values), 3) for name, values in figures.items()}
