"""What happens to a learner's work when a new version arrives.

Every step has 100 tokens. `README.md` lists the tests of each rule.
"""

from __future__ import annotations

import math
from typing import Any

import pytest

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.ids import PseudoGradientId
from atoll.core.messages import WANTED, Fate, FragmentNews
from pair import (
    HandLearner,
    called,
    codes,
    leaves,
    new_pseudo_gradient,
    of,
    published,
    refused,
    standings_in,
)

EVERY_RECEIPT = ("overwrite", "keep")


def install(learner: HandLearner) -> fx.InstallOrder:
    """The install that is ordered for the next boundary."""
    (order,) = learner.installs.values()
    return order


def after_a_cut(**settings: Any) -> tuple[HandLearner, Any]:
    """A learner that has sent a pseudo-gradient of five steps, and has done two more."""
    learner = HandLearner(**settings)
    learner.steps(4)
    pseudo_gradient = learner.cut()
    learner.steps(2)
    assert learner.fates() == {"in_flight": 500, "open": 200}
    return learner, pseudo_gradient


# ---------------------------------------------------------------- pseudo-gradients


def test_pseudo_gradient_names_its_base_and_call_and_has_all_open_work() -> None:
    learner = HandLearner()
    learner.steps(4)
    pseudo_gradient = learner.cut()
    assert (
        pseudo_gradient.base,
        pseudo_gradient.call,
        pseudo_gradient.steps,
        pseudo_gradient.tokens,
        pseudo_gradient.at_step,
    ) == (0, 1, 5, 500, 5)
    learner.publish(0, 1, pseudo_gradient)
    learner.steps(3)
    pseudo_gradient = learner.cut()
    assert (
        pseudo_gradient.base,
        pseudo_gradient.call,
        pseudo_gradient.steps,
        pseudo_gradient.first_token,
        pseudo_gradient.end_token,
    ) == (1, 2, 4, 500, 900)


def test_call_is_answered_at_the_next_boundary() -> None:
    learner = HandLearner()
    learner.steps(1)
    (order,) = of(learner.call(), fx.CutOrder)
    pseudo_gradient = new_pseudo_gradient(learner.boundary())
    assert (pseudo_gradient.id, pseudo_gradient.steps) == (order.id, 2)
    assert learner.last.sending == (pseudo_gradient,)


def test_repeated_call_is_answered_only_if_the_first_pseudo_gradient_was_refused() -> None:
    learner = HandLearner()
    learner.steps(4)
    again = called()
    pseudo_gradient = learner.cut()
    assert not of(learner.hear(fragments=again), fx.CutOrder)
    learner.drop(pseudo_gradient, "checksum")
    (order,) = of(learner.hear(fragments=again), fx.CutOrder)
    assert not of(learner.hear(fragments=again), fx.CutOrder), (
        "the pseudo-gradient is already ordered"
    )
    second = new_pseudo_gradient(learner.boundary())
    assert (second.id, second.call) == (order.id, pseudo_gradient.call)


def test_call_without_work_gets_no_pseudo_gradient() -> None:
    learner = HandLearner()
    learner.call()
    effects = learner.boundary(0)
    assert not of(effects, fx.Upload)
    assert codes(effects, fx.Forget) == ["empty"]
    assert learner.fates() == {}


# ---------------------------------------------------------------- merged


def test_overwrite_drops_steps_after_the_cut() -> None:
    learner, pseudo_gradient = after_a_cut(receipt="overwrite")
    learner.publish(0, 1, pseudo_gradient)
    assert (install(learner).rule, install(learner).scale) == ("set", 0)
    learner.boundary()
    assert learner.fates() == {"merged": 500, "overwritten": 300}


def test_keep_subtracts_only_the_merged_part() -> None:
    learner, pseudo_gradient = after_a_cut(receipt="keep")
    learner.publish(0, 1, pseudo_gradient)
    assert (install(learner).rule, install(learner).merged_number) == (
        "keep",
        pseudo_gradient.id.number,
    )
    learner.boundary()
    assert learner.fates() == {"merged": 500, "open": 300}
    assert learner.cut().first_token == 500


