"""Writes the tables and the chart of this folder's README.md, from the stored results.

    python studies/quality/report.py

It replaces a table once each of its rows has a result with today's settings. Until then the table
stays as it is: after a default has changed, it still shows what an earlier version did.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping, Sequence
from math import nan
from pathlib import Path
from typing import Any

from table import Row, Table, half_interval, markdown, paired_difference, rows
from tables import REFERENCE, TABLES
from training import TrainingResult
from trial import ResultFile

HERE = Path(__file__).resolve().parent
RESULTS = HERE.parent / "results" / "quality.jsonl"
PAGE = HERE / "README.md"
LINES = (
    ("headline", "M = ", "Atoll"),
    ("mean", "mean, M = ", 'rule = "mean"'),
    ("mean", "DiLoCo, M = ", "DiLoCo"),
)
"""The lines of the chart: a table, the prefix of its rows, and the label."""
COLOURS = ("#0072b2", "#d55e00", "#999999")
"""Colour-blind people can tell these apart."""
SEEDS = range(20)
Results = Mapping[str, Mapping[int, TrainingResult]]


def main() -> int:
    """Write all tables and the chart."""
    stored = ResultFile(RESULTS)
    page = with_tables(PAGE.read_text(encoding="utf-8"), stored)
    PAGE.write_text(page, encoding="utf-8")
    _charts(stored)
    return 0


def with_tables(page: str, stored: ResultFile) -> str:
    """The page, with new text between the marks of each table that is complete."""
    for name, make in TABLES.items():
        table = make()
        results = results_of(stored, table)
        missing = [label for label, by_seed in results.items() if not by_seed]
        if missing:
            print(f"table {name} stays as it is: {len(missing)} of its rows need new runs")
            continue
        before, mark, rest = page.partition(f"<!-- table {name} -->\n")
        _, end, after = rest.partition("<!-- end -->")
        assert mark and end, f"README.md needs the marks <!-- table {name} --> and <!-- end -->"
        page = before + mark + _text(table, results) + end + after
    return page


def results_of(stored: ResultFile, table: Table) -> dict[str, dict[int, TrainingResult]]:
    """The stored results of a table, by row and seed."""
    found: dict[str, dict[int, TrainingResult]] = {}
    for label, trial in table.rows.items():
        kept = {seed: stored.find(trial.with_seed(seed)) for seed in table.seeds or SEEDS}
        found[label] = {seed: each.result for seed, each in kept.items() if each is not None}
    return found


def _text(table: Table, results: Results) -> str:
    command = f"`python studies/quality/study.py --table {table.name} --seeds 5`"
    found = rows(results, table.references)
    head = f"**{table.title}.** {command}; differences to {table.compared_with()}."
    lines = ["", head, "", *markdown(found)]
    if is_at_an_edge(table, found):
        lines += ["", "The best row is at an edge of what was tried."]
    return "\n".join([*lines, "", ""])


def is_at_an_edge(table: Table, found: Sequence[Row]) -> bool:
    """Whether the best row of a sweep is its first or last one."""
    labels = list(table.rows)
    if not table.is_ordered:
        return False
    best = min(found, key=lambda row: row.mean_of("loss"))
    return best.name in (labels[0], labels[-1])


# ---------------------------------------------------------------- charts


def _charts(stored: ResultFile) -> None:
    tables = {name: results_of(stored, TABLES[name]()) for name, _, _ in LINES}
    _gap_over_learners(tables, HERE / "headline.png")


def _pyplot() -> Any:
    """Matplotlib without a window. Needs `pip install '.[plots]'`."""
    import matplotlib as mpl

    mpl.use("Agg")
    return importlib.import_module("matplotlib.pyplot")


def _gap_over_learners(tables: Mapping[str, Results], file: Path) -> None:
    """Draw the loss relative to data-parallel training, by number of learners."""
    plt = _pyplot()
    figure, axes = plt.subplots(figsize=(6.4, 4.4))
    for colour, (table, begins, name) in zip(COLOURS, LINES, strict=True):
        points = _points(tables[table], tables[table][REFERENCE], begins)
        if points:
            counts, shares, halves = zip(*points, strict=True)
            axes.errorbar(counts, shares, halves, color=colour, marker="o", capsize=4, label=name)
    axes.axhline(0, color="#1b1b1b", linewidth=1)
    axes.set_xscale("log", base=2)
    axes.set_xticks((1, 2, 4, 8, 16), ("1", "2", "4", "8", "16"))
    axes.set_xlabel("learners")
    axes.set_ylabel("held-out loss above data-parallel, %")
    axes.grid(color="#dddddd", linewidth=0.6)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, loc="upper left")
    figure.suptitle("Loss at equal trained tokens, paired seeds", x=0.02, ha="left", fontsize=12)
    figure.tight_layout()
    figure.savefig(file, dpi=150)
    plt.close(figure)


def _points(
    found: Results, reference: Mapping[int, TrainingResult], begins: str
) -> list[tuple[int, float, float]]:
    points = []
    for label, by_seed in found.items():
        seeds = sorted(set(by_seed) & set(reference))
        if label.startswith(begins) and seeds:
            losses = [by_seed[seed].loss for seed in seeds]
            others = [reference[seed].loss for seed in seeds]
            shares = [100 * (a / b - 1) for a, b in zip(losses, others, strict=True)]
            half = half_interval(shares) if len(seeds) > 2 else nan
            share = 100 * paired_difference(losses, others).share
            points.append((int(label.rpartition(" ")[2]), share, half))
    return sorted(points)


if __name__ == "__main__":
    sys.exit(main())
