"""Goodput of several ways of training on chips that fail, compared with the published results.

    python studies/goodput.py                    the grid, from 150 thousand to 2.4 million chips
    python studies/goodput.py --constants        published cells under other constants than ours
    python studies/goodput.py --system streaming --overlap 6 --days 0.3     one cell

Each chip fails once a year on average. Systems with a syncer run Atoll's real cores, and only
merged work counts. `goodput.md` says what is simulated, and how far to trust it.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from chips.fleet import PROTOCOL, SINGLE, SYSTEMS, ChipRun
from chips.island import (
    CHIPS,
    ChipConstants,
    ChipIsland,
    Job,
    Site,
    StepEnd,
    elastic_island,
    rigid_island,
)
from chips.measure import DAY_S, Goodput, Share, measure
from harness import parser_of, picture, write_results

NUM_CHIPS: Final = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
Row = tuple[str, int]
ROWS: Final[tuple[Row, ...]] = (
    ("none", 1),
    ("elastic", 1),
    ("diloco", 8),
    ("streaming", 8),
    ("decoupled", 2),
    ("decoupled", 4),
    ("decoupled", 8),
    ("decoupled", 16),
    *(("atoll", M) for M in (8, 16, 64, 96)),
)
PUBLISHED: Final[dict[tuple[Row, int], float]] = {
    (("none", 1), 150_000): 0.72,
    (("none", 1), 1_200_000): 0.27,
    (("elastic", 1), 150_000): 0.88,
    (("elastic", 1), 600_000): 0.69,
    (("elastic", 1), 1_200_000): 0.58,
    (("decoupled", 8), 150_000): 0.98,
    (("decoupled", 8), 1_200_000): 0.88,
    (("decoupled", 16), 1_200_000): 0.93,
}


def main() -> None:
    arguments = parse_arguments()
    if arguments.system:
        one(arguments)
    elif arguments.constants:
        rows = other_constants(arguments.seed)
        if arguments.write:
            write_results("goodput", {"search": rows})
    else:
        found = grid(arguments.days, arguments.seed)
        if arguments.write:
            constants = {"chips": asdict(CHIPS), "protocol": asdict(PROTOCOL)}
            cells = [cell.plain() for cell in found]
            write_results("goodput", {"constants": constants, "cells": cells})
            draw(found)


def parse_arguments() -> argparse.Namespace:
    parser = parser_of(__doc__)
    parser.add_argument("--constants", action="store_true", help="try other constants")
    parser.add_argument(
        "--system", choices=tuple(SYSTEMS), help="only this system, with what it loses time to"
    )
    parser.add_argument("--chips", type=int, default=1_200_000)
    parser.add_argument("--learners", type=int, default=8, help="M; ignored for none and elastic")
    parser.add_argument("--fragments", type=int, default=8, help="P")
    parser.add_argument("--overlap", type=int, default=PROTOCOL.tau, help="tau of streaming")
    parser.add_argument(
        "--days", type=float, default=0.0, help="days to simulate; 0: what takes a few seconds"
    )
    parser.add_argument("--seed", type=int, default=0)
    return parser.parse_args()


def one(arguments: argparse.Namespace) -> None:
    """Print one cell, and what the rest of the time was lost to."""
    run = ChipRun(
        arguments.system,
        arguments.chips,
        arguments.learners,
        days=arguments.days,
        seed=arguments.seed,
        fragments=arguments.fragments,
        overlap_steps=arguments.overlap,
    )
    result = measure(run)
    print(f"{name_of((run.system, run.learners))}, {run.chips:,} chips")
    print(f"goodput        {percent(result.goodput)}")
    print(f"uptime         {percent(result.uptime)}")
    print(f"participation  {percent(result.participation)}")
    lost = {"pauses": result.paused, "slices away": result.absent, "waiting": result.waited}
    print("lost to        " + ", ".join(f"{name} {100 * s:.1f} %" for name, s in lost.items()))
    print(f"{result.failures:,} failures in {result.span_s / DAY_S:.2f} simulated days")


def percent(share: Share) -> str:
    return f"{100 * share.mean:.2f} ± {100 * share.se:.2f} %"


def name_of(row: Row) -> str:
    """The label of a row."""
    return SYSTEMS[row[0]] if row[0] in SINGLE else f"{SYSTEMS[row[0]]}, M = {row[1]}"


# ---------------------------------------------------------------- the grid


@dataclass(frozen=True)
class Cell:
    """One result. `published` is NaN if there is no published result for it."""

    row: Row
    chips: int
    result: Goodput

    @property
    def published(self) -> float:
        return PUBLISHED.get((self.row, self.chips), math.nan)

    @property
    def difference(self) -> float:
        return self.result.goodput.mean - self.published

    def plain(self) -> dict[str, Any]:
        found = self.result
        cell = {
            "system": self.row[0],
            "learners": self.row[1],
            "chips": self.chips,
            "goodput": found.goodput.mean,
            "goodput_se": found.goodput.se,
            "uptime": found.uptime.mean,
            "participation": found.participation.mean,
            "days": found.span_s / DAY_S,
        }
        if not math.isnan(self.published):
            cell |= {"published": self.published, "difference": self.difference}
        return cell


def grid(days: float, seed: int) -> list[Cell]:
    """Measure and print all cells."""
    cells = []
    for row in ROWS:
        for chips in NUM_CHIPS:
            run = ChipRun(row[0], chips, row[1], days=days, seed=seed)
            cell = Cell(row, chips, measure(run))
            published = (
                "" if math.isnan(cell.published) else f"published {100 * cell.published:.0f}"
            )
            uptime = 100 * cell.result.uptime.mean
            print(
                f"{name_of(row):26} {chips:>9,}  {percent(cell.result.goodput)}  {published:12}  "
                f"uptime {uptime:6.2f} %",
                flush=True,
            )
            cells.append(cell)
    worst = max(abs(cell.difference) for cell in cells if not math.isnan(cell.published))
    print(f"largest difference from {len(PUBLISHED)} published cells: {100 * worst:.2f} points")
    return cells


def draw(cells: list[Cell]) -> None:
    """Draw a heat map of our results, with the published ones below them."""
    with picture("goodput_grid", (10.5, 7.6)) as figure:
        axes = figure.subplots()
        shares = [100 * cell.result.goodput.mean for cell in cells]
        rows = [shares[at : at + len(NUM_CHIPS)] for at in range(0, len(shares), len(NUM_CHIPS))]
        axes.imshow(rows, cmap="YlGnBu", vmin=0, vmax=110, aspect="auto")
        for cell, share in zip(cells, shares, strict=True):
            x, y = NUM_CHIPS.index(cell.chips), ROWS.index(cell.row)
            known = not math.isnan(cell.published)
            look = {"ha": "center", "va": "center", "color": "white" if share > 62 else "#1b1b1b"}
            at = y - (0.16 if known else 0)
            axes.text(x, at, f"{share:.1f}", fontsize=13, fontweight="bold", **look)
            if known:
                axes.text(x, y + 0.22, f"published {100 * cell.published:.0f}", fontsize=9, **look)
        labels = [f"{n / 1e6:g}M" if n >= 1_000_000 else f"{n // 1000}k" for n in NUM_CHIPS]
        axes.set_xticks(range(len(NUM_CHIPS)), labels)
        axes.set_yticks(range(len(ROWS)), [name_of(row) for row in ROWS])
        axes.set_xlabel("chips, each failing once a year")
        axes.tick_params(length=0)
        axes.spines[:].set_visible(False)
        for edge in range(1, len(ROWS)):
            axes.axhline(edge - 0.5, color="white", linewidth=4 if edge in (2, 4, 8) else 1)
        title = "Goodput in %: simulated with Atoll's cores"
        axes.set_title(title, loc="left", fontsize=14, pad=26)
        words = "below, where there is one: the published result"
        axes.text(0, 1.02, words, transform=axes.transAxes)


# ---------------------------------------------------------------- other constants


class WholeStepLost(ChipIsland):
    """An island whose other slices can't finish a step in which one fails."""

    def step_ends(self, now_s: float) -> StepEnd:
        active = self.num_active
        end = super().step_ends(now_s)
        return end if end.trained == active else replace(end, trained=0)


