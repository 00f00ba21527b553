"""With non-IID data, each site's data counts by its share, whatever its speed."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.job import Data, Job
from atoll.core.plans import Plan
from atoll.core.settings import RunSettings, SettingsError
from atoll.core.syncer.status import CoreStatus
from atoll.core.workload.amounts import Amounts, Count
from atoll.core.workload.verdict import ALL_TRAINED
from atoll.simulator.payload import Payload
from pair import Run, sail

NON_IID: dict[str, Any] = {"data": "non-iid"}
STEPS = {"budget_tokens": 0, "budget_steps": 600}


class Loops(Payload):
    """Adds up how far each site's work moves the model, if each step has length 1."""

    def __init__(self) -> None:
        super().__init__()
        self.moved: dict[str, float] = {}
        self.batches: dict[str, int] = {}
        self.plans: dict[str, Plan] = {}
        self.loss: Callable[[str], float] | None = None
        self.cosine: float | None = None
        self.subtracted: set[float] = set()

    def plan(self, learner: str) -> Plan | None:
        return self.plans.get(learner)

    def step(self, learner: str) -> int:
        return self.batches.get(learner, 100)

    def metrics(self, learner: str) -> dict[str, float]:
        return {"loss": self.loss(learner)} if self.loss else {}

    def install(self, learner: str, order: fx.InstallOrder) -> None:
        self.subtracted |= {order.scale} if order.merged_number else set()

    def merge(self, order: fx.Merge, terms: dict[str, bytes]) -> str:
        whole, names = sum(part.weight for part in order.terms), []
        for part in order.terms:
            names.append(name := part.learner)
            moved = part.weight / whole * part.scale * part.pseudo_gradient.steps / 3  # P is 3
            self.moved[name] = self.moved.get(name, 0.0) + moved
        if self.cosine is not None and len(names) > 1:
            self.cosines = tuple((name, self.cosine) for name in names)
        return super().merge(order, terms)


def reading(digest: str, num_rows: int = 0, epochs: float = 0) -> Plan:
    """The plan of a site whose command names this data. A step reads one row."""
    return Plan.of(Job(Data(0, num_rows, num_rows, digest=digest, source=digest), epochs=epochs))


def started(*step_times_s: float, M: int = 0, **run: Any) -> tuple[Run, Loops]:
    found, loops = sail(step_times_s, run=run, M=M or len(step_times_s)), Loops()
    found.world.payload = loops
    return found, loops


def ended(run: Run) -> CoreStatus:
    run.until(lambda: run.syncer.state.phase == "ended", 5000)
    return run.syncer.status()


def joins_late(run: Run, name: str, at_s: float) -> None:
    run.go(0.001)
    run[name].kill()
    run.world.clock.at(at_s, run[name].revive)


# ---------------------------------------------------------------- the rule


@pytest.mark.slow
@pytest.mark.parametrize(("step_s", "batch"), [(1, 100), (6, 100), (24, 100), (1, 800)])
@pytest.mark.extended
def test_speed_and_batch_size_buy_nothing(step_s: float, batch: int) -> None:
    run, loops = started(1, step_s, **NON_IID)
    loops.batches["b"] = batch
    run.go(200 * step_s)
    assert loops.moved["a"] == pytest.approx(loops.moved["b"], rel=0.1)
    assert loops.moved["b"] <= run["b"].step, "nobody's work is amplified"
    assert loops.subtracted == {1.0}, "an install subtracts the pseudo-gradient as it was sent"


@pytest.mark.slow
def test_at_equal_speeds_shares_give_the_plain_mean() -> None:
    (ours, by_shares), (theirs, by_tokens) = started(1, 1, 1, **NON_IID), started(1, 1, 1)
    ours.go(200), theirs.go(200)
    assert by_shares.moved == pytest.approx(by_tokens.moved, rel=0.01)


