"""Writes the tables of README.md from the stored results.

python studies/finetuning/report.py
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from finetuning.plan import DEFAULT, QUEUE
from finetuning.runs import MERGES, Results, Row, Run

HERE = Path(__file__).resolve().parent
PAGE = HERE / "README.md"


def main() -> int:
    """Replace everything between the marks."""
    rows = Results().rows()
    cases = cases_of(rows)
    page = PAGE.read_text(encoding="utf-8")
    parts = {
        "costs": costs(cases, rows),
        "merges": merges(cases),
        "missing": missing(QUEUE, rows),
    }
    for name, lines in parts.items():
        before, mark, rest = page.partition(f"<!-- {name} -->\n")
        _, end, after = rest.partition("<!-- end -->")
        assert mark and end, f"README.md needs the marks <!-- {name} --> and <!-- end -->"
        page = before + mark + "\n".join(["", *lines, "", ""]) + end + after
    PAGE.write_text(page, encoding="utf-8")
    return 0


@dataclass(frozen=True, slots=True)
class Case:
    """A model with its sites, and the losses of every way to train it, by seed."""

    run: Run
    """The run without method, merge, learning rate and seed."""
    together: Mapping[int, float]
    merged: Mapping[str, Mapping[int, float]]
    """By the name of the merge."""
    alone: Mapping[int, float]

    @property
    def words(self) -> list[str]:
        """The first cells of its row."""
        run = self.run
        return [
            run.model.split("/")[-1],
            (f"LoRA, r = {run.rank}" if run.rank else "everything")
            + ("" if run.decay else ", constant rate"),
            "unlike" if run.unlike else "alike",
            str(run.num_sites),
            f"{run.num_steps}" + (f" x {run.site_windows} windows" if run.site_windows > 1 else ""),
        ]


HEAD = ["model", "what trains", "text at the sites", "sites", "steps of each"]


def cases_of(rows: Sequence[Row]) -> list[Case]:
    """All cases with a baseline, in the order of the tables."""
    by_case: dict[Run, list[Row]] = defaultdict(list)
    for row in rows:
        by_case[_case_of(row.run)].append(row)
    found = []
    for run, those in sorted(by_case.items(), key=lambda each: _place(each[0])):
        # For data-parallel training it doesn't matter which site has which text.
        baseline = by_case.get(replace(run, unlike=False), [])
        together = _best_by_seed(row for row in baseline if row.run.method == "together")
        merged = {
            merge: _best_by_seed(row for row in those if row.run.merge == merge) for merge in MERGES
        }
        if together and any(merged.values()):
            found.append(Case(run, together, merged, _alone_by_seed(those)))
    return found


def costs(cases: Sequence[Case], rows: Sequence[Row]) -> list[str]:
    """The table with the main results: what training at several sites costs."""
    before = {row.run.model: row.loss for row in rows if row.run.method == "untrained"}
    head = [*HEAD, "before", "one machine with all data", "**Atoll**", "gain kept", "a site alone"]
    lines = []
    for case in cases:
        merged, untrained = case.merged[DEFAULT], before.get(case.run.model)
        if merged:
            cells = [
                *case.words,
                f"{untrained:.3f}" if untrained else "",
                f"{fmean([case.together[seed] for seed in merged]):.3f}",
                f"**{_beside(merged, case.together)}**",
                _kept(merged, case.together, untrained) if untrained else "",
                _beside(case.alone, case.together),
            ]
            lines.append(cells)
    return _markdown(head, lines)


def merges(cases: Sequence[Case]) -> list[str]:
    """The table that compares ways to merge."""
    tried = [case for case in cases if sum(map(bool, case.merged.values())) > 1]
    names = [merge for merge in MERGES if any(case.merged[merge] for case in tried)]
    lines = [
        [*case.words, *(_beside(case.merged[merge], case.together) for merge in names)]
        for case in tried
    ]
    return _markdown([*HEAD, *names], lines)


def missing(queue: Sequence[Run], rows: Sequence[Row]) -> list[str]:
    """The runs of the queue that aren't done yet."""
    done = {row.run.name for row in rows}
    left = [run for run in queue if run.name not in done]
    words = ["Everything in the queue is done."]
    if left:
        words = [f"{len(left)} of {len(queue)} runs are still to be done; the next are:", ""]
        words += [f"* {run.name}" for run in left[:8]]
    return words


def _case_of(run: Run) -> Run:
    return replace(run, method="merged", merge="", learning_rate=0.0, seed=0, site=0)


def _best_by_seed(rows: Iterable[Row]) -> dict[int, float]:
    """The loss at the best learning rate, by seed."""
    found: dict[int, float] = {}
    for row in rows:
        found[row.run.seed] = min(row.loss, found.get(row.run.seed, row.loss))
    return found


def _alone_by_seed(rows: Iterable[Row]) -> dict[int, float]:
    """The mean loss of sites that trained alone, by seed."""
    found = defaultdict(list)
    for row in rows:
        if row.run.method == "alone":
            found[row.run.seed].append(row.loss)
    return {seed: fmean(losses) for seed, losses in found.items()}


def _beside(losses: Mapping[int, float], others: Mapping[int, float]) -> str:
    """The loss, and how far it is above that of `others` with the same seeds."""
    seeds = sorted(set(losses) & set(others))
    if not seeds:
        return ""
    share = fmean([100 * (losses[seed] / others[seed] - 1) for seed in seeds])
    count = f", {len(seeds)} seeds" if len(seeds) > 1 else ""
    return f"{fmean([losses[seed] for seed in seeds]):.3f} ({share:+.1f} %{count})"


def _kept(losses: Mapping[int, float], others: Mapping[int, float], before: float) -> str:
    """How much of the improvement on one machine with all data is kept."""
    seeds = sorted(set(losses) & set(others))
    shares = [(before - losses[seed]) / (before - others[seed]) for seed in seeds]
    return f"{fmean(shares):.0%}".replace("%", " %") if shares else ""


def _markdown(head: Sequence[str], lines: Sequence[Sequence[str]]) -> list[str]:
    rows = [head, ["---"] * len(head), *lines]
    return [f"| {' | '.join(cells)} |" for cells in rows]


def _place(run: Run) -> tuple[object, ...]:
    return (run.model, run.rank, not run.decay, run.unlike, run.num_sites, run.num_steps)


if __name__ == "__main__":
    sys.exit(main())
