"""The rules for pasted `ssh` commands, events, standbys and the run's lock."""

from __future__ import annotations

import json
import os
import shlex
import sys
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from atoll.common import machine
from atoll.common.observe.status import Status
from atoll.common.protocol.passes import new_secret, public_key
from atoll.common.store.log.entries import LaidOut
from atoll.common.store.log.reader import blobs_of
from atoll.common.store.log.writer import begin_run
from atoll.common.watcher import Poll
from atoll.core.settings import SettingsError
from atoll.launcher import model_search
from atoll.launcher.actions import Fail, Show
from atoll.launcher.config.run_copy import RUN_COPY, RunCopy
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.config.ssh_command import read_place
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.slurm import Slurm
from atoll.launcher.found_run import FoundRun
from atoll.launcher.health import with_restarts_noted
from atoll.launcher.log_search import LogResult
from atoll.launcher.model.parameters import Parameters
from atoll.launcher.node import notifier, standby
from atoll.launcher.node.last_error import last_error_in
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.node.run_events import EventFinder, IdleMachine, RunEvent
from atoll.launcher.node.state import NodeState, StateFile
from atoll.tensors import Layout, TensorSpec
from launcher.records import typed
from launcher.test_core import FAILED, Up, status
from syncer.client import until

A = "ssh://a"
FILE = sites_in({"launch": {"command": "train"}, "site": [{"name": "a", "on": A}]}, "reef")


@pytest.mark.parametrize(
    ("text", "place", "options", "args"),
    [
        ("ssh -p 40001 root@host -i /key", "ssh://root@host:40001", ("-i", "/key"), ""),
        ("ssh -p22 -l me -J gate box --lr 2", "ssh://me@box:22", ("-J", "gate"), "--lr 2"),
        ("ssh box -L 8080:localhost:8080 -- -b 'a b'", "ssh://box", (), "-b 'a b'"),
        ("ssh box lr=2", "ssh://box", (), "lr=2"),
        ("ssh://box --lr 2", "ssh://box", (), "--lr 2"),
    ],
)
def test_pasted_ssh_command_is_read(text: str, place: str, options: Any, args: str) -> None:
    found = read_place(text)
    assert read_place(found.without_args) == (place, options, "")
    folder = typed("nowhere", text)
    assert shlex.split(folder.clearing_command("reef", place))[4] == found.without_args
    assert found == (place, options, args)


BAD_JUMPS = ["-oProxyCommand=x", "gate,-F.", "'$(touch x)'", "'a b'", "me@`x`", "''"]


@pytest.mark.parametrize(
    "words", ["-oProxyCommand=x box", "box -i", "-p 22", *(f"-J {jump} box" for jump in BAD_JUMPS)]
)
def test_other_ssh_commands_are_refused(words: str) -> None:
    with pytest.raises(SettingsError):
        read_place(f"ssh {words}")


def test_rescue_takes_the_newest_of_several_copies(tmp_path: Path) -> None:
    run = FoundRun("reef", RunFolder(tmp_path))
    for name, saved_s in {"a": 2000, "b": 3000, "c": 1000}.items():
        file = tmp_path / f"learners/{name}/{name}.0.model/0.safetensors"
        file.parent.mkdir(parents=True)
        file.touch()
        os.utime(file, (saved_s, saved_s))
        run.parts_by_place.setdefault("here", {})[name] = PartState("stopped")

    def read(copy: Any) -> Parameters:
        return Parameters(
            "reef", cast(Layout, None), {}, (), source=copy.site, files=cast(Any, None)
        )

    found = model_search._from_newest_copy(run, LogResult(), read, say=print)
    assert found is not None and found.source == "b"


def test_site_that_keeps_crashing_shows_its_latest_error() -> None:
    log = "OSError: old\nrestarting it\nTraceback:\n  x\nEOFError: half a file\n"
    log += "torch.distributed.ChildFailedError: \nbye\n"
    node = NodeState("restarting", num_crashes=2, last_error=last_error_in(log))
    status = cast(Status, {"health": {"why": ""}, "missing": ["a"]})
    shown = with_restarts_noted(status, {"a": PartState("running", node=node)}, "repeat")
    assert shown["health"]["why"].endswith(": EOFError: half a file")


# ---------------------------------------------------------------- standbys


