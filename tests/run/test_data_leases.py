"""Default leases of a new run, and what a resumed run can change."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from atoll.core.settings import SettingsError
from atoll.run.run_file import RunFile, parse, read_run_file, with_leases, with_leases_or_why
from atoll.run.run_folder import RunFolder
from atoll.train.data import load_sources
from cli import served


def run_of(text: Path, **tables: dict[str, object]) -> RunFile:
    plain: dict[str, object] = {
        "run": {"run": "small", "budget_tokens": 1000},
        "train": {"data": {"kind": "text", "path": str(text)}, "model": {"preset": "tiny"}},
        "protocol": {"P": 4, "H": 4},
    }
    for name, table in tables.items():
        plain[name] = {**plain.get(name, {}), **table}  # type: ignore[dict-item]
    return parse(plain)


@pytest.fixture
def text(tmp_path: Path) -> Path:
    path = tmp_path / "text.txt"
    path.write_text("a sentence of some words. " * 2000)
    return path


def test_number_of_leased_items_is_that_of_the_data(text: Path) -> None:
    run = with_leases(run_of(text))
    train = run.train
    sources = load_sources(train.data, train.model.context)
    assert run.syncer.run.dataset_items == len(sources.train) > 0
    assert run.syncer.run.lease_items % train.batch_size == 0


def test_leases_can_be_turned_off_or_set(text: Path) -> None:
    data = {"kind": "text", "path": str(text), "leases": False}
    off = run_of(text, train={"data": data})
    assert with_leases(off) == off and off.syncer.run.dataset_items == 0
    given = run_of(text, run={"dataset_items": 77, "lease_items": 7})
    assert with_leases(given) == given


def test_syncer_without_the_data_uses_no_leases_and_says_how_to(
    tmp_path: Path,
) -> None:
    run = run_of(tmp_path / "elsewhere")
    same, why = with_leases_or_why(run)
    assert same == run and "elsewhere on this machine" in why and "dataset_items" in why


def test_resumed_run_keeps_its_leases_but_takes_new_service_settings(
    text: Path, tmp_path: Path
) -> None:
    folder = RunFolder(tmp_path / "run")
    begun = served.begun(folder, with_leases(run_of(text)))
    text.write_text("the data is another one now")
    again = folder.resume(run_of(text, service={"keep_snapshots": 5, "port": 1}))
    assert again.syncer.run == begun.syncer.run
    service = replace(begun.syncer.service, keep_snapshots=5)
    assert again.syncer.service == service, "where it listens was told to learners"
    assert read_run_file(folder.run_file).syncer.service.keep_snapshots == 5
    assert folder.resume(again) == again
    with pytest.raises(SettingsError, match="budget_tokens: 1,000 in the run, 999 in the file"):
        folder.resume(run_of(text, run={"budget_tokens": 999}))
