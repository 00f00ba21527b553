"""The injector's thread, with real signals."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from atoll.demo.chaos.fault_file import TimedFault
from atoll.demo.chaos.faults import Targets
from atoll.demo.chaos.injector import InjectedFault, Injector
from atoll.demo.chaos.network import Links
from atoll.demo.report import Fault

LIMIT_S = 20.0


class FastClock:
    """A clock on which 15 minutes pass between two looks."""

    def __init__(self) -> None:
        self.looks = 0

    def __call__(self) -> float:
        self.looks += 1
        return 900.0 * self.looks


SLEEPER = """
import pathlib, sys
from atoll.demo.chaos.orders import announce
announce(pathlib.Path(sys.argv[1]), "site-0")
sys.stdin.read()
"""


@pytest.fixture
def injector_of(tmp_path: Path) -> Iterator[Callable[[list[TimedFault]], Injector]]:
    """An injector for faults on `SLEEPER`."""
    targets = Targets(Links(1, 0), ["site-0"], tmp_path, tmp_path)
    made: list[Injector] = []

    def make(faults: list[TimedFault]) -> Injector:
        made.append(Injector(faults, targets, lambda *_: None, FastClock()))
        return made[-1]

    yield make
    for each in made:
        each.stop()


def wait_until(is_so: Callable[[], bool]) -> None:
    until_s = time.monotonic() + LIMIT_S
    while not is_so():
        assert time.monotonic() < until_s
        time.sleep(0.01)


def test_fault_waits_for_its_target_without_a_limit(
    tmp_path: Path, injector_of: Callable[[list[TimedFault]], Injector]
) -> None:
    injector = injector_of([TimedFault(0.0, "kill", "site-0")])
    injector.begin()
    assert isinstance(injector.clock, FastClock)
    clock = injector.clock
    wait_until(lambda: clock.looks > 10)
    assert injector.injected == [] and not injector.is_over
    with subprocess.Popen(
        [sys.executable, "-c", SLEEPER, tmp_path], stdin=subprocess.PIPE
    ) as child:
        wait_until(lambda: injector.is_over)
        assert len(injector.injected) == 1 and injector.left_out == []
        assert child.wait(LIMIT_S) == -signal.SIGKILL


def test_fault_that_still_waits_at_the_end_is_skipped(
    injector_of: Callable[[list[TimedFault]], Injector],
) -> None:
    kill = TimedFault(0.0, "kill", "site-0")
    injector = injector_of([kill])
    injector.begin()
    injector.stop()
    assert injector.injected == [] and injector.left_out == [kill]


def status(merges: int, incarnation: int, step: int, *merged: str) -> Any:
    """The status of a run with two fragments."""
    fragments = [{"version": merges // 2}, {"version": merges - merges // 2}]
    members = {"site-0": {"incarnation": incarnation, "step": step, "merged_in": 0}}
    for name in merged:
        members[name] = members.get(name, {"incarnation": 1}) | {"merged_in": 1}
    return {"trouble": "", "fragments": fragments, "learners": members}


def test_killed_learner_is_back_when_its_new_work_is_merged(
    injector_of: Callable[[list[TimedFault]], Injector],
) -> None:
    injector = injector_of([])
    kill = InjectedFault(Fault("site-0", "kill", 1.0, 1.0), for_s=0.0, incarnation=3)
    syncer = InjectedFault(Fault("syncer", "kill_syncer", 1.0, 1.0), for_s=0.0)
    injector.injected += [kill, syncer]
    looks: list[Any] = [
        {},
        status(8, 3, 50, "site-0"),
        status(12, 4, 0, "site-0"),
        status(13, 4, 1, "site-0"),
        status(15, 4, 3, "site-0"),
    ]
    back = []
    for look in looks:
        injector.note_recoveries(look)
        back.append((kill.has_recovered, syncer.has_recovered))
    assert back == [(False, False), (False, False), (False, True), (False, True), (True, True)]