@pytest.mark.slow
def test_site_that_misses_rounds_keeps_its_share() -> None:
    run, loops = started(1, 1, **NON_IID)
    run["b"].spec = replace(run["b"].spec, link=replace(run["b"].spec.link, bulk_s=7.0))
    run.go(600)
    assert run.share_of_rounds("b") < 0.7
    assert loops.moved["a"] == pytest.approx(loops.moved["b"], rel=0.1)


@pytest.mark.slow
def test_shares_follow_the_run_file_or_else_the_sizes() -> None:
    for given, ratio in (({}, 3), ({"b": 2.0}, 0.5)):
        run, loops = started(1, 2, shares=given, **NON_IID)
        loops.plans = {"a": reading("x", 900), "b": reading("y", 300)}
        run.go(900)
        assert loops.moved["a"] / loops.moved["b"] == pytest.approx(ratio, rel=0.1)


@pytest.mark.slow
def test_sites_with_the_same_data_have_one_share_and_stand_in_for_each_other() -> None:
    run, loops = started(1, 1, 1, **NON_IID)
    loops.plans = {name: reading("cats" if name < "c" else "dogs", 9) for name in "abc"}
    run.go(200)
    run["a"].kill()
    run.go(200)
    assert loops.moved["a"] + loops.moved["b"] == pytest.approx(loops.moved["c"], rel=0.1)
    assert loops.moved["c"] > 180 and not run.syncer.status()["waiting"]


@pytest.mark.slow
def test_guest_has_no_share_whatever_it_claims() -> None:
    run, loops = started(1, 2, 0.5, **NON_IID)
    run["c"].spec, run["c"].boast = replace(run["c"].spec, is_guest=True), 50
    loops.plans["c"] = reading("all", 10**12)
    orders: list[Any] = []
    run.world.recorders.append(lambda *each: orders.extend(each[-1]))
    run.go(100)
    for merge in (each for each in orders if isinstance(each, fx.Merge)):
        theirs = sum(part.weight for part in merge.terms if part.is_guest)
        assert theirs <= 0.2001 * sum(part.weight for part in merge.terms)
    run["c"].kill()
    run.go(200)
    status = run.syncer.status()
    assert {name: e["share"] for name, e in status["seen"].items()} == {"a": 0.5, "b": 0.5}
    assert not status["waiting"]


# ---------------------------------------------------------------- late and absent sites


@pytest.mark.slow
def test_run_is_as_long_as_its_slowest_data_needs() -> None:
    run, loops = started(1, 6, **NON_IID, budget_tokens=0)
    loops.plans = {name: reading(name, 50, epochs=3) for name in "ab"}
    seen = ended(run)["seen"]
    assert seen["b"]["passes"] == pytest.approx(3, rel=0.1)
    assert seen["a"]["counted"] == pytest.approx(150, rel=0.1) and seen["a"]["steps"] > 300


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "leave"])
def test_merging_is_paused_for_a_missing_site_and_then_the_run_is_suspended(how: str) -> None:
    run, loops = started(1, 1, **NON_IID, **STEPS, max_held_s=300.0)
    run.go(100)
    getattr(run["b"], how)()
    run.go(200)
    assert loops.moved["a"] <= loops.moved["b"] + 12 and run["a"].step > 290
    waiting = run.syncer.status()["waiting"]
    assert "the data of b is missing" in waiting and "atoll remove RUN b" in waiting
    run.until(lambda: run.syncer.state.outcome == "suspended")
    assert "waited 5 min for b" in run.syncer.state.why
    assert 400 < run.now_s < 450 and loops.moved["a"] <= loops.moved["b"] + 12


@pytest.mark.slow
def test_nothing_counts_once_a_site_is_known_to_be_away() -> None:
    """Not even a round's lead, which grows with the rounds and would restart `max_held_s`."""
    run, loops = started(1, 1, **NON_IID)
    run.go(100)["b"].kill()
    run.until(lambda: bool(run.syncer.status()["away"]))
    before = loops.moved["a"]
    run.go(200)
    assert loops.moved["a"] - before < 1


