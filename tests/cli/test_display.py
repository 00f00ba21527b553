"""What `atoll up` shows during a run, and its report."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from rich.console import Console

from atoll.cli.demo_report import show_report
from atoll.cli.display import RunDisplay, view
from atoll.cli.headline import data_lines
from atoll.core.troubles import MISSING, sentence
from atoll.demo.report import Fault, Report
from atoll.launcher.progress import Progress

STATUS: Any = {
    "phase": "training",
    "registered": 3,
    "live": 2,
    "trained": 250_000,
    "share_merged": 0.96,
    "merged": 240_000,
    "budget": 10**6,
    "repeated_items": 1200,
    "tally": {"merges": 533},
    "counts": {"bytes_in": 12_500_000, "bytes_out": 11_000_000},
    "health": {
        "state": "degraded",
        "why": sentence(MISSING, ["island-1"]),
        "progress": 0.24,
        "tokens_per_s": 28_100.0,
        "left_s": 32.0,
    },
    "participation": 0.98,
}


@pytest.mark.parametrize("columns", [60, 80, 100, 120, 200])
def test_display_fits_every_width(
    columns: int,
) -> None:
    console = Console(width=columns)
    with console.capture() as capture:
        console.print(view(Progress(status=STATUS, loss=2.5)))
    first, *why, who, what = capture.get().splitlines()
    for words in ("degraded", "━" * 4, "24%", "32 s left", "held-out 2.500"):
        assert words in first
    assert " ".join(why).split() == STATUS["health"]["why"].split()
    all_of_who = "2 of 3 sites live, 533 merges"
    assert all_of_who.startswith(who.rstrip("…"))
    assert what.startswith("250 k tokens, 96% merged, 28 k/s; 12.5 MB up, 11.0 MB down")
    with console.capture() as capture:
        console.print(view(Progress()))
    assert capture.get().startswith("starting")


def test_loss_leaves_out_a_site_that_is_away() -> None:
    losses = {"live": 2.0, "busy": 3.0, "away": 9.0}
    sites = {state: {"state": state, "figures": {"loss": loss}} for state, loss in losses.items()}
    console = Console(width=120)
    with console.capture() as capture:
        console.print(view(Progress(status=STATUS | {"learners": sites})))
    assert "loss 2.5" in capture.get()


REPORT = Report(
    run="small",
    run_dir="runs/small",
    seconds=10.0,
    goodput=0.625,
    participation=1.0,
    faults=0,
    healed=0,
    loss_first=5.0,
    loss_best=4.0,
    loss_last=4.0,
    tokens_trained=120,
    tokens_merged=100,
    merges=3,
    ledger_balanced=True,
    verified=True,
    bytes_up=10,
    bytes_down=10,
    bytes_data_parallel=1000,
    parameters=100,
    data="text",
)


def shown(**changes: Any) -> str:
    console = Console(width=140)
    with console.capture() as capture:
        show_report(console, replace(REPORT, **changes))
    return capture.get()


def test_report_shows_goodput_and_repeated_items() -> None:
    assert "62.5% of the sites' time went into merged steps" in shown()
    assert "1 full epoch, 17 samples repeated" in shown(data_passes=1, repeated_items=17)
    assert "repeated" not in shown()


def test_report_of_a_worse_model_is_not_good() -> None:
    assert "5.000 -> 8.000 nats per token, WORSE than its best, 4.000" in shown(loss_last=8.0)
    assert "WORSE" not in shown() and not replace(REPORT, loss_last=8.0).is_good


def test_report_lists_faults_by_kind() -> None:
    faults = [Fault("a", "cut", 1.0, 3.0, heal) for heal in (2.0, 4.0)]
    faults += [Fault("b", "kill", 5.0, 5.0), Fault("b", "slow")]
    said = shown(faults=4, healed=2, fault_list=faults)
    for line in (
        "2 of 4 healed",
        "cut x 2: merged again after 3.0 s",
        "kill of b, 1 NOT healed",
        "slow of b, 1 NOT healed (1 skipped, because the target was gone)",
    ):
        assert f"│ {line} " in said
    assert REPORT.is_good and not replace(REPORT, faults=4, healed=2).is_good


def test_file_gets_the_time_left_at_the_start_and_at_each_tenth(
    capsys: pytest.CaptureFixture[str],
) -> None:
    display = RunDisplay()
    # At first the run is still over, as under `atoll up --continue`.
    shares = [(1.0, None), (0.0, None), (0.01, 40.0), (0.05, 38.0), (0.24, 32.0), (0.25, 31.0)]
    for share, left_s in shares:
        health = {"state": "healthy", "why": "b is slow", "progress": share, "left_s": left_s}
        health |= {"tokens_per_s": 1.0}
        display.show(Progress(status=STATUS | {"health": health}))
    assert capsys.readouterr().err.splitlines() == [
        "1% of the run is done, 40 s left: b is slow",
        "24% of the run is done, 32 s left: b is slow",
    ]


def test_sites_with_the_same_data_share_a_line() -> None:
    site = {"data": "#x", "steps": 50.0, "counted": 30.0, "passes": 0.5, "share": 0.6}
    seen: Any = {"a": site, "b": site, "c": site | {"data": "#y", "counted": 40.0, "passes": 0.0}}
    assert data_lines({"seen": seen, "by_shares": True}) == [
        (
            "the model has seen 60 steps of the data of a, b (equivalent to 1.0 epochs), "
            "60% of its training"
        ),
        "the model has seen 40 steps of the data of c, 40% of its training",
    ]
