"""A run with real processes that tests start and end: a syncer, its standby, and learners."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import forked
import warm
from atoll.common.observe.tape.verify import VerifyReport, verify
from atoll.common.protocol.invite import Invite, read_invite
from atoll.common.syncer_client import fetch_status
from atoll.demo.trainer.data import load_sources
from atoll.demo.trainer.settings import DataSettings
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from cli.served import prepare
from forked import Process

SRC = Path(__file__).resolve().parents[2] / "src"
LIMIT_S = 90.0

RUN = """
uplink = "int8"
seed = 3

[run]
run = "shore"
budget_tokens = {budget}
max_away_s = {max_away_s}
dataset_items = {num_items}
lease_items = 128

[protocol]
M = 2
K = 1
P = 4
H = 4

[merge]
downlink_codec = "int8"

[outer]
lr = 1.0
momentum = 0.0

[service]
port = {port}
standby = "127.0.0.1:{standby}"
"""
TRAINER = ("batch_size=4", "data.max_megabytes=0.5", "--min-step-s", "0.05")


def free_ports(count: int) -> list[int]:
    ports: set[int] = set()
    while len(ports) < count:
        ports.add(free_port())
    return [*ports]


class RealRun:
    """The processes of a run by name. `close` ends all of them."""

    def __init__(self, home: Path, budget: int = 10**9, max_away_s: float = 30.0):
        self.home = home
        self.folder = RunFolder(home / "run")
        self.run_file = home / "shore.toml"
        port, standby = free_ports(2)
        num_items = len(load_sources(DataSettings(max_megabytes=0.5), 128).train)
        values = {"budget": budget, "port": port, "standby": standby, "max_away_s": max_away_s}
        self.run_file.write_text(RUN.format(**values, num_items=num_items))
        prepare(self.run_file, self.folder)
        self.processes: dict[str, Process] = {}

    @property
    def invite(self) -> Invite:
        return read_invite(self.folder.invite)

    # ------------------------------------------------------------ processes

    def syncer(self, name: str = "syncer", *more: str) -> None:
        place = ["syncer", str(self.run_file), "--dir", str(self.folder.root), "--json"]
        self._start(name, [*place, *more])

    def standby(self, name: str = "standby") -> None:
        """It mustn't take over from a syncer that a busy machine stalls for some seconds."""
        self.syncer(name, "--standby", "--takeover-after", "15")

    def learner(self, name: str, *more: str, invite: Path | None = None) -> None:
        command = ["learner", *TRAINER, "--invite", str(invite or self.folder.invite)]
        command += ["--name", name, "--metrics", str(self.folder.metrics(name))]
        self._start(name, [*command, "--tapes", str(self.folder.tapes), *more])

    def _start(self, name: str, arguments: list[str]) -> None:
        with self.log(name, "out").open("ab") as out, self.log(name, "err").open("ab") as err:
            self.processes[name] = forked.python(["-m", "atoll", *arguments], out, err)

    def signal(self, name: str, number: signal.Signals) -> None:
        os.kill(warm.fork_of(self.processes[name].pid), number)

    def kill(self, name: str) -> None:
        with self.processes.pop(name) as process:
            process.kill()

    def end_of(self, name: str) -> int:
        """Wait until a process exits. Returns its exit status."""
        with self.processes.pop(name) as process:
            return process.wait(LIMIT_S)

    def close(self) -> None:
        for name in list(self.processes):
            self.kill(name)

    # ------------------------------------------------------------ looking

    def log(self, name: str, kind: str) -> Path:
        return self.home / f"{name}.{kind}"

    def said(self, name: str) -> str:
        return self.log(name, "err").read_text()

    def events(self, name: str) -> list[dict[str, Any]]:
        path = self.log(name, "out")
        lines = path.read_text().splitlines() if path.exists() else []
        return [json.loads(line) for line in lines]

    def steps(self, name: str) -> int:
        path = self.folder.metrics(name)
        return path.read_text().count("step_s") if path.exists() else 0

    def status(self) -> dict[str, Any]:
        """On a busy machine, the syncer may miss the time limit of a single request."""
        return dict(self.wait("the status", lambda: fetch_status(self.invite)))

    def lives(self) -> dict[str, int]:
        """The incarnation of each learner."""
        learners = self.status().get("learners", {})
        return {name: int(each["incarnation"]) for name, each in learners.items()}

    def versions(self) -> list[int]:
        return [each["version"] for each in self.status().get("fragments", [])] or [-1]

    def merging(self, more: int = 2) -> None:
        """Wait until every fragment has been merged this many more times."""
        before = self.wait("the versions", lambda: [v for v in [self.versions()] if min(v) >= 0])[0]
        wanted = [version + more for version in before]
        self.wait(
            "more merges", lambda: all(n >= w for n, w in zip(self.versions(), wanted, strict=True))
        )

    def wait(self, what: str, until: Callable[[], Any]) -> Any:
        deadline_s = time.monotonic() + LIMIT_S
        while not (found := until()):
            assert time.monotonic() < deadline_s, f"{what} never came:\n{self.logs()}"
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} ended:\n{self.logs()}"
            time.sleep(0.05)
        return found

    def logs(self) -> str:
        return "\n".join(
            f"--- {path.name}\n{path.read_text()[-2000:]}"
            for path in sorted(self.home.glob("*.err"))
        )

    def verified(self) -> VerifyReport:
        """Verify the tapes, after all processes have stopped."""
        verdict = verify(self.folder.tapes)
        assert verdict.ok, [each for each in verdict.checks if not each.ok]
        return verdict
