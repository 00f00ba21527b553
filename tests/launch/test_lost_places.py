"""A machine stops answering at the worst moment: when the run ends, or while `down` needs it."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import NoReturn

import pytest

from atoll.core.reasons import ENDED
from atoll.launch.engines.calls import EngineError
from atoll.launch.engines.ssh import Ssh
from atoll.launch.found_run import FoundRun
from atoll.launch.model_search import ModelSearch, _SavedCopy
from atoll.launch.up import Launch
from atoll.node.part import Part, PartState
from atoll.node.state import NodeState
from atoll.runs.run_folder import RunFolder
from atoll.runs.sites import sites_in

ON = "ssh://box"


def refuse(*_: object) -> NoReturn:
    raise EngineError("can't log in to box")


@pytest.fixture
def ended(tmp_path: Path) -> Launch:
    """The run is over, and its site was still loading when `up` last saw it."""
    site = {"name": "box", "on": ON, "command": "python train.py"}
    file = sites_in({"run": {"run": "reef"}, "site": [site]})
    launch = Launch(file, RunFolder(tmp_path))
    launch.parts["box"] = Part("reef", file.sites[0])
    launch.states["box"] = PartState("running", node=NodeState(stage="starting"))
    launch.progress.status = {"phase": ENDED}
    return launch


def test_site_that_cannot_be_stopped_does_not_fail_a_finished_run(
    ended: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Ssh, "stop", refuse)
    ended._tend_site("box", None)
    assert not ended.states["box"].is_active
    assert [incident.name for incident in ended.progress.incidents] == ["box"]


def test_site_is_not_stopped_because_of_old_news(
    ended: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Ssh, "states", refuse)
    monkeypatch.setattr(Ssh, "stop", lambda *_: pytest.fail("it may be saving its results"))
    ended._poll_place(ON)
    ended._tend_site("box", None)
    assert ended.states["box"].is_active


def test_empty_log_is_no_proof_while_a_copy_cannot_be_downloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ModelSearch, "_copies", lambda _: [_SavedCopy("box", 0.0, {})])
    monkeypatch.setattr(ModelSearch, "_read_copy", refuse)
    run = FoundRun("reef", RunFolder(tmp_path))
    search = ModelSearch(run, False, True, print, ExitStack(), has_read_log=True)
    with pytest.raises(EngineError, match="can't be downloaded"):
        search.search()