@pytest.mark.parametrize("receipt", EVERY_RECEIPT)
def test_learner_that_missed_a_version_still_learns_of_its_merge(receipt: str) -> None:
    learner, pseudo_gradient = after_a_cut(receipt=receipt)
    news = FragmentNews(0, 2, "2", merged_number=pseudo_gradient.id.number, merged_in=1)
    learner.hear(fragments=(news,))  # version 1 was lost
    learner(ev.Fetched(0, 2))
    learner.boundary()
    assert learner.fates()["merged"] == 500


# ---------------------------------------------------------------- not merged


def without_a_cut(**settings: Any) -> HandLearner:
    """A learner with four steps and no pseudo-gradient that gets a version without its work."""
    learner = HandLearner(**settings)
    learner.steps(4)
    learner.publish(0, 1)
    return learner


@pytest.mark.parametrize("receipt", EVERY_RECEIPT)
def test_carry_keeps_unmerged_work_on_the_new_version(receipt: str) -> None:
    learner = without_a_cut(receipt=receipt, unmerged="carry")
    assert (install(learner).rule, install(learner).scale) == ("keep", 0)
    learner.boundary()
    assert learner.fates() == {"open": 500}
    pseudo_gradient = learner.cut()
    assert (pseudo_gradient.base, pseudo_gradient.steps, pseudo_gradient.tokens) == (1, 6, 600)


@pytest.mark.parametrize("receipt", EVERY_RECEIPT)
def test_drop_removes_unmerged_work(receipt: str) -> None:
    learner = without_a_cut(receipt=receipt, unmerged="drop")
    assert (install(learner).rule, install(learner).scale) == ("set", 0)
    learner.boundary()
    assert learner.fates() == {"unmerged": 500}


def test_with_carry_a_late_pseudo_gradient_stays_in_flight_until_it_is_merged() -> None:
    learner, pseudo_gradient = after_a_cut(unmerged="carry")
    learner.publish(0, 1)
    learner.boundary()
    assert learner.fates() == {"in_flight": 500, "open": 300}
    learner.publish(0, 2, pseudo_gradient)  # the next round has used it
    assert install(learner).merged_number == pseudo_gradient.id.number
    learner.boundary()
    assert learner.fates() == {"merged": 500, "open": 400}


def test_with_drop_a_late_pseudo_gradient_can_still_be_merged() -> None:
    learner, pseudo_gradient = after_a_cut(unmerged="drop")
    learner.publish(0, 1)
    learner.boundary()
    assert learner.fates() == {"in_flight": 500, "unmerged": 300}
    learner.steps(2)
    learner.publish(0, 2, pseudo_gradient)
    assert install(learner).scale == 0, "its difference is no longer in the parameters"
    learner.boundary()
    assert learner.fates() == {"merged": 500, "unmerged": 300, "open": 300}


@pytest.mark.parametrize(("unmerged", "fate"), [("carry", "open"), ("drop", "late")])
def test_work_of_a_refused_pseudo_gradient_is_open_again_or_lost(unmerged: str, fate: str) -> None:
    learner, pseudo_gradient = after_a_cut(unmerged=unmerged)
    learner.publish(0, 1)
    learner.boundary()
    effects = learner.drop(pseudo_gradient, "late")
    assert "the syncer says late" in of(effects, fx.Note)[0].reason.sentence
    assert [forget.id for forget in of(effects, fx.Forget)] == [pseudo_gradient.id]
    expected = {"open": 800} if unmerged == "carry" else {"unmerged": 300, fate: 500}
    assert learner.fates() == expected


def test_with_drop_a_called_cut_comes_before_the_install() -> None:
    learner = HandLearner(unmerged="drop")
    learner.steps(4)
    learner.call()
    learner.publish(0, 1)
    assert not learner.installs, "otherwise the work would be dropped before it is cut"
    learner.boundary()
    assert learner.fates() == {"in_flight": 500}
    learner.boundary()
    assert learner.fates() == {"in_flight": 500, "unmerged": 100}


