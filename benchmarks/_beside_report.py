"""The tables and the picture of `beside_others.py`. Every figure is a ratio to one machine."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

PICTURE = Path(__file__).resolve().parents[1] / "docs" / "pictures" / "beside-others.png"
ONE = "one machine"
LOOKS = {
    "DDP": ("#8c2d04", "s"),
    "FSDP2": ("#cc7a29", "v"),
    "DiLoCo": ("#a9a9c4", "^"),
    "Streaming DiLoCo": ("#5d5d85", "D"),
    "Atoll": ("#0b8fa8", "o"),
}
TITLES = {"tokens": "Tokens per second", "sooner": "Speed to the same held-out loss"}
Run = Mapping[str, Any]


class Ratios(NamedTuple):
    """One run, compared with one machine and the same seed."""

    tokens: float
    sooner: float
    """One machine's time to the target, divided by this run's. 0 if it never got there."""
    loss: float


def time_to(target: float, times_s: Sequence[float], losses: Sequence[float]) -> float:
    """When the loss first reached the target, interpolated between two snapshots."""
    for (before_s, before), (at_s, loss) in pairwise(zip(times_s, losses, strict=True)):
        if loss <= target < before:
            return before_s + (at_s - before_s) * (before - target) / (before - loss)
    return times_s[0] if losses[0] <= target else float("inf")


def curve_of(run: Run, whole: Run) -> tuple[list[float], list[float]]:
    """Times and losses. A short run gives the speed at which to play the `whole` one."""
    if run["losses"]:
        return run["times_s"], run["losses"]
    times_s = run["times_s"]
    took_s = (times_s[-1] - times_s[len(times_s) // 3 - 1]) * 1.5 * whole["steps"] / run["steps"]
    return [each * took_s / whole["times_s"][-1] for each in whole["times_s"]], whole["losses"]


def ratios_of(runs: Sequence[Run], fastest: str) -> dict[tuple[str, str], list[Ratios]]:
    """By case and method. The target is the loss that one machine has half-way."""
    by_length = sorted(runs, key=lambda run: run["steps"])  # a whole run replaces a short one
    cells = {(run["case"], run["method"], run["seed"]): run for run in by_length}
    found = defaultdict(list)
    for (case, method, seed), run in cells.items():
        one, whole = cells.get((fastest, ONE, seed)), cells.get((fastest, method, seed))
        if one and whole:
            half = len(one["losses"]) // 2 - 1
            times_s, losses = curve_of(run, whole)
            sooner = one["times_s"][half] / time_to(one["losses"][half], times_s, losses)
            loss = losses[-1] / one["losses"][-1]
            found[case, method].append(Ratios(one["times_s"][-1] / times_s[-1], sooner, loss))
    return found


def report(runs: Sequence[Run], cases: Sequence[str]) -> None:
    ratios = ratios_of(runs, cases[0])
    for field, title in TITLES.items():
        print(f"\n| {title} | {' | '.join(LOOKS)} |\n{'|---' * (len(LOOKS) + 1)}|")
        for case in cases:
            cells = [[getattr(each, field) for each in ratios[case, method]] for method in LOOKS]
            best = max(cells, key=lambda cell: fmean(cell or [0]))
            texts = (f"**{_cell(each)}**" if each is best else _cell(each) for each in cells)
            print(f"| {case} | {' | '.join(texts)} |")
    print("\nfinal loss, as a ratio to one machine's:")
    for method in LOOKS:
        print(f"  {method}: {_cell([each.loss for c in cases for each in ratios[c, method]])}")
    loads = [run["load"] for run in runs]
    print(f"\n{len(runs)} runs, at a load of {min(loads)} to {max(loads)}")
    draw(ratios, cases)


def _cell(values: Sequence[float]) -> str:
    """The mean, and how far the farthest run is from it, if there are several."""
    if not values:
        return "not run"
    mean = fmean(values)
    if len(values) == 1:
        return f"{mean:.2f}"
    return f"{mean:.2f} ±{max(abs(each - mean) for each in values):.2f}".replace("±0.", "±.")


def draw(ratios: Mapping[tuple[str, str], list[Ratios]], cases: Sequence[str]) -> None:
    from matplotlib.figure import Figure

    groups = {
        "link in Mbit/s": cases[:4],
        "link in Mbit/s, 50 ms round trip": cases[4:8],
        "second machine": cases[8:],
    }
    figure = Figure(figsize=(9.5, 6.2), layout="constrained")
    rows = figure.subplots(2, 3, sharey=True, sharex="col", width_ratios=(4, 4, 2.6))
    for row, (field, title) in zip(rows, TITLES.items(), strict=True):
        row[0].set_title(title, loc="left", fontweight="bold")
        row[0].set_yticks([0, 0.5, 1, 1.5, 2], ["0", "0.5 ×", "one\nmachine", "1.5 ×", "2 ×"])
        for axes, (label, some) in zip(row, groups.items(), strict=True):
            are_links = "link" in label
            axes.axhspan(0, 1, color="#f6eeea")
            axes.axhline(1, color="#555555", linewidth=1)
            for number, (method, (colour, marker)) in enumerate(LOOKS.items()):
                cells = [[getattr(each, field) for each in ratios[case, method]] for case in some]
                aside = 0 if are_links else (number - 2) * 0.13
                points = [(at + aside, cell) for at, cell in enumerate(cells) if cell]
                places = [at for at, _ in points]
                style = {"marker": marker, "linestyle": "-" if are_links else "", "label": method}
                width = 3.2 if method == "Atoll" else 1.5
                axes.plot(places, [fmean(c) for _, c in points], color=colour, lw=width, **style)
                for at, cell in points:
                    axes.vlines(at, min(cell), max(cell), color=colour, linewidth=1)
            names = [case.split()[0] if are_links else case.split(", ")[-1] for case in some]
            axes.set_xticks(range(len(some)), names)
            axes.set(xlim=(-0.45, len(some) - 0.55), ylim=(0, 2.1))
            axes.set_xlabel(label if field == "sooner" else "")
            axes.spines[["top", "right"]].set_visible(False)
    handles, labels = rows[0][0].get_legend_handles_labels()
    labels = [f"torchft's {each}" if "DiLoCo" in each else each for each in labels]
    figure.legend(handles, labels, loc="outside lower center", ncols=5, frameon=False)
    figure.suptitle("What a second machine gives you (a small model, with paced steps on a CPU)")
    figure.savefig(PICTURE, dpi=130)