@pytest.mark.parametrize(("free_bytes", "role"), [(5 * 10**9, "waiting"), (3 * 10**9, "none")])
def test_machine_only_stands_by_if_it_has_room_for_a_syncer(
    free_bytes: int, role: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(standby, "POLL_S", 0.01)
    monkeypatch.setattr(machine, "free_memory_bytes", lambda: free_bytes)
    layout = Layout.from_specs([TensorSpec("weight", (10**5, 10**4), "matrix")], 1)
    begin_run(blobs_of(tmp_path, "reef"), "reef", {}).append([LaidOut(layout.to_dict())])
    copy = RunCopy((), public_key(secret := new_secret()), 1, A, is_standby=True).signed(secret)
    (tmp_path / RUN_COPY).write_bytes(msgspec.json.encode(copy))
    invite, file = cast(Any, SimpleNamespace(store=f"{tmp_path}/reef")), StateFile()
    with closing(standby.Standby(Part("reef", FILE.sites[0]), tmp_path, invite, file, print)):
        until(lambda: file.state.warnings or file.state.standby != "none", "its decision")
    assert file.state.standby == role
    assert ["needs 4.0 GB" in text for text in file.state.warnings] == [True] * (role == "none")


def test_up_goes_on_if_the_syncer_fails_while_a_site_stands_by() -> None:
    up = Up("following")
    up.see(1, status(), b=PartState("running", node=NodeState("running", standby="waiting")))
    assert not any(isinstance(action, Fail) for action in up.see(1, syncer=FAILED))
    serving = PartState("running", node=NodeState("running", standby="serving"))
    assert Show("b", "has taken over as the syncer") in up.see(60, status(), b=serving)


def test_up_waits_until_its_own_syncer_has_replaced_a_standby() -> None:
    up = Up("syncer")
    up.core.replaced_epoch = 2
    up.see(1, status(epoch=2))
    stages = [up.core.stage]
    up.see(1, status(epoch=3))
    assert stages == ["syncer"] and up.core.stage != "syncer"


# ---------------------------------------------------------------- events


def test_each_loss_and_each_rest_is_announced_once() -> None:
    finder = EventFinder("reef", "syncer", phase="suspended")

    def kinds(now_s: float, **status: Any) -> list[str]:
        return [event.event for event in finder.at_syncer(cast(Status, status), now_s)]

    assert kinds(0, phase="suspended") == [], "the user is just resuming it"
    assert kinds(10, phase="training", missing=["a"]) == kinds(30, phase="training") == []
    assert kinds(40, phase="training", missing=["a"]) == []
    assert kinds(80, phase="training", missing=["a"]) == []
    assert kinds(100, phase="training", missing=["a"]) == ["site_lost"]
    assert kinds(200, phase="training", missing=["a"]) == []
    assert kinds(300, phase="suspended") + kinds(301, phase="suspended") == ["suspended"]
    assert kinds(400, phase="ended", outcome="complete") == ["ended"]


ENDED, TRAINING = Poll({"phase": "ended"}), Poll({"phase": "training", "shares_data": True})
LOST = Poll(TRAINING.status, why="no route", silent_s=1800)


@pytest.mark.parametrize(
    ("facts", "why_not"),
    [
        ({}, None),
        ({"has_syncer": True}, "has_only_model"),
        ({"has_syncer": True, "has_store": True}, None),
        ({"has_files": True}, "has_only_files"),
        ({"has_other_run": True}, "is_needed"),
        ({"poll": TRAINING}, None),
        ({"poll": Poll({"phase": "training"})}, "is_needed"),
        ({"poll": LOST}, "has_only_model"),
        ({"poll": LOST, "has_store": True}, None),
    ],
)
def test_machine_is_only_safe_to_switch_off_if_nothing_is_lost(
    facts: dict[str, Any], why_not: str | None
) -> None:
    event = (
        IdleMachine("box", ENDED, ["a"], False, False, False, False)._replace(**facts).event("r")
    )
    names = ("is_needed", "has_only_model", "has_only_files")
    assert [name for name in names if getattr(event, name)] == [why_not] * bool(why_not)
    assert event.is_safe_to_switch_off == (why_not is None)


def test_event_is_never_code_and_a_bad_command_is_tried_three_times(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(notifier, "time", SimpleNamespace(sleep=lambda _: None))
    text = '\'; touch hacked; "$(touch hacked)" `touch hacked`'
    event = RunEvent("site_lost", "reef", text, site="a")
    notifier.announce('cat >>json; echo "$ATOLL_MESSAGE" >text; echo secret-url; false', event)
    assert [json.loads(line)["text"] for line in Path("json").read_text().splitlines()] == [
        text
    ] * 3
    assert Path("text").read_text().strip() == text and not Path("hacked").exists()
    assert "secret-url" not in caplog.text

    monkeypatch.setattr(notifier, "LIMIT_S", 0.05)
    began_s = time.monotonic()
    notifier.announce("sleep 200", event)
    assert time.monotonic() - began_s < 200 and caplog.text.count("hasn't ended") == 3


# ---------------------------------------------------------------- two commands at once


@pytest.mark.skipif(sys.platform != "linux", reason="sites have GNU's tools")
def test_only_one_up_has_the_lock_and_it_ends_with_its_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    engine = Slurm("slurm:///gpu", "reef", RunFolder(tmp_path))  # its shell is on this machine
    for _ in range(2):
        with engine.locked(), pytest.raises(EngineError, match="another `atoll up`"):
            engine.locked().__enter__()
