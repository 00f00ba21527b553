"""A library that has renamed something gives an error or a correct run, but never a wrong one."""

from __future__ import annotations

from pathlib import Path

import pytest

from learner.adapter.runs import check_rows, rate_factors, sites_in
from learner.adapter.scripts import reef

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(900)]
TWO = ("ann", "bob")
TRAINER, LIGHTNING = "with_trainer.py", "with_lightning.py"
RENAMES = [
    ("accelerate", "base_dataloader", f"{TRAINER} --stream"),
    ("accelerate", "SeedableRandomSampler", TRAINER),
    ("accelerate", "step_was_skipped", TRAINER),
    ("transformers", "set_initial_training_values", TRAINER),
    ("transformers", "should_training_stop", TRAINER),
    ("transformers", "on_step_end", TRAINER),
    ("transformers", "training_bar", TRAINER),
    ("lightning", "_combined_loader", LIGHTNING),
    ("lightning", "on_train_batch_end", LIGHTNING),
    ("lightning", "should_stop", LIGHTNING),
]


@pytest.mark.parametrize(("package", "name", "command"), RENAMES)
def test_rename(tmp_path: Path, package: str, name: str, command: str) -> None:
    with sites_in(tmp_path) as sites:
        done = sites.up(f"renamed.py {package} {name} {name}_2 {command}", TWO)
    print(done.stdout)
    if done.returncode:
        assert f"doesn't fit {package} " in done.stdout and "tried with is" in done.stdout
        assert not list(tmp_path.glob("*.jsonl")), "it hasn't trained"
        return
    assert "renamed in" in "".join(log.read_text() for log in tmp_path.glob(".atoll/**/logs/*"))
    check_rows(sites.steps(TWO), reef.NUM_ROWS, reef.BATCH_SIZE * reef.ACCUMULATION)
    assert 1 < rate_factors(sites.steps(TWO), 0.7, 0.9) < 1.85
