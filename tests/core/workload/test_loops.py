"""Runs of whole loops: who gets which slice of a batch, and when the run ends."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.core import events as ev
from atoll.core.job import Data, Job
from atoll.core.plans import Plan
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.received import Received
from atoll.core.scaling import LEARNING_RATE_METRIC, NO_LIMIT
from atoll.core.workload.batch_check import NO_SCRIPT_ENDED
from atoll.core.workload.dealing import LoaderState
from atoll.core.workload.loop_orders import IS_LATE
from atoll.core.workload.slice_sizes import slices_for
from atoll.core.workload.slicer import Slicer
from atoll.simulator.payload import Payload
from pair import Run, sail

NUM_STEPS = 100


def loop(rows: int = 32, digest: str = "same", **facts: Any) -> Plan:
    data = Data(rows, order="indexed", digest=digest)
    facts = {"steps": NUM_STEPS, "ends_itself": True} | facts
    return Plan.of(Job(data, **facts))


PLAN = loop()


class Scripts(Payload):
    """A whole batch takes a site's `step_s`. Each script's rate falls from 1 to 0."""

    def __init__(self, *step_times_s: float, **run: Any) -> None:
        super().__init__()
        self.run: Run = sail(step_times_s, run={"budget_tokens": 0, **run})
        self.run.world.payload = self
        self.whole_s = dict(zip("abcd", step_times_s, strict=False))
        self.plans = dict.fromkeys(self.whole_s, PLAN)
        self.trained: Counter[int] = Counter()
        """How often each sample was trained on."""
        self._readers: dict[str, tuple[Slicer, Iterator[Any]]] = {}

    @property
    def num_rows(self) -> int:
        return self.trained.total()

    def rows_of(self, name: str) -> int:
        return len(self.run[name].core.state.run.part.of(range(32), 2))

    def plan(self, learner: str) -> Plan:
        return self.plans[learner]

    def between(self, epoch: int, first: int, stop: float) -> Iterator[list[int]]:
        return (
            list(range(32 * number, 32 * number + 32))
            for number in range(first, int(min(stop, 10**6)))
        )

    def start(self, learner: str) -> None:
        plan = self.plans[learner]
        slicer = Slicer(plan.job, plan.assignment, lambda: self.run[learner].core.state.run)
        batches = slicer.epoch(LoaderState(self, lambda _: self, 10**6, 32), 0, 0, 0)
        self._readers[learner] = slicer, batches

    def metrics(self, learner: str) -> dict[str, float]:
        return {LEARNING_RATE_METRIC: 1 - self.run[learner].step / NUM_STEPS}

    def received(self, learner: str) -> Received:
        return Received(progress=self._readers[learner][0].progress)

    def step(self, learner: str) -> int:
        node, (slicer, batches) = self.run[learner], self._readers[learner]
        rows = next(batches)
        slicer.stepped()
        node.spec = replace(node.spec, step_s=self.whole_s[learner] * len(rows) / 32)
        self.trained.update(rows)
        if node.step + 1 == NUM_STEPS:
            self.run.world.clock.after(0.0, node.finish)
        return len(rows)

    def finish(self) -> float:
        """Returns how many times as fast as the first site alone the run was."""
        self.run.until(lambda: self.run.syncer.state.phase == ENDED, 3000)
        assert self.run.syncer.state.outcome == "complete"
        return NUM_STEPS * self.whole_s["a"] / self.run.world.clock.now_s

    def assert_each_sample_once(self, num_lost_steps: int = 0) -> None:
        assert {*range(32 * NUM_STEPS)} <= {*self.trained}
        assert self.num_rows <= 32 * (NUM_STEPS + num_lost_steps)


@pytest.mark.parametrize(
    ("step_s", "rows", "rates", "speed"),
    [(4, (16, 16), (1.41, 1), 1.9), (8, (24, 8), (1.58, 1.2), 1.4)],
)
def test_slices_follow_the_speeds_and_add_up_to_one_machines_rows(
    step_s: float, rows: tuple[int, int], rates: tuple[float, float], speed: float
) -> None:
    scripts = Scripts(4, step_s)
    scripts.run.go(150)
    assert (scripts.rows_of("a"), scripts.rows_of("b")) == rows
    assert scripts.run["a"].core.state.run.scaling[:2] == pytest.approx(rates, abs=0.11)
    assert scripts.finish() > speed
    scripts.assert_each_sample_once()
    status = scripts.run.syncer.status()
    assert status["share_trained"] == pytest.approx(1) and status["merged_steps"] == 100


def test_slow_site_gets_less_until_it_has_caught_up() -> None:
    scripts = Scripts(4, 16)
    assert scripts.finish() > 1.15  # of 1.25 at best
    scripts.assert_each_sample_once()


@pytest.mark.parametrize("delay_s", [0.0, 2.0, 5.0])
def test_pauses_between_epochs_leave_equal_sites_their_slices(delay_s: float) -> None:
    class Pausing(Scripts):
        def step(self, learner: str) -> int:
            rows, node = super().step(learner), self.run[learner]
            pause_s = 3.0 * (node.step % 15 == 14) + delay_s * (learner == "b" and not node.step)
            node.spec = replace(node.spec, step_s=node.spec.step_s + pause_s)
            sizes.add(self.rows_of(learner))
            return rows

    sizes = set[int]()
    Pausing(0.8, 0.8).finish()
    assert sizes == {16}


def test_survivor_takes_the_whole_batch_but_not_while_the_other_may_still_train() -> None:
    scripts = Scripts(4, 4, max_away_s=30)
    run = scripts.run.go(20)
    run.world.syncer.kill()
    run["b"].cut_link()
    run.go(5).world.syncer.start()
    assert run.go(25) and scripts.rows_of("a") == 16
    assert run.go(30) and scripts.rows_of("a") == 32


@pytest.mark.parametrize("down_s", [0, 60])
def test_restarted_loop_goes_on_where_its_seat_was_at_the_others_rate(down_s: float) -> None:
    scripts = Scripts(4, 4, max_away_s=30)
    run = scripts.run.go(60)
    run["b"].kill()
    run.go(down_s)["b"].revive()
    run.go(20).world.syncer.kill()
    run.go(1).world.syncer.start()
    run.go(9)
    assert scripts.rows_of("b") == 16
    assert run["b"].core.state.warning == IS_LATE.format("b")
    limit = run["b"].core.state.run.scaling.learning_rate_limit
    assert limit == pytest.approx(1 - run["a"].step / NUM_STEPS, abs=0.05)
    assert run["a"].core.state.run.scaling.learning_rate_limit == NO_LIMIT
    scripts.finish()
    assert run["b"].step < 80
    scripts.assert_each_sample_once(num_lost_steps=6)


def test_restarted_loop_trains_on_beside_the_other_if_nothing_divides_the_work() -> None:
    scripts = Scripts(1, 1, allow_duplicate_work=True)
    scripts.plans = dict.fromkeys("ab", loop(least_rows=32))
    run = scripts.run.go(40)
    run["b"].kill()
    run["b"].revive()
    scripts.finish()
    assert 50 < run["b"].step < 70


def test_loop_that_changes_seats_does_not_train_its_last_slices_again() -> None:
    scripts = Scripts(4, 4, 4, max_away_s=30)
    run = scripts.run.go(100)
    for name in "bc":
        run[name].kill()
    run.go(10)["b"].revive()
    scripts.finish()
    scripts.assert_each_sample_once(num_lost_steps=6)


def test_restarted_loops_stop_at_the_length_and_their_rate_follows_what_is_left() -> None:
    scripts = Scripts(4, 4)
    scripts.plans = dict.fromkeys("ab", loop(learning_rate=1.0))
    run, shown = scripts.run, []
    for name in "ab":
        run.go(60)[name].kill()
        run[name].revive()
    for _ in range(6):
        shown.append(run.go(10).syncer.status()["share_trained"])
        limit = run["a"].core.state.run.scaling.learning_rate_limit
        assert limit == pytest.approx(1 - shown[-1], abs=0.1)
    scripts.finish()
    scripts.assert_each_sample_once(num_lost_steps=6)
    assert shown == sorted(shown) and NO_SCRIPT_ENDED in run.syncer.status()["findings"]


def test_oldest_loop_leads_once_every_site_has_been_restarted_if_the_length_is_unknown() -> None:
    scripts = Scripts(4, 4)
    scripts.plans = dict.fromkeys("ab", loop(steps=0))
    run = scripts.run
    for name in "ab":
        run.go(60)[name].kill()
        run[name].revive()
    limits = [run.go(20)[name].core.state.run.scaling.learning_rate_limit for name in "ab"]
    assert limits == [NO_LIMIT, pytest.approx(0.5, abs=0.1)]
    scripts.finish()
    assert run["a"].step >= NUM_STEPS > run["b"].step
    assert not run.syncer.status()["is_work_divided"]


def test_length_stays_known_if_every_loop_resumes_from_its_own_checkpoint() -> None:
    scripts = Scripts(4, 4)
    run = scripts.run.go(140)
    for name in "ab":
        scripts.plans[name] = loop(has_checkpoint=True)
        run[name].kill()
        run[name].revive()
    run.until(lambda: 50 <= run["a"].step < 60, 300)
    for name in "ab":
        run[name].finish()
    scripts.finish()
    assert run.syncer.status()["length"] == "known"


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


@pytest.mark.slow
@pytest.mark.parametrize("late", "ab")
@pytest.mark.parametrize(
    ("step_s", "comes_s", "is_whole"),
    [(4, 60, True), (4, 150, False), (40, 200, True), (1, 600, True), (4, 600, False)],
)
def test_slices_that_were_kept_for_a_late_site_are_trained_when_it_comes(
    late: str, step_s: int, comes_s: int, is_whole: bool
) -> None:
    scripts = Scripts(step_s, step_s)
    run = scripts.run.go(0)
    run[late].kill()
    run.go(comes_s)[late].revive()
    scripts.finish()
    assert (run[late].step >= NUM_STEPS) == is_whole
    scripts.assert_each_sample_once(num_lost_steps=2)


def test_late_loop_decays_its_rate_if_the_others_have_ended() -> None:
    scripts = Scripts(4, 4)
    run = scripts.run.go(0)
    run["b"].kill()
    run.go(600)["b"].revive()
    limits = [run.go(40)["b"].core.state.run.scaling.learning_rate_limit for _ in range(3)]
    assert 1 > limits[0] > limits[1] > limits[2] > 0


def test_run_without_a_site_that_never_comes_is_suspended_and_any_site_completes_it() -> None:
    scripts = Scripts(1, 1, max_held_s=300)
    run = scripts.run.go(0)
    run["b"].kill()
    run.until(lambda: run.syncer.state.phase == SUSPENDED, 400)
    assert run.syncer.status()["share_trained"] == pytest.approx(0.5)
    run.world.syncer.kill()
    run.world.syncer.start()
    run["a"].revive()
    assert run.go(10)["a"].over_code == SUSPENDED, "only the user lifts it"
    run.world.syncer.tell(ev.SitesListed(("a",)))
    run["a"].revive()
    scripts.finish()
    scripts.assert_each_sample_once()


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
    assert status["length"] == "unknown" and not status["outlook"]
    assert steps or not any("short" in line for line in status["changes"])
    scripts.finish()
    assert min(scripts.run["a"].step, scripts.run["b"].step) >= NUM_STEPS


@settings(max_examples=60)
@given(st.lists(st.floats(0.01, 100), min_size=1, max_size=9), st.integers(4, 300), st.booleans())
def test_slices_cover_a_batch_once_unless_it_is_too_small(
    costs_s: list[float], batch_samples: int, has_batch_norm: bool
) -> None:
    least = 8 if has_batch_norm and batch_samples >= 16 else 2
    plan = loop(batch_samples, least_rows=least)
    parts = [part.of(range(batch_samples), least) for part in slices_for(costs_s, [plan])]
    assert min(map(len, parts)) >= least
    assert batch_samples % 2 or not any(len(rows) % 2 for rows in parts)
    if least * len(costs_s) <= batch_samples:
        assert (parts[0][0], parts[-1][-1]) == (0, batch_samples - 1)
        assert all(one[-1] + 1 == following[0] for one, following in pairwise(parts))
