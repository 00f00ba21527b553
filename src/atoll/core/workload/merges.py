"""Updates the workload for each merge: how much of the run it trains, and what it says about data.

A merge combines several sites' pseudo-gradients, its *terms*, into a new version of one fragment of
the model. `workload.py` calls three functions for each merge:

1. `credit`, before the merge: how much of the run's length each term does. For example, 24 steps
   of 8 samples earn 192 samples, or 96 if only half of them count (`shares.py`).
2. `count`, once the merge is on disk: add that work to the sites and their seats (`seats.py`). A
   restarted syncer repeats this for the merges in its log.
3. `watch`, with the mergers' measurements: look for signs of non-IID data (`iid.py`).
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
from atoll.core.workload import late_data, ledger, loop_steps, share_status, shares
from atoll.core.workload.state import Missing, WorkloadState


def credit(state: WorkloadState, run: RunSettings, term: MergeTerm, num_tokens: int) -> Credit:
    """How much of the run's length a trusted site's term does, and for which seat."""
    found = loop_steps.credit_for(
        state, state.view.roster.members[term.learner], term.pseudo_gradient
    )
    return replace(found, work=term.counts * (found.work if run.unit == "steps" else num_tokens))


def count(
    state: WorkloadState, run: RunSettings, merge: Merge, spent_before: int, is_recovered: bool
) -> None:
    """Add a saved merge to the counts of its sites and seats.

    `spent_before` is how much of the length was merged before. `is_recovered` means that the merge
    was read from the log.
    """
    _count_steps(state, run, merge, spent_before)
    ledger.tally(state, run, merge, spent_before)
    for term in merge.terms:
        member, sent = state.view.roster.members.get(term.learner), term.pseudo_gradient
        if member is None or member.incarnation != sent.id.incarnation:
            continue
        state.life_of(member).counts = term.counts
        if is_recovered and member.state != LEFT and term.credit is not None:
            loop_steps.restore_position(state.life_of(member), sent.at_step, term.credit)
    if merge.is_rollback:  # every site has to rejoin
        for member in state.view.roster.members.values():
            if member.state != LEFT:
                why = "hasn't rejoined since the rollback"
                state.missing[member.name] = Missing(state.view.now_s, why)
            state.forget(member)


def watch(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    merge: Merge,
    cosines: Iterable[tuple[str, float]],
    out: Recorder,
) -> None:
    """Look for signs of non-IID data, and note since when merging has been paused."""
    if shares.may_be_non_iid(state, run) and (sign := _non_iid_sign(state, run, cosines)):
        make_up_for_shares(state, settings, run, sign, out)
        out.note("non-iid", share_status.describe_weighting(state, run))
    is_paused = not any(term.counts for term in merge.terms if not term.is_guest)
    state.held_since_s = min(state.held_since_s, state.view.now_s) if is_paused else NEVER


def make_up_for_shares(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, why: str, out: Recorder
) -> None:
    """Log why the data is non-IID, and lengthen the run if some dataset is behind its share."""
    before, extra = state.length.total(run), late_data.extra_length(state, settings, run)
    if (why, extra) != (state.non_iid_why, state.length.extra):
        fields = {"why": why, "extra": str(extra)}
        out.record("non-iid", fields, Reason("non-iid", why), wait=False)
    length = state.length.total(run)
    if length != before:
        shown = f"{state.length.in_config_steps(length, run):,} {run.unit}"
        out.note("length", f"so that all data gets its share, the run now has {shown}")


def _non_iid_sign(
    state: WorkloadState, run: RunSettings, cosines: Iterable[tuple[str, float]]
) -> str:
    """Store a merge's cosines. Returns a sentence about a sign of non-IID data, if one shows."""
    sites = shares.expected_sites(state)
    data = {name: shares.data_key(name, site, run) for name, site in sites.items()}
    live = {
        member.name: sites[member.name].signs
        for member in state.view.roster.live()
        if member.name in sites
    }
    losses = [(signs.loss, name) for name, signs in live.items()]
    state.lowest_loss, lowest = min(losses, default=(math.inf, ""))
    if len(set(data.values())) < 2:
        return ""  # all sites have the same data
    for name, cosine in cosines:
        if name not in live:
            continue
        signs = live[name]
        if signs.opposes(cosine):
            return f"the work of {name} opposes that of the others"
        is_other = data[name] != data[lowest]
        if is_other and signs.is_far_above(live[lowest], state.view.spent, state.length.total(run)):
            return (
                f"the loss is {signs.loss:.3g} at {name}, but {state.lowest_loss:.3g} at {lowest}"
            )
    return ""


def _count_steps(state: WorkloadState, run: RunSettings, merge: Merge, spent_before: int) -> None:
    """Add a merge's steps to their sites. A rollback scales the counts down, as an estimate."""
    if merge.is_rollback and spent_before:
        for site in state.sites.values():
            site.steps *= state.view.spent / spent_before
            site.counted *= state.view.spent / spent_before
            site.work *= state.view.spent / spent_before
    for term in merge.terms:
        if term.learner not in state.sites:
            continue
        site = state.sites[term.learner]
        if term.counts:
            share = run.share_of_fragment(merge.fragment, len(state.view.fragments))
            site.steps += share * term.pseudo_gradient.steps
            site.counted += share * term.pseudo_gradient.steps * term.counts
