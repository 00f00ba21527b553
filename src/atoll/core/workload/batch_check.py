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
"""

from __future__ import annotations

from atoll.core import problems
from atoll.core.arithmetic import total
from atoll.core.method.interface import MemberView, Rejection
from atoll.core.reasons import ENDED, Reason
from atoll.core.settings import RunSettings
from atoll.core.states import FINISHING
from atoll.core.wording import enumerated
from atoll.core.workload.state import WorkloadState

MOST_CHECKSUMS = 64
"""How many checksums are kept for a site. The gaps between windows double, so no run has more."""


def check(state: WorkloadState, run: RunSettings, member: MemberView) -> Rejection | None:
    """Check a site's newest report. Returns whom to stop, if it has the batches of another site."""
    twin = _find_twin(state, member)
    if twin is None or run.allow_duplicate_work or state.view.phase in (FINISHING, ENDED):
        return None
    newer = max(member, twin, key=lambda each: each.incarnation)
    # A very short run may be more than half done by its first comparison.
    is_first_window = len(state.life_of(member).samples) == len(state.life_of(twin).samples) == 1
    is_new_run = not any(site.earlier_tokens for site in state.sites.values())
    is_at_start = state.is_in_first_half or (is_first_window and is_new_run)
    is_early = is_at_start and not state.num_compared
    reason = Reason.of("same_batches", problems.SameBatches(*sorted([member.name, twin.name])))
    return Rejection(newer.name, reason, stops_all=is_early and newer.name in state.length.founders)


def _find_twin(state: WorkloadState, member: MemberView) -> MemberView | None:
    """Store a site's newest counts and checksum. Returns another site with the same checksum."""
    site, received = state.sites.get(member.name), member.report.received
    if site is None:  # a guest could lie to get a trusted site stopped
        return None
    site.process_rows = received.num_samples
    site.process_tokens = member.report.tokens_before + member.tokens
    checksums, window = state.life_of(member).samples, received.window
    if not received.checksum or window in checksums or len(checksums) >= MOST_CHECKSUMS:
        return None
    is_of_earlier_life = member.report.steps_before > 0 and not checksums
    checksums[window] = "" if is_of_earlier_life else received.checksum
    # Equal batches are expected in two cases: slices of a small batch overlap on purpose, and the
    # batches that a site read before it lost its place and rejoined were dealt to other sites.
    if state.loops.have_overlapped or is_of_earlier_life:
        return None
    num_compared = 0
    for other in state.view.trusted():
        checksum = state.life_of(other).samples.get(window, "")
        if other is member or _salt_of(checksum) != _salt_of(received.checksum):
            continue
        if checksum == received.checksum:
            return other
        num_compared += 1
    state.num_compared += num_compared
    return None


def _salt_of(checksum: str) -> str | None:
    """The salt that a checksum starts with. Checksums are only comparable if their salts match."""
    return checksum.rpartition("-")[0] if checksum else None


def trained_tokens(state: WorkloadState) -> int:
    """All tokens that were trained, including those of sites that were cut off from the run."""
    sites = state.sites.values()
    return max(
        state.view.trained, total(site.earlier_tokens + site.process_tokens for site in sites)
    )


def findings(state: WorkloadState) -> list[str]:
    """Lines for the run's summary: the samples at each site, and how the comparisons went."""
    samples = {name: site.earlier_rows + site.process_rows for name, site in state.sites.items()}
    counts = [f"{count:,} samples at {name}" for name, count in sorted(samples.items()) if count]
    lines = [f"the model has received {enumerated(counts)}"] if counts else []
    if count := state.num_compared:
        lines.append(f"the sites' batches differed, as they should ({count:,} compared)")
    elif len(samples) > 1:
        lines.append("whether the sites' batches differ is unknown: none could be compared")
    return lines