@pytest.mark.slow
@pytest.mark.parametrize(("run_file", "ratio"), [({}, 16), ({"shares": {"b": 1.0}}, 1)])
def test_high_loss_gives_more_say_up_to_a_limit(run_file: dict[str, Any], ratio: float) -> None:
    run, loops = started(1, 1, **NON_IID, **run_file)
    loops.loss = lambda name: {"a": 0.1, "b": 5.0}[name] + 1e-6 * run.now_s
    run.go(50)
    before = dict(loops.moved)
    status = run.go(200).syncer.status()
    a, b = (loops.moved[name] - before[name] for name in "ab")
    assert b / a == pytest.approx(ratio, rel=0.1) and a + b == pytest.approx(200, rel=0.1)
    assert "the data of b may not be learned: its loss is 5, but 0.1 at a" in status["remark"]


def own_data_in_epochs() -> tuple[Run, Loops]:
    """b has three times the data, and is twice as slow."""
    run, loops = started(1, 2, budget_tokens=0)
    loops.plans = {"a": reading("x", 30, epochs=3), "b": reading("y", 90, epochs=3)}
    return run, loops


@pytest.mark.slow
def test_epochs_over_own_data_count_by_size_from_the_start() -> None:
    run, _ = own_data_in_epochs()
    status = run.go(10).syncer.status()
    assert "the config counts epochs" in status["counting"]
    assert "the data of b sets the run's pace" in status["remark"]
    assert status["shares_left_s"] == pytest.approx(9 * 60, rel=0.1)
    seen = ended(run)["seen"]
    assert run.now_s == pytest.approx(9 * 60, rel=0.1)
    assert seen["b"]["passes"] == pytest.approx(3, rel=0.1)
    assert seen["a"]["passes"] == pytest.approx(3, rel=0.1) and seen["a"]["steps"] > 300


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "cut_link", "stall"])
def test_own_data_in_epochs_is_suspended_without_a_site_until_that_is_removed(fault: str) -> None:
    run, _ = own_data_in_epochs()
    run.go(100)
    getattr(run["b"], fault)(*[10_000] * (fault == "stall"))
    assert run.go(350).syncer.status()["seen"]["a"]["passes"] >= 2.85, "a isn't held meanwhile"
    run.until(lambda: run.syncer.state.outcome is not None, 6000)
    assert run.syncer.state.outcome == "suspended" and " b" in run.syncer.state.why
    run["b"].kill()
    run.go(200).world.syncer.tell(ev.SitesListed(("a",)))
    run.world.syncer.tell(ev.RetireAsked("b"))
    run["a"].revive()
    assert ended(run)["outcome"] == "complete"


@pytest.mark.slow
def test_retiring_the_site_lets_the_run_go_on() -> None:
    run, _ = started(1, 1, **NON_IID, **STEPS)
    run.go(100)
    run["b"].kill()
    run.go(200)
    run.world.syncer.tell(ev.RetireAsked("b"))
    assert ALL_TRAINED in ended(run)["why"]


@pytest.mark.slow
def test_restarts_of_the_syncer_let_nobody_run_ahead() -> None:
    run, loops = started(1, 1)
    loops.cosine = -0.3
    run.go(100)
    run["b"].kill()
    for _ in range(10):
        run.world.syncer.kill()
        run.world.syncer.start()
        run.go(40)
    assert loops.moved["a"] <= loops.moved["b"] + 12


@pytest.mark.slow
def test_new_site_only_replaces_one_with_the_same_data() -> None:
    for data, missing in (("dogs", []), ("fish", ["b"])):
        run, loops = started(1, 1, 1, M=2, **NON_IID)
        loops.plans = {"b": reading("dogs"), "c": reading(data)}
        joins_late(run, "c", 300)
        run.go(50)["b"].kill()
        assert [*run.go(300).syncer.state.workload.missing] == missing


def test_with_iid_data_merging_never_pauses() -> None:
    run, loops = started(1, 1)
    loops.cosine = 0.0
    run.go(100)
    run["b"].kill()
    run.go(200)
    assert loops.moved["a"] > 240 and not run.syncer.status()["waiting"]