# ---------------------------------------------------------------- too old


def test_refused_work_of_more_than_2_h_steps_is_too_old() -> None:
    learner, pseudo_gradient = after_a_cut(H=4)
    learner.drop(pseudo_gradient, "stale")
    learner.steps(2)
    assert learner.core.state.steps == 9 > 2 * 4
    learner.publish(0, 1)
    assert (install(learner).rule, codes(learner.out, fx.InstallOrder)) == ("set", ["too_old"])
    learner.boundary()
    assert learner.fates() == {"too_old": 1000}


def test_a_learner_that_is_back_after_the_others_says_how_much_is_lost_and_why() -> None:
    learner, pseudo_gradient = after_a_cut(H=4, receipt="overwrite")
    learner.steps(20)
    learner.drop(pseudo_gradient, "stale")
    assert not of(learner.out, fx.Note), (
        "its work is still there, and may be in the next pseudo-gradient"
    )
    learner.publish(0, 7)
    learner.boundary()
    (note,) = of(learner.out, fx.Note)
    assert str(note.reason) == (
        "up to 2,800 tokens of training were lost: they arrived too late, after 7 more merges of "
        "fragment 0"
    )
    learner.publish(0, 8, learner.cut())
    learner.steps(11)
    learner(ev.LeaveAsked("the loop is over", 30.0))
    sent = new_pseudo_gradient(learner.boundary(0))
    (over,) = of(learner(ev.Uploaded(sent.id)), fx.Over)
    assert str(over.reason) == "the loop is over; 28% of its training was merged or sent"


def test_refused_work_of_2_h_steps_is_kept() -> None:
    learner, pseudo_gradient = after_a_cut(H=4)
    learner.drop(pseudo_gradient, "stale")
    learner.steps(1)
    learner.publish(0, 1)
    assert install(learner).rule == "keep"


def test_long_work_is_kept_until_it_was_sent_once() -> None:
    learner = HandLearner(H=4)
    learner.steps(12)
    learner.publish(0, 1)
    assert install(learner).rule == "keep"
    learner.publish(0, 3)
    learner.boundary()
    assert learner.fates() == {"open": 1300}
    pseudo_gradient = learner.cut()
    assert (pseudo_gradient.base, pseudo_gradient.steps) == (3, 14)


def test_long_work_on_a_very_old_base_is_too_old_at_once() -> None:
    learner = HandLearner(H=4)
    learner.steps(12)
    learner.publish(0, 3)
    learner.boundary()
    assert learner.fates() == {"too_old": 1300}


def test_long_work_is_kept_while_a_pseudo_gradient_of_it_may_be_merged() -> None:
    learner, pseudo_gradient = after_a_cut(H=4)
    learner.steps(4)
    learner.publish(0, 1)
    assert install(learner).rule == "keep", "the next round may still use the pseudo-gradient"
    learner.boundary()
    newer = learner.cut()
    assert newer.first_token == pseudo_gradient.first_token, (
        "a newer pseudo-gradient has the older one's work too"
    )
    learner.drop(pseudo_gradient, "replaced")
    learner.publish(0, 2, newer)
    learner.boundary()
    assert learner.fates() == {"merged": newer.tokens, "open": 100}


# ---------------------------------------------------------------- two pseudo-gradients in flight


def test_merged_pseudo_gradient_that_includes_an_older_one_counts_once() -> None:
    learner, first = after_a_cut()
    learner.publish(0, 1)
    learner.boundary()
    second = learner.cut()
    assert (second.first_token, second.end_token) == (0, 900)
    learner.drop(first, "replaced")
    learner.publish(0, 2, second)
    learner.boundary()
    assert learner.fates() == {"merged": 900, "open": 100}


