"""Updates the workload for each merge: how much of the run it trains, and what it says about data.

A merge combines several sites' pseudo-gradients, its *terms*, into a new version of one fragment of
the model. `workload.py` calls three functions for each merge:

1. `credit`, before the merge: how much of the run's length each term does. For example, 24 steps
   of 8 samples earn 192 samples, or 96 if only half of them count (`share_weights.py`).
2. `count`, once the merge is on disk: add that work to the sites and their *seats*, the numbers
   that replacement sites inherit. A restarted syncer repeats this for the merges in its log.
3. `watch`, with the mergers' measurements: look for signs of non-IID data (`iid.py`).

`term.counts` is the fraction of a term that counts, from 0 to 1. It is below 1 if the site's
non-IID data is too far ahead. A *rollback* is a merge that restores an earlier version.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from atoll.core.effects import Credit, Merge, MergeTerm
from atoll.core.events import NEVER
from atoll.core.method.interface import Recorder
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import LEFT
from atoll.core.workload import late_data, loop_steps, share_status, shares
from atoll.core.workload.state import Missing, WorkloadState


def credit(state: WorkloadState, run: RunSettings, term: MergeTerm, num_tokens: int) -> Credit:
    """How much of the run's length a trusted site's term does, and for which seat."""
    member = state.view.roster.members[term.learner]
    by_steps = loop_steps.credit_for(state, member, term.pseudo_gradient)
    work = by_steps.work if run.unit == "steps" else num_tokens
    return replace(by_steps, work=term.counts * work)


def count(
    state: WorkloadState,
    run: RunSettings,
    merge: Merge,
    merged_length_before: int,
    is_recovered: bool,
) -> None:
    """Add a saved merge to the counts of its sites and seats.

    `is_recovered` means that the merge was read from the log.
    """
    if merge.is_rollback and merged_length_before:
        _scale_counts(state, kept=state.view.merged_length / merged_length_before)
    for term in merge.terms:
        _count_term(state, run, merge.fragment, term)
        _update_member(state, term, is_recovered)
    if merge.is_rollback:  # every site has to rejoin
        for member in state.view.roster.members.values():
            if member.state != LEFT:
                why = "hasn't rejoined since the rollback"
                state.missing[member.name] = Missing(state.view.now_s, why)
            state.forget(member)


def _scale_counts(state: WorkloadState, kept: float) -> None:
    """After a rollback, assume that each site and seat has `kept` the same fraction of its work."""
    for site in state.sites.values():
        site.merged_steps *= kept
        site.counted_steps *= kept
        site.merged_work *= kept
    for seat in state.seats.taken.values():
        seat.merged_work *= kept


def _count_term(state: WorkloadState, run: RunSettings, fragment: int, term: MergeTerm) -> None:
    """Add one term's steps and work to its site and its seat."""
    site, steps = state.sites.get(term.learner), term.pseudo_gradient.steps
    if site is None:  # a guest's work doesn't use up the run's length
        return
    # Each step is merged once for every fragment, so this merge only earns the fragment's share.
    share = run.share_of_fragment(fragment, len(state.view.fragments))
    if term.counts:  # steps with a weight of 0 aren't in the model
        site.merged_steps += share * steps
        site.counted_steps += share * steps * term.counts
    earned = term.credit
    if earned is None:  # the log of Atoll 0.6 has no credits
        earned = Credit(site.seat, steps * term.counts * state.length.step_work_of(site.plan))
    site.merged_work += earned.work * share
    if seat := state.seats.taken.get(earned.seat):
        seat.merged_work += earned.work * share
        if earned.position > seat.position_by_fragment.get(fragment, 0):
            seat.position_by_fragment[fragment] = earned.position


def _update_member(state: WorkloadState, term: MergeTerm, is_recovered: bool) -> None:
    """Note a merged term at the member that sent it, unless that site has since rejoined."""
    member, sent = state.view.roster.members.get(term.learner), term.pseudo_gradient
    if member is None or member.incarnation != sent.id.incarnation:
        return
    state.life_of(member).counted_fraction = term.counts
    if is_recovered and member.state != LEFT and term.credit is not None:
        loop_steps.restore_position(state.life_of(member), sent.at_step, term.credit)


def watch(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    merge: Merge,
    cosines: Iterable[tuple[str, float]],
    out: Recorder,
) -> None:
    """Look for signs of non-IID data, and note since when merging has been paused."""
    if shares.is_watching_for_non_iid(state, run) and (sign := _look_for_sign(state, run, cosines)):
        make_up_for_shares(state, settings, run, sign, out)
        out.note("non-iid", share_status.describe_weighting(state, run))
    is_paused = not any(term.counts for term in merge.terms if not term.is_guest)
    # `NEVER` is infinity, so `min` keeps the start of a pause that has already begun.
    state.merging_paused_since_s = (
        min(state.merging_paused_since_s, state.view.now_s) if is_paused else NEVER
    )


def make_up_for_shares(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, why: str, out: Recorder
) -> None:
    """Log why the data is non-IID, and lengthen the run if some dataset is behind its share."""
    before = state.length.total(run)
    extra = late_data.extra_length(state, settings, run)
    if (why, extra) != (state.non_iid_why, state.length.extra_work):
        fields = {"why": why, "extra": str(extra)}
        out.record("non-iid", fields, Reason("non-iid", why), wait=False)
    length = state.length.total(run)  # the record has been applied
    if length != before:
        shown = f"{state.length.in_config_steps(length, run):,} {run.unit}"
        out.note("length", f"so that all data gets its share, the run now has {shown}")


def _look_for_sign(
    state: WorkloadState, run: RunSettings, cosines: Iterable[tuple[str, float]]
) -> str:
    """Store a merge's cosines and the lowest loss, and return a sentence about any sign of non-IID
    data. A site's cosine compares its update with the other sites' updates.
    """
    sites = shares.expected_sites(state)
    dataset_of = {name: shares.data_key(name, site, run) for name, site in sites.items()}
    signs_of = {
        member.name: sites[member.name].non_iid_signs
        for member in state.view.roster.live()
        if member.name in sites
    }
    losses = [(signs.loss, name) for name, signs in signs_of.items()]
    state.lowest_loss, best = min(losses, default=(math.inf, ""))
    if len(set(dataset_of.values())) < 2:
        return ""  # all sites have the same data
    for name, cosine in cosines:
        if name not in signs_of:
            continue
        signs = signs_of[name]
        if signs.try_add_cosine(cosine) and signs.opposes_others():
            return f"the work of {name} opposes that of the others"
        has_other_data = dataset_of[name] != dataset_of[best]
        merged, length = state.view.merged_length, state.length.total(run)
        if has_other_data and signs.is_far_above(signs_of[best], merged, length):
            return f"the loss is {signs.loss:.3g} at {name}, but {state.lowest_loss:.3g} at {best}"
    return ""
