"""Joining, membership, data, restarts and the end of a run, with learners and a syncer.

`test_members.py` tests the syncer's core alone. `README.md` lists the tests of each rule.
"""

from __future__ import annotations

from itertools import cycle

import pytest

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.learner.core import LearnerCore
from atoll.core.learner.leaving import LAST_VERSIONS_S
from atoll.core.messages import WANTED
from atoll.core.reasons import ENDED
from atoll.core.syncer.core import SyncerCore
from atoll.simulator.transfers import SimulatedTransfers
from pair import (
    HandLearner,
    HandSyncer,
    Run,
    called,
    calls_in,
    codes,
    fates_in,
    leaves,
    new_pseudo_gradient,
    news_for,
    news_in,
    of,
    phases_in,
    published,
    refused,
    sail,
)

# ---------------------------------------------------------------- version 0


def trained(run: Run) -> dict[str, int]:
    """The steps that each learner has done."""
    return {name: node.step for name, node in run.world.learners.items()}


def test_training_starts_after_version_0_of_every_fragment_is_durable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = sail([1.0, 1.0, 1.0], P=6)
    monkeypatch.setattr(SimulatedTransfers, "upload_initial", lambda *_: None)
    for fragment in range(5):
        run.world.syncer.receive_initial(fragment, f"{fragment}:0")
    run.go(60.0)
    assert trained(run) == {"a": 0, "b": 0, "c": 0}
    assert run.syncer.state.phase == "initialising"
    run.world.syncer.receive_initial(5, "5:0")
    run.go(60.0)
    assert min(trained(run).values()) > 0
    assert set(run.world.checks.versions) == set(range(6))


def test_next_learner_uploads_version_0_if_the_first_dies() -> None:
    run = sail([1.0, 1.0, 1.0], run={"initialise_s": 20.0, "max_away_s": 30.0})
    run.until(lambda: run.syncer.state.initialiser == "a")
    run["a"].kill()
    run.go(90.0)
    named = [text for _, code, text in run.notes if code == "initialiser"]
    assert named[0].startswith("asking a ") and named[1].startswith("asking b ")
    assert trained(run)["b"] > 0


def test_frozen_initialiser_is_replaced_at_its_deadline() -> None:
    run = sail([1.0, 1.0], run={"initialise_s": 20.0, "max_away_s": 500.0})
    run.until(lambda: run.syncer.state.initialiser == "a")
    run["a"].freeze(300.0)
    run.go(60.0)
    assert "initialiser_late" in [code for _, code, _ in run.notes]
    assert trained(run) == {"a": 0, "b": pytest.approx(trained(run)["b"])}
    assert trained(run)["b"] > 20


def test_new_process_does_not_overwrite_an_existing_model() -> None:
    syncer = HandSyncer("a")
    syncer.round("a")
    syncer(ev.InitialStored(0, "random weights"))
    assert syncer.fragment().digest == "1"
    assert not news_in(syncer.out)


# ---------------------------------------------------------------- live, busy, away, gone


def test_evaluating_learner_is_not_called_and_keeps_its_work() -> None:
    run = sail([1.0, 1.0], K=1)
    run.steps(30)
    merged = run["b"].core.state.holdings[0].ledger.merged
    run["b"].tell(ev.Busy("evaluation"))
    run["b"].stall(60.0)
    since_s = run.now_s + 2.0
    run.go(60.0)
    calls = [call for call in run.calls if call.at_s > since_s]
    assert calls and all(call.names == ("a",) for call in calls)
    assert {r.code for r in run.merges_since(since_s)} == {"all_in"}
    run["b"].tell(ev.BusyOver())
    run.go(40.0)
    assert run["b"].core.state.incarnation == 2, "the same life"
    assert run["b"].core.state.holdings[0].ledger.merged > merged
    assert "died" not in run.fates("b")


def test_learner_without_steps_counts_as_busy() -> None:
    run = sail([1.0, 1.0])
    run.steps(20)
    run["b"].stall(30.0)
    run.go(6.0)
    assert run.syncer.state.roster.members["b"].state == "busy"
    assert run.syncer.status()["busy"] == 1
    run.go(30.0)
    assert run.syncer.state.roster.members["b"].state == "live"


