"""Joining, membership, data, restarts and the end of a run, in the syncer's core alone.

`test_scenarios_members.py` tests the same with learners and a network.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.messages import LearnerReport
from atoll.core.reasons import ENDED
from atoll.core.settings import ProtocolSettings, RunSettings, SettingsError
from atoll.core.states import FINISHING, INITIAL, LEFT, TRAINING
from atoll.core.syncer.core import SyncerCore
from atoll.core.workload.leases import MOST_ASKED
from atoll.simulator.invariants import check_syncer
from pair import (
    LAYOUT,
    STEP_TOKENS,
    HandSyncer,
    codes,
    fates_in,
    initialisers_in,
    leases_in,
    news_in,
    of,
    phases_in,
    refusals_in,
    versions_in,
)

NEVER = float("inf")
PROTOCOL = ProtocolSettings(M=3, P=4, H=8)
DATA: dict[str, Any] = {"dataset_items": 100, "lease_items": 10}


def empty(**run: Any) -> HandSyncer:
    """A syncer that waits for version 0, with the timeouts of real runs."""
    limits = {"silence_s": 10.0, "busy_after_steps": 3.0, "look_ahead": 0}
    run = {"budget_tokens": 1_000_000, "max_away_s": 120.0} | run
    return HandSyncer(run=run, begun=False, M=3, P=4, H=8, K=1, **limits)


def wait_beside(syncer: HandSyncer, seconds: float) -> None:
    """Let time pass while learner z stays live, so that the others can be gone for good."""
    if "z" not in syncer.life:
        syncer.join("z")
    for _ in range(int(seconds)):
        syncer.beat("z")
        syncer.wait(1.0)


def begun(**run: Any) -> HandSyncer:
    """A syncer with version 0 and the timeouts of real runs."""
    syncer = empty(**run)
    syncer.begin()
    return syncer


def lives_in(effects: list[fx.Effect]) -> dict[tuple[str, str], int]:
    """The life that each learner's process was told to have."""
    welcomes = [news for news in news_in(effects) if not news.refused]
    return {(news.learner, news.process): news.incarnation for news in welcomes}


def alive(syncer: HandSyncer, name: str, seconds: float) -> list[fx.Effect]:
    """Let time pass while this learner sends signs of life."""
    effects: list[fx.Effect] = []
    for _ in range(int(seconds)):
        effects += syncer.beat(name)
        effects += syncer.wait(1.0)
    return effects


# ---------------------------------------------------------------- joining


def test_learner_joins_only_after_its_incarnation_is_durable() -> None:
    syncer = empty()
    syncer.hold_back = True
    syncer.hello("a", "p1")
    assert [type(effect) for effect in syncer.out] == [fx.Persist]
    assert syncer.hello("a", "p1") == [], "one incarnation for one process"
    syncer(ev.Persisted(1))
    assert lives_in(syncer.out) == {("a", "p1"): 1}
    assert phases_in(syncer.out) == {"a": INITIAL}


def test_repeated_hello_gets_the_same_incarnation() -> None:
    syncer = empty()
    assert syncer.join("a", "p1") == syncer.join("a", "p1") == 1


def test_another_layout_is_rejected_with_both_named() -> None:
    syncer = empty()
    syncer.hello("a", "p1", layout="layout-2")
    (rejected,) = refusals_in(syncer.out)
    assert (rejected.refused, rejected.final, rejected.process) == ("layout", True, "p1")
    assert LAYOUT in rejected.why
    assert "layout-2" in rejected.why
    assert codes(syncer.out, fx.Refuse) == ["layout"]


@pytest.mark.parametrize("name", ["", "a\nb", "a" * 201])
def test_invalid_learner_name_is_rejected(name: str) -> None:
    syncer = empty()
    syncer.hello(name, "p1")
    assert codes(syncer.out, fx.Refuse) == ["malformed"]
    assert not syncer.core.state.roster.members


def test_new_process_replaces_a_lost_one() -> None:
    syncer = empty()
    old = syncer.join("a", "p1")
    new = syncer.join("a", "p2")
    assert new > old
    refusal, close, welcome = [e for e in syncer.out if isinstance(e, fx.Send | fx.Close)][-3:]
    assert isinstance(refusal, fx.Send) and isinstance(close, fx.Close)
    assert (refusal.message.process, refusal.message.refused) == ("p1", "replaced")
    assert close.process == "p1"
    assert lives_in([welcome]) == {("a", "p2"): new}

    syncer.hello("a", "p1", incarnation=old)
    (rejected,) = refusals_in(syncer.out)
    assert (rejected.refused, rejected.final, rejected.process) == ("replaced", True, "p1")
    syncer.hello("a", "p1")
    assert codes(syncer.out, fx.Refuse) == ["replaced"]
    assert syncer.core.state.roster.members["a"].incarnation == new


