"""Which sites are missing, and which of two learners gets the name that both want."""

from __future__ import annotations

import pytest

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.states import TRAINING
from pair import HandSyncer, codes, refusals_in

LEASE_S = 120.0


def run_of(*names: str) -> HandSyncer:
    """A run with these learners and the timeouts of real runs."""
    return HandSyncer(*names, run={"max_away_s": LEASE_S}, silence_s=10.0)


def wait_with(syncer: HandSyncer, seconds: float, *names: str) -> None:
    """Let time pass while these learners send signs of life."""
    for _ in range(int(seconds)):
        for name in names:
            syncer.beat(name)
        syncer.wait(1.0)


def lose_for_good(syncer: HandSyncer, name: str, *others: str) -> None:
    syncer.lose(name)
    wait_with(syncer, LEASE_S + 5, *others)
    assert syncer.core.state.roster.present(name) is None


def missing(syncer: HandSyncer) -> list[str]:
    return list(syncer.core.state.workload.missing)


def test_missing_site_is_still_missing_after_a_restart() -> None:
    syncer = run_of("a", "b")
    lose_for_good(syncer, "b", "a")
    assert missing(syncer) == ["b"]
    syncer.crash()
    assert missing(syncer) == ["b"]
    syncer.join("b", "restarted")
    assert missing(syncer) == []


def test_learner_is_missing_if_it_fails_but_not_if_it_finishes() -> None:
    syncer = run_of("a", "b", "c")
    syncer.leave("b")
    assert missing(syncer) == []
    why = "the loop ended with OutOfMemoryError"
    syncer.say("c", leaving=why, is_done=False)
    assert syncer.core.state.workload.missing["c"].why == why


def test_site_that_has_given_up_is_missed_but_not_waited_for() -> None:
    syncer = run_of("a", "b", "c")
    lose_for_good(syncer, "b", "a", "c")
    syncer.leave("a")
    syncer(ev.GaveUp("c"))
    assert syncer.core.state.phase == TRAINING, "b may come back"
    syncer(ev.GaveUp("b"))
    assert syncer.core.state.phase == TRAINING, "a's command may have failed too"
    syncer(ev.Finished("a", steps=1))
    syncer.crash()
    assert sorted(missing(syncer)) == ["b", "c"]
    assert syncer.core.state.stop.cause == "nobody_left"


def test_only_missing_or_away_sites_can_be_retired() -> None:
    syncer = run_of("a", "b", "c")
    lose_for_good(syncer, "b", "a", "c")
    for name in ("a", "nobody"):
        assert codes(syncer(ev.RetireAsked(name)), fx.Refuse)
    syncer(ev.RetireAsked("b"))
    syncer.lose("c")
    syncer(ev.RetireAsked("c"))
    assert missing(syncer) == []
    syncer.crash()
    assert missing(syncer) == []
    assert syncer.core.state.roster.names("away") == ("a",)


@pytest.mark.parametrize("joins_while_away", [False, True])
def test_guest_does_not_replace_a_trusted_site(joins_while_away: bool) -> None:
    syncer = run_of("a", "b")
    syncer.lose("b")
    wait_with(syncer, 5 if joins_while_away else LEASE_S + 5, "a")
    syncer(ev.Invited("guest", is_guest=True))
    syncer.join("guest")
    wait_with(syncer, LEASE_S + 5, "a", "guest")
    assert missing(syncer) == ["b"]
    syncer.crash()
    assert missing(syncer) == ["b"]


def test_new_learners_replace_missing_ones() -> None:
    syncer = run_of("keeper", "spot-0", "spot-1")
    for number in range(2, 12):
        lose_for_good(syncer, f"spot-{number - 2}", "keeper", f"spot-{number - 1}")
        assert missing(syncer) == [f"spot-{number - 2}"]
        syncer.join(f"spot-{number}")
        assert missing(syncer) == []
    assert syncer.core.state.workload.lives["spot-11"].in_place_of == "spot-9"


def test_learner_that_returns_under_another_name_is_the_same_site() -> None:
    syncer = run_of("a", "b")
    syncer.lose("b")
    wait_with(syncer, 20, "a")
    syncer.join("c")
    wait_with(syncer, LEASE_S, "a", "c")
    assert missing(syncer) == []
    assert syncer.core.state.workload.lives["c"].in_place_of == "b"


def test_new_site_replaces_none_that_returns_after_a_restart() -> None:
    syncer = run_of("a", "b")
    syncer.wait(5.0)
    syncer.crash()
    syncer.join("c")
    syncer.back("a")
    syncer.back("b")
    lose_for_good(syncer, "b", "a", "c")
    assert missing(syncer) == ["b"]


def test_returning_site_replaces_no_other() -> None:
    syncer = run_of("a", "b", "c")
    lose_for_good(syncer, "b", "a", "c")
    syncer.lose("c")
    wait_with(syncer, 20, "a")
    syncer.join("b", "restarted")
    wait_with(syncer, LEASE_S, "a", "b")
    assert missing(syncer) == ["c"]
    syncer.leave("a")
    syncer.join("a", "for another epoch")
    assert missing(syncer) == ["c"]


def test_second_learner_with_a_name_in_use_is_rejected() -> None:
    syncer = run_of("a")
    syncer.join("worker", "on left")
    (first,) = refusals_in(syncer.hello("worker", "on right"))
    assert not first.final, "the learner with this name may be dead"
    wait_with(syncer, 3, "a", "worker")
    (second,) = refusals_in(syncer.hello("worker", "on right"))
    assert second.final and "--name" in second.why
    assert syncer.core.state.roster.members["worker"].process == "on left"


def test_killed_learner_gets_its_name_back_at_once() -> None:
    syncer = run_of("a", "b")
    for number in range(9):
        syncer.lose("b")
        syncer.join("b", f"life {number}")


def test_dead_process_loses_its_name_if_its_connection_looks_alive() -> None:
    syncer = run_of("a", "b")
    assert refusals_in(syncer.hello("b", "the last one"))
    wait_with(syncer, 8, "a")
    syncer.hello("b", "the last one")
    assert not syncer.heard["b", "the last one"].refused


def test_status_explains_how_to_continue_after_all_learners_left() -> None:
    syncer = run_of("a", "b")
    for name in ("a", "b"):
        syncer.say(name, leaving="its loop is over", is_done=True)
    assert "restart the sites, or end the run" in syncer.core.status()["waiting"]
