"""Stops sites that train on the same batches, which would waste their work.

Each trusted site sends checksums of its model's inputs (`learner/adapter/inputs.py`). A checksum
covers a *window* of 16 batches. All sites use the same windows, counted since they joined:

    first batch   a      b      c
    0             3f1c   b702            a and b differ, as they should
    16            90aa   41d9
    0                           3f1c     c joins, and reads what a read: only c is stopped

If the run's very first comparison fails, all sites are stopped, because a restart costs little
then. The check can't see through noise or augmentation, or compare batches of different sizes. So
different checksums only show that two sites' inputs weren't identical.

Here, a *mismatch* is the good result: `state.num_batch_mismatches` counts the comparisons that
have passed.
"""

from __future__ import annotations

from atoll.core import problems
from atoll.core.method.interface import MemberView, Rejection
from atoll.core.reasons import ENDED, Reason
from atoll.core.settings import RunSettings
from atoll.core.states import FINISHING
from atoll.core.workload import site_totals
from atoll.core.workload.state import WorkloadState

MOST_CHECKSUMS = 64
"""How many checksums are kept for a site. The gaps between windows double, so no run has more."""


def check(state: WorkloadState, run: RunSettings, member: MemberView) -> Rejection | None:
    """Check a site's newest report. Returns whom to stop, if it has the batches of another site."""
    if member.name not in state.sites:  # an untrusted site could lie to get another stopped
        return None
    site_totals.store(state, member)
    if not _store_checksum(state, member):
        return None
    if state.loops.have_overlapped:  # a batch was too small to divide, so sites shared samples
        return None
    duplicate = _find_duplicate_or_count_mismatches(state, member)
    if duplicate is None or run.allow_duplicate_work or state.view.phase in (FINISHING, ENDED):
        return None
    newer = max(member, duplicate, key=lambda each: each.incarnation)  # the later to have joined
    is_early = _is_first_comparison(state, member, duplicate)
    reason = Reason.of("same_batches", problems.SameBatches(*sorted([member.name, duplicate.name])))
    # The founders are the sites with which the run began. A latecomer only stops itself.
    return Rejection(newer.name, reason, stops_all=is_early and newer.name in state.length.founders)


def _checksums_of(state: WorkloadState, member: MemberView) -> dict[int, str]:
    """A site's checksums since it joined, by their window's first batch."""
    return state.life_of(member).checksums


def _store_checksum(state: WorkloadState, member: MemberView) -> bool:
    """Store the checksum in a site's report. Returns whether it is new, and should be compared."""
    checksums, received = _checksums_of(state, member), member.report.received
    if not received.checksum or received.window in checksums or len(checksums) >= MOST_CHECKSUMS:
        return False
    # A site that lost its connection and rejoined first reports batches from before. The run has
    # given those to other sites since, so equal checksums would be no mistake.
    has_trained_before_joining = member.report.steps_before > 0
    is_from_before_rejoining = has_trained_before_joining and not checksums
    # An empty checksum marks the window as seen, and is never compared.
    checksums[received.window] = "" if is_from_before_rejoining else received.checksum
    return not is_from_before_rejoining


def _find_duplicate_or_count_mismatches(
    state: WorkloadState, member: MemberView
) -> MemberView | None:
    """Return another site with this site's newest checksum, or else count those that differ."""
    received, num_different = member.report.received, 0
    for other in state.view.trusted():
        checksum = _checksums_of(state, other).get(received.window, "")
        if other is member or _salt_of(checksum) != _salt_of(received.checksum):
            continue
        if checksum == received.checksum:
            return other
        num_different += 1
    state.num_batch_mismatches += num_different
    return None


def _is_first_comparison(state: WorkloadState, member: MemberView, duplicate: MemberView) -> bool:
    """Whether no comparison has passed yet, and so little is trained that a restart is cheap."""
    if state.num_batch_mismatches:
        return False
    if state.is_in_first_half:
        return True
    # A very short run may be more than half done by its first comparison.
    is_first_window = len(_checksums_of(state, member)) == len(_checksums_of(state, duplicate)) == 1
    has_any_restarted = any(site.earlier_tokens for site in state.sites.values())
    return is_first_window and not has_any_restarted


def _salt_of(checksum: str) -> str | None:
    """The first part of a checksum "salt-hash"; None if there is no checksum.

    The salt tells apart windows that can't be compared, such as those from different epochs.
    """
    return checksum.rpartition("-")[0] if checksum else None


def findings(state: WorkloadState) -> list[str]:
    """Lines for the run's summary: the samples at each site, and how the comparisons went."""
    lines = site_totals.summary_lines(state)
    if count := state.num_batch_mismatches:
        lines.append(f"the sites' batches differed, as they should ({count:,} compared)")
    elif len(state.sites) > 1:
        lines.append("whether the sites' batches differ is unknown: none could be compared")
    return lines