@pytest.mark.slow
@pytest.mark.parametrize("apart_s", [20.0, 60.0])
def test_session_continues_after_the_link_was_cut(apart_s: float) -> None:
    run = sail([1.0, 1.0], run={"max_away_s": 100.0})
    run.steps(30)
    before = run["b"].core.state.incarnation
    run["b"].cut_link()
    run.go(apart_s)
    assert run.syncer.status()["away"] == 1
    assert run["b"].step > 25 + apart_s, "it keeps training"
    run["b"].restore_link()
    run.go(40.0)
    assert run.syncer.status()["live"] == 2
    assert run["b"].core.state.incarnation == before
    fates = run.fates("b")
    assert "died" not in fates
    if apart_s <= 2 * 12:
        assert set(fates) <= {"merged", "in_flight", "open"}, "work of up to 2 H steps is merged"
    else:
        assert 0.3 < fates["too_old"] < 0.6, "longer work on an old base is dropped"


def test_learner_disconnected_for_longer_than_max_away_s_gets_a_new_life() -> None:
    run = sail([1.0, 1.0], run={"max_away_s": 20.0})
    run.steps(30)
    before = run["b"].core.state.incarnation
    run["b"].cut_link()
    run.go(40.0)
    assert run.syncer.status()["registered"] == 1
    assert "b" not in run.syncer.state.roster.members
    run["b"].restore_link()
    run.go(40.0)
    assert run["b"].core.state.incarnation > before
    assert run["b"].core.state.phase == "training"
    run.go(60.0)
    assert run.fates("b")["merged"] > 0.5


def test_any_message_ends_the_state_away() -> None:
    syncer = HandSyncer("a", "b", silence_s=10.0, beat_s=2.0)
    syncer.wait(9.0)
    syncer.beat("a")
    assert syncer.core.state.roster.members["b"].state == "live"
    syncer.wait(2.0)
    assert syncer.core.state.roster.members["b"].state == "away"
    assert syncer.core.state.roster.members["a"].state == "live"
    syncer.announce(syncer.cut("b", end_token=100, steps=1, at_step=1))
    syncer.report("b")
    assert syncer.core.state.roster.members["b"].state == "live"


# ---------------------------------------------------------------- incarnations


def test_replaced_process_does_not_rejoin() -> None:
    run = sail([1.0, 1.0])
    run.steps(20)
    old = run["b"].core
    run["b"].kill()
    run["b"].start()  # a new process with the same name, before the old session has ended
    run.go(30.0)
    assert run["b"].core.state.incarnation == 3
    assert run["b"].core.state.phase == "training"
    news = news_for(old, refused="replaced", why="by a newer one", final=True)
    effects = old.handle(run.now_s, news)
    assert [(over.failed, over.reason.code) for over in of(effects, fx.Over)] == [
        (True, "replaced")
    ]
    assert old.next_deadline_s() == float("inf"), "it doesn't try to rejoin"


def test_new_life_voids_the_work_of_the_earlier_one() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    old = syncer.arrive("b")
    late = syncer.cut("b")
    syncer.join("b")
    assert old.id in [discard.id for discard in of(syncer.out, fx.Discard)]
    syncer(ev.UploadArrived(late))
    assert codes(syncer.out, fx.Discard) == ["life_over"]
    syncer.arrive("a")
    syncer.close()
    assert syncer.merged_names() == ["a"]


@pytest.mark.parametrize("left", [True, False])
def test_last_pseudo_gradient_is_merged_if_its_learner_left_but_not_if_it_was_lost(
    left: bool,
) -> None:
    syncer = HandSyncer("a", "b", K=1, run={"max_away_s": 1.0}, first_round_s=100.0)
    syncer.steps(4)
    syncer.arrive("b")
    if left:
        syncer.leave("b")
    else:
        syncer.lose("b")
        syncer.wait(1.5)
    assert ("b" in syncer.core.state.roster.members) == left
    syncer.arrive("a")
    syncer.close()
    assert syncer.merged_names() == (["a", "b"] if left else ["a"])
    syncer.merge()
    assert "b" not in syncer.core.state.roster.members


