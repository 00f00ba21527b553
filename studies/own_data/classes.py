"""Sites with their own classes, in different amounts. Prints a table in docs/concepts/results.md.

    python studies/own_data/classes.py [--write]

As in `study.py`, the training is real and the time is simulated. The sites tell the run their
configs, as a Trainer does. It takes about five minutes on one core.
"""

from __future__ import annotations

import copy
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from torch import Tensor

import atoll
from atoll.core.workload import share_weights
from harness import parser_of, write_results
from own_data.cases import Cell
from own_data.tasks import Classifier, Mlp

NUM_SEEDS = 2
Result = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Split(Cell):
    """Each site has the next so many classes."""

    num_classes: tuple[int, ...] = ()

    def rows(self, problem: Any, site: int) -> Tensor:
        first = sum(self.num_classes[:site])
        is_own = (first <= problem.labels) & (problem.labels < first + self.num_classes[site])
        rows: Tensor = is_own.nonzero()[:, 0]
        return rows


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the table."""

    kind: type[Classifier]
    num_classes: tuple[int, ...]
    special: str = ""

    def __str__(self) -> str:
        classes = " + ".join(map(str, self.num_classes))
        return f"{self.kind.name}, {classes} classes" + f", {self.special}" * bool(self.special)


DIES, WRONG_LABELS = "the last site dies half-way", "half of the last site's labels are random"
TOLD, NEW = '`data = "non-iid"`', '`start = "new"`'
ROWS = (
    Row(Mlp, (5, 5)),
    Row(Mlp, (7, 2, 1)),
    Row(Mlp, (3, 3, 2, 2)),
    Row(Mlp, (3, 3, 2, 2), TOLD),
    Row(Mlp, (5, 5), NEW),
    Row(Mlp, (7, 2, 1), NEW),
    Row(Mlp, (3, 3, 2, 2), NEW),
    Row(Mlp, (5, 5), DIES),
    Row(Mlp, (5, 5), WRONG_LABELS),
    Row(Classifier, (4, 4)),
    Row(Classifier, (5, 2, 1)),
    Row(Classifier, (4, 4), DIES),
    Row(Classifier, (4, 4), WRONG_LABELS),
)


def with_wrong_labels(task: Any, rows: Tensor) -> None:
    """Train on random labels for every other one of these samples."""
    labels, dice = task.labels.clone(), torch.Generator().manual_seed(0)
    labels[rows[::2]] = torch.randint(int(labels.max()) + 1, rows[::2].shape, generator=dice)
    own = copy.copy(task)
    own.labels = labels
    task.loss = own.loss


def together(task: Any, row: Row, split: Split, seed: int) -> Result:
    """The accuracy of a run's model: on all classes, and on those of the site that fares worst."""
    run_file = {"max_held_s": 150.0, "data": "non-iid" if row.special == TOLD else "auto"}
    run_file["start"] = "new" if row.special == NEW else "auto"
    sites, config = split.sites(task), task.task(accumulation=1)
    if row.special == DIES:
        half_s = task.budget_steps / split.num_sites / 2
        sites[-1] = replace(sites[-1], failures=[atoll.Failure("killed", half_s)])
    run = atoll.simulate(config, sites, settings={"run": run_file}, seed=seed, num_scores=1)
    features, labels = task.held_out
    is_right = (run.model(features).argmax(1) == labels).float()
    owners = torch.bucketize(labels, torch.tensor(row.num_classes).cumsum(0), right=True)
    worst = min(float(is_right[owners == site].mean()) for site in range(split.num_sites))
    is_warned = bool(run.status["bad_fit"])
    return {"all": round(run.curve.score, 1), "worst": round(100 * worst, 1), "warned": is_warned}


def results_of(row: Row) -> dict[str, list[Result]]:
    """Each seed's result on one machine, without weighting by loss, and with it."""
    task = row.kind()
    split = Split(task.name, len(row.num_classes), False, "equal", row.num_classes)
    if row.special == WRONG_LABELS:
        with_wrong_labels(task, split.rows(task, split.num_sites - 1))
    seeds = range(NUM_SEEDS)
    scores = [task.task().alone(seed, 1).score for seed in seeds]
    with patch.object(share_weights, "MOST_BOOST", 1.0):
        by_size = [together(task, row, split, seed) for seed in seeds]
    return {
        "one machine": [{"all": round(score, 1)} for score in scores],
        "by size": by_size,
        "defaults": [together(task, row, split, seed) for seed in seeds],
    }


def cell(runs: list[Result]) -> str:
    """The mean accuracy, that of the worst site, and a dagger for each run with a warning."""
    text = f"{fmean(each['all'] for each in runs):.0f}"
    if "worst" in runs[0]:
        text += f" ({fmean(each['worst'] for each in runs):.0f})"
    return text + "†" * len([each for each in runs if each.get("warned")])


def main() -> None:
    arguments = parser_of(__doc__).parse_args()
    torch.set_num_threads(1)
    print("| | one machine | weighted by size | with the defaults |\n| --- | --- | --- | --- |")
    results = {}
    for row in ROWS:
        results[str(row)] = results_of(row)
        print(f"| {row} | {' | '.join(map(cell, results[str(row)].values()))} |", flush=True)
    if arguments.write:
        write_results("own_classes", results)


if __name__ == "__main__":
    main()
