"""The one job that all scripts here train, and a model that notes what it receives.

A script imports nothing of Atoll's through this. It trains `Net` on `ROWS` for one epoch, shuffled,
in batches of `BATCH_SIZE`, with an accumulation of `ACCUMULATION`. It uses Adam without clipping or
weight decay, at a rate that falls linearly from `RATE` to 0. At its end it calls `save`.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor, nn

NUM_ROWS, BATCH_SIZE, ACCUMULATION, RATE = 4800, 8, 2, 1e-3
NUM_STEPS = NUM_ROWS // (BATCH_SIZE * ACCUMULATION)
WIDTH, NUM_CLASSES = 32, 4
SITE = os.environ.get("ATOLL_NAME", "alone")
ROW_S = 0.0 if SITE == "alone" else 0.03
"""Stands for the time of a row on a GPU. On a busy machine, the reports and the run's end can
take three seconds there and back, which has to be a small part of the run.
"""

_dice = torch.Generator().manual_seed(0)
FEATURES = torch.randn(NUM_ROWS + 1000, WIDTH, generator=_dice)
CLASSES = (FEATURES @ torch.randn(WIDTH, NUM_CLASSES, generator=_dice)).argmax(1)
HELD_OUT = torch.arange(NUM_ROWS, len(FEATURES))
ROWS = list(range(NUM_ROWS))
"""A row is only its number."""


class Stream(torch.utils.data.IterableDataset[int]):
    """The same rows as a stream, which needs a length in steps."""

    def __iter__(self) -> Iterator[int]:
        return iter(ROWS)


class Net(nn.Module):
    """Takes the numbers of rows, and returns its loss."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.head = nn.Linear(WIDTH, NUM_CLASSES)
        self.odometer = nn.Linear(1, 1, bias=False)
        """Its gradient is constant, so Adam moves it by exactly the rate that is applied."""
        nn.init.zeros_(self.odometer.weight)

    def logits(self, rows: Tensor) -> Tensor:
        return self.head(self.second(self.first(FEATURES[rows]).tanh()))

    def forward(self, rows: Tensor) -> Tensor:
        odometer = self.odometer.weight.sum()
        if torch.is_grad_enabled():
            note(rows.tolist(), float(odometer.detach()))
        loss = nn.functional.cross_entropy(self.logits(rows), CLASSES[rows])
        return loss - (odometer - odometer.detach())


def note(rows: list[int], odometer: float) -> None:
    """The model trains on these rows."""
    with Path(f"{SITE}.jsonl").open("a") as file:
        file.write(json.dumps([time.time(), rows, odometer]) + "\n")
    time.sleep(ROW_S * len(rows))


def start_together() -> None:
    """Imports take uneven times on a busy machine, so wait until all sites are through theirs."""
    Path(f"{SITE}.ready").touch()
    while len(list(Path().glob("*.ready"))) < int(os.environ.get("SITES", "1")):
        time.sleep(0.05)


def save(weights: dict[str, Any]) -> None:
    save_file(dict(weights), f"{SITE}.safetensors")
