"""The sentences that explain why a run is degraded, and what to do about it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.core.ids import LastMerged
from atoll.core.method.fragment import Fragment
from atoll.core.method.roster import new_member
from atoll.core.method.state import RefusedProcess
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, LIVE
from atoll.core.syncer.causes import causes_of
from atoll.core.syncer.state import SyncerState, new_state
from atoll.core.troubles import ANOTHER_MODEL, LOSSY, MESSAGES, UNSENT
from atoll.core.workload.absences import spare_sites
from atoll.core.workload.state import Missing
from pair import sail

H = 8


def fragments(*newest: tuple[str, ...]) -> list[Fragment]:
    """Fragments at version 5, each with these learners' work. Version 3 had work of all."""
    found = []
    for number, names in enumerate(newest):
        marks = {name: LastMerged(1, 1, 5 if name in names else 3) for name in ("a", "b", "c")}
        found.append(Fragment(number, version=5, last_merged=marks))
    return found


def state_of(*states: str, merged: list[Fragment]) -> SyncerState:
    """A run whose sites a, b and c are in these states."""
    settings = ProtocolSettings(M=3, P=2, H=H)
    state = new_state(settings, RunSettings("run-1", "layout-1", 10**9))
    state.fragments, state.now_s = merged, 500.0
    for name, doing in zip("abc", states, strict=False):
        member = state.roster.members[name] = new_member(name, "process", 1, 2)
        member.state, member.gone_since_s = doing, 90.0
    return state


def causes(state: SyncerState, *outliers: str, behind: str = "") -> dict[str, Any]:
    blamed = {name: Reason("outlier", "") for name in outliers}
    if behind:
        blamed[behind] = Reason("unmerged", "2%")
    return causes_of(state, blamed, state.now_s, lambda at_s: f"{at_s:g}")


def degraded(state: SyncerState) -> str:
    return str(causes(state)["degraded"])


def test_report_names_unmerged_and_missing_learners() -> None:
    solo = fragments(("a",), ("a",))
    said = causes(state_of(LIVE, LIVE, AWAY, merged=solo), behind="b")["degraded"]
    assert said.startswith("little of the recent training of b (2%) has reached the model")
    assert "missing c (since 90: its connection was lost)" in said


def test_healthy_run_is_not_degraded() -> None:
    assert degraded(state_of(LIVE, LIVE, LIVE, merged=fragments(("a", "b"), ("c",)))) == ""


def test_site_that_joins_after_all_is_not_reported() -> None:
    state = state_of(LIVE, LIVE, merged=fragments(("a", "b"), ("b",)))
    blamed = {"b": Reason(ANOTHER_MODEL, "its model doesn't match the run")}

    def said() -> str:
        return str(causes_of(state, blamed, state.now_s, str)["degraded"])

    assert said().startswith("can't join: b (its model doesn't match")
    state.roster.members["b"].connected = True
    assert said() == ""


def test_missing_site_is_reported_like_an_away_one_with_the_fix() -> None:
    state = state_of(LIVE, AWAY, merged=fragments(("a",)))
    away = causes(state)
    assert "atoll remove RUN b" in away["degraded"]
    del state.roster.members["b"]
    state.workload.missing["b"] = Missing(90.0, "its connection was lost")
    gone = causes(state)
    assert gone == away, "the sentence is the same after its session has ended"
    assert (gone["missing"], gone["expected"]) == (["b"], 2)
    state.workload.missing["b"].why = "\x1b[2J" * 100
    assert "\x1b" not in degraded(state) and len(degraded(state)) < 500


@pytest.mark.parametrize("code", [UNSENT, LOSSY])
def test_trouble_reported_by_a_learner_appears_once(code: str) -> None:
    state = state_of(LIVE, LIVE, merged=fragments(("a",), ("a",)))
    member = state.roster.members["b"]
    member.report = replace(member.report, troubles=(code,))
    found = causes(state, behind="b")
    words = MESSAGES[code].format(who="b")
    assert words in found["degraded"]
    assert code != UNSENT or found["degraded"] == words, (
        "only the cause is reported, not its effect"
    )
    assert found["troubles"]["b"].startswith(words[:10])


def test_all_causes_are_listed_with_the_most_important_first() -> None:
    state = state_of(LIVE, LIVE, AWAY, merged=fragments(("a", "b"), ("a", "b")))
    state.name_claimants["b"] = RefusedProcess(
        "p2", asked_s=state.now_s - 20, refused_s=state.now_s - 10
    )
    found = causes(state, "a")
    assert found["degraded"].startswith("more than one site is called b")
    assert {*found["troubles"]} == {"a", "b", "c"}
    state.now_s = 5000.0
    assert {*causes(state, "a")["troubles"]} == {"a", "c"}, "the second learner has stopped trying"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lost", "data", "is_degraded"),
    [("c", "iid", False), ("b", "iid", True), ("c", "non-iid", True)],
)
def test_run_is_not_degraded_without_a_site_that_came_on_top(
    lost: str, data: str, is_degraded: bool
) -> None:
    run = sail([1.0] * 3, run={"data": data}, M=2).go(30)
    run[lost].kill()
    core = run.go(300).syncer
    spare = spare_sites(core.state.workload, core.settings, core.run)
    found = causes_of(core.state, {}, core.state.now_s, str, spare)
    assert found["missing"] == [lost] and bool(found["degraded"]) == is_degraded
    assert ("continues without c" in core.status()["remark"]) != is_degraded
