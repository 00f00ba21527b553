"""After a run's end, a command may save and upload for as long as it likes, but may not hang."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import warm
from atoll.common.watcher import Poll
from atoll.core.reasons import ENDED
from atoll.launcher import graceful_end
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.found_run import FoundRun
from atoll.launcher.node import endings, program, run_polling, running_command, supervisor
from atoll.launcher.node.activity import OutputWatch
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.node.restarts import Restarts
from atoll.launcher.node.state import NodeState, StateFile
from atoll.launcher.node.watchdog import Watchdog

ON_REQUEST = """
import os, socket, sys
outside = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
server = socket.create_server(("127.0.0.1", 0))
worker, launcher = socket.create_connection(server.getsockname()), server.accept()[0]
done = socket.socket(fileno=int(sys.argv[2]))
while done.send(b"."):
    exec(done.recv(100))
"""


class Clock:
    """Calls `passing` with the time whenever somebody sleeps."""

    def __init__(self, passing: Callable[[float], None] = lambda _: None) -> None:
        self.now_s, self._passing = 0.0, passing

    def monotonic(self) -> float:
        return self.now_s

    def sleep(self, for_s: float) -> None:
        self.now_s += for_s
        assert self.now_s < 86_400, "it waits for ever"
        self._passing(self.now_s)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts a process's output")
@pytest.mark.parametrize(
    ("code", "is_output"),
    [
        ("sum(range(10**5))", False),
        ("worker.send(b'heartbeat'); launcher.recv(9)", False),
        ("print('evaluating', flush=True)", True),
        ("outside.send(b'upload'); outside.recv(1)", True),
    ],
)
def test_only_writing_and_sending_count_as_activity(code: str, is_output: bool) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, socket.create_server(("127.0.0.1", 0)) as hub:
        words = [sys.executable, "-c", ON_REQUEST, str(hub.getsockname()[1]), str(theirs.fileno())]
        launcher = ["sh", "-c", '"$@"; true', "sh", *words]
        with subprocess.Popen(launcher, pass_fds=[theirs.fileno()], env=warm.cold()) as process:
            upload = hub.accept()[0]
            ours.recv(1)
            activity = OutputWatch(process.pid, 0.0)
            activity.idle_s(0.0)
            ours.send(code.encode())
            if "outside" in code:
                upload.send(upload.recv(6)[:1])
            ours.recv(1)
            idle_s = activity.idle_s(600.0)
            ours.send(b"os._exit(0)")
            upload.close()
    assert idle_s == (0 if is_output else 600)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts a process's output")
def test_supervisor_reports_a_command_that_has_gone_quiet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(running_command, "ACTIVITY_S", 0.0)
    monkeypatch.setattr(running_command, "IDLE_S", 0.01)
    waits = f"""while '"is_writing":false' not in open("{tmp_path}/state.json").read(): pass"""
    job = SimpleNamespace(
        command=lambda: program.CommandLine(
            [sys.executable, "-I", "-c", waits], {}, 0.0, start_s=60
        ),
        ended=lambda attempt: endings.ExitReason(attempt.exit_code, ""),
    )
    assert supervisor.Supervisor(job, Restarts(False), StateFile(tmp_path)).run().code == 0


@pytest.mark.parametrize(("quiet_from_s", "stopped_s"), [(0, 4600), (20_000, 20_000)])
def test_quiet_command_is_stopped_an_hour_after_the_end(
    quiet_from_s: float, stopped_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    def poll() -> Poll:
        if clock.now_s <= 1000:
            return Poll({"phase": "training"})
        return Poll({"phase": ENDED}, "it has exited", clock.now_s - 1000)

    report = StateFile()
    report.update(stage="running", has_stepped=True)
    clock = Clock(lambda now_s: report.update(is_writing=now_s < quiet_from_s))
    monkeypatch.setattr(run_polling, "time", clock)
    part = Part("reef", SiteTable("a"), max_alone_s=1800)
    watcher: Any = SimpleNamespace(poll=poll)
    assert run_polling.await_reason_to_stop(part, watcher, report, Path()).code == 2
    assert clock.now_s == pytest.approx(stopped_s, abs=run_polling.POLL_S)


def test_frozen_command_is_stopped_once_the_run_has_missed_it_for_long() -> None:
    watchdog = Watchdog(Part("reef", SiteTable("a"), max_alone_s=1800), 0.0)
    for now_s in range(0, 5000, 10):
        poll = Poll({"phase": "training", "missing": ["a"] * (now_s > 1000)})
        node = NodeState(stage="running", has_learner=not 2000 < now_s < 2100)  # a restart
        if reason := watchdog.tick(poll, node, now_s):
            break
    assert reason is not None and reason.code == 2
    assert now_s == 3900


def test_down_waits_for_a_site_that_saves_long_after_the_syncer_has_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def state_now(name: str, _: str) -> PartState:
        saving = NodeState("running", has_stepped=True, is_writing=clock.now_s < 5000)
        return PartState("over") if name == "syncer" else PartState("running", node=saving)

    clock, run = Clock(), FoundRun("reef", RunFolder(tmp_path))
    run.syncer_place = "here"
    run.parts_by_place["here"] = {name: state_now(name, "here") for name in ("syncer", "a")}
    monkeypatch.setattr(run, "state_now", state_now)
    monkeypatch.setattr(graceful_end, "time", clock)
    graceful_end.end_launched_run(run, None, print)
    assert clock.now_s == pytest.approx(5000, abs=5)


@pytest.mark.parametrize(("stage", "is_cut_off"), [("restarting", True), ("running", False)])
def test_command_whose_restart_comes_after_the_end_has_not_finished(
    stage: Any, is_cut_off: bool
) -> None:
    node = NodeState(stage, "the command exited with code 1", has_stepped=True)
    assert PartState("over", node=node).is_cut_off == is_cut_off