@pytest.mark.parametrize("returns", [True, False])
def test_last_pseudo_gradient_is_merged_at_once_if_no_round_comes_in_time(
    returns: bool,
) -> None:
    syncer = HandSyncer("a", "b")
    syncer.round("a", "b")
    syncer.steps(1)
    syncer.arrive("b")
    assert syncer.fragment().at_rest
    syncer.leave("b")
    if returns:
        syncer.hello("b", "its next process")
    else:
        syncer.leave("a")
    assert [part.learner for part in syncer.fragment().merge.terms] == ["b"]


def test_learners_with_new_names_leave_no_state_behind() -> None:
    syncer = HandSyncer("a")
    for number in range(10, 40):
        name = f"spot-{number}"
        syncer.join(name)
        syncer.round("a", name)
        assert name in syncer.fragment().last_merged
        syncer.leave(name)
    syncer.round("a")
    assert sorted(syncer.core.state.roster.members) == ["a"]
    assert sorted(syncer.core.state.schedule.tracks) == ["a"]
    assert sorted(syncer.fragment().last_merged) == ["a"]


# ---------------------------------------------------------------- the end


def test_every_fragment_has_one_last_round_at_the_budget() -> None:
    run = sail([1.0, 1.0], P=4, run={"budget_tokens": 10_000})
    run.until(lambda: run.syncer.state.phase == "finishing", 200.0)
    before, at_s = dict(run.world.checks.versions), run.now_s
    run.until(lambda: run.syncer.state.phase == "ended", 120.0)
    rounds = [run.world.checks.versions[p] - before[p] for p in range(4)]
    assert rounds in ([1] * 4, [2, 1, 1, 1], [1, 2, 1, 1], [1, 1, 2, 1], [1, 1, 1, 2])
    assert {node.over_code for node in run.world.learners.values()} == {"ended"} or (
        run.go(20.0) and {n.over_code for n in run.world.learners.values()} == {"ended"}
    )
    status = run.syncer.status()
    assert 10_000 <= status["merged"] < 10_000 + 200 * (run.now_s - at_s + 24)
    assert status["merged"] > 0.93 * status["trained"]


@pytest.mark.slow
def test_last_rounds_end_at_their_deadline_without_a_frozen_learner() -> None:
    run = sail([1.0, 1.0], K=2, run={"budget_tokens": 10_000})
    run.until(lambda: run.syncer.state.phase == "finishing", 200.0)
    run["b"].freeze(10_000.0)
    run.until(lambda: run.syncer.state.phase != "finishing", 140.0)
    run.until(lambda: run.syncer.state.outcome == "suspended", 3600.0)  # K = 2 needs b


def test_pseudo_gradient_for_an_open_round_can_be_the_last_one() -> None:
    syncer = HandSyncer("a")
    syncer.steps(4)
    pseudo_gradient = syncer.cut("a")
    syncer(ev.StopAsked("enough"))
    syncer.say("a", steps_ahead=0)
    syncer(ev.UploadArrived(pseudo_gradient))
    assert phases_in(syncer.merge()) == {"a": ENDED}
    assert syncer.fragment().version == 1


def test_running_merge_is_followed_by_one_last_round() -> None:
    syncer = HandSyncer("a")
    syncer.steps(4)
    syncer.arrive("a")
    syncer(ev.StopAsked("enough"))
    syncer.merge()
    syncer.report("a")
    assert calls_in(syncer.say("a", steps_ahead=0)) == {0: {"a"}}, "without waiting for H steps"
    syncer.arrive("a")
    assert phases_in(syncer.merge()) == {"a": ENDED}
    assert syncer.fragment().version == 2


def test_last_rounds_wait_for_away_learners_until_their_deadline() -> None:
    syncer = HandSyncer("a")
    syncer.round("a")
    syncer.steps(1)
    syncer(ev.StopAsked("enough"))
    syncer.say("a", steps_ahead=0)
    syncer.lose("a")
    assert syncer.core.state.phase == "finishing"
    kept = syncer.core.snapshot()
    assert calls_in(syncer.back("a"))
    syncer.arrive("a")
    assert phases_in(syncer.merge()) == {"a": ENDED}
    syncer.core = SyncerCore.restore(syncer.settings, syncer.run, kept)
    syncer.wait(syncer.run.max_away_s)
    assert syncer.core.state.phase == "ended"


