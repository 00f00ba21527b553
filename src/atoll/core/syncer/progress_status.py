"""The part of a run's status that says how far it has come: in tokens, in steps and as fractions.

Sites *train*, and the syncer later *merges* their work into the shared model. Progress is measured
in the unit of the run's length, usually samples, and converted for the status. The amounts are:

    skipped               the first part of the length, which an earlier run or a checkpoint trained
    count.whole.due       the rest of the length, which this run has to train
    count.unseen_due      an estimate of what expected sites that never joined will add to it
    count.whole.merged    how much is merged, including any surplus beyond what is due
    count.merged          the same, without the surplus
    count.datasets        `due` and `merged` for each dataset that is counted separately
"""

from __future__ import annotations

from typing import TypedDict

from atoll.core.settings import RunSettings
from atoll.core.syncer.state import SyncerState
from atoll.core.workload import progress, share_status, site_totals
from atoll.core.workload.amounts import Count, LengthKind


class ProgressStatus(TypedDict, total=False):
    """The keys of `CoreStatus` that describe the run's progress."""

    length: LengthKind
    """How well the run's length is known. If it is unknown, the shares of it below mean nothing."""
    trained: int
    """The tokens that the sites have trained."""
    merged: int
    """The tokens in the shared model."""
    budget: int
    """The value of `merged` at which the run is expected to end."""
    merged_steps: int
    """The merged work, in steps of the user's config; 0 if the length is in tokens."""
    budget_steps: int
    """The run's length, in the same steps; 0 if the length is in tokens."""
    share_merged: float
    """The merged fraction of all trained work. The rest is on its way, lost, or too far ahead."""
    share_trained: float
    """The fraction of the run's length that is trained, including work that isn't merged yet."""
    share_in_model: float
    """The fraction of the run's length that is merged."""
    left_tokens: float
    """An estimate of the tokens that remain to be trained."""
    share_done: float
    """The fraction that a run which continues this one may skip (`RunSettings.done_before`)."""


def progress_status(state: SyncerState, run: RunSettings, count: Count) -> ProgressStatus:
    """The run's progress, as plain values that can be encoded as JSON."""
    skipped = state.workload.length.skipped(run)
    length = skipped + count.whole.due + count.unseen_due
    merged_with_surplus = skipped + count.whole.merged
    merged_without_surplus = skipped + count.merged
    # The merged steps may exceed the run's length. But with several datasets, a surplus of one must
    # not hide that another is behind.
    merged_to_show = merged_without_surplus if count.datasets else merged_with_surplus
    share_trained = progress.fraction_to_show(state.workload, run, count)

    trained_tokens = site_totals.trained_tokens(state.workload)
    final_tokens = _final_tokens(state, run, count)
    # If the sites have different kinds of data (non-IID), merges don't fully count the steps of a
    # site that is too far ahead of the others.
    counted_tokens = share_status.share_counted(state.workload) * state.tokens_in_model
    # `share_trained` is a fraction of the whole length, but `final_tokens` leaves out the skipped
    # part. The last two factors scale it up to the whole length.
    left_tokens = final_tokens * (1 - share_trained) * length / max(1, length - skipped)
    return {
        "length": count.length,
        "trained": trained_tokens,
        "merged": state.tokens_in_model,
        "budget": final_tokens,
        "merged_steps": _in_steps(state, run, merged_to_show),
        "budget_steps": _in_steps(state, run, length),
        "share_merged": min(1.0, counted_tokens / max(1, trained_tokens)),
        "share_trained": share_trained,
        "share_in_model": min(1.0, merged_without_surplus / length) if length else 0.0,
        "left_tokens": left_tokens,
        "share_done": _share_done(state, run, count),
    }


def _in_steps(state: SyncerState, run: RunSettings, amount: float) -> int:
    """Convert an amount of the run's length to steps of the user's config; 0 for a token budget."""
    return 0 if run.budget_tokens else state.workload.length.in_config_steps(round(amount), run)


def _final_tokens(state: SyncerState, run: RunSettings, count: Count) -> int:
    """Estimate how many tokens will be merged when the run ends.

    That is simply the length, if the length is in tokens and all merged tokens count toward it.
    Those of guests (untrusted sites) may not. Otherwise, extrapolate from what is merged so far.
    """
    do_all_tokens_count_toward_length = state.tokens_in_model == state.merged_length
    if run.budget_tokens and do_all_tokens_count_toward_length:
        return round(count.whole.due)
    if not count.whole.merged:
        return 0
    return round(count.whole.due * state.tokens_in_model / count.whole.merged)


def _share_done(state: SyncerState, run: RunSettings, count: Count) -> float:
    """The fraction of this run that a later run, which continues it, may skip.

    The later run skips that fraction of every dataset, so the dataset that is furthest behind
    counts.
    """
    if not state.merged_length:  # this run has merged nothing, so pass on what was done before it
        return run.done_before
    if state.outcome == "complete":
        return 1.0
    least_done = min((part.merged / part.due for part in count.datasets if part.due), default=1.0)
    has_untouched_data = bool(count.unseen)  # a site with its own data has never joined
    amount = 0.0 if has_untouched_data else min(count.merged, least_done * count.whole.due)
    fraction = progress.fraction_of_run(amount, count, state.workload, run)  # adds the skipped part
    # Avoid exactly 0 and 1, which mean "no earlier run" and "the earlier run was complete".
    return min(0.999, max(1e-9, fraction))
