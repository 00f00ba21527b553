"""Every rule for whether a pseudo-gradient may be merged, with the reason code for a refusal."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.core.ids import LastMerged, PseudoGradient, PseudoGradientId
from atoll.core.method.admission import refusal
from atoll.core.method.fragment import Fragment
from atoll.core.method.roster import Member, new_member
from atoll.core.settings import ProtocolSettings

SETTINGS = ProtocolSettings(M=2, P=1, H=8)
GOOD = PseudoGradient(
    PseudoGradientId("a", 3, 7),
    0,
    base=5,
    first_token=400,
    end_token=800,
    steps=4,
    call=9,
    at_step=20,
)


def member(through: int = 0, dropped: int = 0) -> Member:
    """A learner in its third life, with `through` tokens merged."""
    third_life = new_member("a", "p1", 3, num_fragments=1)
    third_life.merged_up_to_token, third_life.last_dropped_number = [through], [dropped]
    return third_life


def code(
    pseudo_gradient: PseudoGradient = GOOD, through: int = 400, final: bool = False, **settings: Any
) -> str:
    """The reason code at version 5 and round 9, after pseudo-gradient 6 of this life was merged."""
    fragment = Fragment(0, version=5, round_number=9, final=final)
    fragment.last_merged["a"] = LastMerged(3, 6, 5)
    reason = refusal(pseudo_gradient, fragment, member(through), replace(SETTINGS, **settings))
    if reason is None:
        return ""
    assert reason.code and reason.sentence, "a refusal names its reason"
    return reason.code


def test_pseudo_gradient_of_the_newest_version_is_accepted() -> None:
    assert code() == ""


@pytest.mark.parametrize(
    "changes",
    [
        {"end_token": 400},
        {"first_token": -1},
        {"steps": 0},
        {"steps": 21},
        {"base": -1},
        {"call": -1},
        {"id": PseudoGradientId("a", 3, 0)},
    ],
    ids=str,
)
def test_contradicting_counters_are_malformed(changes: dict[str, Any]) -> None:
    assert code(replace(GOOD, **changes)) == "malformed"


@pytest.mark.parametrize("life", [2, 4])
def test_pseudo_gradient_of_another_life_is_refused(life: int) -> None:
    assert code(replace(GOOD, id=PseudoGradientId("a", life, 7))) == "life_over"


def test_nothing_is_accepted_after_the_last_round() -> None:
    assert code(final=True) == "closed"


def test_unknown_base_or_round_is_refused() -> None:
    assert code(replace(GOOD, base=6)) == "unknown_base"
    assert code(replace(GOOD, call=10)) == "unknown_round"
    assert code(replace(GOOD, call=0)) == "", (
        "the last pseudo-gradient before leaving answers no call"
    )


def test_base_before_the_learners_last_merge_was_counted_already() -> None:
    assert code(replace(GOOD, base=4)) == "counted"


@pytest.mark.parametrize("number", [5, 6])
def test_merged_pseudo_gradient_and_older_ones_were_counted_already(number: int) -> None:
    assert code(replace(GOOD, id=PseudoGradientId("a", 3, number))) == "counted"


def test_merged_tokens_were_counted_already() -> None:
    assert code(through=401) == "counted"
    assert code(through=400) == ""


def test_dropped_pseudo_gradient_stays_dropped() -> None:
    fragment = Fragment(0, version=5, round_number=9)
    assert refusal(GOOD, fragment, member(dropped=6), SETTINGS) is None
    assert refusal(GOOD, fragment, member(dropped=7), SETTINGS).code == "dropped"


def other_life(**changes: Any) -> str:
    """The reason code if nothing of this life was merged yet."""
    fragment = Fragment(0, version=5, round_number=9)
    fragment.last_merged["a"] = LastMerged(2, 99, 5)
    pseudo_gradient = replace(GOOD, **changes)
    reason = refusal(pseudo_gradient, fragment, member(), SETTINGS)
    return "" if reason is None else reason.code


def test_merges_of_an_earlier_life_do_not_matter() -> None:
    assert other_life(base=4) == ""
    assert other_life(id=PseudoGradientId("a", 3, 1)) == ""


def test_base_older_than_max_staleness_is_stale() -> None:
    assert other_life(base=3) == ""
    assert other_life(base=2) == "stale"


def test_long_work_is_only_too_old_if_its_base_misses_versions() -> None:
    assert other_life(base=3, steps=16) == ""
    assert other_life(base=3, steps=17) == "too_old"
    assert other_life(base=4, steps=17) == "", (
        "a call may come with the version before its pseudo-gradient"
    )
    assert other_life(base=5, steps=17) == "", "its base has the work of all others"
