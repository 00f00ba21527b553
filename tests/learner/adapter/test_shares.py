"""In real runs, every script gets its share, or is stopped and told what to add."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import median

import numpy as np
import pytest

from learner.adapter.runs import SITES, check_model, check_rows, rate_factors, sites_in
from learner.adapter.scripts import reef
from learner.adapter.test_length import TWO, num_rows_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
heavy = pytest.mark.heavy


@pytest.mark.extended
def test_loop_that_saves_no_time_is_stopped_and_works_with_the_suggested_mark(
    tmp_path: Path,
) -> None:
    with sites_in(tmp_path) as sites:
        stopped = sites.up("counting_steps.py --accumulation 8 --max_steps 300", TWO)
        advice = "write --accumulation {batch:8}"
        assert stopped.returncode == 2, stopped.stdout
        assert advice in " ".join(stopped.stdout.split()), stopped.stdout
        assert num_rows_of(sites) < reef.NUM_ROWS / 4

        done = sites.up("counting_steps.py --accumulation {batch:8} --max_steps 300", TWO)
        assert done.returncode == 0, done.stdout
        assert sites.call("-m", "atoll", "down", "reef", "--out", "export").returncode == 0
    assert "--accumulation 4 --max_steps 300" in done.stdout and "warns" not in done.stdout
    assert "received 8 samples" in done.stdout and "trained on different batches" in done.stdout
    check_rows(sites.steps(TWO), reef.NUM_ROWS, 16)
    check_model(tmp_path, TWO)


def test_sites_with_the_same_batches_are_stopped(tmp_path: Path) -> None:
    with sites_in(tmp_path) as sites:
        stopped = sites.up("counting_steps.py --no_loader --max_steps {length:300}", TWO)
    assert stopped.returncode == 2, stopped.stdout
    assert "ann and bob train on the same batches" in " ".join(stopped.stdout.split())
    assert num_rows_of(sites) < reef.NUM_ROWS / 2 and "Traceback" not in stopped.stdout


@heavy
def test_marked_length_under_atoll_run(tmp_path: Path) -> None:
    with sites_in(tmp_path) as sites:
        sites.train("counting_steps.py --max_steps {length:300}", "run")
    check_rows(sites.steps(), reef.NUM_ROWS, 32)  # the batch stays whole
    assert 1.5 < rate_factors(sites.steps(), 0.2, 0.6) < 2.5
    check_model(tmp_path)


@heavy
def test_lightning_validates_and_schedules_by_the_runs_epochs(tmp_path: Path) -> None:
    with sites_in(tmp_path, "lightning") as sites:
        sites.train("with_lightning.py --epochs 4")
    for name in SITES:
        epochs = [*map(int, (tmp_path / f"{name}.validated").read_text().split())]
        assert epochs == [0, 0, 1, 1, 2, 2, 3, 3]
    steps = sites.steps()
    rates = [median(step.rate for step in part) for part in np.array_split(np.array(steps), 4)]
    assert [rate / rates[0] for rate in rates] == pytest.approx([1, 0.75, 0.5, 0.25], abs=0.1)


@heavy
def test_trainer_saves_after_each_of_the_runs_epochs(tmp_path: Path) -> None:
    with sites_in(tmp_path, "transformers.trainer") as sites:
        sites.train("with_trainer.py --sample 1200 --epochs 4 --output_dir out-{site}")
    for name in SITES:
        states = (tmp_path / f"out-{name}").glob("checkpoint-*/trainer_state.json")
        epochs = sorted(json.loads(state.read_text())["epoch"] for state in states)
        assert epochs == pytest.approx([1, 2, 3, 4], abs=0.2)
