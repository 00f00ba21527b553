"""Keeps the totals of how much work each site has had merged into the model.

A merge combines several sites' pseudo-gradients, its *terms*, into a new version of one fragment of
the model. *Work* is in the unit of the run's length, usually samples. It is totalled by site, and
by *seat*: a numbered place in the run, which a replacement site inherits. *Guests*, the untrusted
sites, have no totals. `workload.py` makes these calls:

    credit          before a merge: the work that a term earns. 24 steps of 8 samples earn 192
    add_to_totals   once the merge is on disk. A restarted syncer repeats this for its logged merges
    update_pause    once the merge has been computed and measured

`term.counts` is the fraction of a term that counts, from 0 to 1. With 0.5, the steps above earn 96.
It is below 1 if the site's non-IID data is too far ahead of the others' (`share_weights.py`).
"""

from __future__ import annotations

from dataclasses import replace

from atoll.core.effects import Credit, Merge, MergeTerm
from atoll.core.events import NEVER
from atoll.core.settings import RunSettings
from atoll.core.states import LEFT
from atoll.core.workload import loop_steps
from atoll.core.workload.state import Missing, WorkloadState


def credit(state: WorkloadState, run: RunSettings, term: MergeTerm, num_tokens: int) -> Credit:
    """The work that a trusted site's term earns, and for which seat."""
    member = state.view.roster.members[term.learner]
    credit_for_steps = loop_steps.credit_for(state, member, term.pseudo_gradient)
    work = term.counts * (credit_for_steps.work if run.unit == "steps" else num_tokens)
    if run.unit == "steps" and state.has_leases_for(member):
        repeats = state.leases.deduct_repeats(term.pseudo_gradient.fragment, work)
        return replace(credit_for_steps, work=work - repeats, repeats=repeats)
    return replace(credit_for_steps, work=work)


def add_to_totals(
    state: WorkloadState,
    run: RunSettings,
    merge: Merge,
    merged_length_before: int,
    is_recovered: bool,
) -> None:
    """Add a saved merge to the totals of its sites and seats.

    A *rollback* is a merge that restores an earlier version, so it lowers the totals.
    `merged_length_before` is the whole run's merged work before this merge. `is_recovered` means
    that the merge was read from the log.
    """
    if merge.is_rollback and merged_length_before:
        _scale_totals(state, kept=state.view.merged_length / merged_length_before)
    for term in merge.terms:
        _update_life(state, merge.fragment, term, is_recovered)
        _add_term(state, run, merge.fragment, term)
        if is_recovered and term.credit:  # otherwise `credit` has done this
            state.leases.deduct_repeats(merge.fragment, term.credit.repeats)
    if merge.is_rollback:  # every site has to rejoin
        state.shown_work = 0.0
        for member in state.view.roster.members.values():
            if member.state != LEFT:
                why = "hasn't rejoined since the rollback"
                state.missing[member.name] = Missing(state.view.now_s, why)
            state.forget(member)  # its totals stay


def _scale_totals(state: WorkloadState, kept: float) -> None:
    """After a rollback, assume that each site and seat has `kept` the same fraction of its work."""
    for site in state.sites.values():
        site.merged_steps *= kept
        site.counted_steps *= kept
        site.merged_work *= kept
    for seat in state.seats.taken.values():
        seat.merged_work *= kept
        seat.least_position = int(seat.least_position * kept)
        for fragment, position in seat.position_by_fragment.items():
            seat.position_by_fragment[fragment] = int(position * kept)


def _add_term(state: WorkloadState, run: RunSettings, fragment: int, term: MergeTerm) -> None:
    """Add one term's steps and work to its site and its seat."""
    site, steps = state.sites.get(term.learner), term.pseudo_gradient.steps
    if site is None:  # a guest's work doesn't use up the run's length
        return
    # Each step is merged once for every fragment, so this merge only earns the fragment's part.
    model_fraction = run.share_of_fragment(fragment, len(state.view.fragments))
    if term.counts:  # steps with a weight of 0 aren't in the model
        site.merged_steps += model_fraction * steps
        site.counted_steps += model_fraction * steps * term.counts
    earned = term.credit
    if earned is None:  # the log of Atoll 0.6 has no credits
        earned = Credit(site.seat, steps * term.counts * state.length.step_work_of(site.plan))
    site.merged_work += earned.work * model_fraction
    if seat := state.seats.taken.get(earned.seat):
        seat.merged_work += earned.work * model_fraction
        if term.counts and earned.position > seat.position_by_fragment.get(fragment, 0):
            seat.position_by_fragment[fragment] = earned.position


def _update_life(state: WorkloadState, fragment: int, term: MergeTerm, is_recovered: bool) -> None:
    """Note a merged term in its sender's `Life`, the state that lasts from joining to leaving."""
    member, sent = state.view.roster.members.get(term.learner), term.pseudo_gradient
    if member is None or member.incarnation != sent.id.incarnation:
        return  # the site is gone, or has rejoined since it sent this
    life = state.life_of(member)
    life.counted_fraction = term.counts
    if sent.at_step - sent.steps > life.counted_step_by_fragment.get(fragment, 0):
        state.seat_of(member).note_gap(len(state.view.fragments))
    if term.counts:
        life.counted_step_by_fragment[fragment] = sent.at_step
    if is_recovered and member.state != LEFT and term.credit is not None:
        # Sites report their positions, but reports aren't logged. So use the credit's position.
        loop_steps.restore_position(life, sent.at_step, term.credit)


def update_pause(state: WorkloadState, merge: Merge) -> None:
    """Note since when merging has been *paused*, which means that no trusted site's term counts."""
    if any(term.counts for term in merge.terms if not term.is_guest):
        state.merging_paused_since_s = NEVER
    else:
        # `NEVER` is infinity, so `min` keeps the start of a pause that has already begun.
        state.merging_paused_since_s = min(state.merging_paused_since_s, state.view.now_s)
