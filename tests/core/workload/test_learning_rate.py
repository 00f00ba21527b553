"""The factor for the sites' learning rate follows the sites that do the run's work."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.core import events as ev
from atoll.core.job import Data, Job
from atoll.core.plans import Plan, Remarks
from atoll.core.scaling import FINE_TUNE, NEW_MODEL, REWARDS, UNCHECKED
from atoll.core.settings import SettingsError
from atoll.simulator.payload import Payload
from atoll.syncer.settings import settings_from
from pair import Run, sail


class Loops(Payload):
    def __init__(self) -> None:
        super().__init__()
        self.kinds: dict[str, str] = {}
        self.plans: dict[str, Plan] = {}
        self.batches: dict[str, int] = {}

    def plan(self, learner: str) -> Plan | None:
        return self.plans.get(learner)

    def training(self, learner: str) -> str:
        return self.kinds.get(learner, FINE_TUNE)

    def step(self, learner: str) -> int:
        return self.batches.get(learner, 100)


def started(*step_times_s: float, **run: Any) -> tuple[Run, Loops]:
    found, loops = sail(step_times_s, run=run), Loops()
    found.world.payload = loops
    return found, loops


def factor(run: Run) -> float:
    """The factor that every living site has heard."""
    nodes = [node for node in run.world.learners.values() if node.alive]
    (told,) = {node.core.state.run.scaling.rate_factor for node in nodes}
    return told


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step_times_s", "expected"),
    [
        ((1,), 1.0),
        ((1, 1), 2.0),
        ((1, 1, 1, 1), 2.8),
        ((0.5, 4, 4, 4), 1.3),
        ((1, 10), 1.2),
    ],
)
def test_factor_follows_the_effective_number_of_sites(
    step_times_s: tuple[float, ...], expected: float
) -> None:
    run, _ = started(*step_times_s)
    assert factor(run.go(40)) == pytest.approx(expected, rel=0.1)


def test_sites_know_the_factor_before_their_first_step() -> None:
    run, _ = started(1, 1, 1, 1)
    run.until(lambda: any(node.step for node in run.world.learners.values()))
    assert factor(run) == 2.8


def test_site_with_a_much_larger_batch_does_most_of_the_work() -> None:
    run, loops = started(1, 1)
    loops.batches["a"] = 800
    assert factor(run.go(20)) == 1.2


def test_factor_follows_a_site_that_dies_and_returns_but_not_one_that_evaluates() -> None:
    run, _ = started(1, 1, 1, 1)
    run.go(20)["a"].evaluate(30)
    assert factor(run.go(20)) == 2.8
    run["d"].kill()
    assert factor(run.go(15)) == 2.1
    run["d"].revive()
    assert factor(run.go(15)) == 2.8


@pytest.mark.parametrize(
    ("accumulation", "together", "alone"),
    [(8, (1.4, 1), 0.5), (6, (1.62, 1.3), 0.58), (2, (1.98, 2), 0.71), (7, (2.8, 4), 1)],
)
def test_divided_batch_has_a_lower_factor_and_the_configs_length(
    accumulation: int, together: tuple[float, float], alone: float
) -> None:
    run, loops = started(1, 1, 1, 1, budget_tokens=0)
    plan = Plan.of(Job(Data(1, digest="same"), accumulation, steps=1000), num_sites=4)
    b = plan.assignment.division
    loops.plans = dict.fromkeys("abcd", plan)
    assert run.go(10)["a"].core.state.run.scaling[:2] == together
    assert run["a"].core.state.run.budget == 1000
    assert run["a"].core.state.run.done == pytest.approx(4 * 10 / b / 1000, rel=0.3)
    assert {run[name].core.state.run.seat for name in "abcd"} == {0, 1, 2, 3}
    assert f"{together[0]:g} times the config's" in "".join(run.syncer.status()["changes"])
    for name in "bcd":
        run[name].kill()
    assert run.go(15)["a"].core.state.run.scaling[:2] == (alone, 1)


def test_sgd_divides_its_factor_by_the_whole_division() -> None:
    run, loops = started(1, 1, 1, 1)
    loops.plans = dict.fromkeys("abcd", Plan.of(Job(Data(2), 4, optimizer="sgd"), num_sites=4))
    assert factor(run.go(5)) == 0.7


def test_guests_use_the_factor_but_do_not_change_it() -> None:
    run, loops = started(1, 1, 1, 1)
    loops.kinds["d"] = REWARDS
    for name in "cd":
        run.world.syncer.tell(ev.Invited(name, is_guest=True))
    assert factor(run.go(20)) == 1.4


@pytest.mark.slow
@pytest.mark.parametrize("kind", [UNCHECKED, REWARDS, "", "from_the_future"])
def test_one_unchecked_site_keeps_the_run_unscaled(kind: str) -> None:
    run, loops = started(1, 1, 1)
    run.go(10)["c"].kill()
    loops.kinds["c"] = kind
    run["c"].revive()
    assert factor(run.go(30)) == 1.0


def test_new_model_stays_unscaled_when_all_sites_resume_from_checkpoints() -> None:
    run, loops = started(1, 1)
    loops.kinds = {"a": NEW_MODEL, "b": NEW_MODEL}
    assert factor(run.go(20)) == 1.0
    loops.kinds = {}
    run.world.syncer.kill()
    run.world.syncer.start()
    for name in "ab":
        run[name].kill()
        run[name].revive()
    assert factor(run.go(40)) == 1.0 and run["a"].step


@pytest.mark.parametrize(("num_sites", "expected"), [(2, 2.0), (4, 2.8)])
def test_restarted_syncer_keeps_the_factor(num_sites: int, expected: float) -> None:
    run, _ = started(*[1] * num_sites)
    run.go(20).world.syncer.kill()
    run.go(5).world.syncer.start()
    assert factor(run.go(20)) == expected


@pytest.mark.parametrize(("step_times_s", "expected"), [((1, 1, 1, 1), 2.8), ((1, 6), 1.0)])
def test_non_iid_data_is_scaled_by_the_weight_of_its_steps(
    step_times_s: tuple[float, ...], expected: float
) -> None:
    run, _ = started(*step_times_s, data="non-iid")
    assert factor(run.go(40)) == expected


@pytest.mark.parametrize(
    ("kind", "accumulation", "power"), [(NEW_MODEL, 8, 0.25), (NEW_MODEL, 1, 1), (FINE_TUNE, 8, 1)]
)
def test_new_models_beta2_follows_its_batch(kind: str, accumulation: int, power: float) -> None:
    run, loops = started(1, 1, 1, 1, budget_tokens=0)
    loops.kinds = dict.fromkeys("abcd", kind)
    job = Job(Data(1, digest="same"), accumulation, steps=1000, optimizer="adam")
    plan = replace(Plan.of(job, num_sites=4), remarks=Remarks(may_raise_beta2=True))
    loops.plans = dict.fromkeys("abcd", plan)
    run.until(lambda: run["a"].step > 0)
    assert run["a"].core.state.run.scaling.beta2_power == power
    assert ("from 0.95 to 0.987" in "".join(run.syncer.status()["changes"])) == (power < 1)


@pytest.mark.parametrize("fixed", [1.0, 1.05, 4.0])
def test_run_file_turns_it_off_or_fixes_it_for_any_training(fixed: float) -> None:
    run, loops = started(1, 1, 1, rate_factor=fixed)
    loops.kinds = dict.fromkeys("abc", NEW_MODEL)
    assert factor(run.go(10)) == fixed


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({}, "auto"),
        ({"recipe": "paper"}, 1),
        ({"outer": {"lr": 2.0}}, 1),
        ({"merge": {"rule": "mean"}}, 1),
        ({"merge": {"rule": "mean"}, "run": {"run": "reef", "rate_factor": 2}}, 2),
    ],
)
def test_run_with_its_own_outer_step_is_only_scaled_on_request(
    tables: dict[str, Any], expected: object
) -> None:
    assert settings_from({"run": {"run": "reef"}} | tables).run.rate_factor == expected


@pytest.mark.parametrize("wrong", [0, 0.05, 1000, float("nan"), "off"])
def test_impossible_factor_is_refused(wrong: object) -> None:
    with pytest.raises(SettingsError, match="rate_factor"):
        settings_from({"run": {"run": "reef", "rate_factor": wrong}})
