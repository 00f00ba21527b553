"""The tables of the quality study, their costs, and the page."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

import report
import study
import tables
from atoll.demo.file import parse_demo
from training import Look, TrainingResult
from trial import ResultFile, Trial


def result(loss: float) -> TrainingResult:
    return TrainingResult((Look(10, 9, 1.0, loss),), 10, 9, 1.0, 0.9, 1.0, 5, 6, 3)


def keep(stored: ResultFile, trials: dict[Trial, float]) -> None:
    for trial, loss in trials.items():
        stored.save(trial, result(loss), 1.0, "here")


def test_rows_have_the_defaults_of_a_run_file() -> None:
    found = tables.headline().rows["M = 8"].training
    defaults = parse_demo({"run": {"run": "x", "budget_tokens": 1}, "protocol": {"M": 8}})
    protocol = replace(found.protocol, receipt="keep")  # see `decoupled`
    assert (protocol, found.merge) == (defaults.syncer.protocol, defaults.syncer.merge)
    assert found.uplink == defaults.syncer.uplink
    assert found.train.optimizer.beta2 == defaults.train.optimizer.beta2


def test_the_baseline_is_tuned_on_seeds_and_text_that_no_other_table_uses() -> None:
    tuned, told = tables.rates().trials(2), tables.headline().trials(5)
    assert {trial.seed for trial in tuned} == {100, 101}
    assert {trial.training.judged_on for trial in tuned} == {"tuning"}
    assert {trial.seed for trial in told} == {0, 1, 2, 3, 4}
    assert {trial.training.judged_on for trial in told} == {"test"}


def test_the_queue_names_tables_that_exist() -> None:
    assert {name for name, _ in tables.QUEUE} <= set(tables.TABLES)


def test_cost_leaves_out_finished_trials(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stored = ResultFile(tmp_path / "results.jsonl")
    table = tables.rates()
    study.do(table, 2, stored, dry=True)
    first = capsys.readouterr().out
    assert "10 trials to do, 20.5 million tokens" in first
    keep(stored, {table.trials(1)[0]: 1.0})
    study.do(table, 2, stored, dry=True)
    assert "9 trials to do" in capsys.readouterr().out


PAGE = "<!-- table rates -->\nwhat an earlier version did\n<!-- end -->"


@pytest.mark.slow
def test_report_pairs_seeds_once_every_row_of_a_table_has_a_result(tmp_path: Path) -> None:
    stored = ResultFile(tmp_path / "results.jsonl")
    table = tables.rates()
    low, middle = table.rows["lr 0.001"], table.rows["lr 0.002"]
    keep(stored, {low.with_seed(seed): 1.0 for seed in table.seeds})
    keep(stored, {middle.with_seed(100): 1.02, middle.with_seed(101): 0.99})
    assert report.with_tables(PAGE, stored) == PAGE
    others = [table.rows[f"lr {rate}"] for rate in (0.0014, 0.0028, 0.004)]
    keep(stored, {trial.with_seed(100): 0.9 + n / 10 for n, trial in enumerate(others)})
    text = report.with_tables(PAGE, stored)
    assert "| lr 0.002 | 1.0050 | +0.50 % ± 19.06, not resolved | 2 |" in text
    assert "earlier version" not in text and "edge" not in text


@pytest.mark.slow
def test_sweep_with_its_best_value_at_the_edge_is_marked(tmp_path: Path) -> None:
    stored = ResultFile(tmp_path / "results.jsonl")
    for place, trial in enumerate(tables.rates().rows.values()):
        keep(stored, {trial.with_seed(100): 1.0 + 0.1 * place})
    assert "The best row is at an edge of what was tried." in report.with_tables(PAGE, stored)


def test_rows_are_compared_within_their_group() -> None:
    references = tables.failures().references
    assert references["M = 4, 1.2 million chips"] == references["M = 4, none"] == "M = 4, none"
    sizes = tables.sizes()
    assert sizes.references["2,000 steps: M = 8"] == "2,000 steps: data-parallel"
    assert set(sizes.references.values()) <= set(sizes.rows)


def test_the_page_has_a_place_for_every_table() -> None:
    page = report.PAGE.read_text(encoding="utf-8")
    for name in tables.TABLES:
        assert page.count(f"<!-- table {name} -->") == 1, name


def test_stored_results_are_found_by_the_settings_of_today() -> None:
    """If this fails, a setting was added or renamed: add it to `trial.ADDED`."""
    stored = ResultFile(report.RESULTS)
    trial = tables.rates().rows["lr 0.002"].with_seed(100)
    assert stored.find(trial) is not None