def test_replaced_process_is_told_at_its_next_message() -> None:
    syncer = begun()
    old = syncer.join("a", "p1")
    syncer.join("a", "p2")
    syncer.beat("a", incarnation=old)
    assert [(r.refused, r.process) for r in refusals_in(syncer.out)] == [("replaced", "p1")]
    assert codes(syncer.out, fx.Refuse) == ["replaced"]


def test_later_of_two_processes_wins_in_any_order_of_records() -> None:
    syncer = empty()
    syncer.hold_back = True
    syncer.hello("a", "p1")
    syncer.hello("a", "p2")
    syncer(ev.Persisted(2))
    assert lives_in(syncer.out) == {("a", "p2"): 2}
    syncer(ev.Persisted(1))
    assert refusals_in(syncer.out)[0].process == "p1"
    assert syncer.core.state.roster.members["a"].incarnation == 2


def test_lost_process_cannot_take_its_name_back() -> None:
    syncer = empty()
    syncer.join("a", "p1")
    wait_beside(syncer, 200.0)
    assert list(syncer.core.state.roster.members) == ["z"]
    syncer.join("a", "p2")
    syncer.hello("a", "p1", incarnation=1)
    assert codes(syncer.out, fx.Refuse) == ["replaced"]


@pytest.mark.slow
def test_number_of_remembered_processes_is_limited() -> None:
    syncer = empty()
    for number in range(5000):
        syncer.join("a", f"p{number}")
        syncer.lose("a")
    assert len(syncer.core.state.replaced) == 4096
    assert len(syncer.core.state.roster.members) == 1


# ---------------------------------------------------------------- version 0


def test_first_learner_uploads_version_0_then_all_begin() -> None:
    syncer = empty()
    syncer.join("a")
    assert initialisers_in(syncer.out) == ["a"]
    syncer.join("b")
    assert "b" not in initialisers_in(syncer.out)
    for fragment in (0, 1, 1, 2):
        syncer(ev.InitialStored(fragment, "0"))
    assert TRAINING not in phases_in(syncer.out).values()
    syncer(ev.InitialStored(3, "0"))
    assert phases_in(syncer.out) == {"a": TRAINING, "b": TRAINING}
    syncer.join("c")
    assert phases_in(syncer.out) == {"c": TRAINING}


def test_learners_begin_only_after_the_record_is_durable() -> None:
    syncer = empty()
    syncer.join("a")
    syncer.hold_back = True
    for fragment in range(4):
        syncer(ev.InitialStored(fragment, "0"))
    assert TRAINING not in phases_in(syncer.out).values()
    syncer(ev.Persisted(syncer.core.state.record_number))
    assert phases_in(syncer.out) == {"a": TRAINING}


def test_next_learner_uploads_version_0_if_the_first_leaves() -> None:
    syncer = empty()
    syncer.join("a")
    syncer.join("b")
    syncer.leave("a")
    assert initialisers_in(syncer.out) == ["b"]


def test_silent_initialiser_is_replaced_at_its_deadline() -> None:
    syncer = empty()
    for name in ("a", "b", "c"):
        syncer.join(name)
    asked = []
    for _ in range(400):
        for name in ("b", "c"):
            syncer.beat(name)
        asked += initialisers_in(syncer.wait(1.0))
    assert asked == ["b", "c", "b"]


def test_only_learner_stays_the_initialiser() -> None:
    syncer = empty()
    syncer.join("a")
    alive(syncer, "a", 125)
    assert syncer.core.state.initialiser_life == syncer.life["a"]
    assert syncer.core.state.initialise_at_s == 240.0


def test_each_fragment_of_version_0_extends_the_deadline() -> None:
    syncer = empty()
    syncer.join("a")
    syncer.join("b")
    for fragment in range(3):
        for _ in range(100):
            syncer.beat("a")
            assert "b" not in initialisers_in(syncer.wait(1.0))
        syncer(ev.InitialStored(fragment, "0"))


