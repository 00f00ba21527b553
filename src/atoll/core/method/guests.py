"""Limits the influence of *guests*: learners whose claims the syncer doesn't trust.

The syncer can't watch anybody train. A learner's speed, steps and tokens are only claims, yet many
decisions depend on them. Say that a, b and c take one step per second, and x claims fifty. If x is
trusted, it sets the pace, and rounds close before the others can answer. Three out of four merges
then contain only x's work, with nothing to compare it to.

A learner that really is fifty times as fast sends the same messages. So the learner's invite
decides: a learner with an invite of its own is a guest, unless the invite's role is "trusted".

**A guest's work is merged, but only trusted learners steer the run.** A guest never counts towards
the quorum K, and has no say in when a round begins or how long it lasts. It hears every call, and
its pseudo-gradient waits for the next merge, like a late one from a trusted learner. It doesn't
supply the initial weights, gets no share of the run's data, and isn't waited for at the end.

**A guest's weight in a merge is capped twice.** Each guest's steps and tokens are capped by the
highest claims of the trusted learners (`with_capped_claims`). Then all guests together get at most
`guest_share` of the total weight (`within_share`). With a share of 0.2:

                            trusted a, b   guests x, y, z
    claimed weight          100, 100       100, 100, 5000
    after the first cap     100, 100       100, 100, 120
    after the second cap    100, 100       16, 16, 18

Guests' work doesn't count towards the run's length, so they can't shorten the trusted learners'
training. `tensors/trust.py` compares the values that guests send with those of the trusted
learners. Guests are never compared with each other, so they gain nothing by agreeing.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping
from dataclasses import replace

from atoll.core.effects import MergeTerm
from atoll.core.ids import PseudoGradient
from atoll.core.method.fragment import Fragment
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.method.weights import term_of
from atoll.core.settings import ProtocolSettings
from atoll.core.states import LIVE

TOKENS_TOLERANCE = 1.1
"""A guest may exceed the trusted tokens per step by this factor, as texts vary in length."""
OUTLIERS_IN_A_ROW = 4
"""After this many consecutive outliers (pseudo-gradients that disagree with the others), a learner
gets a warning, and a guest also loses its weight. A single outlier may be a fluke, such as the
first pseudo-gradient after a restart.
"""


def should_answer_round(state: MethodState, fragment: Fragment, member: Member) -> bool:
    """Whether this is a guest that should send a pseudo-gradient for the fragment's open round."""
    is_asked = fragment.round is not None and member.state == LIVE and member.name in state.guests
    return is_asked and member.last_answered_round[fragment.number] < fragment.round_number


# ---------------------------------------------------------------- capping the guests' claims


def within_share(
    amounts: Mapping[str, float], guests: Container[str], share: float
) -> dict[str, float]:
    """Scale down the guests' amounts so that together they are at most `share` of the total."""
    of_guests = math.fsum(amount for name, amount in amounts.items() if name in guests)
    of_trusted = math.fsum(amount for name, amount in amounts.items() if name not in guests)
    factor = min(1.0, share / (1 - share) * of_trusted / of_guests) if of_guests else 1.0
    return {name: amount * factor if name in guests else amount for name, amount in amounts.items()}


def _highest_trusted(claims: Mapping[str, float], guests: Container[str]) -> float:
    """The highest claim of a trusted learner; 0 if there is none."""
    return max((value for name, value in claims.items() if name not in guests), default=0.0)


def _tokens_per_step_limits(state: MethodState) -> dict[str, float]:
    """The cap on each guest's tokens per step. A limit in the guest's invite takes precedence."""
    members, guests = state.roster.members, state.guests
    # A learner's tokens per step: in its last merged work, or on average if that is higher.
    claims = {
        name: max(member.step_tokens, member.tokens / member.step)
        for name, member in members.items()
        if member.step > 0
    }
    usual = max(1.0, TOKENS_TOLERANCE * _highest_trusted(claims, guests))
    limits_in_invites = {name: guests[name] for name in members if name in guests}  # 0 for none
    return {name: limit or usual for name, limit in limits_in_invites.items()}


def with_capped_claims(
    state: MethodState, fragment: Fragment, pseudo_gradients: dict[str, PseudoGradient]
) -> dict[str, PseudoGradient]:
    """The pseudo-gradients of a merge, with each guest's steps and tokens capped.

    For each version since a guest's work was last merged, the guest is credited with at most as
    many steps as the busiest trusted learner has in this merge.
    """
    capped = dict(pseudo_gradients)
    most_steps = _highest_trusted(
        {name: each.steps for name, each in pseudo_gradients.items()}, state.guests
    )
    for name, limit in _tokens_per_step_limits(state).items():
        if name not in pseudo_gradients:
            continue
        pseudo_gradient, last_merged = pseudo_gradients[name], fragment.last_merged.get(name)
        # Before a guest's first merge, count from the version on which its work is based.
        since_version = last_merged.version if last_merged else pseudo_gradient.base
        num_versions = fragment.version + 1 - since_version
        steps = int(min(pseudo_gradient.steps, num_versions * most_steps))
        tokens_per_step = min(pseudo_gradient.tokens / pseudo_gradient.steps, limit)
        tokens = max(1, round(steps * tokens_per_step))
        # A pseudo-gradient's `tokens` are the range from `first_token` to `end_token`.
        capped[name] = replace(
            pseudo_gradient, steps=steps, end_token=pseudo_gradient.first_token + tokens
        )
    return capped


def merge_terms(
    state: MethodState,
    settings: ProtocolSettings,
    fragment: Fragment,
    pseudo_gradients: dict[str, PseudoGradient],
    capped: dict[str, PseudoGradient],
) -> list[MergeTerm]:
    """Each pseudo-gradient of a merge with its weight (a *term*), sorted by learner.

    The terms contain the original `pseudo_gradients`, but their weights come from `capped`, the
    result of `with_capped_claims`. A guest that keeps sending outliers gets weight 0, so that it
    takes no weight from other guests. Its work is still compared, and counts again once it agrees.
    """

    def term_for(pseudo_gradient: PseudoGradient) -> MergeTerm:
        return term_of(pseudo_gradient, fragment.version, settings, fragment.needed_steps)

    weights = {}
    for name, pseudo_gradient in capped.items():
        keeps_disagreeing = state.roster.members[name].outliers_in_a_row >= OUTLIERS_IN_A_ROW
        is_excluded = name in state.guests and keeps_disagreeing
        weights[name] = 0.0 if is_excluded else term_for(pseudo_gradient).weight
    weights = within_share(weights, state.guests, settings.guest_share)
    uncapped_terms = {name: term_for(each) for name, each in sorted(pseudo_gradients.items())}
    return [
        replace(term, weight=weights[name], is_guest=name in state.guests)
        for name, term in uncapped_terms.items()
    ]
