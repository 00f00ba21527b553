"""A learner as a job of a real Ray Train: after a kill, it comes back."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import warm
from atoll.common.protocol.invite import read_invite
from atoll.common.syncer_client import fetch_status
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.template import run_file_text
from cli.served import LIMIT_S, served

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


def wait_until(what: Callable[[], object], log: Path) -> None:
    until_s = time.monotonic() + 2 * LIMIT_S  # Ray takes a minute to start on two cores
    while not what():
        assert time.monotonic() < until_s, log.read_text()
        time.sleep(0.2)


def said(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def run_of(folder: RunFolder, tokens: int) -> Path:
    path = folder.root.parent / "reef.toml"
    path.write_text(run_file_text("reef", free_port(), "127.0.0.1", 1, tokens))
    return path


def life_of(folder: RunFolder, name: str) -> int:
    learners = fetch_status(read_invite(folder.invite)).get("learners", {})
    return int(learners[name]["incarnation"]) if name in learners else 0


@pytest.mark.heavy
@pytest.mark.timeout(800)
def test_ray_job_is_one_learner_and_recovers(tmp_path: Path) -> None:
    pytest.importorskip("ray", reason="needs the extra 'ray'")
    folder, log = RunFolder(tmp_path / "reef"), tmp_path / "job.log"
    with served(run_of(folder, 200_000), folder.root), log.open("w") as out:
        command = [sys.executable, str(EXAMPLES / "ray_island.py"), "--name", "site-a"]
        command += ["--invite", str(folder.invite)]
        island = subprocess.Popen(command, stdout=out, stderr=out, env=warm.cold())
        try:
            wait_until(lambda: life_of(folder, "site-a") == 1, log)
            os.kill(int(said("pgrep", "-f", "ray::RayTrainWorker").split()[0]), signal.SIGKILL)
            wait_until(lambda: life_of(folder, "site-a") == 2, log)
            assert island.wait(2 * LIMIT_S) == 0, log.read_text()
        finally:
            island.terminate()
            island.wait(LIMIT_S)
