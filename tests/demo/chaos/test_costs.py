"""What the tapes of a simulated storm say about its faults and its work."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from atoll.common.observe.tape.read import read_tapes
from atoll.demo.healing import heal
from atoll.demo.report import Fault
from atoll.simulator.world import World
from common.observe.tape.recorded import stormy_run

KILLED_S, CUT_S, SYNCER_KILLED_S, BACK_S, STARTED_S, END_S = 50.0, 65.0, 73.0, 78.0, 93.0, 153.0
WHOLE = (0.0, END_S)


@pytest.fixture
def costs(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.syspath_prepend(str(Path(__file__).resolve().parents[3] / "benchmarks"))
    yield importlib.import_module("_costs")
    sys.modules.pop("_costs")


@pytest.fixture(scope="module")
def storm(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, World]:
    root = tmp_path_factory.mktemp("tapes")
    return root, stormy_run(root, seed=11)


def healed_s(storm: tuple[Path, World], *faults: Fault) -> list[float]:
    """When each fault healed."""
    heal(faults, read_tapes(storm[0]), 0.0)
    return [each.at_s + each.heal_s if each.heal_s >= 0 else -1.0 for each in faults]


def test_fault_is_healed_by_work_that_came_later(storm: tuple[Path, World]) -> None:
    kill = Fault("l1", "kill", KILLED_S, KILLED_S)
    cut = Fault("l2", "cut", CUT_S, BACK_S)
    syncer = Fault("syncer", "kill_syncer", SYNCER_KILLED_S, SYNCER_KILLED_S)
    holds = Fault("l2", "cut", CUT_S, 1000.0)
    late = Fault("l2", "reset", END_S, END_S)
    left_out = Fault("l2", "kill")
    found = healed_s(storm, late, holds, left_out, syncer, cut, kill)
    assert found[:3] == [-1.0] * 3
    assert BACK_S <= found[3] < STARTED_S and BACK_S <= found[4] < STARTED_S
    assert STARTED_S < found[5] < END_S, "by the next life only"


@pytest.mark.slow
def test_costs_of_a_kill(storm: tuple[Path, World], costs: Any) -> None:
    found = costs.measure(read_tapes(storm[0]), 0.0, 0.0)
    kill = Fault("l1", "kill", KILLED_S)
    assert STARTED_S - KILLED_S < found.restart_s(kill) < END_S - KILLED_S
    assert 0 < found.lost_by(kill) < 3000


@pytest.mark.slow
def test_merged_work_and_participation_agree_with_the_syncer(
    storm: tuple[Path, World], costs: Any
) -> None:
    found = costs.measure(read_tapes(storm[0]), 0.0, 0.0)
    counted = storm[1].syncer.core.state.fragments
    total = sum(fragment.merged_tokens for fragment in counted) / len(counted)
    assert found.merged_in(WHOLE) == pytest.approx(total, rel=0.02)
    assert len(found.rounds) > 30 and 0.5 < found.participation <= 1.0
    assert {each.registered for each in found.rounds} == {4}
    assert all(0 < each.merged <= 4 and each.live <= 4 for each in found.rounds)


@pytest.mark.slow
def test_every_token_is_accounted_for(storm: tuple[Path, World], costs: Any) -> None:
    tokens = costs.measure(read_tapes(storm[0]), 0.0, 0.0).tokens
    trained = tokens.pop("trained")
    assert sum(tokens.values()) == pytest.approx(trained, abs=len(tokens) + 1)
    assert tokens[costs.DIED] > 0 and tokens[costs.OPEN] > 0


# ---------------------------------------------------------------- arithmetic by hand


def test_goodput_counts_merged_work_when_it_was_trained(costs: Any) -> None:
    """Two learners train 10 tokens per second for 100 s. All of a's work is merged, half of b's."""
    found = costs.Measured([3, 1])
    for name in ("a", "b"):
        for at_s in range(101):
            found.reported((name, 1), float(at_s), 10 * at_s)
    for fragment in range(2):
        found.merged_up_to(("a", 1), fragment, 400)
        found.merged_up_to(("a", 1), fragment, 1000)
        found.merged_up_to(("b", 1), fragment, 500)
    pace = costs.Pace(learners=2, step_tokens=10, step_s=1.0)

    def goodput(first_s: float, stop_s: float) -> float:
        return pace.goodput(found.merged_in((first_s, stop_s)), stop_s - first_s)

    assert goodput(0.0, 100.0) == pytest.approx(0.75)
    assert goodput(0.0, 50.0) == pytest.approx(1.0)
    assert goodput(50.0, 100.0) == pytest.approx(0.5)
    kill = Fault("b", "kill", 100.0)
    assert found.lost_by(kill) == pytest.approx(500)


def test_fragments_count_by_size_and_work_only_once(costs: Any) -> None:
    found = costs.Measured([3, 1])
    found.reported(("a", 1), 0.0, 0)
    found.reported(("a", 1), 10.0, 100)
    found.merged_up_to(("a", 1), 0, 60)
    found.merged_up_to(("a", 1), 0, 60)
    found.merged_up_to(("a", 1), 0, 80, first=40)
    assert found.merged_in((0.0, 10.0)) == pytest.approx(60)
