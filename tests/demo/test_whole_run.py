"""Whole runs with real processes: to the end, interrupted, and killed."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import forked
import warm
from atoll.common.observe.dashboard.past import load_history
from atoll.common.protocol.invite import read_invite
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.snapshots import Kept
from atoll.common.syncer_client import fetch_status
from atoll.launcher.config.run_folder import RunFolder
from leftovers import processes_of

LIMIT_S = 240.0

RUN = """
uplink = "int8"
seed = 3

[run]
run = "small"
budget_tokens = {budget}

[protocol]
P = 4
H = 4

[merge]
downlink_codec = "int8"

[outer]
lr = 1.0
momentum = 0.0

[train]
batch_size = 4
num_evaluation_batches = 2

[train.data]
max_megabytes = 0.5

[local]
learners = 2
min_step_s = 0.05
"""


def atoll(*arguments: str) -> subprocess.Popen[str]:
    """Run a command in another process."""
    return subprocess.Popen(
        [sys.executable, "-m", "atoll", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def answer(*arguments: str, status: int = 0) -> dict[str, object]:
    """The last line of JSON in a command's output."""
    done = forked.run(["-m", "atoll", *arguments], LIMIT_S)
    assert done.returncode == status, done.stderr
    document = json.loads(done.stdout.strip().splitlines()[-1])
    assert isinstance(document, dict)
    return document


def run_file(folder: Path, budget: int) -> Path:
    path = folder / "small.toml"
    path.write_text(RUN.format(budget=budget))
    return path


def wait_until(what: str, is_so: object) -> None:
    until_s = time.monotonic() + LIMIT_S
    while not is_so():  # type: ignore[operator]
        assert time.monotonic() < until_s, f"waited too long until {what}"
        time.sleep(0.1)


def has_stepped(run_dir: Path) -> bool:
    """Whether any learner has made steps. On a busy machine the others may be late."""
    files = run_dir.glob("learners/*/metrics.jsonl")
    return any(path.read_text().count("step_s") >= 4 for path in files)


needs_proc = pytest.mark.skipif(not Path("/proc/self/cmdline").exists(), reason="needs /proc")


@pytest.mark.slow
def test_run_trains_to_its_end_and_writes_a_report(tmp_path: Path) -> None:
    run_dir, file = tmp_path / "run", run_file(tmp_path, 60_000)
    report = answer("demo", str(file), "--dir", str(run_dir), "--json")
    assert report["loss_last"] < report["loss_first"] - 1.0  # type: ignore[operator]
    assert report["tokens_trained"] >= 60_000  # type: ignore[operator]
    assert report["ledger_balanced"] and report["verified"] and report["faults"] == 0
    assert json.loads((run_dir / "report.json").read_text()) == report
    verdict = answer("verify", str(run_dir), "--json")
    assert verdict["ok"] and len(verdict["checks"]) == 10  # type: ignore[arg-type]
    past = load_history(RunFolder(run_dir).blobs())
    assert past.status["health"]["state"] == "finished"
    assert past.points[-1].merged == report["tokens_merged"]
    assert past.points[-1].bytes_in == pytest.approx(report["bytes_up"], rel=0.1)
    assert past.points[-1].held_out == pytest.approx(report["loss_last"], abs=1e-4)
    assert processes_of(run_dir) == []


@pytest.mark.slow
@pytest.mark.extended
def test_report_has_the_final_loss_even_if_the_syncer_exited_first(tmp_path: Path) -> None:
    run_dir, file = tmp_path / "run", run_file(tmp_path, 60_000)
    with atoll("demo", str(file), "--dir", str(run_dir), "--json") as process:
        try:
            wait_until("a site steps", lambda: has_stepped(run_dir))
            os.kill(
                warm.fork_of(process.pid), signal.SIGSTOP
            )  # as on a machine that is far too busy
            invite = read_invite(RunFolder(run_dir).invite)
            wait_until("the syncer has exited", lambda: not fetch_status(invite))
            os.kill(warm.fork_of(process.pid), signal.SIGCONT)
            printed, errors = process.communicate(timeout=LIMIT_S)
        finally:
            process.kill()
    assert process.returncode == 0, errors
    report = json.loads(printed.splitlines()[-1])
    assert report["loss_last"] < report["loss_first"] - 1.0


