"""A user at the laptop of `scripts/lab.py`, with a training script that knows nothing of Atoll."""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import lab as labs
from atoll.common.observe.status import Status
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite
from atoll.common.syncer_client import fetch_status
from atoll.launcher.config.run_folder import RunFolder
from lab import ACTIVATE, Lab, Machine, wait_until

TRAIN = """
import os, time, torch
torch.manual_seed(0)
model = trained = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 8))
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    trained = torch.nn.parallel.DistributedDataParallel(model)
print("processes:", os.environ.get("WORLD_SIZE", 1), "token:", len(os.environ.get("TOKEN", "")))
optimizer = torch.optim.Adam(model.parameters(), 0.02)
while True:
    rows = torch.randn(16, 8)
    optimizer.zero_grad()
    (trained(rows) - 2 * rows).square().mean().backward()
    optimizer.step()
    time.sleep(0.2)
"""
TOKEN = "hf_nobody_else_may_see_this"
HEAD = f"""
[run]
run = "reef"
budget_steps = 1_000_000

[launch]
command = "python train.py"
setup = "{ACTIVATE}"
secrets = ["TOKEN"]
"""
SETTINGS = ("kernel/panic", "kernel/panic_on_oops", "vm/overcommit_memory", "net/ipv4/ip_forward")


def needs(*software: Path) -> list[pytest.MarkDecorator]:
    """The marks of a test with test machines."""
    why = labs.why_not(*software)
    skip = pytest.mark.skipif(bool(why), reason=why)
    return [pytest.mark.heavy, pytest.mark.timeout(3600), skip]


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    before = [Path("/proc/sys", each).read_text() for each in SETTINGS]
    with labs.lab() as made:
        yield made
    assert [Path("/proc/sys", each).read_text() for each in SETTINGS] == before


def site(name: str, on: str, *more: str) -> str:
    """A [[site]] table."""
    return "\n".join(["", "[[site]]", f'name = "{name}"', f'on = "{on}"', *more, ""])


