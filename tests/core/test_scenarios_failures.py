"""The failures of docs/concepts/fault-tolerance.md in a simulated run, and what each costs.

The simulator also checks that no merge is lost or counted twice, and that learners see no version
before it is durable.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.core import effects as fx
from atoll.core.reasons import ENDED
from atoll.core.syncer.causes import causes_of
from pair import FAST, ROUGH, HandSyncer, Run, called, news_for, of, published, sail

NOTHING_LOST = {"merged", "in_flight", "open"}
"""The fates of tokens if a learner has lost nothing."""


def began(run: Run) -> Run:
    """Let the first learner do 40 steps."""
    run.steps(40)
    return run


def versions(run: Run) -> dict[int, int]:
    return dict(run.world.checks.versions)


def gained(run: Run, before: dict[int, int]) -> int:
    """How many new versions every fragment has at least."""
    return min(version - before[fragment] for fragment, version in versions(run).items())


# ---------------------------------------------------------------- a learner dies, and returns


def test_others_do_not_wait_for_a_dead_learner() -> None:
    run = began(sail([1.0, 1.0, 1.0]))
    before, at_s = versions(run), run.now_s
    run["c"].kill()
    run.go(60.0)
    assert gained(run, before) >= 60 // 12
    later = run.merges_since(at_s + 13.0)
    assert {each.names for each in later} == {("a", "b")}
    assert {each.code for each in later} == {"all_in"}, "rounds wait for it"


def test_dead_learner_only_loses_steps_since_its_last_merged_pseudo_gradient() -> None:
    run = began(sail([1.0, 1.0]))
    merged = {p: run.syncer.state.roster.members["b"].merged_up_to_token[p] for p in range(3)}
    trained = run["b"].tokens
    run["b"].kill()
    run.go(30.0)
    assert all(trained - through <= (12 + 3) * 100 for through in merged.values())
    settled = run.syncer.state.fragments[0].last_merged["b"]
    assert settled.incarnation == 2, "its earlier work stays merged"


def test_returning_learner_gets_current_fragments_and_progress() -> None:
    run = began(sail([1.0, 1.0], run={"budget_tokens": 50_000}))
    merged = run["b"].core.state.run.merged
    run["b"].kill()
    run.go(60.0)
    run["b"].start()
    run.until(lambda: run["b"].core.state.phase == "training", 20.0)
    held = {holding.number: holding.base for holding in run["b"].core.state.holdings}
    assert all(versions(run)[p] - held[p] <= 1 for p in held)
    run.go(5.0)
    assert run["b"].core.state.run.merged > merged + 60 * 100 - 2_500
    before = len(run.rounds)
    run.until(lambda: any("b" in each.names for each in run.rounds[before:]), 30.0)


def test_restarted_learner_joins_despite_its_old_session() -> None:
    run = began(sail([1.0, 1.0], run={"max_away_s": 10_000.0}))
    run["b"].kill()
    run["b"].start()
    run.until(lambda: run["b"].core.state.phase == "training", 20.0)
    assert run["b"].core.state.incarnation == 3


# ---------------------------------------------------------------- a learner stalls


def test_stalled_learner_misses_one_round_and_is_merged_in_the_next() -> None:
    run = began(sail([1.0, 1.0], P=1, H=12))
    call = len(run.calls)
    run.until(lambda: len(run.calls) > call, 30.0)
    run["b"].stall(8.0)
    at_s = run.now_s
    run.go(60.0)
    first, second = run.merges_since(at_s)[:2]
    assert (first.names, second.names) == (("a",), ("a", "b"))
    assert 12 < second.steps["b"] > first.steps["a"], "it has the steps of both rounds"
    assert set(run.fates("b")) <= NOTHING_LOST


def test_with_drop_a_stalled_learner_loses_its_unmerged_work() -> None:
    run = began(sail([1.0, 1.0], P=1, H=12, unmerged="drop"))
    call = len(run.calls)
    run.until(lambda: len(run.calls) > call, 30.0)
    run["b"].stall(8.0)
    run.go(60.0)
    lost = run["b"].core.state.holdings[0].ledger.dropped
    assert sum(lost.values()) <= (12 + 2) * 100, lost
    assert "a" in run.rounds[-1].names and "b" in run.rounds[-1].names


def test_frozen_process_is_merged_again_after_it_wakes_up() -> None:
    run = began(sail([1.0, 1.0], run={"max_away_s": 500.0}))
    run["b"].freeze(40.0)
    run.go(39.0)
    assert run.syncer.state.roster.members["b"].state == "away", "it was silent for too long"
    run.go(60.0)
    assert run.fates("b")["merged"] > 0.6
    assert "b" in run.rounds[-1].names


# ---------------------------------------------------------------- the link is cut


@pytest.mark.slow
@pytest.mark.parametrize(("apart_s", "lost"), [(15.0, False), (80.0, True)])
def test_learner_without_a_link_keeps_training_and_catches_up(apart_s: float, lost: bool) -> None:
    run = began(sail([1.0, 1.0], run={"max_away_s": 500.0}))
    step = run["b"].step
    run["b"].cut_link()
    run.go(apart_s)
    assert run["b"].step - step >= apart_s - 2, "it never waits"
    run["b"].restore_link()
    run.go(60.0)
    assert "b" in run.rounds[-1].names
    assert ("too_old" in run.fates("b")) == lost, "only beyond max_age_steps"


@pytest.mark.slow
def test_learner_that_had_no_chance_is_not_reported_as_never_merged() -> None:
    run = began(sail([0.05, 0.05]))
    b, said = run["b"], ""
    for change in (b.cut_link, b.restore_link, lambda: b.stall(20.0)):
        change()
        for _ in range(150):
            run.go(0.2)
            state = run.syncer.state
            said += causes_of(state, {}, state.now_s, str)["degraded"]
    assert "missing b" in said
    assert "b trains" not in said


@pytest.mark.slow
def test_everything_is_merged_despite_a_bad_link() -> None:
    run = sail([1.0, 1.0, 1.3], link=ROUGH, H=8, P=4)
    run.go(400.0)
    for name in "abc":
        fates = run.fates(name)
        assert fates["merged"] > 0.8
        assert "died" not in fates
    assert run.participation(30.0) > 0.6


# ---------------------------------------------------------------- the syncer


def test_dead_syncer_loses_no_published_merge() -> None:
    run = began(sail([1.0, 1.0]))
    before, steps = versions(run), run["a"].step
    lives = {name: run[name].core.state.incarnation for name in "ab"}
    run.world.syncer.kill()
    run.go(20.0)
    assert run["a"].step >= steps + 19, "learners train on"
    assert versions(run) == before
    run.world.syncer.start()  # the checkers compare versions and digests
    run.go(60.0)
    assert gained(run, before) >= 3
    assert {name: run[name].core.state.incarnation for name in "ab"} == lives, "sessions go on"
    for name in "ab":
        assert set(run.fates(name)) <= NOTHING_LOST, "20 steps alone are merged later"


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.0, 0.011, 0.3, 1.7, 4.2])
def test_syncer_can_die_at_any_moment_of_a_round(delay_s: float) -> None:
    run = began(sail([1.0, 1.0]))
    call = len(run.calls)
    run.until(lambda: len(run.calls) > call, 30.0)
    run.go(delay_s)
    run.world.syncer.kill()
    before = versions(run)
    run.world.syncer.start()
    run.go(60.0)
    assert gained(run, before) >= 3
    for name in "ab":
        assert set(run.fates(name)) <= NOTHING_LOST


def test_leases_are_kept_while_the_syncer_is_down() -> None:
    run = sail([1.0, 1.0], run={"dataset_items": 100_000, "lease_items": 10})
    run.at_rest()
    run.go(10.0)
    to_read = run.syncer.state.workload.leases.to_read(1)
    run.world.syncer.kill()
    run.go(10.0)
    run.world.syncer.start()
    run.go(10.0)
    book = run.syncer.state.workload.leases
    assert book.returned == [], "no lease was taken away"
    assert to_read[-1].numbers[-1] in [lease.number for lease in book.held_by(1)]


# ---------------------------------------------------------------- disks, and an old syncer


@pytest.mark.slow
def test_full_disk_stops_merges_until_there_is_space() -> None:
    run = began(sail([1.0, 1.0]))
    run.world.syncer.disk_full = True
    run.go(20.0)
    before = versions(run)
    run.go(40.0)
    assert versions(run) == before
    said = [text for _, code, text in run.notes if code == "disk_full"]
    assert len(said) > 3 and "retrying in" in said[-1]
    run.world.syncer.disk_full = False
    run.go(120.0)
    assert gained(run, before) >= 3
    assert run["a"].step > 180, "learners must not wait for the disk"


def test_merge_lost_with_a_full_disk_was_never_published() -> None:
    run = began(sail([1.0, 1.0]))
    run.world.syncer.disk_full = True
    run.go(20.0)
    before = versions(run)
    run.world.syncer.kill()
    run.world.syncer.disk_full = False
    run.world.syncer.start()
    assert versions(run) == before
    run.go(60.0)
    assert gained(run, before) >= 2


def test_learners_ignore_an_old_syncer() -> None:
    run = began(sail([1.0, 1.0]))
    run.world.syncer.kill()
    run.world.syncer.start()
    run.go(20.0)
    learner = run["a"].core
    before = learner.snapshot()
    for old in (
        {"fragments": called(0, 1 << 30)},
        {"fragments": published(0, 99)},
        {"phase": ENDED},
    ):
        (effect,) = of(learner.handle(run.now_s, news_for(learner, epoch=1, **old)), fx.Refuse)
        assert effect.reason.code == "old_epoch"
    learner.state.now_s = before.now_s
    assert learner.state == before


# ---------------------------------------------------------------- garbage and long outages


@pytest.mark.slow
@pytest.mark.parametrize("defect", ["non_finite", "checksum", "size"])
def test_invalid_pseudo_gradient_is_dropped_and_reported(defect: str) -> None:
    run = began(sail([1.0, 1.0]))
    run["b"].next_defect = defect
    run.go(60.0)
    assert run.syncer.state.tally.dropped == {defect: 1}
    assert run.dropped.count(("b", defect)) == 1
    notes = [text for _, code, text in run.notes if code == defect]
    assert len(notes) == 1 and "was not merged" in notes[0]
    assert set(run.fates("b")) <= NOTHING_LOST, "with carry its work is in the next pseudo-gradient"


@pytest.mark.slow
def test_syncer_waits_if_all_learners_are_gone() -> None:
    run = began(sail([1.0, 1.0], run={"max_away_s": 20.0}))
    for name in "ab":
        run[name].kill()
    run.go(5.0)
    before = versions(run)
    run.go(100_000.0)
    assert versions(run) == before
    assert run.syncer.status()["away"] == 2
    assert "no site is live" in run.syncer.status()["waiting"]
    run["a"].start()
    run.go(60.0)
    assert gained(run, before) >= 2


@pytest.mark.slow
def test_learner_disconnected_for_an_hour_does_not_slow_the_others() -> None:
    run = began(sail([1.0, 1.0], run={"max_away_s": 10_000.0}, P=1, H=24))
    run["b"].cut_link()
    since_s = run.now_s
    run.go(3600.0)
    assert run.effective_h("a", since_s) == pytest.approx(24.0, abs=0.1)
    run["b"].restore_link()
    run.go(100.0)
    fates = run["b"].core.state.holdings[0].ledger.dropped
    assert fates["too_old"] == pytest.approx(3600 * 100, rel=0.03), "beyond max_age_steps"
    assert "b" in run.rounds[-1].names


@pytest.mark.slow
def test_with_k_all_a_disconnected_learner_stops_merges_but_not_training() -> None:
    run = began(sail([1.0, 1.0], run={"max_away_s": 10_000.0}, P=1, H=24, K="all"))
    run["b"].cut_link()
    run.go(1.0)
    since_s, before = run.now_s, versions(run)
    run.go(3600.0)
    assert run.merges_since(since_s) == []
    assert run["a"].step > 3600
    assert run.syncer.status()["waiting"] == "1 of 2 required sites are live"
    run["b"].restore_link()
    run.go(60.0)
    first = run.merges_since(since_s)[0]
    assert first.names == ("a", "b")
    assert min(first.steps.values()) > 3600, "all of it is merged, scaled to H steps"
    assert gained(run, before) >= 1
    for name in "ab":
        assert set(run.fates(name)) <= NOTHING_LOST


@pytest.mark.slow
def test_learners_with_different_links_share_a_run() -> None:
    run = sail([1.0, 1.0, 1.0], H=24, P=6)
    run["b"].spec = replace(run["b"].spec, link=ROUGH)
    run["c"].spec = replace(run["c"].spec, link=replace(FAST, bulk_s=1.5))
    run.go(300.0)
    for name in "abc":
        assert run.fates(name)["merged"] > 0.8


@pytest.mark.slow
@pytest.mark.parametrize(("receipt", "least", "most"), [("keep", 0.95, 1), ("overwrite", 0, 0.6)])
def test_training_during_a_full_disk_is_merged_only_under_keep(
    receipt: str, least: float, most: float
) -> None:
    run = began(sail([1.0, 1.0], receipt=receipt))
    run.world.syncer.disk_full = True
    run.go(300.0)
    run.world.syncer.disk_full = False
    run.go(300.0)
    assert least <= run.fates("a")["merged"] <= most


def test_status_names_a_site_as_soon_as_it_is_away() -> None:
    syncer = HandSyncer("a", "b")
    syncer.lose("b")
    assert syncer.core.status()["remark"] == "waiting for b to reconnect"