def test_lost_news_are_sent_again() -> None:
    syncer = empty()
    syncer.join("a")
    syncer.loses_messages = True
    syncer.begin()
    syncer.loses_messages = False
    assert not news_in(syncer.beat("a")), "the news may still arrive"
    syncer.wait(syncer.settings.beat_s)
    syncer.beat("a")
    assert phases_in(syncer.out) == {"a": TRAINING}
    assert versions_in(syncer.out) == {0: 0, 1: 0, 2: 0, 3: 0}
    syncer.wait(syncer.settings.beat_s)
    assert syncer.beat("a") == [], "nothing is sent a third time"


# ---------------------------------------------------------------- membership


def test_away_learner_resumes_its_session_before_the_lease_ends() -> None:
    syncer = begun()
    a = syncer.join("a", "p1")
    syncer.stepped("a", 5, 500)
    syncer.lose("a")
    assert syncer.core.status()["away"] == 1
    syncer.wait(119.0)
    syncer.back("a")
    (news,) = news_in(syncer.out)
    assert (news.process, news.incarnation, news.phase) == ("p1", a, TRAINING)
    assert (news.run.merged, news.run.budget) == (0, 1_000_000)
    alive(syncer, "a", 5.0)
    assert syncer.core.status()["registered"] == 1


def test_learner_away_for_longer_than_max_away_s_gets_a_new_life() -> None:
    syncer = begun()
    a = syncer.join("a", "p1")
    syncer.lose("a")
    wait_beside(syncer, 120.0)
    assert [effect.reason.code for effect in of(syncer.out, fx.Close)] == ["lost"]
    assert syncer.core.status()["registered"] == 1
    syncer.beat("a")
    (rejected,) = refusals_in(syncer.out)
    assert not rejected.final
    assert syncer.join("a", "p1") > a


def test_sessions_survive_if_all_learners_vanish_at_once() -> None:
    syncer = begun()
    lives = [syncer.join(name) for name in "ab"]
    syncer.wait(10_000.0)
    assert syncer.core.status()["away"] == 2, "the syncer's own network may have been down"
    syncer.back("a")
    assert news_in(syncer.out)[0].incarnation == lives[0]
    syncer.wait(5.0)
    syncer.back("b")
    assert news_in(syncer.out)[0].incarnation == lives[1]
    syncer.lose("b")
    wait_beside(syncer, 121.0)
    assert list(syncer.core.state.roster.members) == ["a", "z"]


def test_stopped_run_ends_without_its_away_learners() -> None:
    syncer = begun()
    for name in "ab":
        syncer.join(name)
    syncer.wait(1000.0)
    syncer(ev.StopAsked("stopped"))
    syncer.wait(300.0)
    assert syncer.core.state.phase == "ended"
    assert not syncer.core.state.roster.members


def test_sessions_end_if_learners_come_one_after_another() -> None:
    syncer = begun()
    for number in range(20):
        name = f"spot-{number}"
        syncer.join(name)
        for _ in range(60):
            syncer.beat(name)
            syncer.wait(1.0)
        syncer.lose(name)
        syncer.wait(300.0)
    assert syncer.core.status()["registered"] == 2


def test_silent_learner_is_away_until_its_next_message() -> None:
    syncer = begun()
    syncer.join("a")
    syncer.wait(11.0)
    assert "away" in codes(syncer.out, fx.Note)
    syncer.stepped("a", 1, 10)
    assert "back" in codes(syncer.out, fx.Note)
    assert syncer.core.status()["live"] == 1


def test_time_away_starts_again_after_each_reconnect() -> None:
    syncer = begun()
    syncer.join("a")
    for _ in range(5):
        syncer.lose("a")
        syncer.wait(100.0)
        assert syncer.core.status()["registered"] == 1
        syncer.back("a")
    syncer.lose("a")
    syncer.lose("a")
    wait_beside(syncer, 121.0)
    assert syncer.core.status()["registered"] == 1


def test_evaluating_learner_is_reported_as_busy_once() -> None:
    syncer = begun()
    syncer.join("a")
    syncer.stepped("a", 1, 10)
    assert "busy" in codes(syncer.beat("a", busy="evaluation"), fx.Note)
    assert codes(syncer.beat("a", busy="evaluation"), fx.Note) == []
    assert syncer.core.status()["busy"] == 1
    assert "steps_again" in codes(syncer.stepped("a", 2, 20), fx.Note)