class User:
    """Works in ~/reef. `syncer` says from where the test itself can see the run."""

    def __init__(self, lab: Lab, engine: str) -> None:
        self.lab, self.laptop, self._engine = lab, lab.laptop(), engine
        self.laptop.run("rm -rf reef")
        self.laptop.write("reef/train.py", TRAIN)
        self.laptop.write("secrets.sh", f"export TOKEN={TOKEN}\n")
        self.laptop.run("chmod 600 secrets.sh")
        self.syncer: Callable[[], tuple[Machine, str]] = lambda: (lab["a"], "127.0.0.1")

    def atoll(self, words: str, code: int = 0) -> str:
        """Type a command. Returns all that it printed, on one line."""
        done = self.laptop.attempt(f"{ACTIVATE}; . secrets.sh; cd reef; atoll {words}")
        said = done.stderr + done.stdout
        print(f"$ atoll {words}\n{said}")
        assert done.returncode == code, said
        assert TOKEN not in said and "Traceback" not in re.sub(r"(?m)^  \|.*", "", said)
        return " ".join(said.split())

    def up(self, text: str, code: int = 0) -> str:
        self.laptop.write("reef/reef.toml", text)
        return self.atoll("up reef.toml --detach", code)

    def status(self) -> Status:
        path = self.laptop.path("/home/u/reef/.atoll/runs/reef/run.invite")
        machine, host = self.syncer()
        invite = read_invite(path)
        invite = replace(invite, addresses=(Address(host, invite.addresses[0].port),))
        return machine.in_network(lambda: fetch_status(invite))

    def learner(self, name: str) -> dict[str, Any]:
        return dict(self.status().get("learners", {}).get(name, {}))

    def after(self, what: str, action: Callable[[], object], *names: str) -> None:
        """Do something, and wait until the work of new processes of these sites is merged.
        Without names, wait until a new syncer merges.
        """
        has_run = RunFolder(self.laptop.path("/home/u/reef/.atoll/runs/reef")).record.has_run
        before = wait_until(self.status, "the syncer") if has_run else {}
        known = {each["process"] for each in before.get("learners", {}).values()}
        began_s = time.monotonic()
        action()

        def has_healed() -> bool:
            now = self.status()
            if not names:
                return now.get("epoch", 0) > before["epoch"] and now["counts"]["merges"] > 0
            found = [now.get("learners", {}).get(name) for name in names]
            return all(
                each and each["process"] not in known and each["merged_in"] for each in found
            )

        try:
            wait_until(has_healed, what)
        except TimeoutError:
            self.laptop.set_online(True)
            for name in ("syncer", *names):
                self.atoll(f"logs reef {name}")
            raise
        took = {"engine": self._engine, "what": what, "seconds": round(time.monotonic() - began_s)}
        print(took)
        if file := os.environ.get("ATOLL_TIMES"):  # for benchmarks/up.py
            with Path(file).open("a") as lines:
                lines.write(json.dumps(took | {"load": round(os.getloadavg()[0], 1)}) + "\n")

    def runs_in_a_bucket(self, tables: str, name: str) -> None:
        """Start a run in a new bucket, and wait until this site's work is merged."""
        secrets = json.dumps(self.lab.bucket())
        self.up(HEAD.replace('["TOKEN"]', secrets) + f'at = "s3://runs"\n{tables}')

        def is_merged() -> bool:
            time.sleep(3)
            look = json.loads(self.atoll("watch reef --once --json"))
            return bool(look["sites"].get(name, {}).get("merged_tokens"))

        wait_until(is_merged, "a merge")

    def brings_it_home_from_the_bucket(self) -> None:
        assert "verified" in self.atoll("down reef")
        assert "no run has started" in self.atoll("watch s3://runs/reef --once", 2)

    def has_learned(self, folder: str = "reef-model") -> bool:
        """Whether the model that was fetched doubles its input."""
        model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Linear(16, 8))
        model.load_state_dict(
            load_file(self.laptop.path(f"/home/u/reef/{folder}/model.safetensors"))
        )
        rows = torch.randn(256, 8)
        return (model(rows) - 2 * rows).square().mean().item() < 0.4  # at first it is over 4

    def assert_no_leak(self, *machines: Machine) -> None:
        """No command line, log, or file that another user can read has the token or a pass."""
        secret = f"-e {TOKEN[:-1]}[{TOKEN[-1]}] "  # a pattern that doesn't match itself
        secret += r"-e '\.trusted\.[0-9.]*[0-9a-f]\{64\}' -e 'PRIVATE KE[Y]'"
        for machine in machines:
            machine.root("id other >/dev/null 2>&1 || useradd -m other; chmod 755 /home/u")
            lines = f"cat /proc/[0-9]*/cmdline 2>/dev/null | grep -za {secret} || true"
            assert not machine.run(lines, "other")
            files = "find /home /disk /var/log /var/spool /tmp/ray /tmp/atoll-* -type f -size -2M"
            files += " -not -path '*/containerd/*' 2>/dev/null"
            assert not machine.run(f"{files} | xargs -r grep -ls {secret} || true", "other")
            assert not machine.run(f"grep -ls {secret} .atoll/*/*/log || true")


def leftovers(machine: Machine) -> str:
    """The user's processes, the folder of the runs, lent keys, and what would start at boot."""
    return machine.root(
        """pgrep -au u | grep -v 'sshd: u@notty\\|defunct' || true
        ls -d /home/u/.atoll 2>/dev/null || true
        grep -s atoll /home/u/.ssh/authorized_keys /var/spool/cron/crontabs/u || true
        find /home/u/.config -name 'atoll*' 2>/dev/null || true"""
    )


def assert_clean(*machines: Machine) -> None:
    for machine in machines:
        until_s = time.monotonic() + 30  # an SSH session takes a moment to end
        while (left := leftovers(machine)) and time.monotonic() < until_s:
            time.sleep(0.5)
        assert not left, f"on {machine.name}"
