"""A machine stops answering at the worst moment: when the run ends, or while `down` needs it."""

from __future__ import annotations

from pathlib import Path
from typing import NoReturn

import pytest

from atoll.launcher import model_search
from atoll.launcher.actions import PartAction
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.ssh import Ssh
from atoll.launcher.found_run import FoundRun
from atoll.launcher.log_search import LogResult
from atoll.launcher.node.part import Part
from atoll.launcher.request import LaunchRequest
from atoll.launcher.up import Launch

ON = "ssh://box"


def refuse(*_: object) -> NoReturn:
    raise EngineError("can't log in to box")


def test_site_that_cannot_be_stopped_does_not_fail_a_finished_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = sites_in({"run": {"run": "reef"}, "site": [{"name": "box", "on": ON, "command": "a"}]})
    launch = Launch(LaunchRequest(file, RunFolder(tmp_path)))
    launch.known.parts["box"] = Part("reef", file.sites[0])
    monkeypatch.setattr(Ssh, "stop", refuse)
    launch._carry_out(PartAction("stop", "box"))
    assert [incident.name for incident in launch.progress.incidents] == ["box"]


def test_empty_log_is_no_proof_while_a_copy_cannot_be_downloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model_search, "_copies", lambda _: [model_search._SavedCopy("box", 0, {})])
    run = FoundRun("reef", RunFolder(tmp_path))
    with pytest.raises(EngineError, match="can't be downloaded"):
        model_search._from_newest_copy(run, LogResult(was_read=True), refuse, print)
