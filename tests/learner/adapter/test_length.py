"""With real trainers, a run is as long as its config, unless the user has said otherwise."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from learner.adapter.runs import Sites, check_rows, rate_factors, sites_in
from learner.adapter.scripts import reef

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
heavy = pytest.mark.heavy
TWO = ("ann", "bob")


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Sites]:
    with sites_in(tmp_path, "transformers.trainer") as found:
        yield found


def num_rows_of(sites: Sites) -> int:
    """The rows that were trained since the last call."""
    names = [file.stem for file in sites.home.glob("*.jsonl")]
    num_rows = sum(len(step.rows) for step in sites.steps(names))
    for name in names:
        (sites.home / f"{name}.jsonl").unlink()
    return num_rows


@pytest.mark.extended
def test_split_without_a_seed_is_the_same_everywhere_and_a_missing_row_stops_the_run(
    sites: Sites,
) -> None:
    stopped = sites.up("with_trainer.py --short_at bob --output_dir out-{site}", TWO)
    assert stopped.returncode == 2, stopped.stdout
    assert all(text in stopped.stdout for text in ("4,800", "4,799", "--data own")), stopped.stdout
    assert num_rows_of(sites) < reef.NUM_ROWS / 2

    done = sites.up("with_trainer.py --sample 3200", TWO)
    assert done.returncode == 0, done.stdout
    check_rows(sites.steps(TWO), 3200, reef.BATCH_SIZE * reef.ACCUMULATION)


@heavy
@pytest.mark.parametrize(
    ("words", "run", "num_rows"),
    [
        ("--shard {site}", "", 3200),
        ("--sample 1600 --short_at bob", 'data = "own"', 3199),
        ("--sample 1600 --short_at bob", 'data = "same"', 1600),
    ],
)
def test_declared_data(sites: Sites, words: str, run: str, num_rows: int) -> None:
    done = sites.up(f"with_trainer.py {words}", TWO, run)
    assert done.returncode == 0, done.stdout
    assert ("epochs add up" in done.stdout) == ("same" not in run)
    assert num_rows_of(sites) == pytest.approx(num_rows, rel=0.15)


@pytest.mark.parametrize(
    ("script", "library", "checkpoint"),
    [
        pytest.param("with_trainer.py", "transformers.trainer", "out/checkpoint-180"),
        pytest.param("with_lightning.py", "lightning", "out/saved.ckpt", marks=heavy),
        pytest.param(
            "with_lightning.py --restores_late", "lightning", "out/saved.ckpt", marks=heavy
        ),
    ],
)
@pytest.mark.extended
def test_one_machines_checkpoint_leaves_only_the_rest_to_train(
    tmp_path: Path, script: str, library: str, checkpoint: str
) -> None:
    with sites_in(tmp_path, library) as sites:
        alone = sites.call(*script.split(), "--save_steps", 180)
        assert alone.returncode == 0, alone.stdout
        assert num_rows_of(sites) == reef.NUM_ROWS
        done = sites.up(f"{script} --resume {checkpoint}", TWO)
    assert done.returncode == 0, done.stdout
    assert "the last 120 of the run's 300" in done.stdout
    assert 0.85 < rate_factors(sites.steps(TWO), 0.65, 0.85, skipped=0.6) < 1.85
    assert num_rows_of(sites) == pytest.approx(0.4 * reef.NUM_ROWS, rel=0.15)