def test_run_without_learners_ends_at_once() -> None:
    syncer = HandSyncer("a")
    syncer.round("a")
    syncer.leave("a")
    syncer(ev.StopAsked("enough"))
    assert syncer.core.state.phase == "ended"


def test_budget_in_steps_counts_the_steps_of_all_learners() -> None:
    run = sail([1.0, 1.0], P=4, run={"budget_tokens": 0, "budget_steps": 100})
    run.until(lambda: run.syncer.state.phase == "ended", 300.0)
    status = run.syncer.status()
    assert 100 <= run.syncer.state.merged_length < 100 + 2 * 24
    assert status["merged"] == 100 * run.syncer.state.merged_length
    assert status["budget"] == pytest.approx(100 * 100, rel=0.01)


def test_progress_continues_after_a_new_life_and_a_restarted_syncer() -> None:
    run = sail([1.0, 1.0], run={"budget_tokens": 100_000, "max_away_s": 10.0})
    run.steps(100)
    before = run["b"].core.state.run.merged
    run["b"].cut_link()
    run.go(30.0)
    run["b"].restore_link()
    run.world.syncer.kill()
    run.go(3.0)
    run.world.syncer.start()
    run.go(60.0)
    assert run["b"].core.state.incarnation > 2
    assert 15_000 < before < run["b"].core.state.run.merged <= 100_000


def test_trained_tokens_include_every_life_once() -> None:
    run = sail([1.0, 1.0], run={"max_away_s": 10.0})
    run.steps(30)
    run["b"].kill()
    first_life = run["b"].tokens
    run.go(20.0)
    run["b"].start()
    run.go(60.0)
    run["a"].stall(1e6)
    run["b"].stall(1e6)
    run.go(5.0)
    total = run["a"].tokens + first_life + run["b"].tokens
    assert run.syncer.status()["trained"] == total


# ---------------------------------------------------------------- data


# ---------------------------------------------------------------- epochs


def test_learner_refuses_a_lower_epoch() -> None:
    learner = HandLearner(P=2)
    learner.hear(epoch=3, fragments=published(0, 1))
    for old in ({"fragments": published(1, 5)}, {"fragments": called(1, 9)}, {"phase": ENDED}):
        assert refused(learner.core, news_for(learner.core, epoch=2, **old)) == "old_epoch"


def test_restarted_syncer_uses_a_higher_epoch() -> None:
    syncer = HandSyncer("a")
    syncer.round("a")
    syncer.crash()
    syncer.back("a")
    assert {news.epoch for news in news_in(syncer.out)} == {2}
    with pytest.raises(AssertionError, match="higher epoch"):
        syncer(ev.Restarted(2))


# ---------------------------------------------------------------- durable, and restarts


def test_restarted_syncer_knows_every_published_merge() -> None:
    syncer = HandSyncer("a", "b")
    syncer.round("a", "b")
    kept = syncer.core.durable()
    syncer.round("a", "b")
    syncer.round("a")
    for state in (kept, None):
        syncer.crash(state)
        fragment = syncer.fragment()
        assert (fragment.version, fragment.merged_tokens) == (3, 400 * 2 + 400 * 2 + 400)
        assert {name: mark.version for name, mark in fragment.last_merged.items()} == {
            "a": 3,
            "b": 2,
        }
        tally = syncer.core.state.tally
        assert (tally.merges, tally.solo, tally.learners_merged) == (3, 1, 5)


def test_merge_in_both_snapshot_and_log_counts_once() -> None:
    syncer = HandSyncer("a")
    syncer.round("a")
    syncer.crash(syncer.core.durable())
    syncer.crash(syncer.core.durable())
    assert (syncer.fragment().version, syncer.fragment().merged_tokens) == (1, 400)


def test_restarted_syncer_does_not_merge_a_pseudo_gradient_again() -> None:
    syncer = HandSyncer("a", "b")
    kept = syncer.core.durable()
    order = syncer.round("a", "b")
    syncer.crash(kept)
    for name in ("a", "b"):
        syncer.back(name)
    (part, _) = order.terms
    syncer(ev.UploadArrived(part.pseudo_gradient))
    assert codes(syncer.out, fx.Discard) == ["counted"]


