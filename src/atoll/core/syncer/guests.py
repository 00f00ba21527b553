"""Guests: learners whose claims the syncer doesn't take on trust.

The syncer can't watch anybody train. Speed, steps and tokens are only claims, yet many decisions
depend on them. Say that a, b and c take one step per second, and x claims fifty. If x is trusted,
it sets the pace, and rounds close before the others can answer. Three out of four merges then
contain only x's work, with nothing to compare it to.

A learner that really is fifty times as fast sends the same messages. So the invite decides: a
learner with an invite of its own is a guest, unless its role is "trusted". There is one rule:

    **The trusted learners run the run. Guests add to their merges, up to a fixed share.**

Only trusted learners supply version 0, make a fragment due (`may_call`) and decide how long a round
lasts. Every merge has the work of one, so while none is there the model doesn't change. Guests are
never compared with each other, so it doesn't matter how many there are, or whether they agree.

A guest's claims are capped twice. Each guest counts at most like the best trusted learner
(`counted_cuts`). And together they get at most `guest_share` of a merge's weight
(`within_share`). With a share of 0.2:

                       trusted a, b   guests x, y, z
    claimed weight     100, 100       100, 100, 5000
    each is capped     100, 100       100, 100, 120
    together           100, 100       16, 16, 18

Guests use up none of the budget, so they can't shorten the trusted learners' training.
`tensors/trust.py` compares the values that they send with those of the trusted learners. In a run
without guests, nothing here has any effect.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace

from atoll.core.effects import Contribution
from atoll.core.ids import Cut
from atoll.core.settings import ProtocolSettings
from atoll.core.syncer.contributions import contribution_of
from atoll.core.syncer.leases import LEASES_AHEAD
from atoll.core.syncer.roster import Member
from atoll.core.syncer.state import Fragment, SyncerState

LONGER_TEXTS = 1.1
"""A guest may exceed the trusted tokens per step by this factor, as texts vary in length."""
OUTLIERS_IN_A_ROW = 4
"""If this many consecutive contributions disagree with the others, somebody should check the
learner. A single one may be a fluke, such as the first one after a restart.
"""


def has_trusted(state: SyncerState, names: Iterable[str]) -> bool:
    """Whether one of these learners is trusted."""
    return any(name not in state.guests for name in names)


def trusted_live(state: SyncerState) -> list[Member]:
    """The live learners that aren't guests."""
    return [member for member in state.roster.live() if member.name not in state.guests]


def may_call(state: SyncerState, fragment: Fragment, quorum: int) -> bool:
    """Whether a fragment is due for K trusted learners, or for all of them if there are fewer.

    If a fast guest could stand in for one, rounds would be shorter than `pacing.py` assumes.
    """
    if not state.guests:
        return True
    due = [name for name in state.schedule.due_for(fragment.number) if name not in state.guests]
    num_needed = min(quorum, len(trusted_live(state)))
    return len(due) >= max(1, num_needed)


def is_left_out(state: SyncerState, member: Member) -> bool:
    """Whether this is a guest whose work arrives, but keeps being left out of merges."""
    return member.outliers >= OUTLIERS_IN_A_ROW and member.name in state.guests


# ---------------------------------------------------------------- what their claims count for


def within_share(
    amounts: Mapping[str, float], guests: Container[str], share: float
) -> dict[str, float]:
    """The amounts, with those of the guests scaled down to at most this share of the sum."""
    of_guests = math.fsum(amount for name, amount in amounts.items() if name in guests)
    of_trusted = math.fsum(amount for name, amount in amounts.items() if name not in guests)
    factor = min(1.0, share / (1 - share) * of_trusted / of_guests) if of_guests else 1.0
    return {name: amount * factor if name in guests else amount for name, amount in amounts.items()}


def _highest_trusted(claims: Mapping[str, float], guests: Container[str]) -> float:
    """The highest claim of a trusted learner; 0 if there is none."""
    return max((value for name, value in claims.items() if name not in guests), default=0.0)


