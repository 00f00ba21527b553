"""Bandwidth between data centres: data-parallel, DiLoCo, streaming and decoupled training.

    python studies/bandwidth.py

It prints what each method needs from the link of one data centre, once by formula and once by
counting bytes on a simulated network. The jobs are two of the paper's: 5 billion parameters and
one second per step, at two data centres in bf16 or at eight in int4. Then it compares our results
with the published ones, and shows what a slow link does to a decoupled run. `bandwidth.md` explains
the conventions.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from bandwidth_counted import Counted, count, thin_line
from bandwidth_formulas import (
    SYSTEMS,
    TABLE_13,
    UTILISATIONS,
    Job,
    System,
    average_bytes_s,
    gigabits,
    need_of,
    needed_bytes_s,
)
from harness import OTHERS, OURS, QUIET, THIRD, parser_of, picture, write_results

WAITING: tuple[System, ...] = ("data-parallel", "diloco", "streaming")
HEADROOM = 1.1
"""Decoupled training is counted on links with this many times its average bandwidth."""
THIN_SHARES = (0.5, 0.75, 0.9, 1.0, 1.1, 1.25, 1.5, 2.0)


def main() -> None:
    arguments = parser_of(__doc__).parse_args()
    jobs = [of_job(row.job) for row in (TABLE_13[0], TABLE_13[-1])]
    published = the_published()
    thin = on_thin_lines(TABLE_13[0].job)
    if arguments.write:
        report = {"unit": "Gbit/s per link and direction", "jobs": jobs}
        write_results("bandwidth", report | {"published": published, "thin_line": thin})
        draw(jobs[0], thin)


def of_job(job: Job) -> dict[str, Any]:
    """For each system: average, peak, the bandwidth for each utilisation, and the counted one."""
    print(f"\n{job.num_sites} data centres, {job.precision}: Gbit/s per link and direction")
    shares = "".join(f"{share:8.0%}" for share in UTILISATIONS)
    print(f"{'':16}{'average':>8}{'peak':>8}{shares}{'counted':>9}")
    systems = {}
    for system in SYSTEMS:
        need = need_of(job, system)
        average, peak = gigabits(need.average_bytes_s), gigabits(need.peak_bytes_s)
        needed = {f"{100 * at:.0f}": gigabits(rate) for at, rate in need.needed_bytes_s.items()}
        counted = counted_of(job, system, UTILISATIONS[-1])
        systems[system] = {"average": average, "peak": peak, "needed": needed, "counted": counted}
        rates = "".join(f"{rate:8.3g}" for rate in (average, peak, *needed.values()))
        print(f"{system:16}{rates}{counted['up']:9.3g}", flush=True)
    return {"datacenters": job.num_sites, "precision": job.precision, "systems": systems}


def counted_of(job: Job, system: System, wanted: float) -> dict[str, float]:
    """Count bytes on a link that is just fast enough for the utilisation `wanted`.

    Decoupled learners never wait, so their link gets some headroom over the average instead.
    """
    if system in WAITING:
        rate = needed_bytes_s(job, system, wanted)
    else:
        rate = HEADROOM * average_bytes_s(job, system)
    counted: Counted = count(job, system, rate)
    return {
        "line": gigabits(rate),
        "up": gigabits(counted.up_bytes_s),
        "down": gigabits(counted.down_bytes_s),
        "peak_up": gigabits(counted.peak_up_bytes_s),
        "peak_down": gigabits(counted.peak_down_bytes_s),
        "utilisation": counted.utilisation,
    }


def the_published() -> list[dict[str, Any]]:
    """The paper's table 13, with our results below each row."""
    print(f"\n{'table 13, Gbit/s':32}" + "".join(f"{share:8.0%}" for share in UTILISATIONS))
    rows = []
    for row in TABLE_13:
        rates = {"published": [*row.published], "the paper's way": row.papers_way()}
        rates |= {system: row.ours(system) for system in row.systems}
        rows.append({"datacenters": row.num_sites, "precision": row.precision} | rates)
        for name, each in rates.items():
            what = f"{row.num_sites}, {row.precision}, {name}"
            print(f"{what:32}" + "".join(f"{rate:8.3g}" for rate in each))
    return rows


