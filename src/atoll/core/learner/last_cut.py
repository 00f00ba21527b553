"""Decides when a leaving learner takes its last pseudo-gradient of a fragment.

To *cut* a fragment is to copy it, to make a pseudo-gradient. Normally the learner waits until the
syncer *calls* for one. A learner whose loop has ended cuts its remaining work without a call. The
difficulty is that a pseudo-gradient includes all of the unmerged work, even if an earlier one has
some of it too, and that the syncer refuses any overlap with merged work.

Say that pseudo-gradient 1 has the tokens 0 to 500, and the loop ends at token 800:

1. **Number 1 may be in a merge right now.** A last pseudo-gradient with all 800 tokens would then
   be refused. So the last cut waits for the result, and has only 500 to 800 (`must_wait`).
2. **Number 1 has missed its round**, and might wait for a whole round more. So number 2, with all
   800 tokens, is sent at once to replace it. If number 1 is merged first after all, number 2 is
   refused and a third has to be cut. So the learner stays until it knows (`may_be_refused`).

Both waits end at `LearnerState.settle_at_s`, after half of the time that is allowed for leaving.
"""

from __future__ import annotations

from atoll.core.learner.state import LAST_CUT, LEAVING, Holding, LearnerState


def request(holding: Holding, state: LearnerState) -> None:
    """If the learner is leaving and has unsent work in this fragment, call for its last cut."""
    has_work = holding.ledger.open_tokens(state.tokens) > 0
    if state.phase == LEAVING and has_work and holding.cut is None:
        holding.call = LAST_CUT


def must_wait(holding: Holding, state: LearnerState) -> bool:
    """Whether a leaving learner has a cut to take, but has to delay it (case 1 above).

    The cut waits while an earlier pseudo-gradient may be in a merge. If that one was merged, the
    cut also waits until the resulting version is installed.
    """
    is_cut_wanted = bool(holding.call) and holding.cut is None
    if not is_cut_wanted or state.now_s >= state.settle_at_s:
        return False
    if holding.ledger.open_tokens(state.tokens) == 0:
        return False
    return holding.is_merge_uninstalled or _may_be_merging(holding)


def _may_be_merging(holding: Holding) -> bool:
    """Whether the syncer may be merging an earlier pseudo-gradient of this learner right now."""
    if holding.call != LAST_CUT:
        return False  # the syncer has called the fragment, which it doesn't do during a merge
    if holding.latest > holding.latest_at_call:
        return False  # a version has come out since the last call, so that round is over
    # A pseudo-gradient that was trained from an older version than the newest has missed its round.
    return any(each.base >= holding.latest for each in holding.ledger.outstanding_in_parameters)


def may_be_refused(holding: Holding, state: LearnerState) -> bool:
    """Whether an earlier pseudo-gradient may still be merged instead of the last one (case 2)."""
    overlapping = holding.ledger.outstanding_in_parameters  # sent and unsettled, oldest first
    if len(overlapping) < 2 or state.now_s >= state.settle_at_s:
        return False
    is_last_merged = overlapping[-1].id.number <= holding.merged_number
    return not is_last_merged