def test_older_pseudo_gradient_is_merged_while_a_newer_one_is_in_flight() -> None:
    learner, first = after_a_cut()
    learner.publish(0, 1)
    learner.boundary()
    second = learner.cut()
    learner.publish(0, 2, first)
    assert install(learner).merged_number == first.id.number
    learner.boundary()
    assert learner.fates() == {"merged": 500, "open": 500}
    learner.drop(second, "counted")
    assert learner.fates() == {"merged": 500, "open": 500}, "the rest of it is open again"
    assert learner.cut().first_token == 500


@pytest.mark.parametrize("order", ["fate first", "version first"])
def test_news_of_a_merge_and_a_drop_can_arrive_in_any_order(order: str) -> None:
    learner, pseudo_gradient = after_a_cut()
    if order == "version first":
        learner.announce(0, 1, pseudo_gradient)
        assert not of(learner.drop(pseudo_gradient, "counted"), fx.Forget), (
            "the version will say that it was merged"
        )
    else:
        learner.publish(0, 1, pseudo_gradient)
        learner.drop(pseudo_gradient, "counted")
    for fetch in of(learner.out, fx.Fetch):
        learner(ev.Fetched(fetch.fragment, fetch.version))
    if order == "version first":
        learner(ev.Fetched(0, 1))
    learner.boundary()
    assert learner.fates() == {"merged": 500, "open": 300}


def test_pseudo_gradient_waits_until_a_version_with_own_work_is_installed() -> None:
    learner, pseudo_gradient = after_a_cut()
    learner.announce(0, 1, pseudo_gradient)
    learner.call()
    assert not learner.cuts, "its difference would include the work merged in version 1"
    learner(ev.Fetched(0, 1))
    assert sorted(learner.installs) == sorted(learner.cuts) == [0]
    sent = new_pseudo_gradient(learner.boundary())
    assert (sent.base, sent.first_token) == (1, 500)


def test_pseudo_gradient_waits_if_its_base_is_too_old() -> None:
    learner = HandLearner(max_staleness=1)
    learner.steps(4)
    learner.announce(0, 2)
    learner.call()
    assert not learner.cuts
    learner(ev.Fetched(0, 2))
    assert list(learner.cuts) == [0]


# ---------------------------------------------------------------- boundaries


def test_cuts_and_installs_per_boundary_are_limited() -> None:
    learner = HandLearner(P=8, H=8, tau=2)
    learner.steps(8)
    learner.core.state.tau = 2
    for fragment in range(8):
        learner.publish(fragment, 1)
        learner.call(fragment)
    assert len(learner.installs) == 2
    assert len(learner.cuts) == 2
    installed, steps = len(learner.installs), 0
    while learner.installs:
        learner.boundary()
        steps += 1
        for transfer in list(learner.core.state.transfers):
            id = PseudoGradientId("a", 1, transfer.number)
            learner(ev.Uploaded(id))
        installed += len(learner.installs)
        assert len(learner.installs) <= 2 >= len(learner.cuts)
    assert (installed, steps) == (8, 4), "the rest follow at later boundaries"


def test_joining_learner_installs_everything_at_once() -> None:
    learner = HandLearner(P=8, H=8, joined=False)
    learner.join()
    assert [holding.base for holding in learner.core.state.holdings] == [0] * 8


def test_orders_stay_until_a_boundary_carries_them_out() -> None:
    learner, pseudo_gradient = after_a_cut()
    learner.publish(0, 1, pseudo_gradient)
    learner.at_step += 1
    learner(ev.StepBoundary(learner.at_step, learner.at_step * 100, 1.0))
    assert learner.fates() == {"in_flight": 500, "open": 300}
    learner.boundary()
    assert learner.fates() == {"merged": 500, "open": 400}


def test_boundary_with_fewer_steps_is_refused() -> None:
    learner, _ = after_a_cut()
    assert refused(learner.core, ev.StepBoundary(3, 900, 1.0)) == "malformed"
    assert refused(learner.core, ev.StepBoundary(9, 300, 1.0)) == "malformed"


# ---------------------------------------------------------------- transfers


