"""What sites that share a working folder are told about each other's files."""

from __future__ import annotations

from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from atoll.common.protocol import site
from atoll.learner.adapter import output_remarks, own_files, written_files
from atoll.learner.unedited import hooks


@pytest.fixture(autouse=True)
def shared_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(site.CLAIMS, str(tmp_path))
    monkeypatch.setattr(written_files, "_warned_about", [])
    monkeypatch.setattr(output_remarks, "_remarks", [])


def test_sites_that_write_the_same_result_are_warned_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("ann", "ann", "bob"):
        monkeypatch.setenv(site.NAME, name)
        for file in (".cache/config.json", "/hub/config.json", f"{name}.pt", "last.pt", "best.pt"):
            written_files.warn_if_shared(file)
    assert [record.args for record in caplog.records] == [("ann", "last.pt")]


def test_script_can_save_although_the_claims_are_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(site.NAME, "ann")
    monkeypatch.setenv(site.CLAIMS, "/dev/null/claims")
    written_files.warn_if_shared("last.pt")


def test_output_folder_is_only_mentioned_if_it_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ann", "bob"):
        monkeypatch.setenv(site.NAME, name)
        for folder in ("unused", "out"):
            arguments = SimpleNamespace(output_dir=folder, push_to_hub=False)
            own_files.separate_arguments(arguments)
        own_files.remark_if_moved(arguments.output_dir)
    assert "out-bob" in output_remarks.as_text() and "unused-bob" not in output_remarks.as_text()


def test_unknown_script_is_told_of_a_shared_folder_and_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["train.py", "--output_dir=out", "--push_to_hub"])
    monkeypatch.setenv(site.NAME, "ann")
    own_files.check_command_line()
    assert not output_remarks.as_text()
    monkeypatch.setenv(site.NAME, "bob")
    monkeypatch.setenv(site.KEEPS_OFF_HUB, "1")
    own_files.check_command_line()
    assert (
        "ann also writes to out" in output_remarks.as_text() and "hub" in output_remarks.as_text()
    )


def test_any_class_of_a_hooked_module_is_kept_off_the_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(site.KEEPS_OFF_HUB, "1")
    library = ModuleType("library")
    exec("class Model:\n def push_to_hub(self, name): return 'pushed'", vars(library))
    hooks.separate_pushes(library)
    assert library.Model().push_to_hub("me/reef") is None
