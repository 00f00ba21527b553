"""What the merged model learns from a site whose text uses another alphabet.

    python studies/quality/alphabets.py --seeds 1

One of eight learners reads its text in another alphabet, say in Greek: 128 is added to every byte.
No other learner changes the embeddings of these letters. So there its work looks far too strong to
the rule that limits single learners. Does that rule keep the model from learning the alphabet?
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import in_memory
import training
from atoll.demo.trainer.data import Ids, TokenSource, load_sources
from atoll.tensors import trust
from configuration import half_run
from judging import judge
from tensors import TensorPayload
from training import simulate_training

GREEK_SITE = "island-7"
SHIFT = 128


@dataclass(frozen=True, eq=False)
class Greek:
    """The same text in the other alphabet."""

    source: TokenSource

    @property
    def description(self) -> str:
        return self.source.description

    def __len__(self) -> int:
        return len(self.source)

    def __getitem__(self, index: int) -> tuple[Ids, Ids]:
        inputs, targets = self.source[index]
        return (inputs + SHIFT) % 256, (targets + SHIFT) % 256


class Mixed(TensorPayload):
    """The tensors of a run in which one learner reads the other alphabet."""

    last: TensorPayload

    def step(self, learner: str) -> int:
        Mixed.last = self
        ours = self.sources
        if learner == GREEK_SITE:
            self.sources = replace(ours, train=Greek(ours.train))
        try:
            return super().step(learner)
        finally:
            self.sources = ours


def _believe_all(_: int, __: int, claims: Sequence[trust.Claim], *___: Any) -> trust.Verdict:
    total = sum(each.weight for each in claims)
    shares = tuple(each.weight / total * each.scale for each in claims)
    return trust.Verdict(shares, shares)


def losses(seed: int) -> Iterator[tuple[str, float, float]]:
    """For each way to merge: the loss in the usual alphabet, and in that of the one site."""
    settings = half_run(seed)
    train = settings.train
    sources = load_sources(train.data, train.model.context)
    for name, rules in (("all work is believed", _believe_all), ("the rule", trust.judge)):
        with (
            mock.patch.object(training, "TensorPayload", Mixed),
            mock.patch.object(in_memory, "judge", rules),
        ):
            for _ in simulate_training(settings, sources):
                pass
        model = Mixed.last.published()
        ours, theirs = (
            judge(model, train, text).loss for text in (sources.held_out, Greek(sources.held_out))
        )
        yield name, ours, theirs


def main() -> None:
    """Print a row for each way to merge."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=1)
    for seed in range(parser.parse_args().seeds):
        for name, ours, theirs in losses(seed):
            print(f"| {seed} | {name} | {ours:.4f} | {theirs:.4f} |", flush=True)


if __name__ == "__main__":
    main()