def test_run_whose_learners_all_evaluate_is_not_stopped() -> None:
    syncer = begun()
    syncer.join("a")
    syncer.stepped("a", 1, 10)
    syncer.beat("a", busy="evaluation")
    for _ in range(40):
        syncer.wait(1.0)
        syncer.beat("a", busy="saving")
    status = syncer.core.status()
    assert (status["live"], status["waiting"]) == (0, "")
    assert status["remark"] == "no merges while sites evaluate or save: a"


def test_learner_lost_right_after_joining_is_away() -> None:
    syncer = begun()
    syncer.join("a")
    syncer.lose("a")
    assert syncer.core.status()["away"] == 1


# ---------------------------------------------------------------- progress and end


def test_trained_tokens_count_every_life_once() -> None:
    syncer = begun()
    old = syncer.join("a", "p1")
    syncer.join("b")
    for tokens in (100, 300, 200, 300):
        syncer.stepped("a", tokens, tokens)
    syncer.stepped("b", 1, 50)
    syncer.join("a", "p2")
    syncer.stepped("a", 9, 9999, incarnation=old)
    assert codes(syncer.out, fx.Refuse) == ["replaced"]
    syncer.stepped("a", 1, 25)
    assert syncer.core.state.trained_tokens == 375


def test_merged_tokens_are_weighted_by_fragment_size() -> None:
    syncer = begun(fragment_sizes=(1, 1, 1, 7))
    for fragment, merged in ((3, 1000), (0, 500)):
        syncer(ev.MergeRecovered(fx.Merge(fragment, 1, merged_tokens=merged), "1"))
    assert syncer.core.status()["merged"] == 750


@pytest.mark.parametrize("from_snapshot", [True, False])
def test_ended_run_continues_with_a_larger_budget(from_snapshot: bool) -> None:
    syncer = HandSyncer("a", run={"budget_tokens": 800})
    syncer.round("a")
    syncer.steps(4)
    syncer.say("a", steps_ahead=0)
    syncer.arrive("a")
    syncer.merge()
    syncer.leave("a")
    assert syncer.core.state.phase == "ended"
    syncer.run = replace(syncer.run, budget_tokens=1600)
    syncer.crash(syncer.core.durable() if from_snapshot else None)
    assert syncer.core.state.phase == "training"
    syncer.join("b")
    assert phases_in(syncer.out) == {"b": TRAINING}
    syncer.steps(4)
    syncer.arrive("b")
    syncer.merge()
    assert (syncer.fragment().version, syncer.core.state.tokens_in_model) == (3, 1200)
    syncer.crash()
    assert syncer.core.state.phase == "training", "the larger budget is durable"
    syncer.join("c")
    syncer.steps(4, "c")
    syncer.say("c", steps_ahead=0)
    syncer.arrive("c")
    syncer.leave("c")
    syncer.merge()
    assert syncer.core.state.phase == "ended"


def test_stopped_run_stays_ended_after_a_restart() -> None:
    syncer = HandSyncer("a", run={"budget_tokens": 1000})
    syncer.round("a")
    syncer(ev.StopAsked("enough"))
    syncer.leave("a")
    syncer.crash()
    assert syncer.core.state.phase == "ended"
    syncer.run = replace(syncer.run, budget_tokens=2000)
    syncer.crash()
    assert syncer.core.state.phase == "training"


# ---------------------------------------------------------------- wrong token counts


def test_huge_token_count_in_a_report_does_not_end_the_run() -> None:
    syncer = HandSyncer("a", "guest", run={"budget_tokens": 100_000})
    syncer.round("a")
    syncer.round("a")
    syncer.stepped("guest", 5, 10**12)
    assert syncer.core.state.phase == "training"
    assert syncer.core.state.trained_tokens < 100_000, "the claim isn't shown as trained either"


def test_pseudo_gradient_with_far_too_many_tokens_is_dropped_with_the_reason() -> None:
    syncer = HandSyncer("a", "b", run={"budget_tokens": 100_000})
    syncer.round("a")
    syncer.steps(4)
    syncer.arrive("b", end_token=10**9)
    (dropped,) = news_in(syncer.out)[-1].fates
    assert dropped.code == "miscounted"
    assert "125,000,000 tokens per step, but 100 is typical" in dropped.sentence
    assert "not a running total" in dropped.sentence
    syncer.arrive("a")
    syncer.close()
    assert [part.learner for part in syncer.fragment().merge.terms] == ["a"]


def test_learner_with_eight_times_as_many_tokens_per_step_is_merged() -> None:
    syncer = HandSyncer("a", "b")
    syncer.round("a")
    syncer.steps(4)
    syncer.arrive("b", end_token=8 * 8 * STEP_TOKENS)
    syncer.arrive("a")
    assert syncer.merged_names() == ["a", "b"]