def test_first_site_does_not_use_up_a_short_run() -> None:
    run, loops = started(1, 1, budget_tokens=0, budget_steps=60)
    loops.cosine, loops.loss = 0.0, lambda name: random.Random(run.now_s).gauss(name == "b", 0.05)
    joins_late(run, "b", 100)
    run.go(95)
    status = run.syncer.status()
    assert status["share_trained"] == 0.5 and "half of the budget is kept" in status["remark"]
    assert run["a"].step == 30, "further steps would make the run longer than its config"
    assert ended(run)["seen"]["b"]["counted"] >= 30


def test_site_that_never_comes_only_delays_the_run() -> None:
    run, _ = started(1, M=2, budget_tokens=0, budget_steps=60)
    assert ended(run)["budget_steps"] == 60 and run.now_s < 120 + 60


@pytest.mark.slow
@pytest.mark.parametrize("declared", ["setting", "command", ""])
def test_run_grows_so_that_a_late_site_with_declared_data_gets_its_share(declared: str) -> None:
    run, loops = started(1, 1, **STEPS, data="own" if declared == "setting" else "auto")
    loops.cosine = -0.3
    loops.plans = {name: reading(name) for name in "ab"} if declared == "command" else {}
    joins_late(run, "b", 300)
    status = ended(run)
    assert status["budget_steps"] == pytest.approx(900 if declared else 600, rel=0.05)
    assert status["seen"]["b"]["counted"] == pytest.approx(300 if declared else 150, rel=0.1)


# ---------------------------------------------------------------- IID or not


def is_found_non_iid(loss: Callable[[str, float], float], cosine: float = 0.0, **more: Any) -> bool:
    """`loss` gives a site's expected loss at some time. b is six times slower."""
    run, loops = started(1, 6, **STEPS, **more.get("run", {}))
    dice = random.Random(0)
    loops.cosine, loops.plans = cosine, more.get("plans", {})
    loops.loss = lambda name: dice.gauss(loss(name, run.now_s), more.get("noise", 0.1))
    status = run.go(400).syncer.status()
    assert ("is non-IID" in status["counting"]) == status["by_shares"]
    return bool(status["by_shares"])


def far_apart(name: str, _: float) -> float:
    return {"a": 0.05, "b": 4.6}[name]


@pytest.mark.slow
def test_signs_of_non_iid_data() -> None:
    assert is_found_non_iid(far_apart)
    assert is_found_non_iid(lambda name, _: {"a": 3.0, "b": 2.4}[name])
    assert is_found_non_iid(lambda *_: 1.0, cosine=-0.1)


@pytest.mark.slow
def test_noise_lag_and_learning_by_heart_are_no_signs() -> None:
    assert not is_found_non_iid(lambda *_: 3.0, noise=1.0)
    assert not is_found_non_iid(lambda name, at_s: 9 * math.exp((15 * (name == "b") - at_s) / 30))
    assert not is_found_non_iid(lambda name, at_s: float(name == "b" or at_s < 200))


@pytest.mark.slow
def test_fingerprints_leases_and_the_run_file_overrule_the_signs() -> None:
    assert not is_found_non_iid(far_apart, plans=dict.fromkeys("ab", reading("same")))
    assert not is_found_non_iid(far_apart, run={"dataset_items": 500, "lease_items": 50})
    assert not is_found_non_iid(far_apart, run={"data": "iid"})


@pytest.mark.parametrize(
    "wrong",
    [
        {"shares": {"a": 0.0}},
        {"shares": {"a": 1.0}, "data": "iid"},
        {"data": "non-iid", "num_streams": 4},
        {"max_held_s": 0.0},
    ],
)
def test_settings_that_cannot_work_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(SettingsError, match=next(iter(wrong))):
        RunSettings("run", "layout", **wrong)


def test_one_dataset_does_not_make_up_for_another() -> None:
    ahead, behind = Amounts(due=100, merged=150, trained=150), Amounts(100, 30, 40)
    count = Count(Amounts(200, 180, 190), (ahead, behind))
    assert (count.merged, count.trained) == (130, 140)