def test_failed_upload_is_repeated_after_doubling_pauses() -> None:
    learner = HandLearner(retry_s=1.0, beat_s=1000.0, silence_s=3000.0)
    learner.steps(4)
    learner.call()
    sent = new_pseudo_gradient(learner.boundary())
    pauses = []
    for _ in range(8):
        learner(ev.UploadFailed(sent.id, "reset", final=False))
        pauses.append(learner.core.next_deadline_s() - learner.now_s)
        learner.now_s = learner.core.next_deadline_s()
        learner(ev.Tick())
        assert [upload.pseudo_gradient for upload in of(learner.out, fx.Upload)] == [sent]
    assert pauses == [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 60.0, 60.0]
    assert learner.fates() == {"in_flight": 500}


def test_upload_refused_for_good_is_not_repeated() -> None:
    learner = HandLearner()
    learner.steps(4)
    learner.call()
    sent = new_pseudo_gradient(learner.boundary())
    learner(ev.UploadFailed(sent.id, "409 stale", final=True))
    assert learner.core.state.transfers == []
    assert learner.fates() == {"open": 500}


def test_upload_refused_after_its_merge_still_counts_as_merged() -> None:
    learner = HandLearner()
    learner.steps(4)
    learner.call()
    sent = new_pseudo_gradient(learner.boundary())
    learner.publish(0, 1, sent)
    learner(ev.UploadFailed(sent.id, "410 closed", final=True))
    learner.boundary()
    assert learner.fates() == {"merged": 500, "open": 100}


def test_lost_pseudo_gradient_is_uploaded_again_on_request() -> None:
    learner, pseudo_gradient = after_a_cut()
    wanted = (Fate(pseudo_gradient.id.number, 0, WANTED, ""),)
    assert [upload.pseudo_gradient for upload in of(learner.hear(fates=wanted), fx.Upload)] == [
        pseudo_gradient
    ]
    assert not of(learner.hear(fates=wanted), fx.Upload), "it is uploaded only once"


def test_failed_download_is_repeated_in_full() -> None:
    learner = HandLearner()
    learner.announce(0, 1)
    assert [fetch.full for fetch in of(learner.out, fx.Fetch)] == [False]
    learner(ev.FetchFailed(0, 1, "wrong digest", full=True))
    learner.now_s += learner.settings.retry_s
    assert [fetch.full for fetch in of(learner(ev.Tick()), fx.Fetch)] == [True]


def fetched_in_turn(learner: HandLearner, version: int) -> list[list[int]]:
    """Publish a version of every fragment, and fetch all. Returns which were fetched together."""
    fragments = range(learner.settings.P)
    effects = [
        effect for f in fragments for effect in learner.hear(fragments=published(f, version))
    ]
    turns = []
    while fetches := of(effects, fx.Fetch):
        turns.append([fetch.fragment for fetch in fetches])
        effects = [effect for f in turns[-1] for effect in learner(ev.Fetched(f, version))]
    return turns


def test_learner_far_behind_fetches_one_fragment_after_another() -> None:
    learner = HandLearner(P=3, joined=False)
    learner.connect()
    assert fetched_in_turn(learner, 5) == [[0], [1], [2]]
    learner.boundary(0)
    assert fetched_in_turn(learner, 6) == [[0, 1, 2]]
    assert fetched_in_turn(learner, 16) == [[0], [1], [2]]


def test_learner_always_far_behind_fetches_fragments_in_turn() -> None:
    """While one fragment is fetched, three more versions of each are published."""
    learner = HandLearner(P=3)
    turns: list[int] = []
    for version in range(3, 21, 3):
        learner.boundary()
        effects = [
            effect for f in range(3) for effect in learner.hear(fragments=published(f, version))
        ]
        if turns:
            effects += learner(ev.Fetched(turns[-1], version - 3))
        turns += [fetch.fragment for fetch in of(effects, fx.Fetch)]
    assert turns == [0, 1, 2, 0, 1, 2]


