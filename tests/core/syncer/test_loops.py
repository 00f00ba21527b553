"""Runs of whole loops: who gets which slice of a batch, and when the run ends."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.core import events as ev
from atoll.core.job import Data, Job
from atoll.core.plans import Plan
from atoll.core.reasons import ENDED
from atoll.core.scaling import NO_LIMIT, RATE
from atoll.core.syncer.length import ALL_FINISHED
from atoll.core.syncer.loops import IS_LATE, _slices_for
from atoll.simulator.payload import Payload
from pair import Run, sail

NUM_STEPS = 100


def loop(rows: int = 32, digest: str = "same", **facts: Any) -> Plan:
    data = Data(rows, order="indexed", digest=digest)
    return Plan.of(Job(data, **{"steps": NUM_STEPS, "ends_itself": True} | facts))


PLAN = loop()


class Scripts(Payload):
    """A whole batch takes a site's `step_s`. Each script's rate falls from 1 to 0."""

    def __init__(self, *step_times_s: float, **run: Any) -> None:
        super().__init__()
        self.run: Run = sail(step_times_s, run={"budget_tokens": 0, **run})
        self.run.world.payload = self
        self.whole_s = dict(zip("abcd", step_times_s, strict=False))
        self.plans = dict.fromkeys(self.whole_s, PLAN)
        self.num_rows = 0

    def rows_of(self, name: str) -> int:
        return len(self.run[name].core.state.run.part.of(range(32), 2))

    def plan(self, learner: str) -> Plan:
        return self.plans[learner]

    def figures(self, learner: str) -> dict[str, float]:
        return {RATE: 1 - self.run[learner].step / NUM_STEPS}

    def step(self, learner: str) -> int:
        node, world, rows = self.run[learner], self.run.world, self.rows_of(learner)
        node.island = replace(node.island, step_s=self.whole_s[learner] * rows / 32)
        self.num_rows += rows if node.step < NUM_STEPS else 0
        if node.step + 1 == NUM_STEPS:
            world.clock.after(0.0, node.leave)
            world.clock.after(1.0, lambda: world.syncer.tell(ev.Finished()))
        return rows

    def finish(self) -> float:
        """Returns how many times as fast as the first site alone the run was."""
        self.run.until(lambda: self.run.syncer.state.phase == ENDED, 3000)
        assert self.run.syncer.state.why == ALL_FINISHED
        return NUM_STEPS * self.whole_s["a"] / self.run.world.clock.now_s


@pytest.mark.parametrize(("step_s", "rows", "speed"), [(4, (16, 16), 1.9), (8, (22, 10), 1.35)])
def test_slices_follow_the_speeds_and_add_up_to_one_machines_rows(
    step_s: float, rows: tuple[int, int], speed: float
) -> None:
    scripts = Scripts(4, step_s)
    scripts.run.go(100)
    assert (scripts.rows_of("a"), scripts.rows_of("b")) == rows
    assert scripts.run["a"].core.state.run.scaling[:2] == pytest.approx((1.41, 1), abs=0.11)
    assert scripts.finish() > speed
    assert scripts.num_rows == pytest.approx(32 * NUM_STEPS, rel=0.03)
    status = scripts.run.syncer.status()
    assert status["share_trained"] == 1 and status["merged_steps"] == pytest.approx(100, abs=5)


@pytest.mark.parametrize("delay_s", [0.0, 2.0, 5.0])
def test_pauses_between_epochs_leave_equal_sites_their_slices(delay_s: float) -> None:
    class Pausing(Scripts):
        def step(self, learner: str) -> int:
            rows, node = super().step(learner), self.run[learner]
            pause_s = 3.0 * (node.step % 15 == 14) + delay_s * (learner == "b" and not node.step)
            node.island = replace(node.island, step_s=node.island.step_s + pause_s)
            sizes.add(self.rows_of(learner))
            return rows

    sizes = set[int]()
    Pausing(0.8, 0.8).finish()
    assert sizes == {16}


def test_survivor_takes_the_whole_batch_but_not_while_the_syncer_restarts() -> None:
    scripts = Scripts(4, 4)
    run = scripts.run.go(20)
    run.world.syncer.kill()
    run["b"].cut_link()
    run.go(5).world.syncer.start()
    assert run.go(5) and scripts.rows_of("a") == 16
    run["b"].kill()
    assert run.go(20) and scripts.rows_of("a") == 32
    assert scripts.finish() > 1


def test_restarted_site_helps_at_the_others_rate_and_is_not_waited_for() -> None:
    scripts = Scripts(4, 4)
    run = scripts.run.go(100)
    run["b"].kill()
    run["b"].revive()
    run.go(50).world.syncer.kill()
    run.go(1).world.syncer.start()
    run.go(9)
    assert scripts.rows_of("b") == 16
    assert run["b"].core.state.warning == IS_LATE.format("b")
    assert run["b"].core.state.run.scaling.rate_limit == pytest.approx(0.2, abs=0.05)
    assert run["a"].core.state.run.scaling.rate_limit == NO_LIMIT
    assert scripts.finish() > 1.8 and run["b"].step < 60


def test_oldest_loop_leads_once_every_site_has_been_restarted() -> None:
    scripts = Scripts(4, 4)
    run = scripts.run
    for name in "ab":
        run.go(60)[name].kill()
        run[name].revive()
    limits = [run.go(20)[name].core.state.run.scaling.rate_limit for name in "ab"]
    assert limits == [NO_LIMIT, pytest.approx(0.5, abs=0.1)]
    scripts.finish()
    assert run["a"].step >= NUM_STEPS > run["b"].step


def test_only_a_longer_loop_reopens_the_run() -> None:
    scripts = Scripts(1, 1)
    scripts.finish()
    run = scripts.run.go(10)
    run["b"].revive()
    assert run.go(10).syncer.state.phase == ENDED
    scripts.plans = dict.fromkeys("ab", loop(steps=2 * NUM_STEPS))
    for name in "ab":
        run[name].revive()
    assert run.go(10).syncer.state.phase != ENDED and scripts.rows_of("a") == 16


def test_sites_that_are_all_restarted_are_all_waited_for() -> None:
    scripts = Scripts(4, 4)
    run = scripts.run.go(60)
    for name in "ab":
        run[name].kill()
    run.go(30)["a"].revive()
    run.go(10)["b"].revive()
    scripts.finish()
    assert min(run["a"].step, run["b"].step) >= NUM_STEPS


@pytest.mark.parametrize(
    ("step_s", "comes_s", "is_awaited"), [(4, 60, True), (4, 150, False), (40, 200, True)]
)
def test_slice_is_kept_for_a_site_that_starts_a_little_later(
    step_s: int, comes_s: int, is_awaited: bool
) -> None:
    scripts = Scripts(step_s, step_s)
    run = scripts.run.go(0)
    run["b"].kill()
    run.go(comes_s)
    assert scripts.rows_of("a") == (16 if is_awaited else 32)
    run["b"].revive()
    scripts.finish()
    assert (run["b"].step >= NUM_STEPS) == is_awaited


def test_short_run_ends_without_a_site_that_never_comes() -> None:
    scripts = Scripts(1, 1)
    scripts.run.go(0)["b"].kill()
    scripts.finish()
    assert scripts.run.world.clock.now_s == pytest.approx(120, abs=5)


@pytest.mark.parametrize(
    ("other", "run", "rows"),
    [
        (loop(digest="other"), {}, 32),
        (loop(digest=""), {"data": "iid"}, 16),
        (loop(digest="other"), {"data": "same"}, 16),
        (PLAN, {"data": "non-iid"}, 32),
        (loop(least_rows=32), {"allow_duplicate_work": True}, 32),
    ],
)
def test_only_the_same_data_is_sliced(other: Plan, run: dict[str, Any], rows: int) -> None:
    scripts = Scripts(1, 1, **run)
    scripts.plans["b"] = other
    scripts.run.go(10)
    assert scripts.rows_of("a") == scripts.rows_of("b") == rows
    if rows == 32:
        assert scripts.run["a"].core.state.run.scaling[:2] == (1, 1)
        assert "no time is saved" in scripts.run.syncer.status()["changes"][0]


@pytest.mark.parametrize("steps", [0, 10])
def test_run_does_not_end_at_an_estimate_of_its_length(steps: int) -> None:
    scripts = Scripts(1, 1)
    scripts.plans = dict.fromkeys("ab", loop(steps=steps))
    status = scripts.run.go(30).syncer.status()
    assert status["share_trained"] == status["share_done"] == (1 if steps else 0)
    scripts.finish()
    assert min(scripts.run["a"].step, scripts.run["b"].step) >= NUM_STEPS


@settings(max_examples=60)
@given(st.lists(st.floats(0.01, 100), min_size=1, max_size=9), st.integers(4, 300), st.booleans())
def test_slices_cover_a_batch_once_unless_it_is_too_small(
    costs_s: list[float], batch_rows: int, has_batch_norm: bool
) -> None:
    least = 8 if has_batch_norm and batch_rows >= 16 else 2
    plan = loop(batch_rows, least_rows=least)
    parts = [part.of(range(batch_rows), least) for part in _slices_for(costs_s, [plan])]
    assert min(map(len, parts)) >= least
    assert batch_rows % 2 or not any(len(rows) % 2 for rows in parts)
    if least * len(costs_s) <= batch_rows:
        assert (parts[0][0], parts[-1][-1]) == (0, batch_rows - 1)
        assert all(one[-1] + 1 == following[0] for one, following in pairwise(parts))