def _token_limits(state: SyncerState) -> dict[str, float]:
    """The cap on each guest's tokens per step. A number in the guest's invite takes precedence."""
    members, guests = state.roster.members, state.guests
    claims = {
        name: max(member.step_tokens, member.tokens / member.step)
        for name, member in members.items()
        if member.step > 0
    }
    usual = max(1.0, LONGER_TEXTS * _highest_trusted(claims, guests))
    return {name: guests[name] or usual for name in members if name in guests}


def limited(state: SyncerState, share: float) -> list[str]:
    """The guests that claim over 1.5 times the work they are credited with. They may be honest."""
    known = {
        name: member
        for name, member in state.roster.members.items()
        if member.step and member.pace_s
    }
    speeds = {name: 1 / member.pace_s for name, member in known.items()}
    claimed = {name: member.tokens / member.step * speeds[name] for name, member in known.items()}
    best_speed, limits = _highest_trusted(speeds, state.guests), _token_limits(state)
    capped = {
        name: min(rate, best_speed * limits[name]) if name in limits else rate
        for name, rate in claimed.items()
    }
    credited = within_share(capped, state.guests, share)
    return sorted(name for name in known if best_speed and claimed[name] > 1.5 * credited[name])


def counted_cuts(state: SyncerState, fragment: Fragment, cuts: dict[str, Cut]) -> dict[str, Cut]:
    """The cuts, with each guest's steps and tokens capped.

    For each version since its last merge, a guest is credited with at most as many steps as a
    trusted learner has in this merge.
    """
    capped = dict(cuts)
    most_steps = _highest_trusted({name: cut.steps for name, cut in cuts.items()}, state.guests)
    for name, limit in _token_limits(state).items():
        if name not in cuts:
            continue
        cut, mark = cuts[name], fragment.marks.get(name)
        num_versions = fragment.version + 1 - (mark.version if mark else cut.base)
        steps = int(min(cut.steps, num_versions * most_steps))
        tokens = max(1, round(steps * min(cut.tokens / cut.steps, limit)))
        capped[name] = replace(cut, steps=steps, end_token=cut.first_token + tokens)
    return capped


def contributions(
    state: SyncerState,
    settings: ProtocolSettings,
    fragment: Fragment,
    cuts: dict[str, Cut],
    counted: dict[str, Cut],
) -> list[Contribution]:
    """The contributions to a merge, sorted by learner, with the weights of the `counted` cuts.

    A guest that keeps being left out gets no weight, so that it takes none from the other guests.
    Its work is still judged, and counts again once it agrees.
    """

    def made_of(cut: Cut) -> Contribution:
        return contribution_of(cut, fragment.version, settings, fragment.paced_steps)

    weights = {}
    for name, cut in counted.items():
        is_out = is_left_out(state, state.roster.members[name])
        weights[name] = 0.0 if is_out else made_of(cut).weight
    weights = within_share(weights, state.guests, settings.guest_share)
    made = {name: made_of(cut) for name, cut in sorted(cuts.items())}
    return [
        replace(contribution, weight=weights[name], is_guest=name in state.guests)
        for name, contribution in made.items()
    ]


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
    others = [
        other
        for other in state.roster.everybody()
        if other is not member and other.incarnation in book.held
    ]
    if not others:  # leases that it gets while alone mustn't count against it later
        member.first_lease, member.num_leases = book.next_number, 0
        return False
    usual = (book.next_number - member.first_lease - member.num_leases) / len(others)
    # If its invite allows eight times the usual tokens per step, it needs eight times the data.
    usual_tokens = state.usual_step.tokens
    larger = max(1.0, state.guests[member.name] / usual_tokens) if usual_tokens else 1.0
    return member.num_leases >= 2 * (LEASES_AHEAD + larger * usual)
