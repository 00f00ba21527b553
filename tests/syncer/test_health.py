"""The health of a run: it is never healthy without merges."""

from __future__ import annotations

import random
from typing import Any

import pytest

from atoll.common.observe.health import Health
from atoll.common.observe.merged_share import MergedShares
from atoll.common.observe.rising_loss import LOSSES
from atoll.core import problems
from atoll.core.settings import ProtocolSettings

PROTOCOL = ProtocolSettings(M=2, P=2, H=8, K=1)
LEARNER = {"state": "live", "step": 50, "tokens": 5000, "step_s": 0.5}
LEARNER |= {"incarnation": 1, "in_model": 0}


def status(merges: int, merged: int, live: int = 0, **other: Any) -> Any:
    """The status of a run with two learners, 100 tokens per step and two steps per second."""
    learner = LEARNER
    tally = {"merges": merges, "learners_merged": merges, "learners_live": live or merges}
    return {
        "phase": "training",
        "waiting": "",
        "degraded": "",
        "trouble": "",
        "remark": "",
        "sync_interval": PROTOCOL.H,
        "why": "enough",
        "merged": merged,
        "budget": 100_000,
        "share_trained": merged / 100_000,
        "left_tokens": 100_000 - merged,
        "tally": tally,
        "learners": {"a": learner, "b": learner},
        **other,
    }


def test_run_that_merges_is_healthy_with_the_time_left() -> None:
    health = Health(PROTOCOL)
    health.judge(0.0, status(0, 0))
    found = health.judge(10.0, status(4, 20_000))
    assert (found["state"], found["why"], found["last_merge_s"]) == ("healthy", "", 0.0)
    assert (found["progress"], found["tokens_per_s"], found["left_s"]) == (0.2, 400.0, 200.0)


def test_time_left_follows_the_slowest_data_if_work_counts_by_shares() -> None:
    health = Health(PROTOCOL)
    health.judge(0.0, status(0, 0))
    assert health.judge(10.0, status(4, 20_000, shares_left_s=900.0))["left_s"] == 900.0


def test_run_without_merges_has_no_progress_and_soon_counts_as_stopped() -> None:
    health = Health(PROTOCOL)
    health.judge(0.0, status(0, 0))
    health.judge(5.0, status(4, 20_000))
    assert health.judge(14.0, status(4, 20_000))["state"] == "healthy"
    found = health.judge(16.0, status(4, 20_000))
    assert (found["state"], found["why"]) == (
        "stopped",
        "sites are training, but nothing is being merged",
    )
    assert (found["progress"], found["left_s"], found["last_merge_s"]) == (0.2, None, 11.0)
    refused = health.judge(
        17.0, status(4, 20_000, fragments=fragments(2, 2, refused="it is stale"))
    )
    assert refused["why"] == "sites are training, but nothing is being merged: it is stale"
    assert health.judge(20.0, status(4, 20_000))["for_s"] == 4.0
    found = health.judge(21.0, status(5, 81_000))
    assert (found["state"], found["for_s"], found["progress"]) == ("healthy", 0.0, 0.81)


def test_returned_learner_gets_time_for_its_first_merge() -> None:
    health = Health(PROTOCOL)
    health.judge(0.0, status(0, 0))
    health.judge(5.0, status(4, 20_000))
    nobody = "no site is live"
    assert health.judge(90.0, status(4, 20_000, waiting=nobody, learners={}))["state"] == "stopped"
    assert health.judge(92.0, status(4, 20_000))["state"] == "healthy"
    assert health.judge(110.0, status(4, 20_000))["state"] == "stopped"


def test_rising_loss_is_noticed() -> None:
    health = Health(PROTOCOL)

    def look(second: int, loss: float) -> str:
        noisy = loss + (-1) ** second * 0.4 + second / 1e6
        learner = LEARNER
        learners = {"a": learner | {"figures": {"loss": noisy}}, "b": learner}
        why: str = health.judge(float(second), status(second, second, learners=learners))["why"]
        return why

    assert {look(second, 4.5 - second / 100) for second in range(1, 60)} == {""}
    found = [look(second, 7.2) for second in range(60, 90)]
    assert found[0] == ""
    assert found[-1].startswith(
        "the training loss at a rose from 4.01 to 7.2: check each site's learning rate"
    )
    assert [look(second, 4.0) for second in range(90, 120)][-1] == ""


@pytest.mark.parametrize("num_calm", [1, 40])
@pytest.mark.parametrize("growth", [1.02, 1.2, 3.0])
def test_loss_that_keeps_growing_is_noticed(growth: float, num_calm: int) -> None:
    health, dice = Health(PROTOCOL), random.Random(0)
    learner = LEARNER
    for second in range(1200):
        usual = min(1e9, 2.0 * growth ** min(600, max(0, second - num_calm)))
        learners = {"a": learner | {"figures": {"loss": usual * dice.lognormvariate(0, 0.3)}}}
        why = health.judge(second, status(second, second, learners=learners))["why"]
        is_due = second >= LOSSES and usual > min(1e8, 1000 * growth ** (LOSSES / 2))
        assert "the training loss at a rose" in why or not is_due


def test_noisy_loss_of_small_batches_is_not_a_rise() -> None:
    health, dice = Health(PROTOCOL), random.Random(0)
    learner = LEARNER
    for second in range(5000):
        learners = {"a": learner | {"figures": {"loss": dice.gauss(2.0, 0.4)}}}
        assert not health.judge(second, status(second, second, learners=learners))["why"]


