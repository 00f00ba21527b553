"""A short run is told what to expect: at its start by its plan, and at its end by what happened."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.core.job import Data, Job
from atoll.core.plans import Plan
from atoll.core.quality import UNKNOWN
from atoll.core.reasons import ENDED
from atoll.core.scaling import FINE_TUNE, REWARDS
from atoll.simulator.network import Link
from atoll.simulator.payload import Payload
from pair import FAST, Run, sail


class Trainers(Payload):
    def __init__(self, job: Job, training: str) -> None:
        super().__init__()
        self._plan, self._training = Plan.of(job, num_sites=4), training

    def plan(self, learner: str) -> Plan:
        return self._plan

    def training(self, learner: str) -> str:
        return self._training


def four_sites(
    steps: int, accumulation: int = 8, training: str = FINE_TUNE, link: Link = FAST, **run: Any
) -> Run:
    found = sail([1.0] * 4, link, run={"budget_tokens": 0} | run, P=8, H=24, first_H=6)
    found.world.payload = Trainers(Job(Data(1, digest="a"), accumulation, steps=steps), training)
    found.until(lambda: all(found[name].step for name in "abcd"))
    return found


def outlook_at_end(run: Run) -> str:
    while run.syncer.state.phase != ENDED:
        run.go(10)
    return " ".join(run.syncer.status()["outlook"])


@pytest.mark.parametrize(("steps", "accumulation"), [(40, 8), (160, 1)])
def test_forty_steps_at_four_sites_are_told_at_the_start_and_at_the_end(
    steps: int, accumulation: int
) -> None:
    run = four_sites(steps, accumulation)
    expected = run["a"].core.state.run.extent
    assert expected.steps == 40
    assert run.syncer.status()["changes"][-1].startswith("expect the model may be worse")
    assert not run.syncer.status()["outlook"]
    said = outlook_at_end(run)
    assert "and this one has 40: train longer" in said
    assert run.syncer.state.fragments[0].version == pytest.approx(expected.rounds, abs=1)


def test_end_goes_by_the_rounds_that_have_happened() -> None:
    run = four_sites(40, link=Link(up_bytes_s=40, down_bytes_s=40), is_lora=True)
    assert "can need 3 merges, and this one has 2" in outlook_at_end(run)


def test_short_lora_fine_tune_is_told_nothing() -> None:
    run = four_sites(40, is_lora=True)
    assert "expect" not in run.syncer.status()["changes"][-1] and not outlook_at_end(run)


def test_run_that_goes_on_is_judged_as_a_whole() -> None:
    run = four_sites(2000, done_before=0.99)
    assert run["a"].core.state.run.extent.steps == 2000
    assert "steps at each" not in outlook_at_end(run)


def test_reinforcement_learning_is_told_nothing() -> None:
    run = four_sites(40, training=REWARDS)
    assert run["a"].core.state.run.extent == UNKNOWN and not outlook_at_end(run)