@pytest.mark.slow
def test_large_pseudo_gradient_is_accepted_after_a_long_outage_but_not_from_a_new_learner() -> None:
    syncer = HandSyncer("a", "b", run={"patience_s": 1e6})  # nothing is merged meanwhile
    syncer.round("a", "b")
    syncer.lose("b")
    syncer.steps(5000, "a")
    syncer.back("b")
    syncer.join("c")
    for name, num_steps in (("b", 5000), ("c", 2000)):
        syncer.report(name, num_steps)
        syncer.arrive(name)
        codes_told = [code for _, code in fates_in(syncer.out)]
        assert codes_told == ([] if name == "b" else ["miscounted"])


def test_others_are_merged_after_the_learner_that_miscounted_left() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    syncer.arrive("b", end_token=4)  # samples instead of tokens
    syncer.close()
    syncer.merge()
    syncer.steps(4)
    syncer.arrive("a")
    assert [code for _, code in fates_in(syncer.out)] == ["miscounted"]
    syncer.leave("b")
    syncer.close()
    assert [part.learner for part in syncer.round("a").terms] == ["a"]


# ---------------------------------------------------------------- after the end


def test_learner_gets_the_last_versions_with_the_news_of_the_end() -> None:
    syncer = begun()
    syncer.join("a", "p1")
    syncer(ev.StopAsked("enough"))
    syncer.wait(31.0)
    syncer.lose("a")
    for effects in (syncer.hello("b", "p"), syncer.back("a")):
        (news,) = news_in(effects)
        assert (news.phase, len(news.fragments)) == (ENDED, 4)


def test_stop_while_the_begin_is_being_written_is_not_forgotten() -> None:
    syncer = HandSyncer("a", begun=False)
    syncer.hold_back = True
    syncer(ev.InitialStored(0, "0"))
    (record,) = of(syncer.out, fx.Persist)
    syncer(ev.StopAsked("enough"))
    syncer.hold_back = False
    syncer(ev.Persisted(record.number))
    assert (syncer.core.state.phase, syncer.core.state.why) == (ENDED, "enough")


def test_stop_before_version_0_ends_the_run_at_once() -> None:
    syncer = empty()
    syncer.join("a")
    syncer(ev.StopAsked("a person asked"))
    assert [(news.phase, news.why) for news in news_in(syncer.out)] == [(ENDED, "a person asked")]


def test_no_new_learner_joins_in_the_last_rounds() -> None:
    syncer = begun()
    syncer.join("a")
    syncer.steps(1)
    syncer(ev.StopAsked("enough"))
    syncer.hello("b", "p")
    (rejected,) = refusals_in(syncer.out)
    assert (rejected.refused, rejected.final) == ("finishing", False)
    syncer.lose("a")
    assert phases_in(syncer.back("a")) == {"a": FINISHING}


# ---------------------------------------------------------------- data


