"""In real runs, an unedited loop's stream is divided, or is stopped with advice that works."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest

import atoll
import warm
from atoll.launcher.node.bring import IN_TRAINER
from learner.adapter.runs import Sites, check_model, check_rows, sites_in
from learner.adapter.scripts import reef
from learner.adapter.test_length import TWO, num_rows_of

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(900)]
REQUIREMENTS = [line for line in metadata.requires("atoll") if ";" not in line]


def train(sites: Sites, kind: str, step_rows: int = 16) -> str:
    done = sites.up(f"over_stream.py {kind}", TWO)
    assert done.returncode == 0 and "warns" not in done.stdout, done.stdout
    assert sites.call("-m", "atoll", "down", "reef", "--out", "export").returncode == 0
    check_rows(sites.steps(TWO), reef.NUM_ROWS, step_rows)
    check_model(sites.home, TWO)
    return " ".join(done.stdout.split())


def stop(sites: Sites, kind: str) -> str:
    stopped = sites.up(f"over_stream.py {kind}", TWO)
    assert stopped.returncode == 2 and "Traceback" not in stopped.stdout, stopped.stdout
    assert num_rows_of(sites) <= 2 * (20 + 4) * 16, "within 20 steps, and the time to tell them"
    return " ".join(stopped.stdout.split())


@pytest.mark.parametrize("kind", ["spawned", "webdataset"])
def test_stream_is_sliced(kind: str, tmp_path: Path) -> None:
    with sites_in(tmp_path) as sites:
        assert "Every site still reads and decodes the whole stream" in train(sites, kind)
    assert len(sites.steps(TWO)) == 2 * (reef.NUM_STEPS - 1), "the first update is undone"


def test_orders_that_differ_are_stopped(tmp_path: Path) -> None:
    with sites_in(tmp_path) as sites:
        assert "read their stream in different orders" in stop(sites, "unseeded")


def test_generator_is_stopped_and_works_with_the_suggested_line(tmp_path: Path) -> None:
    script = tmp_path / "over_stream.py"
    with sites_in(tmp_path) as sites:
        number, call = re.search(r"in line (\d+) write `(.*?)`", stop(sites, "generator")).groups()
        lines = script.read_text().split("\n")
        lines[int(number) - 1] = lines[int(number) - 1].replace("batches", call)
        script.write_text("\n".join(["import atoll", *lines]))
        train(sites, "generator", step_rows=32)


@pytest.mark.heavy
def test_trainers_process_only_imports_few_packages_and_their_oldest_versions_work(
    tmp_path: Path,
) -> None:
    """torch stays as it is. This needs a package index."""
    few = [line for line in REQUIREMENTS if line.partition(">=")[0] in {*IN_TRAINER} - {"torch"}]
    oldest = [line.replace(">=", "==") for line in few]
    pip = [sys.executable, "-m", "pip", "install", "--quiet", f"--target={tmp_path}/oldest"]
    subprocess.run([*pip, *oldest], check=True)
    with sites_in(tmp_path / "work") as sites:
        cold = warm.cold({"PYTHONPATH": str(tmp_path / "oldest")})  # nothing is imported yet
        train(Sites(sites.home, cold), "plain")
    imported = {*(tmp_path / "work/modules.txt").read_text().split()}
    others = {line.partition(">=")[0].replace("-", "_") for line in REQUIREMENTS} - {*IN_TRAINER}
    assert atoll.__name__ in imported and not imported & others
