"""The failures in docs/concepts/fault-tolerance.md, with real processes and their supervisor.

All tests share one run. Each causes a failure and waits until the run has recovered. At the end,
the tapes of the whole run are verified.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from atoll.common.observe.status import Status
from atoll.common.observe.tape.verify import verify
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite, text_of
from atoll.common.syncer_client import fetch_status
from atoll.demo.chaos.orders import DISK_FULL, pid_of, victim_command
from atoll.demo.file import parse_demo
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.node.part import Part
from atoll.launcher.progress import Progress
from atoll.launcher.request import LaunchRequest
from atoll.launcher.up import Launch
from leftovers import processes_of
from syncer.real_run import RUN, SRC

LIMIT_S = 240.0
pytestmark = pytest.mark.timeout(900)
A, B = "site-0", "site-1"


@dataclass
class Story:
    """The run, the link of site-1, and the folder for orders to the syncer's disk."""

    launch: Launch
    looks: Iterator[Progress]
    link: subprocess.Popen[str]
    orders: Path

    def wait(self, what: str, until: Callable[[], Any]) -> Any:
        deadline_s = time.monotonic() + LIMIT_S
        while True:
            next(self.looks)
            if found := until():
                return found
            assert time.monotonic() < deadline_s, (
                f"{what} never came: {self.launch.progress.incidents}"
            )

    @property
    def status(self) -> Status:
        return self.launch.progress.status

    def versions(self) -> list[int]:
        return [each["version"] for each in self.status["fragments"]]

    def life(self, name: str) -> int:
        return int(self.status.get("learners", {}).get(name, {}).get("incarnation", 0))

    def state(self, name: str) -> str:
        return str(self.status.get("learners", {}).get(name, {}).get("state", "gone"))

    def steps(self, name: str) -> int:
        path = self.launch.folder.metrics(name)
        return path.read_text().count("step_s") if path.exists() else 0

    def merging(self, *names: str) -> None:
        """Wait until every fragment has a new version with work of these learners."""
        next(self.looks)
        wanted = [version + 2 for version in self.versions()]

        def merged() -> bool:
            versions = self.versions()
            return all(now >= want for now, want in zip(versions, wanted, strict=True)) and all(
                self.status["learners"].get(name, {}).get("merged_in") for name in names
            )

        self.wait(f"the work of {names}", merged)

    def order(self, **fields: Any) -> None:
        assert self.link.stdin is not None and self.link.stdout is not None
        self.link.stdin.write(json.dumps({"links": [0], **fields}) + "\n")
        self.link.stdin.flush()
        assert self.link.stdout.readline().strip() == "ok"

    def signal(self, name: str, number: signal.Signals) -> None:
        pid = pid_of(self.orders, name)
        assert pid, f"{name} isn't running, and 0 would mean our own processes"
        os.kill(pid, number)


