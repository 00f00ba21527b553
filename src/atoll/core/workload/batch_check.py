"""Stops sites that would waste their work: with the same batches, or with slices of other batches.

Each trusted site sends checksums of its model's inputs (`learner/adapter/inputs.py`). A checksum
covers a *window* of 16 batches. All sites use the same windows, counted since they joined:

    first batch   a      b      c
    0             3f1c   b702            a and b differ, as they should
    16            90aa   41d9
    0                           3f1c     c joins, and reads what a read: only c is stopped

If the run's very first comparison fails, all sites are stopped, because a restart costs little
then. Each of a model's inputs has its own checksum, because noise or a hidden state would
otherwise hide that the samples are the same:

    the main input   the other inputs that vary   the result
    is the same      whatever                     a site is stopped
    differs          all differ                   the batches differed
    differs          one is the same              unknown

The check can't see through augmentation of the main input, or compare batches of different sizes.

Plain loops that divide a stream must all read it in one order. So they also send sketches of its
windows from before they were cut (`core/sketches.py`), and here the sites have to agree.

Here, a *mismatch* is the good result: `state.num_batch_mismatches` counts the comparisons that
have passed.
"""

from __future__ import annotations

from atoll.core import problems
from atoll.core.method.interface import MemberView, Rejection
from atoll.core.reasons import ENDED, Reason
from atoll.core.settings import RunSettings
from atoll.core.sketches import are_other_batches
from atoll.core.states import FINISHING
from atoll.core.workload import loops, site_totals
from atoll.core.workload.loop_lengths import is_length_as_planned
from atoll.core.workload.state import WorkloadState

MOST_CHECKSUMS = 64
"""How many checksums are kept for a site. The gaps between windows double, so no run has more."""
NO_SCRIPT_ENDED = (
    "no script has saved a model: all were restarted, and the run was trained before their loops "
    "ended. `atoll down` gets the model"
)
MAY_COUNT_SAMPLES = (
    "Atoll couldn't foresee the loop's length. If it counts samples or tokens, each site has "
    "trained its whole length, and no time was saved: then write the length as {length:N}"
)


def check(state: WorkloadState, run: RunSettings, member: MemberView) -> Rejection | None:
    """Check a site's newest report. Returns whom to stop, if it has the batches of another site."""
    if member.name not in state.sites:  # an untrusted site could lie to get another stopped
        return None
    site_totals.store(state, member)
    out_of_order = _find_other_order(state, run, member)
    duplicate = None
    # If a batch was too small to divide, the sites have shared samples on purpose.
    if _store_checksum(state, member) and not state.loops.have_overlapped:
        duplicate = _find_duplicate_or_count_mismatches(state, member)
    other = out_of_order or duplicate
    if other is None or run.allow_duplicate_work or state.view.phase in (FINISHING, ENDED):
        return None
    first, second = sorted([member.name, other.name])
    if out_of_order:
        reason = Reason.of("other_order", problems.OtherOrder(first, second))
        is_first_window = not any(each.window for each in member.report.received.stream_windows)
        is_early = is_first_window and state.is_in_first_half and not _has_any_restarted(state)
    else:
        plan = state.plan_of(member)
        suggestion = plan.remarks.advice if plan.job.ends_itself else ""
        reason = Reason.of("same_batches", problems.SameBatches(first, second, suggestion))
        is_early = _is_first_comparison(state, member, other)
    newer = max(member, other, key=lambda each: each.incarnation)  # the later to have joined
    # The founders are the sites with which the run began. A latecomer only stops itself.
    return Rejection(newer.name, reason, stops_all=is_early and newer.name in state.length.founders)


def _find_other_order(
    state: WorkloadState, run: RunSettings, member: MemberView
) -> MemberView | None:
    """Store a site's new stream windows. Returns a site whose stream differs in one of them."""
    life = state.life_of(member)
    is_divided = state.plan_of(member).assignment.reading != "own"
    if life.has_resumed or not is_divided:  # after resuming, it can't number its batches
        return None
    for ours in member.report.received.stream_windows:
        if ours in life.stream_windows or len(life.stream_windows) >= MOST_CHECKSUMS:
            continue
        life.stream_windows.append(ours)
        for other in state.view.trusted():
            for theirs in state.life_of(other).stream_windows:
                is_same_window = (ours.number, ours.window) == (theirs.number, theirs.window)
                if is_same_window and are_other_batches(ours.sketch, theirs.sketch):
                    return other if loops.do_sites_share_data(state, run) else None
    return None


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
    state.life_of(member).input_checksums[received.window] = received.input_checksums
    return not is_from_before_rejoining


def _find_duplicate_or_count_mismatches(
    state: WorkloadState, member: MemberView
) -> MemberView | None:
    """Return another site with this site's newest checksum, or else count those that differ."""
    received, num_different, num_unclear = member.report.received, 0, 0
    for other in state.view.trusted():
        checksum = _checksums_of(state, other).get(received.window, "")
        if other is member or _salt_of(checksum) != _salt_of(received.checksum):
            continue
        if checksum == received.checksum:
            return other
        theirs = state.life_of(other).input_checksums.get(received.window, ())
        if any(checksum in theirs for checksum in received.input_checksums):
            num_unclear += 1
        else:
            num_different += 1
    state.num_batch_mismatches += num_different
    state.num_unclear_comparisons += num_unclear
    return None


def _is_first_comparison(state: WorkloadState, member: MemberView, duplicate: MemberView) -> bool:
    """Whether no comparison has passed yet, and so little is trained that a restart is cheap."""
    if state.num_batch_mismatches or state.num_unclear_comparisons:
        return False
    if state.is_in_first_half:
        return True
    # A very short run may be more than half done by its first comparison.
    is_first_window = len(_checksums_of(state, member)) == len(_checksums_of(state, duplicate)) == 1
    return is_first_window and not _has_any_restarted(state)


def _has_any_restarted(state: WorkloadState) -> bool:
    return any(site.earlier_tokens for site in state.sites.values())


def _salt_of(checksum: str) -> str | None:
    """The first part of a checksum "salt-hash"; None if there is no checksum.

    The salt tells apart windows that can't be compared, such as those from different epochs.
    """
    return checksum.rpartition("-")[0] if checksum else None


def findings(state: WorkloadState) -> list[str]:
    """Lines for the run's summary: the samples at each site, and how the comparisons went."""
    lines = site_totals.summary_lines(state)
    if state.num_unclear_comparisons:
        lines.append(
            "whether the sites' batches differ is unknown: the model's main input differed, but "
            "another of its inputs was the same"
        )
    elif count := state.num_batch_mismatches:
        times = "once" if count == 1 else f"{count:,} times"
        lines.append(f"the sites trained on different batches, as they should (checked {times})")
    elif len(state.sites) > 1:
        lines.append("whether the sites' batches differ is unknown: none could be compared")
    if len(state.sites) > 1 and state.loops.slicings and not is_length_as_planned(state):
        lines.append(MAY_COUNT_SAMPLES)
    seats = state.seats.taken.values()
    are_loops = bool(seats) and all(seat.plan.assignment.ends_itself for seat in seats)
    if state.view.outcome == "complete" and are_loops and not any(seat.end for seat in seats):
        lines.append(NO_SCRIPT_ENDED)
    return lines
