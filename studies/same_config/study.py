"""How much of one machine's gain does a fine-tune keep, from the same config?

    python studies/same_config/study.py                   # the tables, from the stored results
    python studies/same_config/study.py --queue lengths   # first do that group's missing runs

All runs are those of `atoll.simulate`, with an accumulation of 8. One machine's best learning rate
is found for each length, in steps of 2. The groups take about an hour each on one core. They need
the extra `hf`, Debian's `wordnet-base`, and Python's own tests.

The rule for the group `cures`, written down before its first run: a candidate replaces the default
if it gains at least five points somewhere, and loses at most two anywhere, as the mean of two
seeds.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch

import atoll
from harness import SEEDS, Runs, metrics_of, thin_link
from same_config.tasks import EncoderWithSgd, FineTune, Head, Lora

Kind = Any
"""A subclass of `FineTune`."""
RUNS = Runs("same_config")
FIRST_RATES = {Head: 8e-4, Lora: 8e-3, EncoderWithSgd: 0.1}
"""Where the search for the best learning rate begins."""
LENGTHS = (30, 60, 120, 500)
LONG = 1000
"""For eight sites, which need more steps."""
SITE = atoll.SimulatedSite()
METHODS: dict[str, dict[str, Any]] = {
    "default": {},
    "paper": {"recipe": "paper"},
    "no ceiling": {"run": {"rate_factor": 1.4}},
    "outer rate 1.4": {"outer": {"lr": 1.4}},
    "no momentum, factor 2": {"outer": {"momentum": 0.0}, "run": {"rate_factor": 2.0}},
}


@cache
def made(kind: Kind) -> FineTune:
    problem: FineTune = kind()
    return problem


def alone(kind: Kind, steps: int, rate: float, seed: int) -> dict[str, float]:
    """One machine's scores before and after."""

    def run() -> dict[str, float]:
        before, score = made(kind).at(rate, steps).alone(seed, 1).scores
        return {"before": before, "score": score}

    return RUNS.get(f"{kind.name}, {steps} steps at {rate:g}", "alone", seed, run)


@cache
def best_rate(kind: Kind, steps: int) -> float:
    """A learning rate that beats its half and its double on one machine, with the first seed."""

    def loss(rate: float) -> float:
        return alone(kind, steps, rate, 0)["score"]

    rate = FIRST_RATES[kind]
    while (best := min((rate, rate / 2, 2 * rate), key=loss)) != rate:
        rate = best
    return rate


@dataclass(frozen=True, slots=True)
class Run:
    """A cell of a table."""

    kind: Kind
    steps: int
    is_low: bool = False
    """Whether the config has a quarter of the best learning rate."""
    num_sites: int = 4
    special: str = ""
    method: str = "default"

    @property
    def row(self) -> str:
        rate = "a quarter of the best rate" if self.is_low else "the best rate"
        return ", ".join(
            filter(None, [self.kind.name, rate, f"{self.num_sites} sites", self.special])
        )

    @property
    def name(self) -> str:
        return f"{self.row}, {self.steps} steps"

    @property
    def rate(self) -> float:
        return best_rate(self.kind, self.steps) / (4 if self.is_low else 1)

    def together(self, seed: int) -> dict[str, float]:
        accumulation = 1 if self.special == "no accumulation" else 8
        task, site = made(self.kind).at(self.rate, self.steps, accumulation=accumulation), SITE
        if self.special == "thin links":  # a round takes as long as twelve whole batches
            site = thin_link(replace(SITE, overhead_s=0), task, 12 * SITE.step_s)
        sites, settings = [site] * self.num_sites, METHODS[self.method]
        return metrics_of(atoll.simulate(task, sites, settings=settings, seed=seed, num_scores=1))

    def stored(self) -> dict[int, dict[str, float]]:
        return RUNS.stored(self.name, self.method)

    def share(self, seed: int) -> float:
        """Of one machine's gain. This does the runs if they are missing."""
        one = alone(self.kind, self.steps, self.rate, seed)
        score = RUNS.get(self.name, self.method, seed, lambda: self.together(seed))["score"]
        return (one["before"] - score) / (one["before"] - one["score"])

    def cell(self) -> str:
        seeds = self.stored()
        return ", ".join(f"{100 * self.share(seed):.0f}" for seed in seeds) + "%" * bool(seeds)


def lengths() -> Iterator[Run]:
    for kind, is_low, steps in product((Head, Lora), (False, True), LENGTHS):
        yield Run(kind, steps, is_low)


def sites() -> Iterator[Run]:
    for kind in (Head, Lora):
        others = [(2, ""), (8, ""), (4, "thin links"), *product((2, 4, 8), ["no accumulation"])]
        for (num_sites, special), steps in product(others, LENGTHS if kind is Head else [120]):
            yield Run(kind, steps, False, num_sites, special)
        yield Run(kind, 120, method="paper")
    yield Run(EncoderWithSgd, 120)
    yield Run(Head, LONG, num_sites=8)


def cures() -> Iterator[Run]:
    candidates = [method for method in METHODS if method not in ("default", "paper")]
    for is_low, method, steps in product((False, True), candidates, LENGTHS[:3]):
        yield Run(Head, steps, is_low, method=method)


GROUPS = {"lengths": lengths, "sites": sites, "cures": cures}


def table(group: str) -> str:
    """Each cell has the share of one machine's gain, for each seed."""
    rows: dict[str, dict[int, str]] = {}
    for run in GROUPS[group]():
        label = run.row if run.method == "default" else f"{run.row}, {run.method}"
        rows.setdefault(label, {})[run.steps] = run.cell()
    columns = sorted({steps for cells in rows.values() for steps in cells})
    lines = [["", *(f"{steps} steps" for steps in columns)], ["---"] * (1 + len(columns))]
    lines += [[row, *(cells.get(steps, "") for steps in columns)] for row, cells in rows.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--queue", choices=GROUPS, help="do this group's missing runs")
    parser.add_argument("--only", default="", help="a pattern for the runs, such as LoRA.*120")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    if not arguments.queue:
        print(*map(table, GROUPS), sep="\n\n")
        return
    for run in sorted(GROUPS[arguments.queue](), key=lambda run: run.steps):
        for seed in SEEDS if re.search(arguments.only, run.name) else ():
            run.share(seed)


if __name__ == "__main__":
    main()
