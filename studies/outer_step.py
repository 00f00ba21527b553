"""Checks two things about the outer step: that two bytes of state are enough, and RDA's settings.

    python studies/outer_step.py            # the losses, from results/outer_step.json
    python studies/outer_step.py --queue    # first do the missing runs: half an hour of one core

New models are trained in `quality/lockstep.py`, and distilgpt2 as in `finetuning/`. The reference
for the state is the textbook's Nesterov, with 12 bytes per parameter. docs/decisions/0043 and 0044
have the conclusions.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent / "quality"))

import torch
from torch import Tensor

from atoll.tensors.codecs import decode, encode
from atoll.tensors.published import Published
from atoll.tensors.settings import MergeSettings, OuterSettings
from common import run_queue
from configuration import decoupled
from finetuning.plan import DEFAULT
from finetuning.runs import Run
from finetuning.study import begin
from in_memory import Displacement, FragmentMerger, FragmentState, MergeResult
from lockstep import NUM_LEARNERS, Lockstep


class Nesterov(FragmentMerger):
    """Keeps the exact model, the momentum and the published model, all in fp32."""

    def __init__(self, usual: FragmentMerger) -> None:
        plain = MergeSettings(usual.settings.rule, OuterSettings(1.0, 0.0, 0), "fp32")
        super().__init__(usual.fragment, plain)
        self._wanted = usual.settings
        self._momentum, self._exact = torch.zeros(usual.fragment.numel), torch.zeros(0)

    def merge(self, state: FragmentState, contributions: Sequence[Displacement]) -> MergeResult:
        """Get the merged work from a plain outer step, and then take the real one."""
        plain, old = super().merge(state, contributions).state, state.published.values
        work, outer = plain.published.values - old, self._wanted.outer.at(plain.version)
        self._momentum = outer.momentum * self._momentum + work
        step: Tensor = outer.lr * (work + outer.momentum * self._momentum)
        self._exact = (self._exact if state.version else old) + step
        codec = self._wanted.downlink_codec
        values = old + decode(codec, encode(codec, self._exact - old), len(old))
        published = Published(plain.version, plain.published.digest, values)
        return MergeResult(replace(plain, published=published))


class Restarting(FragmentMerger):
    """Loses its state before every third merge, and rebuilds it as a merger does."""

    def __init__(self, usual: FragmentMerger) -> None:
        super().__init__(usual.fragment, usual.settings)

    def merge(self, state: FragmentState, contributions: Sequence[Displacement]) -> MergeResult:
        """See `FragmentMerger`."""
        is_lost = state.version % 3 == 2
        return super().merge(self.restarted(state) if is_lost else state, contributions)


STATES: Mapping[str, Callable[[FragmentMerger], FragmentMerger]] = {
    "12 bytes": Nesterov,
    "2 bytes": lambda usual: usual,
    "2 bytes, restarts": Restarting,
}
NEW_MODELS = (
    *((state, 100, "isotropic", 2.4, 0.8, 180) for state in STATES),
    ("2 bytes", 100, "rda", 0.7, 0.9, 720),
    ("2 bytes", 100, "rda", 0.7, 0.8, 720),
    ("2 bytes", 100, "mean", 0.7, 0.9, 720),
    ("12 bytes", 100, "rda", 0.7, 0.9, 720),
    ("2 bytes", 100, "rda", 0.7, 0.6, 180),
)
"""The state, the seed, the rule, the outer lr and momentum, and the steps of their ramp."""
SHORT = Run("merged", DEFAULT, rank=8, num_sites=2, num_steps=50, learning_rate=3e-3, context=32)
FULL = Run("merged", DEFAULT, learning_rate=3e-4)
COMPARED = ("12 bytes", "2 bytes, restarts")


def new_model(state: str, seed: int, rule: str, lr: float, momentum: float, ramp: int) -> float:
    """The loss of eight learners that train from scratch. `ramp` is in steps."""
    ramp_merges = decoupled(NUM_LEARNERS).training.protocol.rounds_within(ramp)
    outer = {"lr": lr, "momentum": momentum, "ramp_merges": ramp_merges}
    run = Lockstep(seed=seed, merge={"rule": rule}, outer=outer)
    run.mergers = [STATES[state](each) for each in run.mergers]
    return round(run.run(), 4)


def fine_tuned(state: str, run: Run) -> float:
    """The loss of a fine-tune."""
    training, orders = begin(replace(run, num_looks=1))
    training.mergers = [STATES[state](each) for each in training.mergers]
    for order in orders:
        training.carry_out(order)
    return round(training.looks[-1].loss, 4)


def runs() -> Iterator[tuple[str, Callable[[], float]]]:
    """Every run, with its name."""
    yield from ((f"{SHORT.name}; {each}", partial(fine_tuned, each, SHORT)) for each in COMPARED)
    for state, seed, rule, lr, momentum, ramp in NEW_MODELS:
        name = f"{rule} {lr:g} / {momentum:g} / {ramp}, seed {seed}; {state}"
        yield name, partial(new_model, state, seed, rule, lr, momentum, ramp)
    yield from ((f"{FULL.name}; {each}", partial(fine_tuned, each, FULL)) for each in COMPARED)


if __name__ == "__main__":
    torch.set_num_threads(1)
    run_queue("outer_step", __doc__, runs())
