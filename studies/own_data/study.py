"""Does every site's data count, whatever its speed? Prints a table in docs/concepts/results.md.

    python studies/own_data/study.py            do the runs that are missing, then print the table
    python studies/own_data/study.py --table    only print it

Results are added to `results/own_data.jsonl` as they come; delete lines to repeat their runs. All
runs take about 20 minutes on one core. They need the extra `hf`, Debian's `wordnet-base`, and
`pip install --no-deps mlxtend`.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch

from own_data.cases import Case, Cell
from own_data.tasks import TASKS, Problem

RESULTS = Path(__file__).resolve().parents[1] / "results" / "own_data.jsonl"
CASES: tuple[Case, ...] = ("equal", "slow", "batch", "late", "away")
HEADS = ("equal speeds", "6 x slower", "8 x the batch", "starts halfway", "away for a third")
ROWS: tuple[tuple[str, int, bool, tuple[Case, ...], int], ...] = (
    ("classifier", 2, False, CASES, 3),
    ("classifier", 4, False, CASES, 3),
    ("classifier", 2, True, ("slow", "batch", "late", "away"), 3),
    ("LoRA", 2, False, ("equal", "slow", "late"), 1),
    ("LoRA", 2, True, ("slow",), 1),
    ("new model", 2, False, ("slow", "away"), 1),
    ("new model", 4, True, ("slow",), 1),
)
"""The task, the number of sites, whether their data is IID, the cases, and how many seeds."""

Key = tuple[str, str, str, int]
"""The row, the case, the method and the seed."""


@cache
def task_named(name: str) -> Problem:
    return TASKS[name]()


def planned() -> Iterator[tuple[Cell, str, int]]:
    """Every run, with its method and seed. All first seeds come first."""
    for seed in range(3):
        for name, num_sites, is_iid, cases, num_seeds in ROWS:
            if seed < num_seeds:
                yield Cell(name, num_sites, is_iid, "equal"), "references", seed
                for case in cases:
                    for method in ("before", "defaults"):
                        yield Cell(name, num_sites, is_iid, case), method, seed


def result_of(cell: Cell, method: str, seed: int) -> dict[str, Any]:
    """Do one run. "before" counts work by tokens."""
    task = task_named(cell.task)
    if method == "references":

        def alone(**changes: Any) -> float:
            return task.task(**changes).alone(seed, 1).score

        steps = task.budget_steps // cell.num_sites
        sites = range(1 if cell.is_iid else cell.num_sites)
        each = [alone(data=cell.rows(task, site), steps=steps) for site in sites]
        return {"untrained": alone(steps=0), "one machine": alone(), "alone": each}
    run = cell.run(task, seed, run={"data": "iid" if method == "before" else "auto"})
    seconds = round(run.curve.seconds[-1])
    return {"score": run.curve.score, "is_non_iid": run.status["by_shares"], "seconds": seconds}


def stored() -> dict[Key, dict[str, Any]]:
    """The results so far."""
    lines = map(json.loads, RESULTS.read_text().splitlines() if RESULTS.exists() else ())
    return {(e["row"], e["case"], e["method"], e["seed"]): e for e in lines}


def table() -> str:
    """Each cell has the mean score before and with the defaults, and the share of one machine's
    gain that the defaults keep. A star means that the data was found to be non-IID.
    """
    results = stored()

    def runs(cell: Cell, method: str) -> list[dict[str, Any]]:
        return [e for key, e in results.items() if key[:3] == (str(cell), cell.case, method)]

    lines = [["task, sites, data", "best site alone", "one machine", *HEADS], ["---"] * 8]
    for name, num_sites, is_iid, _, _ in ROWS:
        row, digits = Cell(name, num_sites, is_iid, "equal"), TASKS[name].digits
        if not (references := runs(row, "references")):
            continue
        start, goal = (fmean(e[key] for e in references) for key in ("untrained", "one machine"))
        best = fmean((max if goal > start else min)(e["alone"]) for e in references)
        lines.append([str(row), f"{best:.{digits}f}", f"{goal:.{digits}f}"])
        for case in CASES:
            cell, text = Cell(name, num_sites, is_iid, case), ""
            if found := runs(cell, "defaults"):
                before = runs(cell, "before")[: len(found)]
                old, new = (fmean(e["score"] for e in of) for of in (before, found))
                star = "\\*" * any(each["is_non_iid"] for each in found)
                kept = f" ({(new - start) / (goal - start):.0%})" * (not is_iid)
                text = f"{old:.{digits}f} → **{new:.{digits}f}**{star}{kept}"
            lines[-1].append(text)
    return "\n".join(f"| {' | '.join(line)} |" for line in lines if any(line[3:]))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--table", action="store_true", help="only print the stored results")
    parser.add_argument(
        "--only", default="", help="a pattern for runs such as 'GAN, 2, IID, equal, defaults, 0'"
    )
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for cell, method, seed in () if arguments.table else planned():
        is_asked = re.search(arguments.only, f"{cell}, {cell.case}, {method}, {seed}")
        if is_asked and (str(cell), cell.case, method, seed) not in stored():
            about = {"row": str(cell), "case": cell.case, "method": method, "seed": seed}
            line = json.dumps(about | result_of(cell, method, seed))
            print(line, flush=True)
            with RESULTS.open("a") as file:
                file.write(line + "\n")
    print(table())


if __name__ == "__main__":
    main()
