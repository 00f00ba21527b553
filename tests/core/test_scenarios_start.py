"""Sites that load the same large model train at once, while version 0 is still on its way."""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.core.learner.state import TRAINING
from atoll.core.states import INITIAL
from atoll.simulator.network import SiteSpec
from core.test_scenarios_links import NEAR, STEP_S, finish, link, start, sync_interval
from pair import Run

THIN = link(100)
ALL_OF_IT_S = 1280.0
"""How long version 0 of 8 billion parameters takes on that link."""


def training(run: Run) -> set[str]:
    return {name for name, node in run.world.learners.items() if node.core.state.phase == TRAINING}


def until_saved(run: Run) -> float:
    run.until(lambda: run.syncer.state.phase != INITIAL, 3 * ALL_OF_IT_S)
    return run.now_s


@pytest.mark.slow
def test_sites_train_at_once_and_share_the_upload_and_none_of_that_work_is_lost() -> None:
    run = start(8e9, [THIN, THIN], 820).go(10.0)
    assert training(run) == {"a", "b"}
    assert "a, b are sending" in run.syncer.status()["waiting"]
    assert until_saved(run) == pytest.approx(ALL_OF_IT_S / 2, rel=0.05)
    first = run.go(700.0).syncer.state.roster.members["b"]
    assert (
        first.tokens_in_all_merges == sum(first.merged_up_to_token)
        and min(first.merged_up_to_token) > 300 * 100
    )
    assert min(finish(run).values()) > 0.9


def test_near_site_sends_version_0_although_the_far_one_came_first() -> None:
    near = SiteSpec("b", STEP_S, link=NEAR, joins_at_s=15.0)
    run = start(8e9, [THIN, near], 820)
    assert until_saved(run) < 20.0 and run.syncer.state.initialiser == "a"


@pytest.mark.slow
@pytest.mark.parametrize("late_s", [100.0, 550.0])
@pytest.mark.extended
def test_site_that_is_minutes_late_trains_while_it_catches_up(late_s: float) -> None:
    late = SiteSpec("b", STEP_S, link=THIN, joins_at_s=late_s)
    run = start(8e9, [NEAR, late], 2000).go(late_s)
    assert run.syncer.state.interval.is_awaiting and sync_interval(run) == 204
    assert max(fragment.version for fragment in run.syncer.state.fragments) > 0
    assert training(run.go(30.0)) == {"a", "b"}
    assert finish(run)["b"] > 0.9 * run["b"].step / 2000


@pytest.mark.slow
def test_rounds_shorten_when_an_expected_site_does_not_come() -> None:
    run = start(8e9, [NEAR, SiteSpec("b", STEP_S, joins_at_s=10**4)], 2000)
    assert sync_interval(run.go(590.0)) == 204 and sync_interval(run.go(20.0)) <= 24


@pytest.mark.slow
def test_site_with_other_weights_waits_for_the_download() -> None:
    other = SiteSpec("b", STEP_S, link=link(1000), joins_at_s=1.0, weights="other")
    run = start(8e9, [THIN, other], 2000)
    until_saved(run)
    assert training(run) == {"a"}
    assert training(run.go(400.0)) == {"a", "b"}


@pytest.mark.slow
def test_helper_takes_over_from_a_dead_initialiser_before_a_site_with_other_weights() -> None:
    other = SiteSpec("b", STEP_S, link=THIN, joins_at_s=1.0, weights="other")
    run = start(8e9, [THIN, other, SiteSpec("c", STEP_S, link=THIN, joins_at_s=2.0)], 2000).go(50.0)
    run.world.learners["a"].kill()
    until_saved(run)
    assert run.syncer.state.initialiser == "c"
    assert "other_weights" not in [code for _, code, _ in run.notes]


@pytest.mark.slow
def test_work_on_weights_that_never_became_version_0_is_dropped() -> None:
    other = SiteSpec("b", STEP_S, link=NEAR, joins_at_s=1.0, weights="other")
    guest = SiteSpec("c", STEP_S, link=NEAR, joins_at_s=2.0, is_guest=True)
    run = start(8e9, [THIN, other, guest], 2000).go(50.0)
    assert training(run) == {"a", "c"} and not run.syncer.state.helpers, "guests never send it"
    run.world.learners["a"].kill()
    until_saved(run)
    run.go(200.0)  # the simulator checks what every pseudo-gradient builds on
    assert "other_weights" in [code for _, code, _ in run.notes]
    assert run.syncer.state.roster.members["c"].tokens_in_all_merges


@pytest.mark.slow
def test_restarted_syncer_asks_a_site_that_trains_although_another_is_back_first() -> None:
    other = SiteSpec("b", STEP_S, link=NEAR, joins_at_s=1.0, weights="other")
    run = start(8e9, [THIN, other], 2000).go(400.0)
    run.world.syncer.kill()
    run.world.learners["a"].cut_link()
    run.world.syncer.start()
    run.go(4.0).world.learners["a"].restore_link()
    until_saved(run)
    assert "other_weights" not in [code for _, code, _ in run.notes]


def test_guest_does_not_inherit_the_task_of_a_helper_with_its_name() -> None:
    run = start(8e9, [THIN, THIN], 2000).go(50.0)
    a, b = run.world.learners.values()
    a.kill()
    b.kill()
    b.spec = replace(b.spec, is_guest=True)
    b.start()
    assert not run.go(20.0).world.learners["b"].core.state.is_asked_for_initial