def test_joining_learner_fetches_missing_fragments_before_newer_versions() -> None:
    learner = HandLearner(P=2, joined=False)
    learner.connect()
    for fragment in (0, 1):
        learner.hear(fragments=published(fragment, 5))
    learner(ev.Fetched(0, 5))
    assert not of(learner.hear(fragments=published(0, 9)), fx.Fetch)
    learner(ev.Fetched(1, 5))
    assert [fetch.fragment for fetch in of(learner.boundary(0), fx.Fetch)] == [0]


def test_fetched_version_may_be_newer_than_requested() -> None:
    learner = HandLearner()
    learner.announce(0, 1)
    learner.announce(0, 2)
    learner(ev.Fetched(0, 2))
    assert install(learner).version == 2
    learner.boundary()
    assert learner.core.state.holdings[0].base == 2


# ---------------------------------------------------------------- the end of a life


def test_new_life_drops_old_work_and_installs_everything_again() -> None:
    learner, pseudo_gradient = after_a_cut()
    learner.hear(incarnation=5)
    assert learner.core.state.tokens == 0
    assert learner.core.state.holdings[0].base == -1
    assert pseudo_gradient.id in [forget.id for forget in of(learner.out, fx.Forget)]
    learner.publish(0, 3)
    assert install(learner).rule == "set"
    learner.steps(2)
    assert learner.fates() == {"joined": 100, "open": 100}


def test_reconnected_learner_keeps_its_work() -> None:
    learner, _ = after_a_cut()
    learner(ev.LinkDown("cut"))
    learner(ev.LinkUp())
    (standing,) = standings_in(learner.out)
    assert standing.incarnation == 1
    learner.hear()
    assert learner.fates() == {"in_flight": 500, "open": 200}


def test_learner_asks_for_a_new_life_until_it_gets_one() -> None:
    learner, _ = after_a_cut()
    over = {"refused": "life_over", "why": "this session is over"}

    def num_requests(effects: list[fx.Effect]) -> int:
        return len([standing for standing in standings_in(effects) if not standing.incarnation])

    assert num_requests(learner.hear(**over)) == 1
    assert num_requests(learner.hear(**over)) == 0, "it has already asked for a new life"
    assert num_requests(learner.boundary()) == 0
    learner.now_s += learner.settings.beat_s
    assert num_requests(learner(ev.Tick())) == 1


def test_leaving_learner_sends_its_last_work_first() -> None:
    learner = HandLearner()
    learner.steps(3)
    learner(ev.LeaveAsked("the loop is over", 30.0))
    sent = new_pseudo_gradient(learner.boundary(0))
    assert (sent.call, sent.steps) == (0, 3)
    assert not leaves(learner.out)
    learner(ev.Uploaded(sent.id))
    assert leaves(learner.out)
    assert [over.failed for over in of(learner.out, fx.Over)] == [False]


def test_cut_ordered_before_leaving_is_the_last_one() -> None:
    learner = HandLearner()
    learner.steps(3)
    learner.call()
    learner(ev.LeaveAsked("the loop is over", math.inf))
    sent = new_pseudo_gradient(learner.boundary(0))
    assert not of(learner.out, fx.CutOrder)
    learner(ev.Uploaded(sent.id))
    assert leaves(learner.out)


def test_last_pseudo_gradient_waits_until_the_previous_one_is_merged() -> None:
    learner, pseudo_gradient = after_a_cut()
    learner(ev.Uploaded(pseudo_gradient.id))
    assert not of(learner(ev.LeaveAsked("the loop is over", 30.0)), fx.CutOrder)
    learner.publish(0, 1, pseudo_gradient)
    assert not of(learner.out, fx.CutOrder), "a pseudo-gradient before the install would be void"
    effects = learner.boundary(0)
    sent = new_pseudo_gradient(effects + learner.boundary(0))
    assert (sent.base, sent.first_token, sent.end_token) == (1, 500, 700)
    assert not leaves(learner.out)
    assert leaves(learner(ev.Uploaded(sent.id)))


