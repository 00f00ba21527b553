"""The tables and the picture of `beside_others.py`. Every number is a ratio to one machine."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from math import inf
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

PICTURE = Path(__file__).resolve().parents[1] / "docs" / "pictures" / "beside-others.png"
ONE = "one machine"
METHODS = ("DDP", "FSDP2", "DiLoCo", "Streaming DiLoCo", "Atoll")
BARS = (
    ("DDP or FSDP2", ("DDP", "FSDP2"), "#d9a066"),
    ("torchft", ("DiLoCo", "Streaming DiLoCo"), "#a9a9c4"),
    ("Atoll", ("Atoll",), "#0b8fa8"),
)
"""Each bar of the picture: its label, the methods of which it shows the best, and its colour."""
DRAWN = {
    "10,000 Mbit/s": "a fast link",
    "20 Mbit/s": "a slow link",
    "1,000 Mbit/s, 50 ms": "50 ms apart",
    "1,000 Mbit/s, half speed": "one at half speed",
    "1,000 Mbit/s, a kill": "one is killed",
    "100 Mbit/s, twin of 1B": "like 1B on 100 Mbit/s",
    "1,000 Mbit/s, twin of 8B": "like 8B on 1 Gbit/s",
}
"""One case of each kind. The tables have them all."""
LONGEST_BAR = 2.0
TITLES = {"sooner": "Speed to the same held-out loss", "tokens": "Speed in merged tokens"}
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
    return times_s[0] if losses[0] <= target else inf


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
    # The data is Python's own source, so losses are only comparable within one version of it.
    alone = {(run["seed"], run["python"]): run for run in runs if run["method"] == ONE}
    found = defaultdict(list)
    for (case, method, seed), run in cells.items():
        one, whole = alone.get((seed, run["python"])), cells.get((fastest, method, seed))
        if one and whole:
            half = len(one["losses"]) // 2 - 1
            times_s, losses = curve_of(run, whole)
            sooner = one["times_s"][half] / time_to(one["losses"][half], times_s, losses)
            loss = losses[-1] / one["losses"][-1]
            tokens = run["share_merged"] * one["times_s"][-1] / times_s[-1]
            found[case, method].append(Ratios(tokens, sooner, loss))
    return found


def report(runs: Sequence[Run], cases: Sequence[str]) -> None:
    ratios = ratios_of(runs, cases[0])
    cases = [case for case in cases if any(run["case"] == case for run in runs)]
    for field, title in TITLES.items():
        print(f"\n| {title} | {' | '.join(METHODS)} |\n{'|---' * (len(METHODS) + 1)}|")
        for case in cases:
            cells = [[getattr(each, field) for each in ratios[case, method]] for method in METHODS]
            best = max(cells, key=lambda cell: fmean(cell or [0]))
            texts = (f"**{_cell(each)}**" if each is best else _cell(each) for each in cells)
            print(f"| {case} | {' | '.join(texts)} |")
    print("\nfinal loss, as a ratio to one machine's:")
    for method in METHODS:
        print(f"  {method}: {_cell([each.loss for c in cases for each in ratios[c, method]])}")
    loads = [run["load"] for run in runs]
    print(f"\n{len(runs)} runs, at a load of {min(loads)} to {max(loads)}")
    draw(ratios)


def _cell(values: Sequence[float]) -> str:
    """The mean, and how far the farthest run is from it, if there are several."""
    if not values:
        return "not run"
    mean = fmean(values)
    if len(values) == 1:
        return f"{mean:.2f}"
    return f"{mean:.2f} ±{max(abs(each - mean) for each in values):.2f}".replace("±0.", "±.")


def time_of(seeds: Sequence[Ratios]) -> float:
    """The time to the target, as a multiple of one machine's."""
    speed = fmean(ratios.sooner for ratios in seeds) if seeds else 0.0
    return 1 / speed if speed else inf


def draw(ratios: Mapping[tuple[str, str], list[Ratios]]) -> None:
    from matplotlib.figure import Figure

    cases = [case for case in DRAWN if ratios[case, "Atoll"]]
    figure = Figure(figsize=(8, 1.4 + 0.62 * len(cases)), layout="constrained")
    axes = figure.subplots()
    for number, (label, methods, colour) in enumerate(BARS):
        times = [min(time_of(ratios[case, method]) for method in methods) for case in cases]
        rows = [row + 0.27 * (number - 1) for row in range(len(cases))]
        lengths = [min(time, LONGEST_BAR) for time in times]
        bars = axes.barh(rows, lengths, height=0.25, color=colour, label=label)
        texts = [f"{time:.2f}" if time <= LONGEST_BAR else f"… {time:.1f}" for time in times]
        axes.bar_label(bars, texts, padding=3, fontsize=9)
    axes.axvline(1, color="#555555", linewidth=1, zorder=0)
    axes.set_xticks([0, 0.5, 1, 1.5, 2], ["0", "half", "one machine", "1.5 times", "twice"])
    axes.set_xlim(0, 1.12 * LONGEST_BAR)
    axes.set_yticks(range(len(cases)), [DRAWN[case] for case in cases])
    axes.invert_yaxis()
    axes.tick_params(left=False)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside lower center", ncols=len(BARS), frameon=False)
    figure.suptitle("Time that two machines need to reach the same loss. Shorter is better")
    figure.savefig(PICTURE, dpi=130)
