"""The roster: when learners are live, busy or away."""

from __future__ import annotations

from atoll.core.events import NEVER
from atoll.core.method.roster import Member, Roster, new_member
from atoll.core.settings import ProtocolSettings
from atoll.core.states import AWAY, BUSY, LEFT, LIVE

S = ProtocolSettings(M=2, P=1, H=4, busy_after_steps=3.0, silence_s=10.0, beat_s=2.0)


def live(step_s: float = 1.0) -> tuple[Roster, Member]:
    """A roster with learner "a", live since second 0."""
    member = new_member("a", "p1", 1, num_fragments=1)
    member.step_s = step_s
    roster = Roster({"a": member})
    roster.connect(member, 0.0, S)
    return roster, member


def test_new_life_is_away_until_it_connects() -> None:
    member = new_member("a", "p1", 1, num_fragments=1)
    roster = Roster({"a": member})
    assert member.state == AWAY
    assert roster.next_deadline_s() == NEVER
    roster.connect(member, 5.0, S)
    assert member.state == LIVE


def test_learner_is_busy_after_three_step_times_without_a_step() -> None:
    roster, member = live()
    assert roster.expire(2.9, S) == []
    assert roster.note_step_age(member, 3.5, 3.5, S)
    assert member.state == BUSY


def test_busy_depends_on_the_learners_own_step_time() -> None:
    roster, member = live(step_s=10.0)
    assert not roster.note_step_age(member, 29.0, 29.0, S)
    assert roster.note_step_age(member, 31.0, 31.0, S)


def test_learner_is_not_busy_before_its_first_step() -> None:
    roster, member = live(step_s=0.0)
    assert not roster.note_step_age(member, 9.0, 9.0, S), (
        "the first step may take long, because it is compiled"
    )


def test_silent_learner_is_away_even_if_connected() -> None:
    roster, member = live()
    assert roster.expire(10.0, S) == [member]
    assert member.state == AWAY
    assert roster.next_deadline_s() == NEVER


def test_learner_without_steps_is_busy_but_connected() -> None:
    roster, member = live()
    for second in range(2, 40, 2):
        member.heard_s = float(second)
        roster.expire(float(second), S)
        roster.note_step_age(member, float(second), float(second), S)
    assert member.state == BUSY


def test_learner_can_report_itself_as_busy() -> None:
    roster, member = live()
    assert roster.set_busy(member)
    assert not roster.set_busy(member), "reported once"
    assert member.state == BUSY


def test_deadline_is_later_than_the_last_check() -> None:
    roster, member = live()
    now_s = 0.0
    for second in range(1, 60):
        now_s += 0.5
        if second % 3:
            member.heard_s = now_s
        if second % 5 == 0:
            member.stepped_s = now_s
        roster.expire(now_s, S)
        assert roster.next_deadline_s() > now_s


def test_only_the_newest_life_is_current_until_it_leaves() -> None:
    roster, member = live()
    assert roster.current("a", 1) is member
    assert roster.current("a", 2) is None
    assert roster.current("b", 1) is None
    member.state = LEFT
    assert roster.current("a", 1) is None
    assert roster.everybody() == []
    assert roster.expire(100.0, S) == [], "it isn't checked any more"
