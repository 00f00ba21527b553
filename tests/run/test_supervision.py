"""Failures after which a process isn't restarted. test_failures.py has the others."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from atoll.access.invite import read_invite, write_invite
from atoll.access.passes import Role, new_secret
from atoll.run.processes import LaunchError, LocalRun
from atoll.run.run_file import RunFile, read_run_file, with_leases
from atoll.run.run_folder import RunFolder
from atoll.run_log import Fenced
from atoll.run_log.reader import blobs_of, read_run
from atoll.run_log.writer import take_over
from run.real_run import RUN

LIMIT_S = 60.0


Prepared = tuple[RunFolder, RunFile]


@pytest.fixture
def prepared(tmp_path: Path) -> Prepared:
    file = tmp_path / "small.toml"
    text = RUN.format(budget=10**9, port=0, standby=0, max_away_s=20.0)
    file.write_text(text.replace('standby = "127.0.0.1:0"', "") + "learners = 1\n")
    folder = RunFolder(tmp_path / "run")
    run_file = folder.prepare(with_leases(read_run_file(file)))
    return folder, run_file


def until_it_gives_up(local: LocalRun) -> str:
    end_s = time.monotonic() + LIMIT_S
    while time.monotonic() < end_s:
        try:
            local.poll()
        except LaunchError as error:
            return str(error)
        time.sleep(0.05)
    raise AssertionError(f"it goes on: {local.progress.incidents}")


@pytest.mark.slow
def test_learner_with_a_user_error_is_not_restarted(prepared: Prepared) -> None:
    folder, run_file = prepared
    own = folder.own_invite("island-0")
    own.parent.mkdir(parents=True)
    write_invite(own, read_invite(folder.invite).with_pass(new_secret(), "*", Role.LEARNER))
    local = LocalRun(folder, run_file)
    try:
        local.start()
        said = until_it_gives_up(local)
    finally:
        local.stop()
    assert said.startswith("island-0 can't run: can't join run 'shore'")
    assert "this invite is for another run" in said and local.learners["island-0"].starts == 1


@pytest.mark.slow
def test_syncer_whose_run_was_taken_over_is_not_restarted(prepared: Prepared) -> None:
    local = LocalRun(*prepared)
    local.learners.clear()
    try:
        local.start()
        blobs = blobs_of(local.folder.state, "shore")
        while True:
            try:
                take_over(blobs, read_run(blobs))
                break
            except Fenced:
                continue  # it has just written its sign of life
        said = until_it_gives_up(local)
    finally:
        local.stop()
    assert said.startswith("another process has taken over this run: ")
    assert "epoch 2" in said and local.syncer.starts == 1
