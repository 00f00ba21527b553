"""The study of sites with their own data, with made-up features. This judges by the model."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from own_data import study, tasks
from own_data.cases import Cell
from own_data.tasks import Classifier


@pytest.fixture
def task(monkeypatch: pytest.MonkeyPatch) -> Classifier:
    def clusters(*_: Any) -> tuple[torch.Tensor, torch.Tensor]:
        torch.manual_seed(0)
        labels = torch.arange(8000) // 1000
        return 0.2 * torch.randn(8, 384)[labels] + torch.randn(8000, 384), labels

    monkeypatch.setattr(tasks, "cached", clusters)
    monkeypatch.setattr(Classifier, "budget_steps", 300)
    return Classifier()


@pytest.mark.slow
@pytest.mark.extended
def test_labels_of_a_slow_site_are_learned(task: Classifier) -> None:
    cell = Cell(task.name, 2, False, "slow")
    before, now = cell.run(task, 0, run={"data": "iid"}), cell.run(task, 0)
    assert before.curve.score < 70 < 80 < now.curve.score


@pytest.mark.slow
def test_iid_data_is_learned_as_well_as_before(task: Classifier) -> None:
    cell = Cell(task.name, 2, True, "slow")
    run = cell.run(task, 0)
    assert run.curve.score > cell.run(task, 0, run={"data": "iid"}).curve.score - 1.5
    assert not run.status["by_shares"]


def test_docs_have_the_table_of_the_stored_results() -> None:
    assert study.table() in (study.RESULTS.parents[2] / "docs/concepts/results.md").read_text()
