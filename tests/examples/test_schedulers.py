"""Learners as jobs of a real Slurm and Ray: after SIGTERM or a kill, they come back."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from atoll.access.invite import read_invite
from atoll.run.run_folder import RunFolder, free_port
from atoll.run.template import run_file_text
from atoll.run.watcher import fetch_status
from cli.served import LIMIT_S, environment, served

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"

SLURM = """
ClusterName=reef
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={control}
SlurmdPort={node}
SlurmUser=root
StateSaveLocation={home}/state
SlurmdSpoolDir={home}/spool
SlurmctldPidFile={home}/control.pid
SlurmdPidFile={home}/node.pid
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
SlurmdParameters=config_overrides
ReturnToService=2
NodeName={host} NodeAddr=127.0.0.1 CPUs=4 RealMemory=2000
PartitionName=all Nodes=ALL Default=YES
"""


def wait_until(what: Callable[[], object], log: Path) -> None:
    until_s = time.monotonic() + 2 * LIMIT_S  # Ray takes a minute to start on two cores
    while not what():
        assert time.monotonic() < until_s, log.read_text()
        time.sleep(0.2)


@pytest.fixture
def slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A Slurm cluster on this machine."""
    home = tmp_path / "slurm"
    for name in ("state", "spool"):
        (home / name).mkdir(parents=True)
    host = socket.gethostname().partition(".")[0]
    text = SLURM.format(host=host, home=home, control=free_port(), node=free_port())
    (home / "slurm.conf").write_text(text)
    monkeypatch.setenv("SLURM_CONF", str(home / "slurm.conf"))
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", environment()["PYTHONPATH"])
    log = home / "log"
    with log.open("w") as out:
        daemons = [
            subprocess.Popen([name, "-D"], stdout=out, stderr=out)
            for name in ("slurmctld", "slurmd")
        ]
        try:
            wait_until(lambda: "idle" in said("sinfo", "-h"), log)
            yield
        finally:
            said("scancel", "--user=root")
            for daemon in reversed(daemons):
                daemon.terminate()
                daemon.wait(LIMIT_S)


def said(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def run_of(folder: RunFolder, preset: str, tokens: int) -> Path:
    path = folder.root.parent / "reef.toml"
    path.write_text(run_file_text("reef", free_port(), "127.0.0.1", 1, preset, tokens))
    return path


def life_of(folder: RunFolder, name: str) -> int:
    learners = fetch_status(read_invite(folder.invite)).get("learners", {})
    return int(learners[name]["incarnation"]) if name in learners else 0


needs_slurm = pytest.mark.skipif(
    shutil.which("slurmctld") is None or os.getuid() != 0,
    reason="needs Slurm (apt install slurm-wlm) and root",
)


def submitted(folder: RunFolder, log: Path) -> str:
    """Submit the example, and wait until it trains. Returns the job's ID."""
    script, invite = str(EXAMPLES / "slurm" / "island.sbatch"), str(folder.invite)
    options = ["--parsable", "--job-name=site-a", f"--output={log}", f"--chdir={log.parent}"]
    job = said("sbatch", *options, script, invite).strip()
    wait_until(lambda: log.exists() and "step 50 " in log.read_text(), log.parent / "slurm/log")
    return job


@pytest.mark.heavy
@needs_slurm
@pytest.mark.usefixtures("slurm")
def test_slurm_job_that_is_cancelled_stays_away(tmp_path: Path) -> None:
    folder, log = RunFolder(tmp_path / "reef"), tmp_path / "job.log"
    with served(run_of(folder, "tiny", 400_000_000), folder.root):
        job = submitted(folder, log)
        said("scancel", job)
        wait_until(lambda: said("squeue", "-h", "-o", "%T").strip() in ("", "PENDING"), log)
        assert "JobState=CANCELLED" in said("scontrol", "show", "job", job)
    assert "this learner has left: it received SIGTERM" in log.read_text()


@pytest.mark.heavy
@needs_slurm
@pytest.mark.usefixtures("slurm")
def test_slurm_job_sends_its_work_and_is_requeued(tmp_path: Path) -> None:
    folder, log = RunFolder(tmp_path / "reef"), tmp_path / "job.log"
    with served(run_of(folder, "tiny", 400_000), folder.root):
        job = submitted(folder, log)
        said("scancel", "--batch", "--signal=USR1", job)  # as Slurm does before time is up
        wait_until(lambda: "Restarts=1" in said("scontrol", "show", "job", job), log)
        assert "this learner has left: it received SIGTERM" in log.read_text()
        # Not in two minutes, as Slurm has it, nor at once: the node still ends the first life.
        said("scontrol", "update", f"JobId={job}", "StartTime=now+10")
        wait_until(lambda: "JobState=COMPLETED" in said("scontrol", "show", "job", job), log)
    assert log.read_text().count("site-a joined run") == 2
    assert "the budget of 400,000 tokens was reached" in log.read_text()


@pytest.mark.heavy
@pytest.mark.timeout(800)
def test_ray_job_is_one_learner_and_recovers(tmp_path: Path) -> None:
    pytest.importorskip("ray", reason="needs the extra 'ray'")
    folder, log = RunFolder(tmp_path / "reef"), tmp_path / "job.log"
    with served(run_of(folder, "own", 200_000), folder.root), log.open("w") as out:
        command = [sys.executable, str(EXAMPLES / "ray_island.py"), "--name", "site-a"]
        command += ["--invite", str(folder.invite)]
        island = subprocess.Popen(command, stdout=out, stderr=out, env=environment())
        try:
            wait_until(lambda: life_of(folder, "site-a") == 1, log)
            os.kill(int(said("pgrep", "-f", "ray::RayTrainWorker").split()[0]), signal.SIGKILL)
            wait_until(lambda: life_of(folder, "site-a") == 2, log)
            assert island.wait(2 * LIMIT_S) == 0, log.read_text()
        finally:
            island.terminate()
            island.wait(LIMIT_S)
