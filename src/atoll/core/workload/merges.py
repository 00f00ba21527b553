"""What a merge means for the user's job: how much of the length it does, and whose data it has."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from atoll.core.effects import Credit, Merge, MergeTerm
from atoll.core.events import NEVER
from atoll.core.method.interface import Recorder
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import LEFT
from atoll.core.workload import ledger, loops, shares
from atoll.core.workload.state import Missing, WorkloadState


def credit(state: WorkloadState, run: RunSettings, term: MergeTerm, num_tokens: int) -> Credit:
    """How much of the run's length a trusted site's term does, and for which seat."""
    found = loops.credit_for(state, state.view.roster.members[term.learner], term.pseudo_gradient)
    return replace(found, work=term.counts * (found.work if run.unit == "steps" else num_tokens))


def count(
    state: WorkloadState, run: RunSettings, merge: Merge, spent_before: int, is_recovered: bool
) -> None:
    """Add a new version to the counts of its sites and their seats."""
    shares.tally(state, run, merge, spent_before)
    ledger.tally(state, run, merge, spent_before)
    for term in merge.terms:
        member, sent = state.view.roster.members.get(term.learner), term.pseudo_gradient
        if member is None or member.incarnation != sent.id.incarnation:
            continue
        state.life_of(member).counts = term.counts
        if is_recovered and member.state != LEFT and term.credit is not None:
            loops.recall(state.life_of(member), sent.at_step, term.credit)
    if merge.is_rollback:  # the method ends every life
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
    if shares.is_open(state, run) and (sign := shares.watch(state, run, cosines)):
        make_up_for_shares(state, settings, run, sign, out)
        out.note("non-iid", shares.choice(state, run))
    is_paused = not any(term.counts for term in merge.terms if not term.is_guest)
    state.held_since_s = min(state.held_since_s, state.view.now_s) if is_paused else NEVER


def make_up_for_shares(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, why: str, out: Recorder
) -> None:
    """Record why the data is non-IID, and lengthen the run if some of it is behind."""
    before, extra = state.length.total(run), shares.extra(state, settings, run)
    if (why, extra) != (state.non_iid_why, state.length.extra):
        fields = {"why": why, "extra": str(extra)}
        out.record("non-iid", fields, Reason("non-iid", why), wait=False)
    length = state.length.total(run)
    if length != before:
        shown = f"{state.length.in_config_steps(length, run):,} {run.unit}"
        out.note("length", f"so that all data gets its share, the run now has {shown}")
