"""Draws a campaign: its faults, when they healed, and how the run went meanwhile."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

from _costs import Costs, Measured, Pace, Round

from atoll.demo.chaos.campaign import Campaign
from atoll.demo.chaos.kinds import KINDS, Group
from atoll.demo.report import Fault

COLOURS: dict[Group, str] = {
    "kill": "#c0392b",
    "freeze": "#2980b9",
    "link": "#e08e0b",
    "disk": "#8e44ad",
    "clock": "#7f8c8d",
}
WORDS: dict[Group, str] = {
    "kill": "killed",
    "freeze": "frozen",
    "link": "link cut, slow, lossy, reset or half-open",
    "disk": "disk full, file torn",
    "clock": "clock jumps",
}
BIN_S = 20.0
QUIET = "#d9dde1"


def draw(
    campaign: Campaign, costs: Costs, found: Measured, path: Path, without: float | None
) -> None:
    """Write the picture. `without` is the goodput without faults. Needs matplotlib."""
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot as plt

    names = list(campaign.session.launch.known.parts)
    height = 4.2 + 0.16 * len(names) if len(names) > 12 else 4.6 + 0.3 * len(names)
    ratios = [1.5, 1.5, max(3.0, 0.17 * len(names) * 1.6)]
    figure, (top, middle, bottom) = plt.subplots(
        3, 1, figsize=(11, height), sharex=True, height_ratios=ratios, layout="constrained"
    )
    _goodput(top, campaign, costs, found, without)
    _attendance(middle, found.rounds, campaign.timeline.begun_s)
    _faults(bottom, costs.report.fault_list, names, campaign.timeline.begun_s)
    for axis in (top, middle, bottom):
        axis.spines[["top", "right"]].set_visible(False)
        axis.set_xlim(0, (costs.window_s[1] - costs.window_s[0]) / 60)
    figure.suptitle(_title(costs, len(names) - 1), x=0.01, ha="left", fontsize=12)
    figure.savefig(path, dpi=130)
    plt.close(figure)


def _title(costs: Costs, learners: int) -> str:
    report = costs.report
    rate = (report.faults - costs.faults_late) / ((costs.window_s[1] - costs.window_s[0]) / 3600)
    return (
        f"{learners} learners, {report.faults} faults in {costs.minutes:g} min "
        f"({rate:.0f} per hour), {report.healed} healed: goodput {costs.goodput:.1%}, "
        f"participation {costs.participation:.1%}"
    )


def _goodput(
    axis: Any, campaign: Campaign, costs: Costs, found: Measured, without: float | None
) -> None:
    begin_s, end_s = costs.window_s
    run = campaign.file
    pace = Pace(run.local.learners, run.train.step_tokens, costs.step_s)
    num_bins = max(1, int((end_s - begin_s) / BIN_S))
    edges = [begin_s + (end_s - begin_s) * n / num_bins for n in range(num_bins + 1)]
    shares = [
        pace.goodput(found.merged_in(window), window[1] - window[0]) for window in pairwise(edges)
    ]
    minutes = [(edge - begin_s) / 60 for edge in edges]
    axis.stairs([100 * share for share in shares], minutes, fill=True, color="#7fb7a3")
    if without is not None:
        axis.axhline(100 * without, color="#34495e", lw=1, ls="--")
        axis.text(
            minutes[-1], 100 * without + 1, "without faults ", ha="right", va="bottom", fontsize=8
        )
    axis.set_ylim(0, 119)
    axis.set_yticks([0, 50, 100])
    axis.set_ylabel("goodput, %")


def _attendance(axis: Any, rounds: list[Round], begun_s: float) -> None:
    """Draw how many learners were registered, live, and merged."""
    from matplotlib.ticker import MaxNLocator

    minutes = [(each.at_s - begun_s) / 60 for each in rounds]
    axis.step(minutes, [each.registered for each in rounds], color="#95a5a6", label="registered")
    axis.step(minutes, [each.live for each in rounds], color="#2c3e50", lw=1, label="live")
    bins: dict[int, list[int]] = {}
    for each in rounds:
        bins.setdefault(int((each.at_s - begun_s) / (BIN_S / 2)), []).append(each.merged)
    at = [(number + 0.5) * BIN_S / 120 for number in bins]
    merged = [fmean(each) for each in bins.values()]
    axis.plot(at, merged, ".", color="#27ae60", ms=4, label="merged per round")
    axis.set_ylim(0, 1.15 * max((each.registered for each in rounds), default=1))
    axis.yaxis.set_major_locator(MaxNLocator(integer=True, nbins=4))
    axis.set_ylabel("learners")
    place = {"loc": "lower right", "bbox_to_anchor": (1.0, 0.98), "borderaxespad": 0}
    axis.legend(ncols=3, fontsize=8, frameon=False, **place)


def _faults(axis: Any, faults: list[Fault], names: list[str], begun_s: float) -> None:
    """Draw a row per process: dark during a fault, light until it has healed."""
    from matplotlib.lines import Line2D

    rows = {name: len(names) - 1 - place for place, name in enumerate(names)}
    for row in rows.values():
        axis.axhline(row, color=QUIET, lw=1, zorder=0)
    for each in faults:
        if each.at_s >= 0:
            _fault(axis, each, rows[each.who], begun_s)
    axis.set_yticks(list(rows.values()), list(rows), fontsize=6 if len(names) > 12 else 8)
    axis.set_ylim(-0.8, len(names) - 0.2)
    axis.set_xlabel("minutes of the storm")
    groups = {KINDS[each.kind].group for each in faults}
    handles = [
        Line2D([], [], color=COLOURS[group], marker="|", ms=9, mew=2, lw=4, label=WORDS[group])
        for group in COLOURS
        if group in groups
    ]
    if handles:
        axis.figure.legend(
            handles=handles, loc="outside lower left", ncols=3, fontsize=8, frameon=False
        )


def _fault(axis: Any, fault: Fault, row: int, begun_s: float) -> None:
    colour = COLOURS[KINDS[fault.kind].group]
    is_healed = fault.heal_s >= 0
    begin, over = (fault.at_s - begun_s) / 60, (fault.over_s - begun_s) / 60
    healed = begin + fault.heal_s / 60 if is_healed else over
    axis.plot([begin, healed], [row, row], color=colour, alpha=0.35, lw=5, solid_capstyle="butt")
    axis.plot([begin, over], [row, row], color=colour, lw=5, solid_capstyle="butt")
    axis.plot([begin], [row], "|", color=colour, ms=9, mew=2)
    if not is_healed:
        axis.plot([over], [row], "x", color="black", ms=7)