def blocks(effects: list[fx.Effect]) -> list[int]:
    return [lease.first_sample // lease.num_samples for lease in leases_in(effects)]


def want(syncer: HandSyncer, name: str, ahead: int, **changes: Any) -> list[int]:
    """The blocks that a learner is told to read, if it gets a new one."""
    return blocks(syncer.say(name, ahead=ahead, **changes))


def one_fragment(*names: str, K: int = 1, **run: Any) -> HandSyncer:
    """A syncer with one fragment, so that one merge is enough for all work."""
    return HandSyncer(*names, K=K, run=DATA | {"max_away_s": 120.0} | run)


def test_repeated_request_gets_no_more_leases() -> None:
    syncer = one_fragment("a")
    assert want(syncer, "a", 2) == [0, 1]
    assert want(syncer, "a", 2) == []
    assert want(syncer, "a", 2, lease=1) == [0, 1, 2]
    assert len(want(syncer, "a", 1000)) == 1 + MOST_ASKED


def test_lease_is_sent_only_after_it_is_durable() -> None:
    syncer = one_fragment("a")
    syncer.hold_back = True
    assert not want(syncer, "a", 1)
    assert not want(syncer, "a", 1)
    assert blocks(syncer(ev.Persisted(syncer.core.state.record_number))) == [0]


def test_unmerged_data_of_a_lost_learner_goes_to_others() -> None:
    syncer = one_fragment("a", "b")
    want(syncer, "a", 3)
    syncer.say("a", lease=2)
    syncer.round("a", "b")
    assert syncer.core.status()["leases_held"] == 2
    syncer.lose("a")
    syncer.wait(121.0)
    assert want(syncer, "b", 3) == [1, 2, 3]
    assert syncer.core.status()["repeated_items"] == 10


@pytest.mark.parametrize("merged", [True, False])
def test_data_of_a_learner_that_left_waits_for_its_last_merge(merged: bool) -> None:
    syncer = one_fragment("a", "b", K=2)
    want(syncer, "a", 2)
    syncer.steps(4)
    syncer.say("a", lease=2)
    syncer.arrive("a")
    syncer.leave("a")
    assert syncer.core.state.roster.members["a"].state == LEFT
    assert want(syncer, "b", 1) == [2], "the work of a may still be merged"
    if merged:
        syncer.arrive("b")
        syncer.merge()
        assert "a" not in syncer.core.state.roster.members
    else:
        syncer.wait(121.0)
    assert want(syncer, "b", 2) == [2, 1 if merged else 3]


def test_streams_are_leased_one_by_one() -> None:
    syncer = one_fragment("a", dataset_items=0, lease_items=0, num_streams=5)
    assert want(syncer, "a", 1) == [0] and news_in(syncer.out)[-1].run.lease_items == 1


def test_run_without_shared_data_grants_no_leases() -> None:
    syncer = begun()
    syncer.join("a")
    assert not want(syncer, "a", 1)


# ---------------------------------------------------------------- restarts


def test_session_continues_after_a_restart_without_a_snapshot() -> None:
    syncer = begun(**DATA)
    a, b = syncer.join("a", "p1"), syncer.join("b")
    want(syncer, "a", 1)
    syncer.stepped("b", 3, 300)
    syncer.leave("b")
    syncer.crash()
    assert syncer.core.state.trained_tokens == 300, "the record of a life's end has its tokens"
    assert syncer.core.status()["away"] == 1
    syncer.back("a")
    assert lives_in(syncer.out) == {("a", "p1"): a}
    assert news_in(syncer.out)[0].epoch == 2
    assert blocks(syncer.out) == [0]
    syncer.stepped("a", 8, 800)
    assert syncer.core.state.trained_tokens == 1100
    assert want(syncer, "a", 2) == [0, 1]
    assert syncer.join("c") > b


def test_learners_have_max_away_s_to_return_after_a_restart() -> None:
    syncer = begun(**DATA)
    syncer.join("a")
    want(syncer, "a", 1)
    kept = syncer.core.durable()
    syncer.now_s += 1000.0
    syncer.crash(kept)
    wait_beside(syncer, 119.0)
    assert syncer.core.status()["registered"] == 2
    wait_beside(syncer, 2.0)
    assert syncer.core.status()["registered"] == 1
    assert syncer.core.state.workload.leases.returned == [0]


def test_learner_can_return_if_its_removal_was_not_written() -> None:
    syncer = begun()
    a = syncer.join("a")
    syncer.lose("a")
    log = list(syncer.log)
    wait_beside(syncer, 150.0)
    assert syncer.core.status()["registered"] == 1
    syncer.log = log
    syncer.crash()
    syncer.back("a")
    assert news_in(syncer.out)[0].incarnation == a


@pytest.mark.parametrize("durable", [True, False])
def test_crash_while_a_learner_joins_gives_one_life(durable: bool) -> None:
    syncer = empty()
    syncer.hold_back = True
    syncer.hello("a", "p1")
    kept = syncer.core.durable()
    if not durable:
        syncer.log.clear()
    syncer.hold_back = False
    syncer.crash(kept)
    syncer.hello("a", "p1")
    assert news_in(syncer.out)[0].incarnation == 1
    assert len(syncer.core.state.roster.members) == 1


def test_last_rounds_and_the_end_survive_a_restart() -> None:
    syncer = begun()
    syncer.join("a")
    syncer.steps(1)
    syncer(ev.StopAsked("enough"))
    assert syncer.core.state.phase == "finishing"
    syncer.crash()
    syncer.wait(syncer.run.max_away_s)
    assert syncer.core.state.phase == "ended", "the last rounds had no learners"
    syncer.crash()
    assert syncer.core.state.phase == "ended"
    assert syncer.core.status()["waiting"] == "the run has ended: enough"


def test_lost_record_of_a_phase_is_written_again() -> None:
    syncer = empty()
    syncer.join("a")
    syncer.hold_back = True
    for fragment in range(4):
        syncer(ev.InitialStored(fragment, "0"))
    kept = syncer.core.durable()
    assert kept.proposed_phase == "training"
    syncer.log.pop()
    syncer.hold_back = False
    syncer.crash(kept)
    assert syncer.core.state.phase == "training"


def test_pending_record_in_a_snapshot_is_applied_before_later_ones() -> None:
    """Otherwise the record that ends b's life would come before the one that begins it."""
    syncer = begun()
    syncer.join("a")
    syncer.hold_back = True
    syncer.hello("b", "p1")
    kept = syncer.core.durable()
    (number,) = kept.pending
    syncer.log.clear()
    syncer.hold_back = False
    syncer(ev.Persisted(number))
    syncer.life["b"] = news_in(syncer.out)[0].incarnation
    syncer.leave("b")
    assert len(syncer.log) == 1
    syncer.crash(kept)
    assert syncer.core.state.roster.present("b") is None


def test_replaced_processes_stay_replaced_after_a_restart() -> None:
    syncer = empty()
    syncer.join("a", "p1")
    syncer.join("a", "p2")
    syncer.crash()
    syncer.hello("a", "p1")
    assert codes(syncer.out, fx.Refuse) == ["replaced"]


def test_initialiser_is_chosen_again_after_a_restart() -> None:
    syncer = empty()
    syncer.join("a")
    syncer.crash()
    assert syncer.core.state.initialiser_life == 0
    syncer.back("a")
    assert initialisers_in(syncer.out) == ["a"]


def test_kind_of_record_from_an_older_version_changes_nothing() -> None:
    syncer = empty()
    assert not syncer(ev.RecordRecovered(1, "back_off", ()))


# ---------------------------------------------------------------- invalid and random events

STEP = {"step": 1, "tokens": 10, "step_s": 1.0}
GARBAGE = [
    ev.Disconnected("a", "another process", ""),
    ev.Persisted(12345),
    ev.InitialStored(-1, "x"),
    ev.InitialStored(4, "x"),
    {"process": "p", "incarnation": 0, "layout": "other"},
    STEP | {"incarnation": 99},
    STEP | {"name": "nobody"},
    STEP | {"tokens": -10},
    STEP | {"step": -1},
    STEP | {"step_s": float("nan")},
    STEP | {"step_s": float("inf")},
    {"incarnation": 99},
    {"step_age_s": float("nan")},
    {"step_age_s": -1.0},
    {"sent": (PseudoGradient(PseudoGradientId("a", 1, 1), 4, 0, 0, 1, 1, 0, 1),)},
    {"sent": (PseudoGradient(PseudoGradientId("b", 1, 1), 0, 0, 0, 1, 1, 0, 1),)},
    {"incarnation": 99, "leaving": "left"},
    {"name": "nobody", "leaving": "left"},
    {"incarnation": 99, "ahead": 2},
    {"ahead": -1},
    {"incarnation": 99, "lease": 1},
]


@pytest.mark.parametrize("garbage", GARBAGE, ids=str)
def test_garbage_changes_nothing(garbage: Any) -> None:
    syncer = begun(**DATA)
    syncer.join("a")
    want(syncer, "a", 1)
    before = syncer.core.snapshot()
    if isinstance(garbage, dict):  # changes to a's next standing
        garbage = syncer.standing(**({"name": "a"} | garbage))
    effects = syncer(garbage)
    assert syncer.core.snapshot() == before
    assert all(isinstance(effect, fx.Refuse | fx.Send) for effect in effects)


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"budget_steps": 1}, "budget_tokens"),
        ({"max_away_s": 0.0}, "max_away_s"),
        ({"dataset_items": 10}, "lease_items"),
        ({"dataset_items": 10, "lease_items": 1, "num_streams": 1}, "num_streams"),
        ({"fragment_sizes": (1, 2, 3, 0)}, "fragment_sizes"),
    ],
)
def test_invalid_run_settings_are_refused(changes: dict[str, Any], word: str) -> None:
    with pytest.raises(SettingsError, match=word):
        SyncerCore(PROTOCOL, replace(RunSettings("run-1", LAYOUT, 10), **changes))