def test_restarted_syncer_asks_again_for_unmerged_pseudo_gradients() -> None:
    syncer = HandSyncer("a", "b")
    syncer.round("a", "b")
    syncer.steps(4)
    pseudo_gradient = syncer.arrive("b")
    syncer.crash(syncer.core.durable())
    assert syncer.fragment().round is None
    syncer.back("b")
    syncer.beat("b", sent=(pseudo_gradient,))
    assert fates_in(syncer.out) == [(pseudo_gradient.id.number, WANTED)]
    syncer(ev.UploadArrived(pseudo_gradient))
    assert syncer.fragment().fallback == {"b": pseudo_gradient}


def test_restarted_syncer_uses_new_round_numbers() -> None:
    syncer = HandSyncer("a")
    syncer.round("a")
    kept, log = syncer.core.durable(), list(syncer.log)
    syncer.steps(4)
    lost = syncer.fragment().round_number
    syncer.log = log
    syncer.crash(kept)
    syncer.back("a")
    effects = syncer.steps(8)
    calls = [told.call for news in news_in(effects) for told in news.fragments if told.call]
    assert min(calls) > lost


def test_restored_cores_continue_exactly_as_before() -> None:
    first, second = HandSyncer("a", "b"), HandSyncer("a", "b")
    first.round("a", "b")
    second.round("a", "b")
    second.core = SyncerCore.restore(second.settings, second.run, second.core.snapshot())
    for syncer in (first, second):
        syncer.steps(3)
        syncer.arrive("a")
    assert first.out == second.out
    assert first.core.state == second.core.state

    learner = HandLearner()
    learner.steps(4)
    learner.cut()
    copied = LearnerCore.restore(learner.settings, "layout-1", learner.core.snapshot())
    event = ev.StepBoundary(9, 900, 1.0)
    assert copied.handle(9.0, event) == learner.core.handle(9.0, event)
    assert copied.state == learner.core.state


# ---------------------------------------------------------------- refused events

STEP = {"step": 9, "tokens": 900, "step_s": 1.0}


@pytest.mark.parametrize(
    ("event", "code"),
    [
        (ev.Merged(0, 9, "x"), "unasked"),
        (ev.MergeFailed(0, 9, "x", "y"), "unasked"),
        (ev.InitialStored(7, "x"), "unasked"),
        (STEP | {"incarnation": 9}, "life_over"),
        (STEP | {"name": "z"}, "life_over"),
        (STEP | {"step_s": -1.0}, "malformed"),
        (STEP | {"step_s": float("nan")}, "malformed"),
        (STEP | {"step_s": 1e17}, "malformed"),
        ({"incarnation": 9}, "life_over"),
        ({"step_age_s": float("inf")}, "malformed"),
        ({"fetch_s": 1e17}, "malformed"),
    ],
    ids=str,
)
def test_event_refused_by_the_syncer_has_a_reason_and_changes_nothing(
    event: object, code: str
) -> None:
    syncer = HandSyncer("a")
    if isinstance(event, dict):  # changes to a's next standing
        event = syncer.standing(**({"name": "a"} | event))
    assert refused(syncer.core, event) == code


def test_syncer_refuses_foreign_and_repeated_pseudo_gradients() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    pseudo_gradient = syncer.arrive("a")
    assert refused(syncer.core, ev.UploadArrived(pseudo_gradient)) == "duplicate"
    foreign = [
        PseudoGradient(PseudoGradientId("z", 1, 1), 0, 0, 0, 100, 1, 1, 1),
        PseudoGradient(PseudoGradientId("a", 1, 1), 5, 0, 0, 100, 1, 1, 1),
        PseudoGradient(PseudoGradientId("a", 1, 1), -1, 0, 0, 100, 1, 1, 1),
    ]
    for each in foreign:
        assert refused(syncer.core, ev.UploadArrived(each)) == "foreign"


@pytest.mark.parametrize(
    "event",
    [
        {"fragments": called(9)},
        {"fragments": called(-1)},
        {"fragments": called(tau=0)},
        {"fragments": published(0, -1)},
        {"fragments": published(9, 1)},
        {"merged": -1, "budget": 100},
        {"merged": 10, "budget": 0},
        {"learner": "b", "incarnation": 2},
        {"process": "process-2", "incarnation": 2},
        {"process": "process-2", "refused": "x", "why": "y", "final": True},
        ev.Fetched(0, 5),
        ev.JoinAsked("process-1"),
    ],
    ids=str,
)
def test_event_refused_by_a_learner_has_a_reason_and_changes_nothing(event: object) -> None:
    learner = HandLearner()
    learner.steps(3)
    if isinstance(event, dict):  # changes to the next news
        event = news_for(learner.core, **event)
    assert refused(learner.core, event)


