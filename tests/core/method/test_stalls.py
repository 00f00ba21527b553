"""Every run ends, with the default patience: whole runs in simulated time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.core import events as ev
from atoll.core.reasons import ENDED, HUNG, STALLED, SUSPENDED
from atoll.core.received import Received
from atoll.core.states import TRAINING
from atoll.simulator.wire import BodySizes
from atoll.simulator.world import Conditions
from core.workload.test_loops import Scripts
from pair import FAST, HandSyncer, Run, refusals_in, sail

MINUTE_S, HOUR_S, FOR_EVER_S = 60, 3600, 10**9
pytestmark = pytest.mark.slow
STEP_S = 10.0
CONDITIONS = Conditions(merge_s=0.02, sizes=BodySizes(*[(333, 333, 334)] * 3))
THIN = replace(FAST, up_bytes_s=1e-4)


def stopped(run: Run) -> dict[str, str]:
    return {key.split()[0]: why.code for key, why in run.syncer.state.stopped.items()}


def assert_suspended_after(run: Run, least_s: float, most_s: float) -> None:
    run.go(least_s)
    assert run.syncer.state.phase == TRAINING and not stopped(run)
    run.until(lambda: run.syncer.state.phase == SUSPENDED, most_s - least_s)
    assert run.syncer.state.stop.cause == "stalled"


def test_run_whose_loops_all_hang_is_suspended_and_keeps_its_model() -> None:
    run = sail((STEP_S, STEP_S)).go(10 * MINUTE_S)
    merged = run.syncer.state.tokens_in_model
    run["a"].stall(FOR_EVER_S)
    run.go(MINUTE_S)["b"].stall(FOR_EVER_S)
    assert_suspended_after(run, 29 * MINUTE_S, 31 * MINUTE_S)
    assert (
        stopped(run) == {"a": SUSPENDED, "b": SUSPENDED}
        and run.syncer.state.tokens_in_model >= merged > 0
    )


def test_finished_loop_does_not_wait_for_ever_for_one_that_hangs() -> None:
    run = Scripts(4, 4).run.go(100)
    run["b"].stall(FOR_EVER_S)
    assert_suspended_after(run, 29 * MINUTE_S, 32 * MINUTE_S)


def test_site_that_hangs_is_stopped_for_a_restart_and_the_others_go_on() -> None:
    run = sail((STEP_S, STEP_S)).go(10 * MINUTE_S)
    run["b"].stall(FOR_EVER_S)
    run.go(32 * MINUTE_S)
    assert stopped(run) == {"b": HUNG} and run.syncer.state.phase == TRAINING
    assert not run.syncer.state.workload.missing["b"].wont_return


@pytest.mark.parametrize("thin", ["b", "ab"])
@pytest.mark.parametrize("good_s", [0, 10 * MINUTE_S])
@pytest.mark.extended
def test_site_whose_link_never_suffices_is_given_up(thin: str, good_s: float) -> None:
    run = sail((STEP_S, STEP_S), conditions=CONDITIONS)
    run.until(lambda: run.syncer.state.phase == TRAINING)
    run.go(good_s)
    for name in thin:
        run[name].spec = replace(run[name].spec, link=THIN)
    if thin == "ab":
        assert_suspended_after(run, 30 * MINUTE_S, 2 * HOUR_S)
        return
    run.until(lambda: bool(stopped(run)), 2 * HOUR_S)
    assert stopped(run) == {"b": STALLED} and run.syncer.state.workload.given_up == ["b"]
    assert run.go(HOUR_S).syncer.state.phase == TRAINING


def test_short_run_does_not_wait_for_ever_for_the_last_work_over_such_links() -> None:
    run = sail(
        (STEP_S, STEP_S), run={"budget_tokens": 0, "budget_steps": 100}, conditions=CONDITIONS
    )
    run.go(5 * MINUTE_S)
    for name in "ab":
        run[name].spec = replace(run[name].spec, link=THIN)
    run.until(lambda: run.syncer.state.phase in (ENDED, SUSPENDED), 2 * HOUR_S)


@pytest.mark.parametrize("good_steps", [0, 3])
def test_scaler_that_skips_every_step_suspends_the_run_although_the_trainer_evaluates(
    good_steps: int,
) -> None:
    syncer = HandSyncer("a", silence_s=10.0, busy_after_steps=3.0)
    syncer.steps(good_steps)
    for second in range(34 * MINUTE_S):
        syncer.now_s += 1
        busy = "evaluation" if second % 100 < 10 else ""
        said = {"received": Received(skipped=second), "busy": busy, "signs_of_life": second}
        if refusals := refusals_in(syncer.beat("a", **said)):
            break
    assert second > 30 * MINUTE_S and "has skipped its last" in refusals[0].why
    assert syncer.core.state.stop.cause == "stalled"


def test_evaluation_has_its_own_deadline() -> None:
    run = sail((STEP_S,)).go(10 * MINUTE_S)
    for _ in range(2):
        run["a"].evaluate(55 * MINUTE_S)
        run.go(HOUR_S)
    run["a"].evaluate(FOR_EVER_S)
    assert_suspended_after(run, 59 * MINUTE_S, 61 * MINUTE_S)


@pytest.mark.parametrize("is_announced", [True, False])
def test_loop_that_shows_life_may_take_any_time(is_announced: bool) -> None:
    run = sail((STEP_S,)).go(10 * MINUTE_S)
    (run["a"].evaluate if is_announced else run["a"].stall)(3 * HOUR_S)
    for _ in range(17):
        run.go(10 * MINUTE_S)["a"].tell(ev.SignOfLife())
    assert bool(run.syncer.status()["site_warnings"]) == is_announced
    merged = run.syncer.state.tokens_in_model
    assert not stopped(run.go(HOUR_S)) and run.syncer.state.tokens_in_model > merged


@pytest.mark.extended
def test_slow_steps_and_an_absent_syncer_are_no_stall() -> None:
    run = sail((45 * MINUTE_S, 4 * MINUTE_S), H=3).go(8 * HOUR_S)
    assert not stopped(run) and run.syncer.state.tokens_in_model
    for name in "ab":
        run[name].cut_link()
    run.go(5 * HOUR_S)
    for name in "ab":
        run[name].restore_link()
    assert not stopped(run.go(HOUR_S)) and run.syncer.state.phase == TRAINING