def test_core_needs_a_size_for_each_fragment() -> None:
    with pytest.raises(AssertionError, match="each fragment"):
        SyncerCore(PROTOCOL, RunSettings("run-1", LAYOUT, 10, fragment_sizes=(1, 2)))


def test_state_of_other_settings_is_refused() -> None:
    run = RunSettings("run-1", LAYOUT, 10, **DATA)
    state = SyncerCore(PROTOCOL, run).snapshot()
    with pytest.raises(SettingsError, match="lease_items"):
        SyncerCore.restore(PROTOCOL, replace(run, lease_items=20), state)


def test_status_names_what_the_run_is_waiting_for() -> None:
    syncer = empty()
    assert "waiting for a site" in syncer.core.status()["waiting"]
    syncer.join("a")
    assert syncer.core.status()["waiting"].startswith("a is sending the initial weights: 0 of 4")
    syncer.begin()
    assert syncer.core.status()["waiting"] == ""
    syncer.wait(60.0)
    assert "no site is live" in syncer.core.status()["waiting"]
    msgspec.json.encode(syncer.core.status())


def random_event(dice: random.Random, core: SyncerCore) -> Any:
    """A random event, often of a learner that has joined."""
    name = dice.choice("abc")
    present = core.state.roster.present(name)
    life = present.incarnation if present and dice.random() < 0.9 else dice.randint(0, 9)
    tokens = dice.randint(0, 3000)
    process = present.process if present and dice.random() < 0.7 else f"p{dice.randint(1, 5)}"
    record = dice.randint(1, core.state.record_number + 1)
    number = (present.report.number if present else 0) + dice.choice([-1, 1, 1, 1])
    heard = (core.state.epoch, dice.randint(0, core.state.next_news_number))
    stands = LearnerReport(name, process, LAYOUT, number, life, *heard)
    steps = replace(stands, step=tokens // 10, tokens=tokens, step_s=1.0)
    choices: list[tuple[int, object]] = [
        (6, ev.Tick()),
        (6, ev.Persisted(record)),
        (4, stands if dice.random() < 0.5 else LearnerReport(name, process, LAYOUT, number)),
        (1, ev.Disconnected(name, process, "cut")),
        (1, replace(stands, leaving="done")),
        (8, steps),
        (4, replace(stands, step_age_s=dice.random() * 9)),
        (3, replace(stands, ahead=2)),
        (5, replace(steps, lease=dice.randint(1, 9))),
        (2, ev.InitialStored(dice.randint(0, 3), "0")),
        (1, ev.StopAsked("enough") if dice.random() < 0.1 else ev.Tick()),
    ]
    return dice.choices([event for _, event in choices], [weight for weight, _ in choices])[0]


@given(st.integers(0, 1_000_000))
@example(120)  # restarts just after the last initial weights were stored
@pytest.mark.slow
def test_restored_core_behaves_the_same_for_random_events(seed: int) -> None:
    dice, now_s, epoch = random.Random(seed), 0.0, 1
    run = RunSettings("run-1", LAYOUT, dice.choice([2000, 1_000_000]), **DATA)
    core, log = SyncerCore(PROTOCOL, run), []
    kept = core.durable()
    copy = SyncerCore.restore(PROTOCOL, run, kept)
    for number in range(150):
        now_s += dice.choice([0.0, 0.1, 1.0, 30.0])
        event = random_event(dice, core)
        effects = core.handle(now_s, event)
        assert copy.handle(now_s, event) == effects
        assert copy.next_deadline_s() == core.next_deadline_s()
        log += of(effects, fx.Persist)
        if isinstance(event, ev.Tick):
            assert core.next_deadline_s() > now_s
        assert check_syncer(core.state) == []
        if number % 20 == 0 or isinstance(event, ev.InitialStored):  # which is on disk too
            kept = core.durable()
        if dice.random() < 0.02:
            epoch += 1
            core = SyncerCore.restore(PROTOCOL, run, kept)
            for each in log:
                core.handle(now_s, ev.RecordRecovered(each.number, each.kind, each.fields))
            core.handle(now_s, ev.Restarted(epoch))
            assert check_syncer(core.state) == []
            kept = core.durable()
            copy = SyncerCore.restore(PROTOCOL, run, core.snapshot())


@pytest.mark.slow
def test_work_per_report_does_not_grow_with_the_number_of_learners() -> None:
    syncer = HandSyncer(H=100, busy_after_steps=3.0, silence_s=10.0)
    names = [f"learner-{number}" for number in range(200)]
    for name in names:
        syncer.join(name)
        syncer.stepped(name, 1, 10)
    entries = len(syncer.core.state.roster.heap)
    for step in range(2, 8):
        for name in names:
            assert syncer.stepped(name, step, step * 10) == []
    assert len(syncer.core.state.roster.heap) == entries
