"""`atoll ls`. Runs on other machines are in `tests/launcher/test_over_ssh.py`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from atoll.common.observe.status import save_status
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from cli.served import command
from common.observe.dashboard.made_up import completed


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def listed(capsys: pytest.CaptureFixture[str], code: int) -> dict[str, dict[str, Any]]:
    capsys.readouterr()
    assert command("ls", "--json") == code
    return {run["run"]: run for run in json.loads(capsys.readouterr().out)["runs"]}


def test_runs_are_listed_even_beside_a_damaged_one(capsys: pytest.CaptureFixture[str]) -> None:
    assert listed(capsys, 0) == {}
    for name in ("new", "over", "damaged"):
        assert command("init", name, "--address", f"127.0.0.1:{free_port()}") == 0
    status = {"phase": "ended", "cost": 12.5, "health": {"state": "finished", "progress": 1.0}}
    counters = {"tally": {"merges": 1}, "counts": {"bytes_in": 1, "bytes_out": 1}}
    save_status(RunFolder(Path("over")).blobs(), completed(status | counters))
    Path("damaged/run.invite").write_text("{")
    runs = listed(capsys, 1)
    assert {name: run["state"] for name, run in runs.items()} == {
        "damaged": "unknown",
        "new": "off",
        "over": "finished",
    }
    assert command("ls") == 1
    assert "over finished 100% 12.50 nothing" in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize("name", ["down", "watch"])
def test_mistyped_name_lists_the_runs(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert command("init", "reef") == 0
    assert command(name, "reff") == 2
    assert "The runs here are: reef" in capsys.readouterr().err
