"""Decides which fragments to call at the end of a run, and how long to wait for the last work.

When a run is ending, the sites stop training and upload all their unmerged work. Regular rounds
stop. Instead, each fragment of the model is *called* (requested from the sites) one last time, and
is merged as soon as no site *owes* it work, which means that all trained steps have arrived.
`last_rounds.py` drives this. An example with sites a and b, where b has slow steps:

     0 s   the run has reached its length, and the sites are told to stop
     1 s   a reports that it has finished its last step, and is asked for the first fragments
    30 s   b reports the same, and is asked too
    32 s   all work for fragment 0 has arrived and is merged. The next fragment is called
    70 s   every fragment has had its last merge (it is `final`), and the run ends

**Only a few fragments are called at a time.** Otherwise the syncer would need memory for every
site's whole model.

**The wait for each site is limited**: to the time after which its training loop counts as hung
(`unmerged.hang_timeout_s`), plus the time that its link needs for the transfers. A site that loses
its connection meanwhile gets `max_away_s` to come back. After that, the run ends without the site's
work, and reports how much is missing.
"""

from __future__ import annotations

from atoll.core.method import measurements, unmerged
from atoll.core.method.fragment import Fragment
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, LEFT

FRAGMENTS_AT_ONCE = 4
"""How many fragments are called at once: enough to keep a link busy while others are merged."""
LAST_WORK = Reason("last", "the run is ending")


def next_to_call(state: MethodState) -> list[Fragment]:
    """The fragments to call now, so that `FRAGMENTS_AT_ONCE` are under way.

    The fragments whose last round was longest ago come first, because the sites have had time to
    install their newest versions.
    """
    unfinished = [fragment for fragment in state.fragments if not fragment.final]
    uncalled = [fragment for fragment in unfinished if not fragment.in_last_round]
    uncalled.sort(key=lambda fragment: state.schedule.call_order[fragment.number])
    num_called = len(unfinished) - len(uncalled)
    return uncalled[: max(0, FRAGMENTS_AT_ONCE - num_called)]


def should_send_last_work(fragment: Fragment, member: Member) -> bool:
    """Whether this learner should send its last work for the fragment now."""
    is_open = fragment.in_last_round and fragment.merge is None and not fragment.final
    return is_open and member.has_stopped and _owes(fragment, member)


def awaited(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, fragment: Fragment
) -> str:
    """The name of a site whose work the fragment still waits for; empty if there is none."""
    for member in state.roster.members.values():
        is_owing = member.state != LEFT and _owes(fragment, member)
        if is_owing and state.now_s < _deadline_s(state, settings, run, member):
            return member.name
    return ""


def _owes(fragment: Fragment, member: Member) -> bool:
    """Whether the learner has work for this fragment that hasn't arrived, or is still training.

    A learner that is still in its first step owes nothing: it may be compiling for minutes.
    """
    if member.state == AWAY:
        return True  # we can't tell: after a syncer restart, its last report may be outdated
    if not member.step:
        return False
    return not member.has_stopped or unmerged.sent_step(member, fragment) < member.step


def _deadline_s(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, member: Member
) -> float:
    """The time at which the run stops waiting for this learner's work; 0 if it doesn't wait."""
    if member.name in state.guests or not unmerged.is_getting_through(state, member):
        return 0.0  # it isn't trusted, its link is too slow, or its uploads are stuck
    if member.state == AWAY:
        # If the site went away before the run began to end, the others have made up for its work.
        went_away_while_ending = member.gone_since_s >= state.finishing_s
        return member.gone_since_s + run.max_away_s if went_away_while_ending else 0.0
    patience_s = unmerged.hang_timeout_s(settings, run, member)
    # The forward passes of an evaluation extend the deadline, unless the user has stopped the run.
    is_urgent = state.stop is not None and state.stop.cause == "stopped"
    stepped_at_s, other_activity_at_s = member.stepped_s, member.alive_s
    active_at_s = stepped_at_s if is_urgent else max(stepped_at_s, other_activity_at_s)
    if not member.has_stopped:  # it is still in its last step
        return active_at_s + patience_s
    # It has stopped, and is uploading. Count from the oldest call that it hasn't answered, or a
    # stuck site would delay each fragment anew.
    unanswered = [
        other for other in state.fragments if other.in_last_round and _owes(other, member)
    ]
    since_s = max(active_at_s, min(other.last_call_s for other in unanswered))
    return since_s + patience_s + _transfer_time_s(run, member)


def _transfer_time_s(run: RunSettings, member: Member) -> float:
    """A generous estimate of how long the learner needs to download and upload what is left."""
    # Recent round trips include the latency, which the link's speed doesn't show.
    round_trip_s = member.call_to_arrival_s + member.report.fetch_s  # one upload and one download
    by_round_trips_s = 2 * FRAGMENTS_AT_ONCE * round_trip_s
    # Cap the estimate from the link's speed, in case that speed is close to 0.
    max_stall_s = run.patience_s  # after this long without progress, a site is stopped anyway
    longest_s = max_stall_s + FRAGMENTS_AT_ONCE * run.fragment_timeout_s
    by_link_speed_s = min(measurements.last_transfers_s(member, run), longest_s)
    return max(by_round_trips_s, by_link_speed_s)