def on_thin_lines(job: Job) -> list[dict[str, float]]:
    """A decoupled run with a remote syncer, on links with half to twice the average bandwidth."""
    print("\ndecoupled on a thin line: Gbit/s, rounds in time, work merged, participation, waiting")
    rows = []
    for share in THIN_SHARES:
        result = thin_line(job, share * average_bytes_s(job, "decoupled"))
        row = {
            "line": gigabits(result.rate_bytes_s),
            "rounds": result.rounds,
            "merged": result.merged,
        }
        row |= {"participation": result.participation, "stall": result.stall}
        rows.append(row)
        print(f"{row['line']:8.3g}" + "".join(f"{s:8.1%}" for s in list(row.values())[1:]))
    return rows


# ---------------------------------------------------------------- the chart

LINES = {
    "data-parallel": ("data-parallel", OTHERS),
    "diloco": ("DiLoCo", THIRD),
    "streaming": ("Streaming DiLoCo", QUIET),
    "decoupled": ("decoupled, any", OURS),
}


def draw(job: dict[str, Any], thin: list[dict[str, float]]) -> None:
    """Draw the bandwidth needed for each utilisation, and what a slow link costs."""
    with picture("bandwidth", (12.0, 4.8)) as figure:
        left, right = figure.subplots(1, 2)
        draw_needed(left, job["systems"])
        draw_thin(right, thin, job["systems"]["decoupled"]["average"])
        title = "5 billion parameters, 1 s per step, {datacenters} data centres, {precision}"
        figure.suptitle(title.format(**job), fontsize=13)


def draw_needed(axes: Any, systems: dict[str, Any]) -> None:
    labels: list[str] = []
    ends: list[tuple[float, str]] = []
    for system, (_, colour) in LINES.items():
        needed = systems[system]["needed"]
        labels = [f"{share} %" for share in needed]
        rates = list(needed.values())
        if system == "decoupled":
            average = systems[system]["average"]
            axes.axhline(average, color=colour, linewidth=2.5)
            ends.append((average, system))
            continue
        axes.plot(range(len(rates)), rates, color=colour, marker="o", linewidth=2)
        ends.append((rates[-1], system))
    axes.set_yscale("log")
    axes.set_xticks(range(len(labels)), labels)
    axes.set_xlim(-0.2, len(labels) - 1 + 0.15)
    axes.set_xlabel("compute utilisation wanted")
    axes.set_ylabel("Gbit/s per link and direction")
    axes.set_title("Bandwidth it takes", loc="left", fontsize=12)
    axes.grid(axis="y", alpha=0.25)
    for height, (rate, system) in zip(apart(ends), ends, strict=True):
        axes.annotate(
            f"{LINES[system][0]}  {rate:,.3g}",
            (1.01, height),
            xycoords=("axes fraction", "data"),
            color=LINES[system][1],
            va="center",
        )


def apart(ends: list[tuple[float, str]], ratio: float = 1.5) -> list[float]:
    """Heights for the labels at the ends of lines, at least a factor `ratio` apart."""
    order = sorted(range(len(ends)), key=lambda each: ends[each][0])
    heights = [rate for rate, _ in ends]
    for below, above in pairwise(order):
        heights[above] = max(heights[above], heights[below] * ratio)
    return heights


def draw_thin(axes: Any, rows: list[dict[str, float]], need: float) -> None:
    lines = [row["line"] for row in rows]
    kinds = {
        "stall": ("waiting for the line", OTHERS, "s"),
        "participation": ("learners merged / live", QUIET, "^"),
        "rounds": ("rounds in time", THIRD, "o"),
        "merged": ("work merged", OURS, "D"),
    }
    for key, (label, colour, marker) in kinds.items():
        shares = [100 * row[key] for row in rows]
        axes.plot(lines, shares, color=colour, marker=marker, linewidth=2, label=label)
    axes.axvline(need, color="#999999", linestyle="--", linewidth=1)
    axes.annotate(f" average need {need:.3g}", (need, 8), color="#666666")
    axes.set_ylim(-3, 104)
    axes.set_xlabel("line of each learner, Gbit/s")
    axes.set_ylabel("%")
    axes.set_title("Decoupled: a thin line costs rounds", loc="left", fontsize=12)
    axes.grid(alpha=0.25)
    axes.legend(frameon=False, loc="center right")


if __name__ == "__main__":
    main()
