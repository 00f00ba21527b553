"""The schedule: when fragments are due, counted in steps of the learners."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.core.method.schedule import Schedule
from atoll.core.settings import ProtocolSettings


def schedule(*names: str, **settings: Any) -> tuple[Schedule, ProtocolSettings]:
    settings = {"M": 8, "P": 4, "H": 8} | settings
    s = ProtocolSettings(**settings)
    made = Schedule.of(s)
    for name in names:
        made.add(name, 0, s)
        made.set_trusted_live(name, True)
    return made, s


def play(made: Schedule, s: ProtocolSettings, num_steps: int, K: int = 1) -> list[tuple[int, int]]:
    """Let all learners do steps together. Returns the step and fragment of each call."""
    calls, begin = [], max(track.step for track in made.tracks.values())
    versions = [0] * s.P
    for step in range(begin + 1, begin + num_steps + 1):
        for name in made.tracks:
            made.report(name, step)
        while (index := made.pick(K, [False] * s.P)) is not None:
            calls.append((step, index))
            made.called(index, s.interval_steps(versions[index]))
            versions[index] += 1
    return calls


def test_first_calls_are_spread_over_h_steps_then_repeat_every_h() -> None:
    made, s = schedule("a", look_ahead=0)
    assert play(made, s, 18) == [
        (2, 1), (4, 2), (6, 3), (8, 0), (10, 1), (12, 2), (14, 3), (16, 0), (18, 1),
    ]  # fmt: skip


def test_look_ahead_only_makes_first_calls_earlier() -> None:
    made, s = schedule("a", look_ahead=1)
    assert play(made, s, 12) == [(1, 1), (3, 2), (5, 3), (7, 0), (9, 1), (11, 2)]


def test_calls_become_rarer_while_h_grows() -> None:
    made, s = schedule("a", P=6, H=16, first_H=4, growing_rounds=3, look_ahead=0)
    calls = play(made, s, 200)
    by_step = [step for step, _ in calls]
    assert all(by_step.count(step) <= 2 for step in by_step), (
        "at most two pseudo-gradients per boundary"
    )
    for index in range(6):
        steps = [step for step, called in calls if called == index]
        gaps = [after - before for before, after in pairwise(steps)]
        least = [s.interval_steps(version) for version in range(len(gaps))]
        assert least[:4] == [4, 8, 12, 16] and set(least[4:]) == {16}
        assert all(gap >= floor for gap, floor in zip(gaps, least, strict=True))
        assert all(gap <= floor + 6 for gap, floor in zip(gaps, least, strict=True))
        assert gaps[-4:] == [16] * 4


def test_new_learner_starts_with_the_current_h() -> None:
    made, s = schedule("a", P=1, H=16, first_H=4, growing_rounds=2, look_ahead=0)
    play(made, s, 4)
    made.add("b", 100, s)
    assert made.tracks["b"].due_at_step == [104]
    play(made, s, 20)
    made.add("c", 100, s)
    assert made.tracks["c"].due_at_step == [116]


def test_with_p_equal_to_h_one_fragment_is_called_per_step() -> None:
    made, s = schedule("a", P=24, H=24)
    calls = play(made, s, 240)
    assert [step for step, _ in calls] == list(range(1, 241)), "exactly one call per step"
    later = [index for _, index in calls if index >= 0][24:48]
    assert sorted(later) == list(range(24))


def test_kth_fastest_learner_makes_a_fragment_due() -> None:
    made, _s = schedule("a", "b", "c", P=1, look_ahead=0)
    for name, step in (("a", 100), ("b", 7), ("c", 8)):
        made.report(name, step)
    assert made.pick(2, [False]) == 0, "two have done H steps"
    assert made.pick(3, [False]) is None, "the third has not"
    made.report("b", 8)
    assert made.pick(3, [False]) == 0


def test_only_counted_learners_make_fragments_due() -> None:
    made, _s = schedule("a", "b", P=1, look_ahead=0)
    made.set_trusted_live("a", False)
    made.report("a", 100)
    assert made.pick(1, [False]) is None
    made.set_trusted_live("a", True)
    assert made.pick(1, [False]) == 0, "steps in between count after its return"


def test_most_overdue_fragments_are_called_first_one_by_one() -> None:
    made, s = schedule("a", look_ahead=0)
    play(made, s, 8)
    made.report("a", 100)  # all four are overdue at once; 1 was called the longest ago
    assert made.pick(1, [False] * 4) == 1
    made.called(1, s.H)
    assert made.pick(1, [False] * 4) is None, "one per H/P steps"
    assert play(made, s, 6) == [(102, 2), (104, 3), (106, 0)]


def test_fragment_with_an_open_round_is_skipped() -> None:
    made, _s = schedule("a", look_ahead=0)
    made.report("a", 100)
    assert made.pick(1, [False, True, False, False]) == 2


def test_new_learner_makes_no_call_earlier() -> None:
    made, s = schedule("a", P=1, look_ahead=0)
    play(made, s, 12)  # called at 8, again due at 16
    made.add("b", 0, s)
    made.set_trusted_live("b", True)
    made.report("b", 4)
    assert made.pick(1, [False]) is None
    made.report("a", 16)
    assert made.pick(1, [False]) == 0


ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(["report", "report", "report", "counts", "add", "remove", "call"]),
        st.sampled_from("abc"),
        st.integers(0, 6),
    ),
    max_size=60,
)


@pytest.mark.slow
@given(ACTIONS, st.integers(1, 3))
def test_running_counts_match_a_recount(actions: list[tuple[str, str, int]], quorum: int) -> None:
    made, s = schedule("a", "b", P=3, H=5)
    for action, name, number in actions:
        track = made.tracks.get(name)
        if action == "add":
            made.add(name, number, s)
        elif action == "remove":
            made.remove(name)
        elif action == "call" and (index := made.pick(quorum, [False] * s.P)) is not None:
            made.called(index, s.H)
        elif track is not None and action == "report":
            made.report(name, track.step + number)
        elif track is not None and action == "counts":
            made.set_trusted_live(name, number > 2)
        by_hand(made, quorum)


def by_hand(made: Schedule, quorum: int) -> None:
    counted = [track for track in made.tracks.values() if track.is_trusted_live]
    assert made.num_trusted_live == len(counted)
    assert made.num_past_gap == len([1 for t in counted if t.step >= t.gap_ends_at_step])
    for index in range(len(made.sync_intervals)):
        due = len([1 for t in counted if t.step >= t.due_at_step[index]])
        assert made.num_due[index] == due
    index = made.pick(quorum, [False] * len(made.sync_intervals))
    assert index is None or made.num_due[index] >= quorum