def other_constants(seed: int) -> list[dict[str, Any]]:
    """Simulate the published cells with other constants, each learner as a job on N / M chips."""
    longer = replace(CHIPS.returns, scale_s=4 * CHIPS.returns.scale_s)
    changes = {
        "as fitted": CHIPS,
        "the whole step lost": CHIPS,
        "steps of 5 s": replace(CHIPS, step_s=5.0),
        "steps of 10 s": replace(CHIPS, step_s=10.0),
        "steps of 20 s": replace(CHIPS, step_s=20.0),
        "pauses 20 % shorter": pauses(0.8),
        "pauses 20 % longer": pauses(1.2),
        "slices of 256 chips": replace(CHIPS, slice_chips=256),
        "returns 4 times later": replace(CHIPS, returns=longer),
    }
    rows = []
    print(f"{'goodput in %':22}  none:  150k   1.2M elastic: 18.75k  75k   150k   600k   1.2M")
    for name, constants in changes.items():
        kind = WholeStepLost if name == "the whole step lost" else ChipIsland
        none = [single(rigid_island, kind, c, constants, seed) for c in (150_000, 1_200_000)]
        sizes = (150_000 / 8, 1_200_000 / 16, 150_000, 600_000, 1_200_000)
        elastic = [single(elastic_island, kind, c, constants, seed) for c in sizes]
        rows.append({"constants": name, "none": none, "elastic": elastic})
        first, second = (" ".join(f"{100 * s:6.1f}" for s in each) for each in (none, elastic))
        print(f"{name:22}       {first}          {second}", flush=True)
    return rows


def pauses(factor: float) -> ChipConstants:
    return replace(
        CHIPS,
        scale_down_s=CHIPS.scale_down_s * factor,
        scale_up_s=CHIPS.scale_up_s * factor,
        restart_s=CHIPS.restart_s * factor,
    )


def single(
    make: Callable[[Site, ChipConstants], ChipIsland],
    kind: type[ChipIsland],
    chips: float,
    constants: ChipConstants,
    seed: int,
) -> float:
    """Goodput of one job over twenty days."""
    usual = make(Site(chips, 1.0, f"{seed}/sensitivity"), constants)
    island = kind(usual.failures, usual.lose_s, usual.gain_s, usual.restart_s)
    job = Job(island, constants.step_s)
    job.run_until(20 * DAY_S)
    return job.useful_slice_s / job.now_s / island.num_slices


if __name__ == "__main__":
    main()
