"""How a local run stops, and when its syncer is restarted."""

from __future__ import annotations

import os
import resource
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from atoll.run import processes as module
from atoll.run.child import Child
from atoll.run.processes import LaunchError, LocalRun
from atoll.run.run_file import read_run_file, with_leases
from atoll.run.run_folder import RunFolder
from leftovers import processes_of
from run.real_run import RUN
from run.test_whole_run import atoll, has_stepped, needs_proc, run_file, wait_until

LIMIT_S = 60.0

LEAVES = """
import signal, sys, time
told = []
signal.signal(signal.SIGTERM, lambda *_: told.append(time.monotonic()))
print("ready", flush=True)
while not told:
    time.sleep(0.005)
while time.monotonic() < told[0] + float(sys.argv[1]):
    time.sleep(0.005)
sys.exit(len(told))
"""
"""Takes a while to exit after the first SIGTERM. Its status is the number of signals."""


def until(what: Callable[[], object]) -> None:
    end_s = time.monotonic() + LIMIT_S
    while not what():
        assert time.monotonic() < end_s
        time.sleep(0.01)


@pytest.fixture
def local(tmp_path: Path) -> LocalRun:
    file = tmp_path / "small.toml"
    text = RUN.format(budget=10**9, port=0, standby=0, max_away_s=20.0)
    file.write_text(text.replace('standby = "127.0.0.1:0"', "") + "learners = 2\n")
    folder = RunFolder(tmp_path / "run")
    prepared = folder.prepare(with_leases(read_run_file(file)))
    return LocalRun(folder, prepared)


def test_each_process_gets_sigterm_only_once(local: LocalRun) -> None:
    for child, seconds in zip(local.learners.values(), ("0.4", "1.2"), strict=True):
        child.command = [sys.executable, "-c", LEAVES, seconds]
        child.start()
    lives = [child.process for child in local.learners.values()]
    until(lambda: all("ready" in child.log.read_text() for child in local.learners.values()))
    local.stop()
    assert [life.returncode for life in lives if life is not None] == [1, 1]


def test_restarted_process_gets_its_own_sigterm(tmp_path: Path) -> None:
    child = Child("reef", [sys.executable, "-c", LEAVES, "0"], tmp_path / "reef.log")
    for _ in range(2):
        child.log.unlink(missing_ok=True)
        child.start()
        life = child.process
        assert life is not None
        try:
            until(lambda: "ready" in child.log.read_text())
            child.ask_to_stop()
            assert life.wait(LIMIT_S / 3) == 1
        finally:
            child.kill()
        assert child.died() == 1


@pytest.mark.slow
def test_stopped_syncer_is_reported_and_restarted(local: LocalRun) -> None:
    local.learners.clear()
    try:
        local.start()
        os.kill(local.syncer.pid, signal.SIGTERM)
        until(lambda: local.poll() and local.syncer.starts == 2)
        until(lambda: local.poll().status)
    finally:
        local.stop()
    said = [each.what for each in local.progress.incidents if each.name == "syncer"]
    assert said[0].startswith("exited with status 0; restarting it")
    assert said[1] == "was restarted"


SLOW = """
import json, pathlib, sys, time
from atoll.run_log.reader import blobs_of
from atoll.run_log.writer import begin_run
go = pathlib.Path(sys.argv[2])
writer = begin_run(blobs_of(pathlib.Path(sys.argv[1]), "shore"), "shore", {})
until_s = time.monotonic() + 60
while not go.exists() and time.monotonic() < until_s:
    time.sleep(0.05)
    writer.append([])
print(json.dumps({"event": "ready"}), flush=True)
sys.stdin.read()
"""
"""A syncer that needs long to read its state. It owns the run, but doesn't listen yet."""


class Patient(LocalRun):
    """Lets the slow syncer continue when the run has said that it is waiting."""

    def say(self, name: str, what: str) -> None:
        super().say(name, what)
        (self.folder.root / "go").touch()


@pytest.mark.slow
def test_syncer_that_reads_a_large_state_gets_more_time(
    local: LocalRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "START_S", 3.0)
    patient = Patient(local.folder, local.run_file)
    patient.learners.clear()
    go = str(local.folder.root / "go")
    program = local.folder.root / "slow.py"
    program.write_text(SLOW)
    slow = [sys.executable, str(program), str(local.folder.state), go]
    patient.syncer.command = slow
    try:
        patient.start()
    finally:
        patient.stop()
    assert patient.progress.incidents[0].what.startswith("is still reading the run ")


@pytest.fixture
def many_open_files() -> Iterator[None]:
    """Open more files than `select` can handle."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
    opened = [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]
    yield
    for each in opened:
        os.close(each)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.usefixtures("many_open_files")
def test_syncer_without_any_sign_of_life_is_given_up(
    local: LocalRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "START_S", 0.3)
    silent = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    local.syncer.command = silent
    with pytest.raises(LaunchError, match="the syncer didn't start"):
        local.start()
    local.stop()


@needs_proc
@pytest.mark.slow
def test_sigterm_stops_all_processes_of_a_run(tmp_path: Path) -> None:
    file, run_dir = run_file(tmp_path, 10**9), tmp_path / "run"
    run = atoll("train", str(file), "--dir", str(run_dir))
    try:
        wait_until("a learner has trained", lambda: has_stepped(run_dir) or run.poll() is not None)
        assert len(processes_of(run_dir)) >= 3
        run.send_signal(signal.SIGTERM)
        _, err = run.communicate(timeout=LIMIT_S)
    finally:
        run.kill()
    assert run.returncode == 128 + signal.SIGTERM, err
    assert processes_of(run_dir) == []
    logs = [(run_dir / "logs" / f"island-{n}.log").read_text() for n in range(2)]
    assert any("it received SIGTERM" in log for log in logs)

    changed = tmp_path / "changed.toml"
    changed.write_text(file.read_text().replace("batch_size = 4", "batch_size = 8"))
    again = atoll("train", str(changed), "--dir", str(run_dir))
    assert again.stderr is not None
    assert again.stderr.readline() == "starting: reading the training data\n"
    said = again.stderr.readline()
    again.send_signal(signal.SIGKILL)
    again.communicate(timeout=LIMIT_S)
    assert said.startswith("train.batch_size keeps its original value, 4, instead of 8. ")
    wait_until("nothing is left", lambda: not processes_of(run_dir))
