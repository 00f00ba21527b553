"""The suite tells the kinds of run apart, and its probe counts what a model is trained on."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

import warm
from trainers import table
from trainers.received import Process, Received, read_probe
from trainers.row import HERE, all_rows
from trainers.verdict import Alone, Together, judge

ROWS = list(range(100))
FALLING = [1 - step / 100 for step in range(100)]
ALONE = Alone(Received([Process("alone", ROWS, FALLING)]), untrained_loss=4, loss=2, noise=0.01)


def run_on(first: list[int], second: list[int], rates: list[float] = FALLING[::2]) -> Together:
    received = Received([Process("ann", first, rates), Process("bob", second, rates)])
    return Together(2, received, export_loss=2.1, saved_losses=[2.1, 2.1])


GOOD = run_on(ROWS[:60], ROWS[60:])


@pytest.mark.parametrize(
    ("together", "verdict"),
    [
        (GOOD, "works"),
        (run_on(ROWS, ROWS), "saves no time"),
        (run_on(ROWS[:50], ROWS[:50]), "silently wrong"),
        (run_on(ROWS[:50], ROWS[50:], FALLING[:50]), "silently wrong"),
        (run_on(ROWS[:70], ROWS[:29:-1]), "silently wrong"),
        (replace(GOOD, export_loss=2.3), "silently wrong"),
        (replace(GOOD, saved_losses=[2.1, math.nan]), "silently wrong"),
        (replace(run_on([1], [2]), export_loss=None, has_advice=True), "stops with advice"),
        (replace(run_on([1], [2]), export_loss=None), "fails"),
        (replace(run_on(ROWS, ROWS), export_loss=None, has_advice=True), "fails"),
    ],
)
def test_run_gets_its_verdict(together: Together, verdict: str) -> None:
    assert judge(ALONE, together)[0] == verdict


def test_schedule_may_follow_the_steps_of_all_sites_if_one_is_late() -> None:
    early = Process("ann", ROWS[:50], FALLING[:30] + FALLING[30:70:2])
    late = Process("bob", ROWS[50:], FALLING[31:70:2] + FALLING[70:])
    run = replace(GOOD, received=Received([early, late]))
    assert judge(ALONE, replace(run, run_rates=FALLING)) == ("works", None)
    assert judge(ALONE, replace(run, run_rates=2 * FALLING[::2]))[0] == "silently wrong"


def test_sites_with_the_same_order_are_found_although_many_epochs_cover_all_rows() -> None:
    alone = replace(ALONE, received=Received([Process("alone", 4 * ROWS, FALLING)]))
    assert judge(alone, run_on(2 * ROWS, 2 * ROWS)) == ("silently wrong", "samples are missed")


def test_run_with_a_quarter_of_the_rows_does_not_work_although_the_task_forgives_it() -> None:
    alone = replace(ALONE, received=Received([Process("alone", 4 * ROWS, FALLING)]))
    assert judge(alone, GOOD) == ("silently wrong", "the run is shorter than its config")


def test_table_has_the_range_of_all_runs_and_the_worst_result() -> None:
    good = dict(
        zip(table.RESULTS[1:], ("works", "1", "45% + 55%", "99%", "96% / 97%"), strict=True)
    )
    bad = good | {"result": "**silently wrong**", "gain: export / own files": "89% / 97%"}
    assert [*table.summary_of([good, bad, good]).values()] == [
        "**silently wrong** (1 of 3 runs)",
        *("3", "45% + 55%", "99%", "89 to 96% / 97%"),
    ]


def test_every_row_is_pinned_and_in_the_table() -> None:
    page = (HERE.parents[1] / "docs/reference/trainers.md").read_text().replace("**", "")
    for row in all_rows():
        assert row.pins.exists() and row.scorer.exists()
        assert row.num_seeds or f"| {row.title} | {row.expected}" in page


TRAINS = """
import torch
pictures = torch.rand(12, 3, 4, 4)
loader = torch.utils.data.DataLoader(pictures, 2, sampler=range(11, -1, -1), num_workers=1)
model = torch.nn.Conv2d(3, 1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.5)
for _, batch in zip(range(2), loader):
    with torch.no_grad():
        model(pictures)
    model(batch[:1]).sum().backward()
    optimizer.step()
model(pictures)
"""


@pytest.mark.slow
@pytest.mark.extended
def test_probe_only_counts_rows_that_reach_a_backward_pass(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import probe")  # also in the loader's worker
    (folder := tmp_path / "written").mkdir()
    variables = {"PYTHONPATH": f"{tmp_path}:{HERE / 'inside'}", "PROBE_FOLDER": str(folder)}
    subprocess.run(
        [sys.executable, "-c", TRAINS], env=warm.cold(os.environ | variables), check=True
    )
    assert read_probe(folder, str).processes == [Process("alone", [11, 9], [0.5, 0.5])]


def test_readme_says_what_the_suite_has_found() -> None:
    assert table.README.read_text() == table.readme()
