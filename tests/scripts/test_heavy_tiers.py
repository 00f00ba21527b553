"""Which heavy tests a change needs."""

from __future__ import annotations

import importlib.util
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "heavy_tiers.py"
spec = importlib.util.spec_from_file_location(SCRIPT.stem, SCRIPT)
assert spec is not None
assert spec.loader is not None
heavy_tiers = importlib.util.module_from_spec(spec)
spec.loader.exec_module(heavy_tiers)


def lines(monkeypatch, capsys, changed):
    files = ["tests/learner/test_join.py", "tests/tensors/test_speed.py", "tests/test_whole.py"]
    monkeypatch.setattr(heavy_tiers, "heavy_files", lambda: files)
    monkeypatch.setattr(heavy_tiers, "changed_paths", lambda: changed)
    assert heavy_tiers.main() == 0
    rows = [line.split("\t") for line in capsys.readouterr().out.splitlines()]
    assert all(len(row) == 3 for row in rows)
    return {row[1]: row[0] for row in rows}


def test_change_in_a_package_needs_its_tests_and_the_system_tests(monkeypatch, capsys):
    verdicts = lines(monkeypatch, capsys, ["src/atoll/tensors/codecs.py"])
    assert verdicts == {"learner": "leave", "tensors": "run", "whole-system": "run"}


def test_change_in_the_core_needs_all_tests(monkeypatch, capsys):
    verdicts = lines(monkeypatch, capsys, ["src/atoll/core/syncer/core.py"])
    assert set(verdicts.values()) == {"run"}


def test_studies_are_one_tier(monkeypatch):
    name = "studies/tests/test_fleet.py"
    assert heavy_tiers.tiers_of([name]) == {"studies": [name]}
    assert "studies/" in heavy_tiers.watched_by("studies")


def test_examples_run_if_they_or_their_packages_change():
    assert "examples/" in heavy_tiers.watched_by("examples")
    assert {"examples/", "src/atoll/integrations/"} <= set(heavy_tiers.watched_by("integrations"))


def test_change_in_the_docs_needs_no_heavy_tests(monkeypatch, capsys):
    verdicts = lines(monkeypatch, capsys, ["docs/method.md", "README.md"])
    assert set(verdicts.values()) == {"leave"}


def test_all_tiers_run_if_the_change_is_unknown(monkeypatch, capsys):
    assert set(lines(monkeypatch, capsys, None).values()) == {"run"}
