"""A machine stops answering at the worst moment: when the run ends, or while `down` needs it."""

from __future__ import annotations

from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import NoReturn

import pytest

from atoll.common.syncer_client import RefusedHereError
from atoll.common.watcher import Poll, Watcher
from atoll.launcher import log_search, model_search
from atoll.launcher.actions import PartAction
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.ssh import Ssh
from atoll.launcher.found_run import FoundRun
from atoll.launcher.log_search import LogResult, LogSearch
from atoll.launcher.node.part import Part
from atoll.launcher.request import LaunchRequest
from atoll.launcher.up import Launch
from syncer.client import operators_invite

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


def test_syncer_that_answers_once_and_then_refuses_is_no_proof_that_there_is_no_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_invite(_: Watcher) -> NoReturn:
        raise RefusedHereError("this syncer belongs to another run")

    file = sites_in({"run": {"run": "reef"}, "site": [{"name": "box", "on": ON, "command": "a"}]})
    run = FoundRun("reef", RunFolder(tmp_path), syncer=Part("reef", file.sites[0]))
    run.syncer_place, invite = ON, operators_invite(port=1)
    monkeypatch.setattr(run, "open_watcher", lambda invite: nullcontext(Watcher(invite)))
    monkeypatch.setattr(Watcher, "poll", lambda _: Poll({"phase": "training"}))
    monkeypatch.setattr(log_search, "has_lost_log", lambda *_, **__: False)
    monkeypatch.setattr(log_search, "history_of", refuse_invite)
    monkeypatch.setattr(Ssh, "files", refuse)
    found = LogSearch(run, False, False, print, ExitStack()).search(invite)
    assert found.error and not found.was_read
