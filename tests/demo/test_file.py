"""Demo files: those of the project are valid, and their sites get the trainer's settings."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from atoll.core.settings import SettingsError
from atoll.demo.file import parse_demo, read_demo_file
from atoll.demo.trainer.data import load_sources
from atoll.launcher.config.run_folder import RunFolder

ROOT = Path(__file__).resolve().parents[2]
SMALL = {"run": {"run": "x", "budget_tokens": 100}}


def test_demo_files_of_the_project_are_valid() -> None:
    paths = [*ROOT.glob("configs/*.toml"), ROOT / "src/atoll/demo/demo.toml"]
    assert len([read_demo_file(path) for path in paths]) >= 2


@pytest.mark.parametrize(
    ("tables", "fix"),
    [
        ({"train": 3}, "train = 3: this has to be a table"),
        ({"run": {"run": "x"}}, "needs budget_tokens or budget_steps"),
        ({"local": {"learners": 0}}, ">= 1"),
    ],
)
def test_a_mistake_names_its_fix(tables: dict[str, object], fix: str) -> None:
    with pytest.raises(SettingsError, match=fix):
        parse_demo({**SMALL, **tables})


def test_number_of_learners_sets_m_and_how_long_the_second_moment_lasts() -> None:
    one, eight = (parse_demo({**SMALL, "local": {"learners": count}}) for count in (1, 8))
    assert (one.syncer.protocol.M, eight.syncer.protocol.M) == (1, 8)
    betas = [one.train.optimizer.beta2, eight.train.optimizer.beta2]
    assert betas == pytest.approx([0.95, 0.99361], abs=1e-5)


def test_sites_get_the_settings_and_share_the_data(tmp_path: Path) -> None:
    train = {"batch_size": 3, "data": {"max_megabytes": 0.5}}
    file = parse_demo({**SMALL, "train": train})
    sites = file.sites(RunFolder(tmp_path))
    assert {"batch_size=3", "data.max_megabytes=0.5"} <= {*shlex.split(sites.sites[2].command)}
    run = sites.syncer_settings().run
    assert run.dataset_items == len(load_sources(file.train.data, 128).train) > 0
    assert run.lease_items % 3 == 0
