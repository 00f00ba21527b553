"""A site whose processes are stuck for good still ends, so that it can be restarted."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from learner.distributed.test_together import Islands, islands

__all__ = ["islands"]  # a fixture
pytestmark = pytest.mark.slow
STUCK = Path(__file__).with_name("stuck_process.py")
TWO_NODES = Path(__file__).with_name("two_nodes.py")
ALONE = ["unshare", "-r", "--net"]


def kill_one_and_await_the_rest(islands: Islands, how: str, size: int, killed: int) -> None:
    islands.start_each([str(STUCK), str(islands.home / "run.invite"), how], "ann", size)
    islands.wait("all to join", lambda: islands.logs().count("has joined") == size)
    islands.kill(f"ann-{killed}")
    for rank in set(range(size)) - {killed}:
        assert islands.processes[f"ann-{rank}"].wait(60) != 0


@pytest.mark.parametrize("killed", [0, 2])
def test_stuck_processes_exit_when_one_dies(islands: Islands, killed: int) -> None:
    kill_one_and_await_the_rest(islands, "sleeps", 3, killed)
    assert islands.logs().count("has lost process") == 2


@pytest.mark.parametrize("islands", [{"run": {"budget_tokens": 800, "data": "iid"}}], indirect=True)
@pytest.mark.parametrize("how", ["saves", "closes", "exits"])
def test_first_process_may_take_long_to_save(islands: Islands, how: str) -> None:
    islands.start_each([str(STUCK), str(islands.home / "run.invite"), how], "ann", 2)
    islands.wait_for_all(["ann"])


def test_two_machines_find_each_other_and_notice_a_silent_death() -> None:
    if not shutil.which("unshare") or not shutil.which("ip") or subprocess.call([*ALONE, "true"]):
        pytest.skip("needs network namespaces")
    done = subprocess.run(
        [*ALONE, sys.executable, TWO_NODES, "impatient"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.stdout.count("has met ['10.77.0.1', '10.77.0.2']") == 2, done.stderr
    assert done.returncode == 1 and done.stderr.count("has lost process") == 2