def test_learner_refuses_everything_after_the_end() -> None:
    learner = HandLearner()
    assert leaves(learner.end()), "the syncer exits after all learners have left"
    assert refused(learner.core, news_for(learner.core, fragments=called())) == "over"


def test_learner_leaves_after_it_has_fetched_the_last_version() -> None:
    learner = HandLearner()
    learner.announce(0, 1)
    assert not leaves(learner.end())
    assert leaves(learner(ev.Fetched(0, 1)))


def behind_at_the_end() -> HandLearner:
    """A learner that is still downloading both fragments when the run ends."""
    learner = HandLearner(P=2)
    learner.announce(0, 1)
    learner.announce(1, 1)
    learner.end()
    return learner


def test_learner_waits_for_the_final_model_as_long_as_it_is_arriving() -> None:
    learner = behind_at_the_end()
    learner.now_s += 10 * LAST_VERSIONS_S
    assert not of(learner(ev.Tick()), fx.Over), "a download that stalls would have failed"
    learner(ev.Fetched(0, 1))
    for _ in range(3):
        learner.now_s += 10 * LAST_VERSIONS_S
        learner(ev.FetchFailed(1, 1, "the link broke", False, has_progressed=True))
        learner.now_s += learner.settings.retry_s
        assert of(learner(ev.Tick()), fx.Fetch)
    (over,) = of(learner(ev.Fetched(1, 1)), fx.Over)
    assert (over.failed, over.reason.code) == (False, "ended")


def test_learner_that_is_told_to_leave_meanwhile_does_not_claim_the_final_model() -> None:
    learner = behind_at_the_end()
    learner.steps(1)
    (over,) = of(learner(ev.LeaveAsked("SIGTERM", 25.0, is_done=False)), fx.Over)
    assert (over.failed, over.reason.code) == (False, "left")


@pytest.mark.parametrize("is_linked", [True, False])
def test_learner_fails_if_the_final_model_stops_arriving(is_linked: bool) -> None:
    learner = behind_at_the_end()
    began_s, effects = learner.now_s, list[fx.Effect]()
    if not is_linked:
        learner(ev.LinkDown("the syncer is gone"))
    for fragment in cycle([0, 1]):  # in turn, so that one download is always under way
        learner.now_s += 20
        effects += learner(ev.FetchFailed(fragment, 1, "it stalled", False))
        learner.now_s += learner.settings.retry_s
        effects += learner(ev.Tick())
        if of(effects, fx.Over) or learner.now_s > began_s + 2 * LAST_VERSIONS_S:
            break
    (over,) = of(effects, fx.Over)
    assert (over.failed, over.reason.code) == (True, "no_final_model")
    assert learner.now_s >= began_s + LAST_VERSIONS_S


def facts(syncer: HandSyncer) -> object:
    """The state of a syncer without its timers."""
    state = syncer.core.snapshot()
    state.roster.heap.clear()
    for member in state.roster.members.values():
        member.next_check_s = 0.0
    return state


@pytest.mark.parametrize("times", [1, 2, 5])
def test_repeated_messages_change_nothing(times: int) -> None:
    syncer, once = HandSyncer("a", "b"), HandSyncer("a", "b")
    standing = syncer.standing("a", step=2, tokens=200, step_s=1.0)
    once(standing)
    for _ in range(times):
        syncer(standing)
    assert facts(syncer) == facts(once)

    learner = HandLearner()
    learner.steps(4)
    for _ in range(times):
        learner.hear(fragments=called())
    assert len(learner.cuts) == 1
    sent = new_pseudo_gradient(learner.boundary())
    learner.hear(fragments=called())
    assert not learner.cuts, "a call is answered only once"
    for _ in range(times):
        learner.announce(0, 1, sent)
    learner(ev.Fetched(0, 1))
    learner.boundary()
    assert learner.fates() == {"merged": 500, "open": 100}
