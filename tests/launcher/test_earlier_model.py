"""Which model `atoll up --continue` goes on from, after the user has tidied up."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from atoll.common.observe.account import Account
from atoll.common.protocol.model_files import ModelFiles
from atoll.core.settings import SettingsError
from atoll.launcher.earlier_model import (
    NOTE_FILE,
    RECEIPT,
    STARTED_ANEW,
    last_fetched,
    read_note,
    record_new_start,
    write_note,
)
from atoll.launcher.model.parameters import Parameters
from launcher.model.test_site_copy import LAYOUT


@pytest.fixture(autouse=True)
def fetched_models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for run, model, output in (
        ("reef", "first", "reef-output"),
        ("reef", "models/second", "reef-output-2"),
        ("kelp", "other", "kelp-output"),
    ):
        Path(model).mkdir(parents=True)
        Path(output).mkdir()
        parameters = Parameters(run, LAYOUT, {}, (), "syncer", ModelFiles())
        Path(output, RECEIPT).write_text(write_note(Path(model), parameters, "", ["id"], Account()))


def test_newest_model_of_the_run_is_found() -> None:
    assert last_fetched("reef") == Path("models/second")
    assert last_fetched("coral") is None


def test_model_is_found_nearby_under_any_name_and_without_its_receipt() -> None:
    Path("models/second").rename("best")
    assert last_fetched("reef") == Path("best")
    shutil.rmtree("reef-output-2")
    assert last_fetched("reef") == Path("best")


def test_older_model_only_stands_in_if_the_user_says_so() -> None:
    Path("reef-output", STARTED_ANEW).touch()
    Path("models").rename("elsewhere")
    with pytest.raises(SettingsError, match=f"models/second: .* delete reef-output-2/{RECEIPT}"):
        last_fetched("reef")
    Path("reef-output-2", RECEIPT).unlink()
    Path("reef-output", STARTED_ANEW).unlink()
    assert last_fetched("reef") == Path("first")


def test_model_of_an_earlier_experiment_only_stands_in_if_the_user_says_so() -> None:
    record_new_start("reef")
    assert last_fetched("kelp") == Path("other")
    with pytest.raises(SettingsError, match=f"delete reef-output-2/{STARTED_ANEW}"):
        last_fetched("reef")
    Path("reef-output-2", STARTED_ANEW).unlink()
    assert last_fetched("reef") == Path("models/second")


def test_note_from_a_site_cannot_name_files_elsewhere(tmp_path: Path) -> None:
    note = {"run": "reef", "fetched_at": 0, "share_done": 1, "merges_as_new": False, "layout": {}}
    note["files"] = {"texts": {str(tmp_path / ".bashrc"): "hacked"}}
    (tmp_path / NOTE_FILE).write_text(json.dumps(note))
    with pytest.raises(SettingsError, match="isn't Atoll's"):
        read_note(tmp_path)
