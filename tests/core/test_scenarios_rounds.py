"""Rounds: when a fragment is called, when its round closes, and what happens to late
pseudo-gradients.

`README.md` lists the tests of each rule.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradientId
from atoll.core.states import INITIAL
from atoll.core.syncer.waiting import fragment_activity
from atoll.simulator.network import Link
from pair import (
    HandLearner,
    HandSyncer,
    Run,
    calls_in,
    codes,
    fates_in,
    news_in,
    of,
    sail,
    versions_in,
)

# ---------------------------------------------------------------- calls


def test_no_fragment_is_called_before_version_0() -> None:
    syncer = HandSyncer("a", P=1, H=4)
    empty = HandSyncer("a", P=1, H=4)
    empty.core.state.phase, empty.core.state.fragments[0].version = INITIAL, -1
    assert calls_in(syncer.steps(4))
    assert not calls_in(empty.steps(9))


def test_all_live_learners_are_called_after_h_steps() -> None:
    syncer = HandSyncer("a", "b", "c", H=4, look_ahead=0)
    assert not calls_in(syncer.steps(3))
    assert calls_in(syncer.steps(1)) == {0: {"a", "b", "c"}}
    calls = {(told.call, told.tau) for news in news_in(syncer.out) for told in news.fragments}
    assert calls == {(1, 2)}


def test_look_ahead_only_changes_the_spread_first_calls() -> None:
    syncer = HandSyncer("a", P=4, H=8, look_ahead=1)
    called = []
    for step in range(1, 17):
        for fragment in calls_in(syncer.steps(1)):
            called.append((step, fragment))
            syncer.arrive("a", fragment)
            syncer.merge(fragment)
    assert called == [(1, 1), (3, 2), (5, 3), (7, 0), (9, 1), (11, 2), (13, 3), (15, 0)]


def test_status_names_the_learners_in_a_merge() -> None:
    syncer = HandSyncer("a", "b", P=1, H=4, look_ahead=0)
    syncer.steps(4)
    syncer.arrive("a")
    syncer.arrive("b")
    state = syncer.core.state
    assert fragment_activity(state.fragments[0], state) == "merging work from a, b"


@pytest.mark.parametrize("step_s", [0.001, 1.0, 600.0])
def test_calls_are_h_steps_apart_at_any_speed(
    step_s: float,
) -> None:
    syncer = HandSyncer("a", H=4, step_s=step_s)
    called = []
    for step in range(1, 20):
        if calls_in(syncer.steps(1)):
            called.append(step)
            syncer.arrive("a")
            syncer.merge()
    assert called == [3, 7, 11, 15, 19]


@pytest.mark.parametrize(("K", "caller"), [(1, "a"), (2, "b"), ("all", "c")])
def test_kth_fastest_learner_sets_the_pace(K: int, caller: str) -> None:
    syncer = HandSyncer("a", "b", "c", H=4, K=K, look_ahead=0)
    for name in ("a", "b", "c"):
        effects: list[fx.Effect] = []
        for _ in range(9):
            effects += syncer.report(name)
        assert bool(calls_in(effects)) == (name == caller)
        if name == caller:
            return


def test_step_numbers_of_learners_are_independent() -> None:
    syncer = HandSyncer("a", H=4)
    for _ in range(3):
        syncer.round("a")
    syncer.join("b")
    assert syncer.step == {"a": 12, "b": 0}
    effects = syncer.steps(4)
    assert calls_in(effects) == {0: {"a", "b"}}
    syncer.arrive("a")
    syncer.arrive("b")
    assert {p.pseudo_gradient.id.learner: p.weight for p in syncer.merge_order().terms} == {
        "a": 4 * 100 * 100,
        "b": 3 * 100 * 100 + 100 * 100,
    }, "the new learner's weight comes from its own steps"


def test_only_live_learners_are_called() -> None:
    syncer = HandSyncer("a", "b", "c", H=4, look_ahead=0)
    syncer.beat("b", busy="evaluation")
    syncer.lose("c")
    assert calls_in(syncer.steps(4, "a")) == {0: {"a"}}


def test_overdue_fragments_are_called_one_per_h_over_p_steps() -> None:
    syncer = HandSyncer("a", P=3, H=9, look_ahead=0)
    for _ in range(9):
        for fragment in calls_in(syncer.steps(1)):
            syncer.arrive("a", fragment)
            syncer.merge(fragment)
    syncer.lose("a")
    syncer.now_s += 1000
    syncer.back("a")
    syncer.step["a"] += 100
    called = []
    for step in range(1, 10):
        for fragment in calls_in(syncer.steps(1)):
            called.append((step, fragment))
            syncer.arrive("a", fragment)
            syncer.merge(fragment)
    assert called == [(1, 1), (4, 2), (7, 0)], "one per H/P steps, the most overdue first"


@pytest.fixture(scope="module")
def eight() -> Run:
    """A run with M = 8 and P = H = 24, steps of 1 s, and transfers of 0.5 s."""
    run = sail([1.0] * 8, Link(0.05, bulk_s=0.45), P=24, H=24, tau=3)
    for node in run.world.learners.values():
        node.spec = replace(node.spec, step_jitter=0.05)
    return run.go(130.0)


@pytest.mark.slow
def test_calls_are_almost_exactly_h_steps_apart(eight: Run) -> None:
    assert 22.7 <= eight.effective_h("a", 30.0) <= 24.0
    assert min(min(eight.call_gaps(name)) for name in eight.world.learners) >= 22
    shortest = [min(gaps) for gaps in zip(*(eight.call_gaps(n) for n in "abcdefgh"), strict=True)]
    assert min(shortest) >= 22, "the others may be one or two steps behind the fastest"


@pytest.mark.slow
def test_with_p_equal_to_h_one_fragment_is_called_per_step(eight: Run) -> None:
    times = [call.at_s for call in eight.calls if call.at_s > 30]
    assert (times[-1] - times[0]) / (len(times) - 1) == pytest.approx(23 / 24, abs=0.04)


@pytest.mark.slow
def test_rounds_merge_nearly_all_learners(eight: Run) -> None:
    assert [each for each in eight.merges_since(30.0) if len(each.names) == 1] == []
    assert eight.participation(30.0) > 0.94, "tau = 3 is enough for upload and download"


# ---------------------------------------------------------------- the end of a round


def test_round_is_merged_at_once_when_all_pseudo_gradients_have_arrived() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    syncer.arrive("a")
    assert not of(syncer.out, fx.Merge)
    syncer.arrive("b")
    assert syncer.merge_order().reason.code == "all_in"
    assert syncer.merged_names() == ["a", "b"]


def test_round_with_a_quorum_waits_for_its_grace_only() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    syncer.arrive("a")
    grace_s = syncer.fragment().round.grace_s
    assert 0 < grace_s == 0.8 * (2 * 1.0 - 0.0)
    assert not of(syncer.wait(grace_s - 0.01), fx.Merge)
    syncer.wait(0.02)
    assert syncer.merge_order().reason.code == "grace_over"
    assert syncer.merged_names() == ["a"]
    tally = syncer.core.state.tally
    assert (tally.grace_s, tally.waited_s) == pytest.approx((grace_s, grace_s))


def test_grace_is_shorter_if_merging_and_fetching_take_time() -> None:
    syncer = HandSyncer("a", "b")
    syncer.round("a", "b")
    for name in ("a", "b"):
        syncer.beat(name, fetch_s=0.5)
    syncer.core.state.merge_s = 0.25
    spent_s = syncer.core.state.quorum_wait_s + 0.75
    syncer.steps(4)
    assert syncer.fragment().round.grace_s == pytest.approx(0.8 * (2.0 - spent_s))


def test_grace_can_be_zero() -> None:
    syncer = HandSyncer("a", "b", tau=1)
    syncer.core.state.merge_s = 5.0
    syncer.steps(4)
    syncer.arrive("a")
    assert syncer.merge_order().reason.code == "grace_over"


def test_round_does_not_wait_for_a_learner_that_disconnects() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    syncer.arrive("a")
    syncer.lose("b")
    assert syncer.merge_order().reason.code == "all_in"


def test_round_does_not_wait_for_a_learner_that_becomes_busy() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    syncer.arrive("a")
    syncer.beat("b", busy="saving")
    assert syncer.merged_names() == ["a"]


def test_round_below_k_is_abandoned_at_its_deadline() -> None:
    syncer = HandSyncer("a", "b", K=2)
    syncer.steps(4)
    syncer.arrive("a")
    assert not syncer.wait(100.0), "b hasn't finished its step"
    syncer.report("b", 3)
    limit_s = syncer.fragment().round.deadline_s - syncer.now_s
    assert not of(syncer.wait(limit_s - 0.01), fx.Merge)
    effects = syncer.wait(0.02)
    assert codes(effects, fx.Note) == ["abandoned"]
    assert not of(effects, fx.Merge)
    assert syncer.fragment().version == 0
    assert not of(effects, fx.Discard), "the pseudo-gradients are kept"


def test_pseudo_gradient_of_an_abandoned_round_can_be_used_in_the_next() -> None:
    syncer = HandSyncer("a", "b", K=2)
    syncer.steps(4)
    early = syncer.arrive("a")
    syncer.close()
    syncer.steps(4)
    assert syncer.fragment().round is not None
    syncer.arrive("b")
    assert not of(syncer.out, fx.Merge), "an older pseudo-gradient doesn't count for the quorum"
    newer = syncer.arrive("a")
    assert [part.pseudo_gradient.id for part in syncer.merge_order().terms] == [
        newer.id,
        PseudoGradientId("b", 2, 2),
    ]
    assert fates_in(syncer.out) in ([(early.id.number, "replaced")], [])


def test_deadline_depends_on_measured_upload_times() -> None:
    syncer = HandSyncer("a", "b", H=4, first_round_s=30.0, min_round_s=0.1)
    syncer.steps(4)
    assert syncer.fragment().round.deadline_s == pytest.approx(3.0 + 30.0)
    syncer.now_s += 2.0
    syncer.arrive("a")
    syncer.arrive("b")
    syncer.merge()
    measured_s = syncer.core.state.roster.members["b"].call_to_arrival_s
    assert measured_s == pytest.approx(3.0)
    syncer.steps(4)
    round = syncer.fragment().round
    assert round.deadline_s - round.called_s == pytest.approx(2 * measured_s + 1.0)


def test_round_below_the_token_share_waits_longer() -> None:
    syncer = HandSyncer("a", "b", H=4, look_ahead=0)
    for _ in range(8):
        syncer.report("b")
    syncer.core.state.merge_s = 1.0  # so that grace and the longest grace differ
    syncer.round("a", "b")
    for _ in range(12):
        syncer.report("b")
    round = syncer.fragment().round
    assert round is not None and round.grace_s < round.longest_grace_s == 0.8 * 2
    syncer.report("a", 4)
    syncer.arrive("a", call=round.number)
    assert not of(syncer.out, fx.Merge)


def test_round_below_the_token_share_is_merged_as_thin() -> None:
    syncer = HandSyncer("a", "b", H=4, look_ahead=0, min_token_share=0.9)
    syncer.steps(4)
    syncer.arrive("a")
    longest_s = syncer.fragment().round.longest_grace_s
    assert not of(syncer.wait(longest_s - 0.01), fx.Merge)
    syncer.wait(0.02)
    assert syncer.merge_order().reason.code == "thin"
    syncer.merge()
    assert syncer.core.state.tally.solo == 1


@pytest.mark.parametrize("how", ["lose", "leave"])
def test_status_says_that_the_quorum_is_lost(how: str) -> None:
    syncer = HandSyncer("a", "b", K=2)
    getattr(syncer, how)("b")
    assert not calls_in(syncer.steps(20, "a")), "learners keep training, but nothing is merged"
    assert syncer.core.status()["waiting"] == "1 of 2 required sites are live"


def test_k_is_only_lowered_with_degrade() -> None:
    syncer = HandSyncer("a", "b", "c", K="all", on_quorum_loss="degrade")
    syncer.lose("c")
    assert syncer.core.status()["waiting"] == ""
    assert syncer.round("a", "b").reason.code == "all_in"
    syncer.back("c")
    for name in "abc":
        syncer.lose(name)
    assert not calls_in(syncer.wait(100.0)), "one learner is the minimum"


def test_round_with_a_lowered_k_does_not_wait_for_new_learners() -> None:
    syncer = HandSyncer("a", M=3, K="all", on_quorum_loss="degrade")
    syncer.steps(syncer.settings.H)
    syncer.join("b")
    syncer.join("c")
    syncer.arrive("a")
    assert syncer.merged_names() == ["a"]


def test_rounds_stop_waiting_for_a_learner_that_never_sends() -> None:
    syncer = HandSyncer("a", "silent")

    def awaited(*senders: str) -> set[str]:
        """Run a round in which `senders` send a pseudo-gradient. Returns the learners that it
        waited for.
        """
        syncer.steps(syncer.settings.H)
        round = syncer.fragment().round
        assert round is not None
        names = set(round.missing)
        for name in senders:
            syncer.arrive(name)
        syncer.close()
        syncer.merge()
        return names

    assert [awaited("a") for _ in range(5)] == [{"a", "silent"}] * 4 + [{"a"}]
    assert awaited("silent", "a") == {"a"}
    assert awaited("a") == {"a", "silent"}, "it has sent work"


def test_round_waits_again_for_a_learner_that_is_no_longer_busy() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    round = syncer.fragment().round
    assert round is not None
    syncer.beat("b", busy="evaluation")
    assert set(round.missing) == {"a"}
    syncer.report("b")
    assert set(round.missing) == {"a", "b"}


def test_pseudo_gradient_of_a_busy_learner_is_merged() -> None:
    syncer = HandSyncer("a", "b", "c")
    syncer.steps(4)
    syncer.beat("b", busy="evaluation")
    syncer.arrive("b")
    syncer.arrive("a")
    assert not of(syncer.out, fx.Merge)
    syncer.arrive("c")
    assert syncer.merged_names() == ["a", "b", "c"]


# ---------------------------------------------------------------- tau


@pytest.mark.slow
def test_automatic_tau_follows_the_upload_time() -> None:
    taus = {}
    for upload_s in (0.1, 1.0, 30.0):
        run = sail([1.0] * 2, Link(0.01, bulk_s=upload_s), P=2, H=24, tau="auto")
        run.go(200.0)
        taus[upload_s] = run["a"].core.state.tau
    assert taus == {0.1: 2, 1.0: 4, 30.0: 12}, (
        "half a step until the boundary, then upload and download"
    )


# ---------------------------------------------------------------- H that grows


@pytest.mark.slow
def test_versions_are_installed_in_time_while_h_grows() -> None:
    held: dict[str, Any] = {"P": 12, "H": 24, "first_H": 8, "growing_rounds": 10_000}
    run = sail([1.0] * 4, Link(0.01, bulk_s=0.1), **held)
    run.go(300.0)
    tally = run.syncer.state.tally
    assert tally.learners_merged > 0.97 * tally.learners_live
    assert tally.merges > 400, "a fragment is merged every eight steps"
    for name in "abcd":
        holdings = run[name].core.state.holdings
        assert all(each.latest - each.base <= 1 for each in holdings), (
            "all versions are installed in time"
        )


@pytest.mark.slow
def test_growing_h_is_long_enough_for_slow_transfers() -> None:
    growing: dict[str, Any] = {
        "P": 2,
        "H": 24,
        "first_H": 4,
        "growing_rounds": 10_000,
        "tau": "auto",
    }
    run = sail([1.0] * 4, Link(0.01, bulk_s=1.5), receipt="overwrite", **growing)
    run.go(400.0)
    syncer = run.syncer.state
    assert syncer.tally.learners_merged > 0.9 * syncer.tally.learners_live
    merged = syncer.fragments[0].merged_tokens / sum(run[n].core.state.tokens for n in "abcd")
    assert merged > 0.5, "most of the work must be merged, not overwritten"


# ---------------------------------------------------------------- late pseudo-gradients


def test_late_pseudo_gradient_waits_for_the_next_round() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    late = syncer.cut("b")
    syncer.arrive("a")
    syncer.close()
    syncer.merge()
    syncer(ev.UploadArrived(late))
    assert syncer.out == [], "it opens no round, and nothing is reported"
    assert syncer.fragment().at_rest
    syncer.steps(4, "a")
    syncer.beat("b", busy="compiling")
    syncer.arrive("a")
    order = syncer.merge_order()
    assert [part.pseudo_gradient.id for part in order.terms if part.learner == "b"] == [late.id]


def test_late_pseudo_gradient_only_counts_for_the_quorum_at_the_deadline() -> None:
    syncer = HandSyncer("a", "b", K=2)
    syncer.steps(4)
    late = syncer.cut("b")
    syncer.arrive("a")
    syncer.close()
    syncer(ev.UploadArrived(late))
    syncer.steps(4)
    syncer.arrive("a")
    assert not of(syncer.out, fx.Merge)
    syncer.close()
    assert syncer.merged_names() == ["a", "b"]


def test_newer_pseudo_gradient_replaces_a_late_one() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    late = syncer.cut("b")
    syncer.arrive("a")
    syncer.close()
    syncer.merge()
    syncer(ev.UploadArrived(late))
    syncer.steps(4)
    newer = syncer.arrive("b")
    syncer.arrive("a")
    assert syncer.merged_names() == ["a", "b"]
    assert [p.pseudo_gradient for p in syncer.merge_order().terms][1] == newer
    assert fates_in(syncer.out) in (
        [],
        [(late.id.number, "replaced")],
    )
    assert late.id not in syncer.fragment().fallback.values()
    assert syncer.core.state.tally.dropped == {"replaced": 1}


def test_older_pseudo_gradient_that_arrives_later_is_dropped() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    older = syncer.cut("b")
    syncer.arrive("a")
    syncer.close()
    syncer.merge()
    syncer.steps(1)
    newer = syncer.arrive("b")
    syncer(ev.UploadArrived(older))
    assert syncer.fragment().fallback == {"b": newer}
    assert fates_in(syncer.out) == [(older.id.number, "replaced")]


def test_older_pseudo_gradient_is_discarded_after_its_round_was_abandoned() -> None:
    syncer = HandSyncer("a", "b", K=2)
    syncer.steps(4)
    older = syncer.cut("a")
    syncer.steps(1)
    newer = syncer.arrive("a")
    syncer(ev.UploadArrived(older))
    effects = syncer.close()
    assert syncer.fragment().fallback == {"a": newer}
    assert [d.id for d in of(effects, fx.Discard)] == [older.id]
    assert fates_in(effects) == [(older.id.number, "replaced")]


def test_last_pseudo_gradient_of_a_leaving_learner_replaces_its_earlier_one() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    answer = syncer.arrive("b")
    syncer.report("b")
    last = syncer.arrive("b", call=0)
    syncer.say("b", leaving="the loop is over")
    syncer.arrive("a")
    assert [part.pseudo_gradient for part in syncer.merge_order().terms][1] == last
    assert syncer.core.state.tally.dropped == {"replaced": 1}
    assert answer.id.number < last.id.number


def test_version_is_announced_with_the_pseudo_gradients_that_it_voids() -> None:
    """Otherwise a leaving learner would send its work again, based on the old version."""
    syncer = HandSyncer("a", "b", H=4)
    syncer.steps(4)
    syncer.arrive("a")
    syncer.arrive("b")
    syncer.steps(1)
    void = syncer.arrive("b", call=0)
    (news,) = [news for news in news_in(syncer.merge()) if news.fates]
    assert [fate.number for fate in news.fates] == [void.id.number]
    assert [fragment.version for fragment in news.fragments] == [1]


@pytest.mark.parametrize("K", [1, 2])
def test_huge_times_in_reports_do_not_delay_rounds_for_long(
    K: int,
) -> None:
    syncer = HandSyncer("a", "b", "c", H=4, K=K, first_round_s=30.0)
    syncer.round("a", "b", "c")
    for _ in range(8):
        for _ in range(4):
            syncer.steps(1, "a", "b")
            syncer.stepped("c", syncer.step["a"], syncer.step["a"] * 100, step_s=1e5)
            syncer.beat("c", fetch_s=1e5)
        round = syncer.fragment().round
        assert round is not None
        assert round.deadline_s - round.called_s < 45.0
        syncer.arrive("a")
        syncer.close()
        if K == 1:
            assert syncer.merged_names() == ["a"]
            syncer.merge()


@pytest.mark.slow
@pytest.mark.parametrize(("upload_s", "shares"), [(2.0, (0.85, 0.8)), (40.0, (0.9, 0.0))])
def test_rounds_wait_for_a_slow_link_only_if_it_keeps_up(
    upload_s: float, shares: tuple[float, float]
) -> None:
    run = sail([1.0, 1.0], P=4, H=24, tau="auto", receipt="overwrite")
    run["b"].spec = replace(run["b"].spec, link=Link(0.01, bulk_s=upload_s))
    run.go(600.0)
    merged = [run.fates(name).get("merged", 0.0) for name in "ab"]
    assert merged[0] >= shares[0] and merged[1] >= shares[1], merged


@pytest.mark.slow
@pytest.mark.parametrize(("times", "shares"), [(4.0, (0.85, 0.75)), (20.0, (0.9, 0.15))])
def test_rounds_wait_for_slower_learners_that_keep_up(
    times: float, shares: tuple[float, float]
) -> None:
    run = sail([1.0, times, times, times], P=8, H=24, tau="auto", receipt="overwrite")
    run.go(600.0)
    merged = [run.fates(name)["merged"] for name in "ab"]
    assert merged[0] >= shares[0] and merged[1] >= shares[1], merged


def test_status_names_the_learner_that_a_round_waits_for() -> None:
    syncer = HandSyncer("a", "b", H=4, K=2, silence_s=10.0, first_round_s=30.0)
    syncer.steps(4)
    syncer.arrive("a")
    syncer.report("b", 3)
    assert syncer.core.status()["waiting"] == ""
    syncer.now_s += 9.0
    for name in "ab":
        syncer.beat(name)
    syncer.now_s += 9.0
    for name in "ab":
        syncer.beat(name)
    assert fragment_activity(syncer.fragment(), syncer.core.state).endswith("up to 11 s more for b")
    syncer.arrive("b")
    assert syncer.core.status()["waiting"] == ""


@pytest.mark.slow
def test_learner_with_a_slow_link_sends_longer_pseudo_gradients() -> None:
    slow = Link(0.01, bulk_s=6.0)
    run = sail([1.0, 1.0], P=8, H=16)
    run["b"].spec = replace(run["b"].spec, link=slow)
    run.at_rest()
    most = 0
    for _ in range(600):
        run.go(1.0)
        most = max(most, len(run["b"].core.state.transfers))
    assert most == 2
    merges = run.merges_since(60.0)
    with_b = [each for each in merges if "b" in each.names]
    assert 0.25 < len(with_b) / len(merges) < 0.6, (
        "two of the three that are called in seven seconds"
    )
    steps = [each.steps["b"] for each in with_b]
    assert sum(steps) / len(steps) > 1.5 * 16, "its pseudo-gradients have more steps"
    assert run.fates("b")["merged"] > 0.75, "so most of its work is merged"
    assert run.fates("a")["merged"] > 0.93, "and the other learner isn't slowed"


@pytest.mark.slow
def test_learner_that_is_always_a_little_late_loses_nothing() -> None:
    run = sail([1.0, 1.0], P=4, H=16)
    run["b"].spec = replace(run["b"].spec, link=Link(0.01, bulk_s=3.0))
    run.go(500.0)
    late = [each for each in run.merges_since(60.0) if "b" not in each.names]
    assert len(late) > 20, "every other round is missed"
    assert set(run.fates("b")) <= {"merged", "in_flight", "open"}
    assert run.fates("b")["merged"] > 0.9


def test_learner_queues_two_uploads_with_most_unsent_work_first() -> None:
    learner = HandLearner(P=4, H=8)
    learner.steps(8)
    for fragment in (3, 1, 0):
        learner.call(fragment)
    assert sorted(learner.cuts) == [1, 3]
    learner.boundary()
    assert not learner.cuts, "two are being uploaded"
    learner.call(3)
    learner.call(0)
    learner(ev.Uploaded(PseudoGradientId("a", 1, learner.core.state.transfers[0].number)))
    assert list(learner.cuts) == [0], "it has no pseudo-gradient of fragment 0 yet"


@pytest.mark.slow
@pytest.mark.parametrize("bulk_s", [2.0, 4.0])
def test_all_fragments_are_merged_equally_often_over_a_slow_link(bulk_s: float) -> None:
    """An upload takes exactly 1/4 or 1/2 of H steps, so the order never changes by chance."""
    run = sail([1.0, 1.0], P=8, H=8, tau="auto", receipt="overwrite")
    run["b"].spec = replace(run["b"].spec, link=Link(0.01, bulk_s=bulk_s))
    run.go(300.0)
    of_b = [each.fragment for each in run.merges_since(60.0) if "b" in each.names]
    times = [of_b.count(fragment) for fragment in range(8)]
    assert min(times) > 0.7 * max(times), times


# ---------------------------------------------------------------- which pseudo-gradients are merged


def deliver(syncer: HandSyncer, name: str = "b", defect: str = "", **changes: Any) -> list[str]:
    """A pseudo-gradient arrives. Returns the reason code if it is dropped."""
    pseudo_gradient = replace(syncer.cut(name), **changes)
    syncer(ev.UploadArrived(pseudo_gradient, defect))
    return [code for number, code in fates_in(syncer.out) if number == pseudo_gradient.id.number]


@pytest.mark.parametrize("defect", ["non_finite", "layout", "size", "checksum"])
def test_invalid_pseudo_gradient_is_dropped_counted_and_reported(defect: str) -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    assert deliver(syncer, defect=defect) == [defect]
    assert syncer.core.state.tally.dropped == {defect: 1}
    assert len(of(syncer.out, fx.Discard)) == 1
    syncer.arrive("a")
    syncer.wait(3.0)
    assert syncer.merged_names() == ["a"]


def test_work_on_too_old_a_base_is_stale() -> None:
    syncer = HandSyncer("a", "b", max_staleness=1, max_age_steps=100)
    syncer.round("a")
    syncer.round("a")
    syncer.steps(4)
    assert deliver(syncer, base=0) == ["stale"]
    assert deliver(syncer, base=1) == []


def test_merged_work_is_not_merged_again_with_an_old_base() -> None:
    syncer = HandSyncer("a", "b")
    syncer.round("a", "b")
    syncer.steps(4)
    assert syncer.cut("b").base == 1
    deliver(syncer, base=0)
    assert syncer.fragment().round.arrived == {}
    assert syncer.core.state.tally.dropped == {"counted": 1}


def test_late_pseudo_gradient_is_not_scaled_down() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(4)
    held = syncer.cut("b")
    syncer.arrive("a")
    syncer.close()
    syncer.merge()
    syncer(ev.UploadArrived(held))
    syncer.steps(4)
    syncer.beat("b", busy="saving")
    syncer.arrive("a")
    parts = {part.learner: part for part in syncer.merge_order().terms}
    assert (parts["a"].scale, parts["b"].scale) == (1.0, 1.0)


@pytest.mark.parametrize(("unmerged", "scale"), [("carry", 1.0), ("drop", 0.5)])
def test_work_of_more_than_h_steps_counts_as_h_steps(unmerged: str, scale: float) -> None:
    syncer = HandSyncer("a", "b", H=4, look_ahead=0, unmerged=unmerged)
    syncer.round("a")
    syncer.steps(4)
    syncer.arrive("b", first_token=0, steps=8)
    syncer.arrive("a")
    parts = {part.learner: part for part in syncer.merge_order().terms}
    assert (parts["a"].scale, parts["b"].scale) == (1.0, scale)
    assert parts["a"].weight == parts["b"].weight == 400 * 100


@pytest.mark.parametrize(("unmerged", "scale"), [("carry", 2 / 3), ("drop", 1.0)])
def test_merge_without_a_live_learner_is_scaled_down(unmerged: str, scale: float) -> None:
    syncer = HandSyncer("a", "b", "c", unmerged=unmerged)
    syncer.steps(4)
    syncer.arrive("a")
    syncer.arrive("b")
    syncer.close()
    assert [part.scale for part in syncer.merge_order().terms] == [scale, scale]


def test_merge_lists_its_pseudo_gradients_by_learner_name() -> None:
    syncer = HandSyncer("c", "a", "b")
    order = syncer.round("b", "c", "a")
    assert [part.learner for part in order.terms] == ["a", "b", "c"]
    assert order.merged_tokens == 3 * 400 == sum(p.pseudo_gradient.tokens for p in order.terms)
    assert [part.pseudo_gradient.end_token for part in order.terms] == [400, 400, 400]


def test_published_version_names_the_last_merged_pseudo_gradient_of_each_learner() -> None:
    syncer = HandSyncer("a", "b")
    syncer.round("a", "b")
    syncer.round("a")
    merged_in = {news.learner: news.fragments[0].merged_in for news in news_in(syncer.out)}
    assert merged_in == {"a": 2, "b": 1}


# ---------------------------------------------------------------- durable before visible


def test_version_is_published_after_its_merge_is_durable() -> None:
    syncer = HandSyncer("a")
    syncer.steps(4)
    syncer.arrive("a")
    assert 1 not in versions_in(syncer.out + syncer.beat("a")).values()
    assert versions_in(syncer.merge()) == {0: 1}


def test_learner_is_warned_if_its_work_repeatedly_does_not_fit() -> None:
    syncer, learner = HandSyncer("a", "b"), HandLearner("b")

    def warning_after(*outliers: str) -> str:
        """Run a round. Returns the warning for b."""
        syncer.steps(syncer.settings.H)
        syncer.arrive("a")
        syncer.arrive("b")
        version = syncer.merge_order().version
        effects = syncer.core.handle(syncer.now_s, ev.Merged(0, version, str(version), outliers))
        news = {each.message.learner: each.message for each in of(effects, fx.Send)}
        assert not news["a"].warning
        return news["b"].warning

    warnings = [warning_after("b") for _ in range(4)]
    assert [bool(each) for each in warnings] == [False, False, False, True]
    told = replace(learner.news, number=99, warning=warnings[-1])
    assert [each.reason.code for each in of(learner(told), fx.Note)] == ["warning"]
    assert not of(learner(replace(told, number=100)), fx.Note), "reported only once"
    assert not warning_after(), "its work fits again"


def test_failed_merge_is_repeated_after_doubling_pauses() -> None:
    syncer = HandSyncer("a", H=4, retry_s=1.0)
    syncer.steps(4)
    syncer.arrive("a")
    order, pauses = syncer.merge_order(), []
    for _ in range(8):
        syncer(ev.MergeFailed(0, 1, "disk_full", "no space left"))
        assert "no space left" in of(syncer.out, fx.Note)[0].reason.sentence
        failed_s = syncer.now_s
        while not of(syncer.wait(syncer.core.next_deadline_s() - syncer.now_s), fx.Merge):
            assert syncer.now_s < failed_s + 100
        assert of(syncer.out, fx.Merge) == [order]
        pauses.append(syncer.now_s - failed_s)
    assert pauses == [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 60.0, 60.0]
    syncer.merge()
    assert syncer.fragment().version == 1


def test_merge_that_can_never_work_is_dropped_with_its_pseudo_gradients() -> None:
    syncer = HandSyncer("a", "b", K=2)
    syncer.steps(4)
    pseudo_gradients = [syncer.arrive(name) for name in "ab"]
    syncer(ev.MergeFailed(0, 1, "not_finite", "inf in block 3", final=True))
    assert not of(syncer.out, fx.Merge)
    assert fates_in(syncer.out) == [(each.id.number, "not_finite") for each in pseudo_gradients]
    assert syncer.core.state.tally.dropped == {"not_finite": 2}
    assert syncer.fragment().at_rest and not syncer.fragment().fallback


def test_pseudo_gradient_with_the_least_work_is_dropped_first_if_memory_is_full() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(1, "b")
    syncer.steps(1)
    for pseudo_gradient in [syncer.arrive(name) for name in "ab"]:
        assert fates_in(syncer(ev.OutOfMemory())) == [(pseudo_gradient.id.number, "memory")]
    assert syncer(ev.OutOfMemory()) == []


def test_upload_time_is_measured_over_many_rounds() -> None:
    syncer = HandSyncer("a", "b", H=4)
    syncer.steps(4)
    late = syncer.cut("b")
    for _ in range(12):
        syncer.arrive("a")
        syncer.close()
        syncer.merge()
        syncer.steps(4)
    syncer(ev.UploadArrived(late))
    syncer.arrive("a")
    syncer.close()
    syncer.merge()
    syncer.steps(4)
    assert syncer.core.state.roster.members["b"].call_to_arrival_s > 7 * 4


def test_returning_learner_joins_an_open_round_without_a_quorum() -> None:
    """The only learner that was called may be stuck, and its round can stay open for long."""
    syncer = HandSyncer("a", "b", H=4)
    syncer.round("a", "b")
    syncer.lose("b")
    syncer.steps(4)
    assert list(syncer.fragment().round.expected) == ["a"], (
        "it was the only one when the round was called"
    )
    syncer.step["b"] += 4
    assert calls_in(syncer.back("b")) == {0: {"b"}}
    syncer.report("b")
    syncer.arrive("b")
    syncer.close()
    assert syncer.merged_names() == ["b"]


def test_returning_learner_does_not_delay_a_round_with_a_quorum() -> None:
    syncer = HandSyncer("a", "b", "c", H=4)
    syncer.round("a", "b", "c")
    syncer.lose("c")
    syncer.steps(4)
    syncer.arrive("a")
    assert not calls_in(syncer.back("c"))
    assert "c" not in syncer.fragment().round.expected


def test_huge_token_count_without_a_pseudo_gradient_does_not_change_the_scale() -> None:
    syncer = HandSyncer("a", "b", "c", run={"budget_tokens": 10**15})
    syncer.steps(4)
    syncer.stepped("c", 5, 10**12)
    syncer.arrive("a")
    syncer.arrive("b")
    syncer.close()
    assert [part.scale for part in syncer.merge_order().terms] == [2 / 3, 2 / 3]


def test_late_pseudo_gradient_of_an_absent_learner_does_not_raise_participation_above_one() -> None:
    syncer = HandSyncer("a", "b")
    syncer.steps(syncer.settings.H)
    late = syncer.cut("b")
    syncer.lose("b")
    syncer.arrive("a")
    syncer.merge()
    syncer(ev.UploadArrived(late))
    syncer.lose("b")  # announcing its pseudo-gradient brought it back
    syncer.steps(syncer.settings.H, "a")
    syncer.arrive("a")
    assert syncer.merged_names() == ["a", "b"]
    syncer.merge()
    tally = syncer.core.state.tally
    assert tally.learners_merged == tally.learners_live == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step_s", "unmerged", "is_left_out"),
    [(16.0, "drop", True), (6.0, "drop", False), (16.0, "carry", False)],
)
def test_new_versions_only_discard_all_work_of_a_very_slow_learner_under_drop(
    step_s: float, unmerged: str, is_left_out: bool
) -> None:
    run = sail([1.0, step_s], P=2, H=8, receipt="overwrite", unmerged=unmerged).go(500.0)
    assert (run.share_of_rounds("b") < 0.05) == is_left_out


def test_fragment_that_is_due_is_called_right_after_its_merge_fails_for_good() -> None:
    syncer = HandSyncer("a")
    syncer.steps(syncer.settings.H)
    syncer.arrive("a")
    syncer.steps(syncer.settings.H)
    syncer(ev.MergeFailed(0, 1, "non_finite", "NaN", final=True))
    assert syncer.fragment().round is not None
