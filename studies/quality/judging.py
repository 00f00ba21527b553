"""Held-out loss of a simulated run: `glance` during the run, `judge` at its end.

`glance` reads a few windows. `judge` reads up to `MAX_WINDOWS`, and also returns the loss in each
of `STRETCHES` parts of the text, to show how much it depends on the text. Settings must not be
tuned on the text that the reported figures come from, so `part_of` returns either half of it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from math import fsum
from typing import Literal

from torch import nn

from atoll.demo.trainer.data import Ids, TokenSource
from atoll.demo.trainer.settings import TrainSettings
from atoll.demo.trainer.step import evaluate

HeldOut = Literal["all", "tuning", "test"]
"""The whole held-out text, its first half, or its second one."""
STRETCHES = 16
MAX_WINDOWS = 8192


class Diverged(ValueError):
    """A loss or a parameter is infinite or NaN."""


@dataclass(frozen=True, slots=True)
class Judgement:
    """Nats per token, over all windows and in each part of the text."""

    loss: float
    by_stretch: tuple[float, ...]


@dataclass(frozen=True, eq=False)
class Share:
    """Windows `start` to `stop` of a source, as a source."""

    source: TokenSource
    start: int
    stop: int

    @property
    def description(self) -> str:
        return self.source.description

    def __len__(self) -> int:
        return self.stop - self.start

    def __getitem__(self, index: int) -> tuple[Ids, Ids]:
        return self.source[self.start + index]


def part_of(held_out: TokenSource, part: HeldOut) -> TokenSource:
    """The windows of one part of the text."""
    half = len(held_out) // 2
    if part == "all" or half == 0:
        return held_out
    return Share(held_out, 0, half) if part == "tuning" else Share(held_out, half, len(held_out))


def glance(model: nn.Module, train: TrainSettings, text: TokenSource) -> float:
    """The loss on a few windows, the same every time."""
    return _finite(
        evaluate(model, text, train.num_evaluation_batches, train.batch_size, train.step)
    )


def judge(model: nn.Module, train: TrainSettings, text: TokenSource) -> Judgement:
    """The loss on all windows, or on `MAX_WINDOWS` that are spread evenly."""
    num_windows = min(len(text), MAX_WINDOWS)
    num_stretches = min(STRETCHES, num_windows)
    edges = [len(text) * place // num_stretches for place in range(num_stretches + 1)]
    num_batches = math.ceil(num_windows / num_stretches / train.batch_size)
    losses, counts = [], []
    for start, stop in pairwise(edges):
        stretch = Share(text, start, stop)
        loss = evaluate(model, stretch, num_batches, train.batch_size, train.step)
        losses.append(_finite(loss))
        counts.append(len(stretch))
    pairs = zip(losses, counts, strict=True)
    return Judgement(fsum(loss * count for loss, count in pairs) / sum(counts), tuple(losses))


def _finite(loss: float) -> float:
    if not math.isfinite(loss):
        raise Diverged(f"the held-out loss is {loss}")
    return loss