def test_last_pseudo_gradient_is_repeated_if_the_previous_one_was_merged_meanwhile() -> None:
    learner, first = after_a_cut()
    learner(ev.Uploaded(first.id))
    learner.call()
    last = new_pseudo_gradient(learner.boundary())
    learner(ev.LeaveAsked("the loop is over", 30.0))
    learner.announce(0, 1, first)
    (fetch,) = of(learner.drop(last, "counted"), fx.Fetch)
    learner(ev.Fetched(0, fetch.version))
    effects = learner.boundary(0)
    sent = new_pseudo_gradient(effects + learner.boundary(0))
    assert (sent.first_token, sent.end_token) == (first.end_token, last.end_token)
    assert leaves(learner(ev.Uploaded(sent.id)))


def leaving_after_a_late_cut() -> tuple[HandLearner, Any, Any]:
    """A learner whose first pseudo-gradient has missed version 1, and which is uploading its last
    pseudo-gradient.
    """
    learner, first = after_a_cut()
    learner.publish(0, 1)
    learner.boundary(0)
    learner(ev.LeaveAsked("the loop is over", 30.0))
    sent = new_pseudo_gradient(learner.boundary(0))
    return learner, first, sent


def test_last_pseudo_gradient_includes_a_previous_one_that_was_not_merged() -> None:
    learner, first, last = leaving_after_a_late_cut()
    assert (last.first_token, last.end_token) == (0, 700)
    assert not leaves(learner(ev.Uploaded(last.id))), "the first may be merging"
    assert leaves(learner.drop(first, "replaced"))


@pytest.mark.parametrize("how", ["the upload is refused", "it arrives during the merge"])
def test_last_steps_are_sent_again_if_a_late_pseudo_gradient_wins_the_race(how: str) -> None:
    learner, first, last = leaving_after_a_late_cut()
    if how == "the upload is refused":
        learner(ev.UploadFailed(last.id, "version 2 has some of its work", True, "counted"))
        learner.boundary(0)  # it hasn't heard of version 2, so it tries once more
        (last,) = [each for each in learner.last.sending if each != last]
    else:
        learner(ev.Uploaded(last.id))
    assert learner.core.state.phase == "leaving"
    learner.announce(0, 2, first)
    (fetch,) = of(learner.drop(last, "counted"), fx.Fetch)
    learner(ev.Fetched(0, fetch.version))
    sent = new_pseudo_gradient(learner.boundary(0) + learner.boundary(0))
    assert (sent.base, sent.first_token, sent.end_token) == (2, 500, 700)
    assert leaves(learner(ev.Uploaded(sent.id)))


def test_last_pseudo_gradient_waits_at_most_half_of_the_time_to_leave() -> None:
    learner, pseudo_gradient = after_a_cut()
    learner(ev.Uploaded(pseudo_gradient.id))
    learner(ev.LeaveAsked("the loop is over", 30.0))
    learner.now_s += 14.9
    assert not of(learner(ev.Tick()), fx.CutOrder)
    learner.now_s += 0.1
    assert learner.core.next_deadline_s() <= learner.now_s
    learner(ev.Tick())
    sent = new_pseudo_gradient(learner.boundary(0))
    assert (sent.first_token, sent.end_token) == (0, 700)


def test_learner_leaves_within_its_time_limit() -> None:
    learner = HandLearner()
    learner.steps(3)
    learner(ev.LeaveAsked("the loop is over", 5.0))
    learner.boundary(0)  # the upload never ends
    learner.now_s += 4.9
    assert not of(learner(ev.Tick()), fx.Over)
    learner.now_s += 0.1
    (over,) = of(learner(ev.Tick()), fx.Over)
    assert not over.failed
    assert "it ran out of time" in over.reason.sentence


def test_learner_without_work_leaves_at_once() -> None:
    learner = HandLearner()
    assert [over.failed for over in of(learner(ev.LeaveAsked("over", 30.0)), fx.Over)] == [False]
