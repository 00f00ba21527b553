"""One suite for every way into a run. Each trains the job of `scripts/reef.py` at three sites.

It only believes the model: which rows it has received, and how far each step has moved it. To try
a new adapter, add a script and a case.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

import warm
from learner.adapter.runs import Step, Way, check_model, check_rows, rate_factors, sites_in
from learner.adapter.scripts import reef

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
extended, heavy = pytest.mark.extended, pytest.mark.heavy


def check_run(
    home: Path, script: str, way: Way, *imports: str, paths: tuple[Path, ...] = ()
) -> None:
    with sites_in(home, *imports, paths=paths) as sites:
        sites.train(script, way)
    steps = sites.steps()
    check_rows(steps, reef.NUM_ROWS, reef.BATCH_SIZE * reef.ACCUMULATION)
    # At equal speeds the factor is 1.48, and 1.21 with slices. It would rise without end if the
    # schedule followed a site's own steps.
    assert 1.05 < rate_factors(steps, 0.2, 0.6) < 1.7, "the rate is scaled"
    assert 0.9 < rate_factors(steps, 0.7, 0.9) < 1.9, "the schedule follows the run"
    check_model(home)


@pytest.mark.parametrize(
    ("script", "way", "imports"),
    [
        ("with_trainer.py", "up", ["transformers.trainer"]),
        pytest.param("with_lightning.py", "up", ["lightning"], marks=extended),
        pytest.param("with_attach.py", "up", [], marks=extended),
        pytest.param("with_attach.py", "by hand", [], marks=extended),
        pytest.param("unedited.py", "run", [], marks=extended),
        pytest.param("with_trainer.py", "run", ["transformers.trainer"], marks=heavy),
        pytest.param("with_lightning.py --stream", "up", ["lightning"], marks=heavy),
        pytest.param("with_attach.py", "run", [], marks=heavy),
        pytest.param("unedited.py", "up", [], marks=heavy),
        pytest.param("with_site.py", "by hand", [], marks=heavy),
        pytest.param("with_jax.py", "up", [], marks=heavy),
    ],
)
def test_sites_divide_the_job(tmp_path: Path, script: str, way: Way, imports: list[str]) -> None:
    check_run(tmp_path, script, way, *imports)


@pytest.mark.extended
def test_adapter_from_another_package_divides_the_job(tmp_path: Path) -> None:
    source = shutil.copytree(Path(__file__).parents[3] / "examples/adapter", tmp_path / "source")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-build-isolation"]
    subprocess.run([*pip, "--target", tmp_path / "installed", source], env=warm.cold(), check=True)
    check_run(tmp_path / "work", "with_ignite.py", "up", paths=(tmp_path / "installed",))


@heavy
def test_sites_divide_torchtitans_job() -> None:
    """It can only train its own models, so this takes its row of `make test-trainers`, with an
    accumulation of 2. That row judges its schedule and its model.
    """
    from trainers.__main__ import make_inputs
    from trainers.environments import installed
    from trainers.play import Player
    from trainers.row import all_rows

    (row,) = (row for row in all_rows() if row.name == "torchtitan")
    twice = "2 * config.training.num_tokens_per_microbatch_per_dp_rank"
    edit = f"s/steps = 280/steps, config.training.num_tokens_per_train_step = 140, {twice}/"
    prepare = f"{row.prepare}; sed -i '{edit}' tiny.py"
    row = replace(row, name="torchtitan-accumulating", prepare=prepare)
    make_inputs()
    player = Player(row, installed(row, is_newest=False), None)
    (alone,) = player.alone(row.rate).received.processes
    together = player.together(2, late_site=0)
    assert together.trouble is None
    steps = []
    for process in together.received.processes:  # the probe doesn't say which step had which rows
        num_steps = len(process.rates)
        steps += [Step(process.site, 0, process.rows[at::num_steps], 0) for at in range(num_steps)]
    check_rows(steps, len(alone.rows), round(len(alone.rows) / len(alone.rates)))