def fragments(*versions: int, refused: str = "") -> list[dict[str, Any]]:
    return [{"version": version, "refused": refused, "doing": ""} for version in versions]


def test_single_fragment_without_merges_is_named() -> None:
    health = Health(PROTOCOL)
    stale = "it came too late, after 3 more merges of this fragment"
    found = []
    for second in range(0, 100, 4):  # fragment 0 is merged every 4 s, fragment 1 twice
        versions = fragments(second // 4, min(2, second // 4), refused=stale)
        found.append(health.judge(float(second), status(second, second, fragments=versions)))
    assert [each["state"] for each in found[:18]] == ["healthy"] * 18
    assert (found[18]["state"], found[18]["why"]) == (
        "degraded",
        f"fragment 1 was last merged 64 s ago: {stale}",
    )
    versions = fragments(25, 3)
    assert health.judge(100.0, status(101, 0, fragments=versions))["state"] == "healthy"


def test_long_and_abandoned_rounds_are_still_healthy() -> None:
    """Rounds take three minutes, and the first fragment misses two of them."""
    health, learner = Health(PROTOCOL), LEARNER | {"step": 9, "tokens": 900, "step_s": 20.0}
    for second in range(0, 1800, 10):
        turn = second // 180
        versions = fragments(turn if turn < 4 else max(3, turn - 2), turn)
        seen = status(1 + turn, 0, fragments=versions, learners={"a": learner})
        assert health.judge(float(second), seen)["state"] == "healthy"


def test_run_without_steps_is_not_late() -> None:
    health, joining = Health(PROTOCOL), {"state": "live", "step": 0, "tokens": 0, "step_s": 0.0}
    for second in range(0, 300, 10):
        found = health.judge(float(second), status(0, 0, learners={"a": joining}))
        assert found["state"] == "healthy"
    assert health.judge(295.0, status(0, 0))["state"] == "healthy"
    assert health.judge(310.0, status(0, 0))["state"] == "stopped"


def test_known_reasons_are_reported_at_once() -> None:
    health = Health(PROTOCOL)
    full: dict[str, Any] = {"waiting": "disk full", "trouble": "disk full"}
    full["waiting_problem"] = problems.encode(problems.CannotSave("disk full"))
    for phase in ("training", "finishing"):
        assert health.judge(0.0, status(1, 1, phase=phase, **full))["state"] == "stopped"
    assert health.judge(0.0, status(1, 1, waiting="1 of 2 are live"))["state"] == "stopped"
    found = Health(PROTOCOL).judge(0.0, status(0, 0, waiting="1 of 2 are live"))
    assert found["state"] == "starting", "what never began has not stopped"
    found = health.judge(0.0, status(1, 1, degraded="b is live, and in no fragment"))
    assert (found["state"], found["why"]) == ("degraded", "b is live, and in no fragment")
    assert health.judge(0.0, status(1, 1, trouble="no snapshot"))["state"] == "degraded"


def test_run_with_fewer_sites_is_healthy_with_a_remark() -> None:
    few = "2 of 3 expected sites have joined so far"
    assert Health(PROTOCOL).judge(0.0, status(1, 1, remark=few))["state"] == "healthy"
    assert Health(PROTOCOL).judge(0.0, status(1, 1, remark=few))["why"] == few
    health = Health(PROTOCOL)
    found = health.judge(0.0, status(1, 1, waiting="0 are live", degraded="missing a"))
    assert (found["state"], found["why"]) == ("stopped", "0 are live\nmissing a")


def test_ended_run_is_finished_despite_other_reasons() -> None:
    ended = status(9, 50_000, phase="ended", outcome="complete", waiting="x", trouble="x")
    found = Health(PROTOCOL).judge(0.0, ended)
    assert (found["state"], found["why"], found["progress"]) == ("finished", "enough", 0.5)


def is_behind_with(shares: list[float]) -> list[bool]:
    """Whether b is behind after each step, if this share of its step is merged a round later."""
    merged_shares, states = MergedShares(), []
    for step in range(1, len(shares)):
        merged_steps = max(0, step - PROTOCOL.H) // PROTOCOL.H * PROTOCOL.H
        done = LEARNER | {"step": step, "tokens": 100 * step}
        learners: dict[str, Any] = {
            "a": done | {"in_model": 100 * merged_steps},
            "b": done | {"in_model": round(100 * sum(shares[:merged_steps]))},
        }
        behind = merged_shares.behind(2.0 * step, learners, PROTOCOL.H)
        assert "a" not in behind
        states.append("b" in behind)
    return states


@pytest.mark.parametrize("share", [0.0, 0.02, 0.22])
def test_site_is_behind_while_little_of_it_is_merged(share: float) -> None:
    states = is_behind_with([share] * 300 + [1.0] * 100)
    assert set(states[4 * PROTOCOL.H : 300]) == {True}
    assert set(states[-30:]) == {False}


@pytest.mark.parametrize("share", [0.6, 1.0])
def test_work_that_is_on_its_way_or_partly_overwritten_is_healthy(share: float) -> None:
    assert not any(is_behind_with([share] * 300))


def test_what_the_syncer_knows_comes_before_what_it_guesses() -> None:
    health = Health(PROTOCOL)
    health.judge(0.0, status(0, 0))
    found = health.judge(1.0, status(4, 400, trouble="a tile is damaged", degraded="b is missing"))
    assert found["why"].splitlines() == ["a tile is damaged", "b is missing"]
