"""Guests: learners whose claims the syncer doesn't take on trust.

The syncer can't watch anybody train. Speed, steps and tokens are only claims, yet many decisions
depend on them. Say that a, b and c take one step per second, and x claims fifty. If x is trusted,
it sets the pace, and rounds close before the others can answer. Three out of four merges then
contain only x's work, with nothing to compare it to.

A learner that really is fifty times as fast sends the same messages. So the invite decides: a
learner with an invite of its own is a guest, unless its role is "trusted". There is one rule:

    **The trusted learners run the run. Guests ride along.**

A guest never counts towards K, and has no say in when a round begins or how long it lasts. It hears
every call, and its pseudo-gradient waits for the next merge, like a trusted learner's late one. It
supplies no version 0, gets no leases, and isn't waited for at the end. Guests are never compared
with each other, so it doesn't matter how many there are, or whether they agree.

A guest's claims are capped twice. Each guest counts at most like the best trusted learner
(`counted`). And together they get at most `guest_share` of a merge's weight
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
from collections.abc import Container, Mapping
from dataclasses import replace

from atoll.core.effects import MergeTerm
from atoll.core.ids import PseudoGradient
from atoll.core.method.roster import Member
from atoll.core.method.state import Fragment, MethodState
from atoll.core.method.weights import term_of
from atoll.core.settings import ProtocolSettings
from atoll.core.states import LIVE

LONGER_TEXTS = 1.1
"""A guest may exceed the trusted tokens per step by this factor, as texts vary in length."""
OUTLIERS_IN_A_ROW = 4
"""If this many consecutive pseudo-gradients disagree with the others, somebody should check the
learner. A single one may be a fluke, such as the first one after a restart.
"""


def is_called(state: MethodState, fragment: Fragment, member: Member) -> bool:
    """Whether this is a guest that should send a pseudo-gradient for the fragment's open round."""
    is_asked = fragment.round is not None and member.state == LIVE and member.name in state.guests
    return is_asked and member.answered[fragment.number] < fragment.round_number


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


def _token_limits(state: MethodState) -> dict[str, float]:
    """The cap on each guest's tokens per step. A number in the guest's invite takes precedence."""
    members, guests = state.roster.members, state.guests
    claims = {
        name: max(member.step_tokens, member.tokens / member.step)
        for name, member in members.items()
        if member.step > 0
    }
    usual = max(1.0, LONGER_TEXTS * _highest_trusted(claims, guests))
    return {name: guests[name] or usual for name in members if name in guests}


def counted(
    state: MethodState, fragment: Fragment, pseudo_gradients: dict[str, PseudoGradient]
) -> dict[str, PseudoGradient]:
    """The pseudo-gradients, with each guest's steps and tokens capped.

    For each version since its last merge, a guest is credited with at most as many steps as a
    trusted learner has in this merge.
    """
    capped = dict(pseudo_gradients)
    most_steps = _highest_trusted(
        {name: each.steps for name, each in pseudo_gradients.items()}, state.guests
    )
    for name, limit in _token_limits(state).items():
        if name not in pseudo_gradients:
            continue
        pseudo_gradient, last_merged = pseudo_gradients[name], fragment.marks.get(name)
        num_versions = (
            fragment.version + 1 - (last_merged.version if last_merged else pseudo_gradient.base)
        )
        steps = int(min(pseudo_gradient.steps, num_versions * most_steps))
        tokens = max(1, round(steps * min(pseudo_gradient.tokens / pseudo_gradient.steps, limit)))
        capped[name] = replace(
            pseudo_gradient, steps=steps, end_token=pseudo_gradient.first_token + tokens
        )
    return capped


def terms(
    state: MethodState,
    settings: ProtocolSettings,
    fragment: Fragment,
    pseudo_gradients: dict[str, PseudoGradient],
    counted: dict[str, PseudoGradient],
) -> list[MergeTerm]:
    """The terms of a merge, sorted by learner, with the weights of the `counted`
    pseudo-gradients.

    A guest that keeps being left out gets no weight, so that it takes none from the other guests.
    Its work is still judged, and counts again once it agrees.
    """

    def made_of(pseudo_gradient: PseudoGradient) -> MergeTerm:
        return term_of(pseudo_gradient, fragment.version, settings, fragment.needed_steps)

    weights = {}
    for name, pseudo_gradient in counted.items():
        is_out = name in state.guests and state.roster.members[name].outliers >= OUTLIERS_IN_A_ROW
        weights[name] = 0.0 if is_out else made_of(pseudo_gradient).weight
    weights = within_share(weights, state.guests, settings.guest_share)
    made = {name: made_of(each) for name, each in sorted(pseudo_gradients.items())}
    return [
        replace(term, weight=weights[name], is_guest=name in state.guests)
        for name, term in made.items()
    ]
