"""Guests: learners whose claims the syncer doesn't take on trust.

The syncer can't watch anybody train. Speed, steps and tokens are only claims, yet many decisions
depend on them. Say that a, b and c take one step per second, and x claims fifty. If x is believed,
it sets the pace, and rounds close before the others can answer. Three out of four merges then
contain only x's work, with nothing to compare it to.

A learner that really is fifty times as fast sends the same messages. So the invite decides: a
learner with an invite of its own is a guest, unless its role is "trusted". There is one rule:

    **Guests need backing: from one trusted learner, or from the majority.**

The rule applies to what guests do (`are_backed`). Without backing they can't

    make a fragment due early, or while the others evaluate    `may_call`
    close a round while others are still sending               `must_wait`, `waited_for`
    have a merge to themselves at full strength                `contributions`

It also applies to what they claim (`highest_backed`):

    steps per second   a   b   c   x    x counts as
    a is trusted       2   1   1   50   2, like a
    all are guests     3   2   1   50   3, which half of them reach

A guest's work is merged like anyone else's. But only its backed claims count towards its weight and
the budget (`counted_cuts`), and it gets a limited share of the data (`has_had_its_share`).
`tensors/trust.py` limits the values that guests send in the same way.

In a run without guests, nothing here has any effect.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Mapping
from dataclasses import replace

from atoll.core.contributions import contribution_of, usual_step
from atoll.core.effects import Contribution
from atoll.core.ids import Cut
from atoll.core.leases import LEASES_AHEAD
from atoll.core.quorum import Round
from atoll.core.roster import LIVE, Member
from atoll.core.settings import ProtocolSettings
from atoll.core.syncer_state import Fragment, SyncerState

LONGER_TEXTS = 1.1
"""A guest may exceed the backed tokens per step by this factor, because texts vary in length."""
STRAYS_IN_A_ROW = 4
"""If this many consecutive contributions disagree with the others, somebody should check the
learner. A single one may be a fluke, such as the first one after a restart.
"""

# ---------------------------------------------------------------- the rule


def are_backed(names: Collection[str], among: Collection[str], guests: Container[str]) -> bool:
    """Whether these learners include a trusted one, or are the majority."""
    return any(name not in guests for name in names) or len(names) >= _majority(among, guests)


def highest_backed(claims: Mapping[str, float], guests: Container[str]) -> float:
    """The highest value that a trusted learner or the majority reaches."""
    if not claims:
        return math.inf
    of_majority = sorted(claims.values())[-_majority(claims, guests)]
    return max([of_majority, *(value for name, value in claims.items() if name not in guests)])


def _majority(among: Collection[str], guests: Container[str]) -> int:
    """How many learners make a majority. Trusted learners win a tie. If there are none, half is
    enough: otherwise either of two guests could block the other by doing nothing.
    """
    has_trusted = any(name not in guests for name in among)
    return (len(among) + 1 + has_trusted) // 2


# ---------------------------------------------------------------- what guests can't do alone


def may_call(state: SyncerState, fragment: Fragment) -> bool:
    """Whether to call a fragment that the reported steps have made due.

    Guests without backing have to wait until the fragment would be due anyway (`Fragment.due_s`).
    """
    if not state.guests:
        return True
    if waits_for_backing(state):
        return False
    due_for = state.schedule.due_for(fragment.number)
    return state.now_s >= fragment.due_s or are_backed(due_for, state.schedule.tracks, state.guests)


def waits_for_backing(state: SyncerState) -> bool:
    """Whether only unbacked guests are training, while the others have announced a pause.

    No fragment is called until the pause ends. Otherwise, during every evaluation, those guests
    would have sole control of the model. What they train in the meantime goes into their next cuts.
    """
    live, pausing = state.roster.names(LIVE), state.roster.pausing()
    return bool(pausing) and not are_backed(live, [*live, *pausing], state.guests)


def must_wait(state: SyncerState, round: Round) -> bool:
    """Whether a round stays open, because it only has cuts from guests without backing."""
    if not state.guests or not round.missing or state.now_s >= round.deadline_s:
        return False
    return not are_backed(round.arrived, [*round.arrived, *round.missing], state.guests)


def waited_for(state: SyncerState, regulars: set[str], live: Collection[str]) -> set[str]:
    """The learners that a round waits for: those that were merged lately (`regulars`), and all
    trusted ones if the regulars lack backing.

    Otherwise a trusted learner on a slow link that has missed a few rounds would never be waited
    for again, and the guests would keep the fragment to themselves.
    """
    if not state.guests or are_backed(regulars, live, state.guests):
        return regulars
    return regulars | {name for name in live if name not in state.guests}


def is_left_out(state: SyncerState, member: Member) -> bool:
    """Whether this is a guest whose work arrives, but keeps being left out of merges."""
    return member.strays >= STRAYS_IN_A_ROW and member.name in state.guests


# ---------------------------------------------------------------- what their claims count for


def believed(state: SyncerState) -> dict[str, Member]:
    """The members, with each guest replaced by a copy whose speed and tokens are capped. Don't
    modify the result.

    Busy and away learners also count towards the caps. Otherwise a guest could inflate its claims
    while they evaluate.
    """
    found = dict(state.roster.members)
    speed = _backed_speed(found, state.guests)
    for name, limit in _token_limits(state).items():
        each = found[name]
        found[name] = replace(
            each,
            pace_s=each.pace_s and max(each.pace_s, 1 / speed),
            tokens=each.step and round(min(each.tokens, limit * each.step)),
            step_tokens=min(each.step_tokens, limit),
        )
    return found


def _backed_speed(members: Mapping[str, Member], guests: Container[str]) -> float:
    return highest_backed(
        {name: 1 / each.pace_s for name, each in members.items() if each.pace_s}, guests
    )


def _token_limits(state: SyncerState) -> dict[str, float]:
    """The cap on each guest's tokens per step. A number in the guest's invite takes precedence."""
    members, guests = state.roster.members, state.guests
    claims = {
        name: max(each.step_tokens, each.tokens / each.step)
        for name, each in members.items()
        if each.step > 0
    }
    usual = max(1.0, LONGER_TEXTS * highest_backed(claims, guests))
    return {name: guests[name] or usual for name in members if name in guests}


def backed_step(state: SyncerState) -> tuple[float, float] | None:
    """The usual tokens and seconds per step; None until a guest has been merged.

    A median won't do: a guest could pull it down, and make newcomers look like liars.
    """
    merged = {name: each for name, each in state.roster.members.items() if each.step_tokens > 0}
    if not any(name in state.guests for name in merged):
        return None
    tokens = highest_backed({name: each.step_tokens for name, each in merged.items()}, state.guests)
    return tokens, 1 / _backed_speed(merged, state.guests)


def usual_step_for(state: SyncerState, name: str) -> tuple[float, float]:
    """The usual tokens and seconds per step to check this learner against (`why_implausible`).

    `backed_step` believes any trusted learner, even one that miscounts. So trusted learners are
    compared with the median of the trusted learners instead.
    """
    if not state.guests or name in state.guests:
        return state.usual_step
    return usual_step([each for each in state.roster.live() if each.name not in state.guests])


def counted_cuts(state: SyncerState, fragment: Fragment, cuts: dict[str, Cut]) -> dict[str, Cut]:
    """The cuts, with guests' steps and tokens capped for the weights and the budget.

    For each version since its last merge, a guest is credited with at most the highest backed step
    count in this merge (`highest_backed`), or with H steps if that count is 0.
    """
    found = dict(cuts)
    steps_of = {name: cuts[name].steps if name in cuts else 0 for name in state.roster.members}
    backed_steps, period = (
        highest_backed(steps_of, state.guests),
        state.schedule.periods[fragment.number],
    )
    for name, limit in _token_limits(state).items():
        if cut := cuts.get(name):
            mark = fragment.marks.get(name)
            num_versions = fragment.version + 1 - (mark.version if mark else cut.base)
            steps = int(min(cut.steps, num_versions * (backed_steps or period)))
            tokens = max(1, round(steps * min(cut.tokens / cut.steps, limit)))
            found[name] = replace(cut, steps=steps, end_token=cut.first_token + tokens)
    return found


def contributions(
    state: SyncerState,
    settings: ProtocolSettings,
    fragment: Fragment,
    cuts: dict[str, Cut],
    counted: dict[str, Cut],
) -> list[Contribution]:
    """The parts of a merge, sorted by learner. A guest's part gets the weight of its `counted` cut,
    and is flagged so that `tensors/trust.py` applies the rules for guests.
    """
    parts, is_backed = [], are_backed(cuts, state.roster.members, state.guests)
    for name, cut in sorted(cuts.items()):
        part = contribution_of(cut, fragment.version, settings)
        if name in state.guests:
            weight = contribution_of(counted[name], fragment.version, settings).weight
            part = replace(part, weight=weight, is_guest=True, is_backed=is_backed)
        parts.append(part)
    return parts


def has_had_its_share(state: SyncerState, member: Member, num_expected: int) -> bool:
    """Whether a guest has received over twice its share of the leases since it joined.

    Without this limit, a guest could report leases as finished without reading them, and nobody
    would train on that data.
    """
    book = state.leases
    if member.name not in state.guests:
        return False
    if book.num_streams:  # there are only so many streams, so a guest mustn't hoard them
        share = book.num_streams // max(num_expected, len(state.roster.members))
        return len(book.held.get(member.incarnation, ())) >= max(LEASES_AHEAD, share)
    readers = [each for each in state.roster.everybody() if each.incarnation in book.held]
    others = [each for each in readers if each is not member]
    if not others:  # leases that it gets while alone mustn't count against it later
        member.first_lease, member.num_leases = book.next_number, 0
        return False
    usual = (book.next_number - member.first_lease - member.num_leases) / len(others)
    # If its invite allows eight times the usual tokens per step, it needs eight times the data.
    usual_tokens = state.usual_step[0]
    larger = max(1.0, state.guests[member.name] / usual_tokens) if usual_tokens else 1.0
    return member.num_leases >= 2 * (LEASES_AHEAD + larger * usual)
