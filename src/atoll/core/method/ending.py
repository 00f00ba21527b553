"""The end of a run: the sites stop, send everything, and get the final model.

There are no rounds any more. A fragment is merged as soon as no site *owes* it any work. An
example with sites a and b, of which b has slow steps:

     0 s   the run's data is trained, and the sites are told to stop
     1 s   a has finished its step, and says so. It is called for the first fragments
    30 s   so has b
    32 s   fragment 0 has all the work of both, and is merged. The next fragment is called
    70 s   every fragment is `final`, and the run ends

**Only a few fragments are called at a time.** Otherwise the mergers would have to hold every site's
whole model. If even those don't fit, what has arrived is merged first, and the rest afterwards.

**Waiting has one limit**: the time that a loop may show no life (`unmerged.patience_s`), plus the
measured time for its bytes, unless its link is hopeless (`stalls.py`). A site that is cut off
meanwhile gets `max_away_s` to come back. The run then ends without that work, and says how much is
missing.
"""

from __future__ import annotations

from atoll.core.method import intervals, unmerged
from atoll.core.method.roster import Member
from atoll.core.method.state import Fragment, MethodState
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, LEFT

FRAGMENTS_AT_ONCE = 4
"""Enough to keep a link busy while earlier fragments are merged."""
LAST_WORK = Reason("last", "the run is ending")


def next_to_call(state: MethodState) -> list[Fragment]:
    """The fragments to call now. The most overdue come first: sites have their newest versions."""
    unfinished = [fragment for fragment in state.fragments if not fragment.final]
    uncalled = [fragment for fragment in unfinished if not fragment.in_last_round]
    uncalled.sort(key=lambda fragment: state.schedule.call_order[fragment.number])
    num_called = len(unfinished) - len(uncalled)
    return uncalled[: max(0, FRAGMENTS_AT_ONCE - num_called)]


def is_called(fragment: Fragment, member: Member) -> bool:
    """Whether this learner should send its last work for the fragment now."""
    is_open = fragment.in_last_round and fragment.merge is None and not fragment.final
    return is_open and not member.said.steps_ahead and _owes(fragment, member)


def awaited(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, fragment: Fragment
) -> str:
    """A site whose work the fragment is waiting for; empty if there is none."""
    for member in state.roster.members.values():
        is_owing = member.state != LEFT and _owes(fragment, member)
        if is_owing and state.now_s < _limit_s(state, settings, run, member):
            return member.name
    return ""


def _owes(fragment: Fragment, member: Member) -> bool:
    """Whether the learner has work for this fragment that hasn't arrived, or is still adding some.

    One that is in its first step owes nothing yet. It may be compiling for minutes.
    """
    if member.state == AWAY:
        return True  # after a restart of the syncer, its last report may be an old one
    if not member.step:
        return False
    return not member.has_stopped or unmerged.sent_step(member, fragment) < member.step


def _limit_s(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, member: Member
) -> float:
    """Until when the run waits for this learner's work."""
    if member.name in state.guests or not unmerged.is_getting_through(state, member):
        return 0.0
    if member.state == AWAY:  # if it was gone before, the others have made up for its work
        return member.since_s + run.max_away_s if member.since_s >= state.finishing_s else 0.0
    patience_s = unmerged.patience_s(settings, run, member)
    # An evaluation may take any time, unless the user wants the run to stop.
    is_urgent = state.stop is not None and state.stop.cause == "stopped"
    active_s = member.stepped_s if is_urgent else max(member.stepped_s, member.alive_s)
    if member.said.steps_ahead:
        return active_s + patience_s
    # Count from the first call that it hasn't answered, or a stuck site would delay every fragment.
    owed = [other for other in state.fragments if other.in_last_round and _owes(other, member)]
    since_s = max(active_s, min(other.last_call_s for other in owed))
    turns_s = (
        2 * FRAGMENTS_AT_ONCE * (member.arrive_s + member.said.fetch_s)
    )  # these include latency
    bytes_s = min(
        intervals.all_bytes_s(member, run), run.patience_s + FRAGMENTS_AT_ONCE * run.fragment_s
    )
    return since_s + patience_s + max(turns_s, bytes_s)
