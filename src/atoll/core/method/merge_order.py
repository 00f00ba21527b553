"""Builds the instruction for one merge, from the pseudo-gradients that a round has collected.

`Rounds` calls `merge_order` when a round closes, and the syncer's driver carries out the resulting
`Merge`. Each pseudo-gradient becomes one *term* of the merge, which has

    a weight   its part in the weighted average (`weights.py`, with the caps from `guests.py`)
    a scale    a factor that leaves room for the work of learners that missed the round
    a credit   how much it counts towards the run's *length*, the total amount to train

A *guest* is an untrusted learner, whose claims about its steps and tokens may be false.

The order is written to the run's log together with the new version. So it also has the fragment's
new totals, from which a restarted syncer restores the run's progress.
"""

from __future__ import annotations

from dataclasses import replace

from atoll.core.arithmetic import median
from atoll.core.bounded import capped_sum
from atoll.core.effects import Credit, Merge
from atoll.core.ids import PseudoGradient
from atoll.core.method import guests, timing
from atoll.core.method.fragment import Fragment
from atoll.core.method.interface import Weighed, Workload
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.method.weights import weight_of, with_room_left
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

NO_PROGRESS = Credit(seat=0, work=0.0)
"""The credit of a term that isn't counted. It adds no work, so its seat is only a placeholder."""


def merge_order(
    state: MethodState,
    settings: ProtocolSettings,
    workload: Workload,
    fragment: Fragment,
    pseudo_gradients: dict[str, PseudoGradient],
    round_number: int,
    reason: Reason,
) -> Merge:
    """The order to merge these pseudo-gradients, by learner, into the fragment's next version."""
    plausible_claims = guests.with_capped_claims(state, fragment, pseudo_gradients)
    terms = guests.merge_terms(state, settings, fragment, pseudo_gradients, plausible_claims)
    # If each dataset has a fixed share of the model, the workload sets the weights. It also returns
    # `leads`: how many steps each dataset is ahead of the slowest.
    weighed = workload.weigh(fragment, terms)
    if weighed is None:  # the usual case: there are no fixed shares
        weight_to_come = _weight_to_come(state, settings, fragment, pseudo_gradients)
        weighed = Weighed(with_room_left(terms, weight_to_come), leads=())

    # The totals only grow by `capped_sum`, so that a false claim can't overflow them.
    merged_tokens = fragment.merged_tokens
    merged_length = fragment.merged_length
    credited = []
    for term in weighed.terms:
        member = state.roster.members[term.learner]
        # Bad work is only detected during the merge, after its tokens have been counted. To make up
        # for that, the learner's next pseudo-gradient isn't counted. Otherwise one broken or lying
        # learner out of eight would use up an eighth of the run's length.
        if member.outliers_in_a_row:  # its previous pseudo-gradient disagreed with the others' work
            credited.append(replace(term, credit=NO_PROGRESS))
            continue
        num_tokens = _tokens_to_count(state, member, plausible_claims[member.name])
        if term.counts:  # `counts` is 0 if the term's dataset is far ahead of its share
            merged_tokens = capped_sum(merged_tokens, num_tokens)
        credit = None  # the work of guests doesn't shorten the run
        # Check both, because a learner's invite may have changed since it joined.
        if state.joined_as_trusted(member.name) and member.name not in state.guests:
            credit = workload.credit(term, num_tokens)
            merged_length = capped_sum(merged_length, round(credit.work))
        credited.append(replace(term, credit=credit))

    return Merge(
        fragment=fragment.number,
        version=fragment.version + 1,
        round=round_number,
        terms=tuple(credited),
        merged_tokens=merged_tokens,
        reason=reason,
        spent=merged_length,
        leads=weighed.leads,
        coding=state.interval.down_coding,  # how the new version is encoded for download
    )


def _tokens_to_count(state: MethodState, member: Member, pseudo_gradient: PseudoGradient) -> int:
    """How many tokens a pseudo-gradient counts for in the run's progress."""
    num_tokens = pseudo_gradient.tokens
    has_last_step = member.has_stopped and pseudo_gradient.at_step == member.step
    if has_last_step and member.name not in state.guests:
        # A site with several processes only sums up a step's tokens after it has taken the
        # pseudo-gradient. So its final report may have more tokens than the pseudo-gradient claims.
        num_tokens = max(num_tokens, member.tokens - pseudo_gradient.first_token)
    # Until a learner has had work merged that agrees with the others' work, its tokens per step are
    # capped at the usual number. Otherwise it could end the run early.
    has_merged_work = bool(member.step_tokens)  # the tokens per step of that work, or 0
    if state.usual_step.tokens and not has_merged_work:
        num_tokens = min(num_tokens, round(state.usual_step.tokens * pseudo_gradient.steps))
    return num_tokens


def _weight_to_come(
    state: MethodState,
    settings: ProtocolSettings,
    fragment: Fragment,
    pseudo_gradients: dict[str, PseudoGradient],
) -> float:
    """Estimate the weight of the work that missed this merge, but will arrive for a later one.

    For a learner with no merged work yet, tokens per step are capped at the usual number. Otherwise
    it could claim many tokens, send nothing, and so scale down the others' work.
    """
    if settings.unmerged == "drop":
        return 0.0  # work that misses a merge never arrives
    quorum_step_s = timing.quorum_step_s(state, settings)
    sync_interval = settings.interval_steps(fragment.version, state.interval.steps)
    trusted = [each for name, each in pseudo_gradients.items() if name not in state.guests]
    usual_tokens = state.usual_step.tokens or median([each.tokens / each.steps for each in trusted])
    weight = 0.0
    for member in state.trusted_live():
        is_training = member.step > 0 and not member.has_stopped
        has_missed_merge = member.name not in pseudo_gradients
        if is_training and has_missed_merge and fragment.has_recent_work_of(member.name):
            # Rounds go at the pace of the slowest learner that the quorum needs. While that learner
            # takes 24 steps, one that is half as fast takes 12.
            speed = quorum_step_s / max(quorum_step_s, member.step_s) if quorum_step_s > 0 else 1.0
            tokens_per_step = member.step_tokens or min(member.tokens / member.step, usual_tokens)
            weight += weight_of(speed * sync_interval, tokens_per_step)
    return weight
