"""Updates the syncer's state once a merge has made a new version of one of the model's fragments.

`MergeResults` calls `apply_merge` when the driver has saved the version. After a restart it does
the same for each merge in the log, so the state ends up the same either way. Each *term* of a merge
is one learner's pseudo-gradient, the change that its training has made to the fragment.

The state records how far each learner's work is merged into each fragment. `admission.py` relies on
that to refuse work that would be merged twice.
"""

from __future__ import annotations

from collections.abc import Container

from atoll.core import effects as fx
from atoll.core.bounded import capped_sum
from atoll.core.ids import LastMerged, PseudoGradient
from atoll.core.method import guests
from atoll.core.method.fragment import Fragment
from atoll.core.method.interface import Workload
from atoll.core.method.state import MethodState
from atoll.core.settings import RunSettings
from atoll.core.troubles import OUTLIER, sentence


def apply_merge(
    state: MethodState,
    run: RunSettings,
    workload: Workload,
    merge: fx.Merge,
    digest: str,
    is_recovered: bool,
) -> None:
    """Update the state with a saved merge. `is_recovered`: it was replayed from the log."""
    fragment = state.fragments[merge.fragment]
    assert merge.version == fragment.version + 1, "versions rise by one"
    fragment.version, fragment.digest = merge.version, digest
    fragment.last_refusal = ""  # work is getting merged, so the status needn't show it any more

    # The merge has the fragment's new totals. The model's are their means over all fragments.
    fragment.merged_tokens = merge.merged_tokens
    fragment.merged_length = merge.spent
    fragment.data_lead_steps = dict(merge.leads)
    merged_length_before = state.merged_length
    state.tokens_in_model = run.floor_mean_over_fragments(
        [each.merged_tokens for each in state.fragments]
    )
    state.merged_length = run.floor_mean_over_fragments(
        [each.merged_length for each in state.fragments]
    )
    workload.on_version(merge, merged_length_before, is_recovered)

    for term in merge.terms:
        _note_merged(state, fragment, term.pseudo_gradient)
    if merge.terms:  # the initial weights and rollbacks have none
        state.tally.merges += 1
        state.tally.learners_merged += len(merge.terms)
    if len(merge.terms) == 1:
        state.tally.solo += 1


def _note_merged(state: MethodState, fragment: Fragment, pseudo_gradient: PseudoGradient) -> None:
    """Record that the fragment's newest version contains this pseudo-gradient."""
    id, index = pseudo_gradient.id, fragment.number
    fragment.last_merged[id.learner] = LastMerged(id.incarnation, id.number, fragment.version)
    if state.joined_as_trusted(id.learner):
        # Reset the site's stall timer. Do so even if the work got zero weight because merging is
        # paused, since such a pause has its own time limit.
        state.clocks[id.learner].unmerged_s = 0.0
    member = state.roster.members.get(id.learner)
    if member is None or member.incarnation != id.incarnation:
        return  # the learner is gone or has rejoined, and its counts have restarted at 0
    assert pseudo_gradient.end_token > member.merged_up_to_token[index], "work is counted once"
    member.merged_up_to_token[index] = pseudo_gradient.end_token
    member.merged_up_to_step[index] = pseudo_gradient.at_step
    member.tokens_in_all_merges = capped_sum(member.tokens_in_all_merges, pseudo_gradient.tokens)
    member.step_tokens = pseudo_gradient.tokens / pseudo_gradient.steps
    member.merged_s = state.now_s
    # The upload may have overtaken the report of these tokens.
    state.update_trained_tokens(member, pseudo_gradient.end_token, pseudo_gradient.at_step)


def count_outliers(state: MethodState, merge: fx.Merge, outliers: Container[str]) -> None:
    """Track whose work disagreed with the rest of a merge, and warn if it keeps doing so."""
    for term in merge.terms:
        member = state.roster.present(term.learner)
        if member is None:
            continue
        if member.name in outliers:
            member.outliers_in_a_row += 1
            member.step_tokens = 0.0  # distrust its token counts again (`merge_order.py`)
        else:
            member.outliers_in_a_row = 0
        needs_help = member.outliers_in_a_row >= guests.OUTLIERS_IN_A_ROW
        member.warning = sentence(OUTLIER, [member.name]) if needs_help else ""


def forget_departed(state: MethodState, fragment: Fragment) -> None:
    """Forget the last merged pseudo-gradients of learners that are gone. Otherwise rented machines
    with new names would pile up.
    """
    members = state.roster.members
    fragment.last_merged = {
        name: last for name, last in fragment.last_merged.items() if name in members
    }