@needs_proc
@pytest.mark.slow
@pytest.mark.extended
def test_ctrl_c_stops_a_run_and_the_same_command_continues_it(tmp_path: Path) -> None:
    run_dir, file = tmp_path / "run", run_file(tmp_path, 150_000)
    process = atoll("demo", str(file), "--dir", str(run_dir))
    wait_until("a site steps", lambda: has_stepped(run_dir))
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=LIMIT_S)
    assert process.returncode == 130
    assert processes_of(run_dir) == []
    report = answer("demo", str(file), "--dir", str(run_dir), "--json")
    assert report["verified"], report
    assert report["tokens_trained"] >= 150_000  # type: ignore[operator]


@needs_proc
@pytest.mark.slow
def test_sigterm_stops_all_processes_of_a_run(tmp_path: Path) -> None:
    file, run_dir = run_file(tmp_path, 10**9), tmp_path / "run"
    run = atoll("demo", str(file), "--dir", str(run_dir))
    try:
        wait_until("a site has trained", lambda: has_stepped(run_dir) or run.poll() is not None)
        assert len(processes_of(run_dir)) >= 3
        run.send_signal(signal.SIGTERM)
        _, err = run.communicate(timeout=LIMIT_S)
    finally:
        run.kill()
    assert run.returncode == 128 + signal.SIGTERM, err
    assert processes_of(run_dir) == []
    logs = [(run_dir / "logs" / f"site-{n}.log").read_text() for n in range(2)]
    assert any("it received SIGTERM" in log for log in logs)


@pytest.mark.slow
@pytest.mark.extended
def test_run_continues_by_itself_after_a_rollback(tmp_path: Path) -> None:
    run_dir, file = tmp_path / "run", run_file(tmp_path, 100_000_000)
    file.write_text(file.read_text() + "[service]\nkeep_snapshots = 5000\n")

    def kept() -> tuple[Kept, ...]:
        snapshot = read_run(RunFolder(run_dir).blobs()).snapshot
        return snapshot.kept if snapshot else ()

    def has_moved_on() -> bool:
        assert process.poll() is None, "the run has stopped"
        *older, last = kept()
        return any(each.is_undone for each in older) and last.tokens > early.tokens

    with atoll("demo", str(file), "--dir", str(run_dir), "--json") as process:
        try:
            wait_until("there are snapshots", lambda: has_stepped(run_dir) and len(kept()) >= 3)
            early = next(each for each in kept() if each.milestone)
            answer("rollback", str(run_dir), "--to", str(early.entry), "--json")
            wait_until("it merges again", has_moved_on)
            answer("down", "--only-stop", str(run_dir), "--json")
            printed, errors = process.communicate(timeout=LIMIT_S)
        finally:
            process.terminate()
    assert process.returncode == 0, printed + errors
    assert answer("verify", str(run_dir), "--json")["ok"]


@needs_proc
@pytest.mark.heavy
def test_killed_parent_ends_its_child_processes(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    process = atoll("demo", str(run_file(tmp_path, 10_000_000)), "--dir", str(run_dir))
    wait_until("a site steps", lambda: has_stepped(run_dir))
    process.kill()
    process.communicate(timeout=LIMIT_S)
    wait_until("every child has gone", lambda: not processes_of(run_dir))


def test_a_mistake_in_the_run_file_is_one_line_with_the_fix(tmp_path: Path) -> None:
    path = tmp_path / "bad.toml"
    path.write_text(RUN.format(budget=1000).replace("H = 4", "H = 2"))
    process = atoll("demo", str(path))
    _, err = process.communicate(timeout=LIMIT_S)
    assert process.returncode == 2
    assert "set P to at most 2" in err and "Traceback" not in err
