"""Sites mustn't train on the same batches. This compares what their models have received.

Each trusted site sends checksums of a few samples of its inputs (`learner/adapter/inputs.py`). All
sites take their samples at the same places, counted in batches since they joined:

    sample   a      b      c
    0        3f1c   b702            a and b differ: the check has passed once
    16       90aa   41d9
    0                      3f1c     c has joined, and reads what a read. Only c is stopped

If the very first comparison fails, all sites are stopped, because that only costs a minute. The
check can't see through noise or augmentation, or compare batches of different sizes. So a passed
comparison only shows that two sites' inputs weren't identical.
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

MOST_SAMPLES = 64
"""A site's samples become rarer and rarer, so no run has more."""


def check(state: WorkloadState, run: RunSettings, member: MemberView) -> Rejection | None:
    """Stop sites that train on the same batches: all at the run's start, or else the newer one."""
    twin = _find_twin(state, member)
    if twin is None or run.allow_duplicate_work or state.view.phase in (FINISHING, ENDED):
        return None
    newer = max(member, twin, key=lambda each: each.incarnation)
    # A very short run may be over half done by its first comparison.
    is_first_sample = len(state.life_of(member).samples) == len(state.life_of(twin).samples) == 1
    is_new = not any(site.earlier_tokens for site in state.sites.values())
    is_early = (state.is_in_first_half or (is_first_sample and is_new)) and not state.num_compared
    reason = Reason.of("same_batches", problems.SameBatches(*sorted([member.name, twin.name])))
    return Rejection(newer.name, reason, stops_all=is_early and newer.name in state.length.founders)


def _find_twin(state: WorkloadState, member: MemberView) -> MemberView | None:
    """Take in a learner's newest report. Returns a site that has trained on the same batches."""
    site, received = state.sites.get(member.name), member.said.received
    if site is None:  # a guest could lie to get a trusted site stopped
        return None
    site.process_rows = received.num_samples
    site.process_tokens = member.said.tokens_before + member.tokens
    samples = state.life_of(member).samples
    if not received.checksum or received.window in samples or len(samples) >= MOST_SAMPLES:
        return None
    is_of_earlier_life = member.said.steps_before > 0 and not samples
    samples[received.window] = "" if is_of_earlier_life else received.checksum
    # Slices may overlap on purpose. And when a life ends, its batches are dealt to other sites.
    if state.loops.have_overlapped or is_of_earlier_life:
        return None
    num_compared = 0
    for other in state.view.trusted():
        checksum = state.life_of(other).samples.get(received.window, "")
        if other is member or _salt_of(checksum) != _salt_of(received.checksum):
            continue
        if checksum == received.checksum:
            return other
        num_compared += 1
    state.num_compared += num_compared
    return None


def _salt_of(checksum: str) -> str | None:
    """Samples with different salts always differ, which shows nothing
    (`learner/adapter/inputs.py`).
    """
    return checksum.rpartition("-")[0] if checksum else None


def trained_tokens(state: WorkloadState) -> int:
    """All that was trained, also while a site was cut off for so long that its life ended."""
    sites = state.sites.values()
    return max(
        state.view.trained, total(site.earlier_tokens + site.process_tokens for site in sites)
    )


def findings(state: WorkloadState) -> list[str]:
    """What was observed, for people."""
    rows = {name: site.earlier_rows + site.process_rows for name, site in state.sites.items()}
    counts = [f"{count:,} rows at {name}" for name, count in sorted(rows.items()) if count]
    lines = [f"the model has received {enumerated(counts)}"] if counts else []
    if count := state.num_compared:
        lines.append(f"the sites' batches differed, as they should ({count:,} compared)")
    elif len(rows) > 1:
        lines.append("whether the sites' batches differ is unknown: none could be compared")
    return lines