@pytest.fixture(scope="module")
def story(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Story]:
    home = tmp_path_factory.mktemp("story")
    folder, syncer_port, orders = RunFolder(home / "run"), free_port(), home / "orders"
    orders.mkdir()
    text = RUN.format(budget=10**9, port=syncer_port, standby=0, max_away_s=LIMIT_S, num_items=0)
    plain = tomllib.loads(text.replace('standby = "127.0.0.1:0"', ""))
    train = {"batch_size": 4, "data": {"max_megabytes": 0.5}}
    file = parse_demo({**plain, "train": train, "local": {"learners": 2, "min_step_s": 0.05}})
    link = subprocess.Popen(
        [sys.executable, "-m", "atoll.demo.chaos.proxy", str(syncer_port), "1"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert link.stdin is not None and link.stdout is not None
    (port,) = json.loads(link.stdout.readline())

    def adapt(part: Part) -> Part:
        victim = victim_command(orders, part.name)
        command = part.table.command.replace(shlex.join(part.atoll), shlex.join(victim))
        table = replace(part.table, command=command)
        part = msgspec.structs.replace(part, table=table, healthy_s=0.0)
        if part.is_syncer:
            return part
        invite = read_invite(folder.own_invite(part.name))
        if part.name == B:
            invite = replace(invite, addresses=(Address("127.0.0.1", port),))
        return msgspec.structs.replace(part, invite=text_of(invite).decode())

    launch = Launch(LaunchRequest(file.sites(folder), folder, adapt=adapt))
    made = Story(launch, looks := launch.run(), link, orders)
    try:
        made.wait("both sites", lambda: made.status and min(made.life(A), made.life(B)) > 0)
        made.wait("version 0", lambda: min(made.versions()) >= 0)
        made.merging(A, B)
        yield made
    finally:
        looks.close()
        link.stdin.close()
        link.wait(LIMIT_S)
        link.stdout.close()
    assert processes_of(folder.root) == []
    verdict = verify(folder.tapes)
    assert verdict.ok, [each for each in verdict.checks if not each.ok]


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_killed_learner_restarts_under_its_name(story: Story, number: signal.Signals) -> None:
    life = story.life(A)
    story.signal(A, number)
    story.wait("its next life", lambda: story.life(A) > life)
    story.merging(A, B)


@pytest.mark.slow
def test_frozen_learner_is_left_out_then_merged_again(story: Story) -> None:
    life = story.life(A)
    story.signal(A, signal.SIGSTOP)
    story.wait("its absence", lambda: story.state(A) != "live")
    story.merging(B)
    assert not story.status["learners"].get(A, {}).get("merged_in"), "nobody waited for it"
    story.signal(A, signal.SIGCONT)
    story.merging(A, B)
    assert story.life(A) == life, "it goes on in the same life"


@pytest.mark.slow
def test_learner_with_a_cut_link_keeps_training_and_catches_up(story: Story) -> None:
    life, before = story.life(B), story.steps(B)
    story.order(up={"cut": True}, down={"cut": True})
    story.wait("its absence", lambda: story.state(B) == "away")
    story.wait("its steps all the same", lambda: story.steps(B) >= before + 20)
    story.merging(A)
    story.order(up={}, down={})
    story.merging(A, B)
    assert story.life(B) == life, "it goes on in the same life"


@pytest.mark.slow
def test_killed_syncer_loses_no_published_merge(story: Story) -> None:
    seen, steps, lives = story.versions(), story.steps(A), (story.life(A), story.life(B))
    epoch = story.status["epoch"]
    story.signal("syncer", signal.SIGKILL)
    story.wait("the next syncer", lambda: story.status["epoch"] > epoch)
    assert story.steps(A) > steps, "learners train on"
    assert all(now >= then for now, then in zip(story.versions(), seen, strict=True))
    story.merging(A, B)
    assert (story.life(A), story.life(B)) == lives, "they were not asked to begin anew"


@pytest.mark.slow
def test_run_survives_a_full_disk_and_a_torn_record(story: Story) -> None:
    """Even a syncer that starts on a full disk waits for room."""
    lives = (story.life(A), story.life(B))
    (story.orders / DISK_FULL).touch()
    story.wait("the loud error", lambda: "disk full" in story.status["trouble"])
    seen = story.versions()
    story.signal("syncer", signal.SIGKILL)
    log = story.launch.folder.log("syncer")
    said = log.read_text()
    story.wait("a start without room", lambda: "disk full" in log.read_text()[len(said) :])
    steps = story.steps(A)
    story.wait("steps all the same", lambda: story.steps(A) > steps)
    (story.orders / DISK_FULL).unlink()
    story.merging(A, B)
    assert all(now >= then for now, then in zip(story.versions(), seen, strict=True))
    assert (story.life(A), story.life(B)) == lives


@pytest.mark.slow
def test_syncer_keeps_its_state_without_learners(story: Story) -> None:
    lives = {name: story.life(name) for name in (A, B)}
    for name in (A, B):
        story.signal(name, signal.SIGKILL)
    status = partial(fetch_status, read_invite(story.launch.folder.invite))
    end_s = time.monotonic() + LIMIT_S
    while not (now := status()) or now["live"] or now["busy"]:
        assert time.monotonic() < end_s
        time.sleep(0.05)
    kept = [each["version"] for each in now["fragments"]]
    assert now["waiting"], "and says for what it waits"
    story.wait("their next lives", lambda: all(story.life(n) > lives[n] for n in (A, B)))
    assert all(now >= then for now, then in zip(story.versions(), kept, strict=True))
    story.merging(A, B)


def test_clock_jumps_do_not_affect_decisions() -> None:
    """Decisions use the monotonic clock. The wall clock is only for display."""
    allowed = {
        "common/protocol/passes.py": "when a pass was made",
        "cli/invite.py": "when it ends",
        "common/store/log/snapshots.py": "shown",
        "syncer/snapshot_store.py": "shown: when it was written",
        "syncer/revocations.py": "a pass ends on a day; the syncer's own clock decides",
        "common/protocol/tls.py": "certificates are valid from a day before they were made",
        "cli/demo.py": "the name of a folder",
        "cli/export.py": "shown",
        "learner/first_contact.py": "shown",
        "demo/chaos/orders.py": "for faults on purpose",
        "common/observe/dashboard/history.py": "shown: when something happened",
        "common/watcher.py": "shown: whether a syncer still writes; by its changes, too",
        "launcher/earlier_model.py": "orders the models that one machine has fetched",
        "launcher/health.py": "shown: when a run was last heard of",
        "launcher/request.py": "what the machines cost between a run and its continuation",
        "launcher/up.py": "shown: the same in the terminal",
        "syncer/bill.py": "what the machines cost while no syncer ran",
        "syncer/driver.py": "shown: when each phase began",
        "syncer/log_thread.py": "a jump only adds a check that the store still has this run",
        "syncer/status.py": "shown: since when a site is missing",
    }
    reads = re.compile(r"time\.time\(|datetime\.(now|today|utcnow)|localtime|gmtime|time_ns\(")
    package = Path(SRC) / "atoll"
    found = {
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if reads.search(path.read_text(encoding="utf-8")) or "strftime" in path.read_text()
    }
    assert found <= set(allowed), found - set(allowed)


def test_tables_of_tests_only_name_existing_tests() -> None:
    root = Path(__file__).resolve().parents[2]
    sources = [path.read_text(encoding="utf-8") for path in (root / "tests").rglob("test_*.py")]
    existing = {
        name for text in sources for name in re.findall(r"^def (test_\w+)\(", text, re.MULTILINE)
    }
    for table in ("docs/contributing/failure-tests.md", "tests/core/README.md"):
        named = set(re.findall(r"`(test_\w+)`", (root / table).read_text(encoding="utf-8")))
        assert named - existing == set() and len(named) > 30, table
