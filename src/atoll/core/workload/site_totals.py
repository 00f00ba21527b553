"""Counts the samples and tokens that each trusted site has trained on, for the run's status.

A site's process reports totals since it started, which are kept in `process_samples` and
`process_tokens`. After a restart, `TrustedSite.begin_process` adds them to `earlier_samples` and
`earlier_tokens`. A site's total is the sum of both.
"""

from __future__ import annotations

from atoll.core.arithmetic import total
from atoll.core.method.interface import MemberView
from atoll.core.wording import enumerated
from atoll.core.workload.state import WorkloadState


def store(state: WorkloadState, member: MemberView) -> None:
    """Store how many samples and tokens the site's process has trained on, for the summary."""
    site = state.sites[member.name]
    site.process_samples = member.report.received.num_samples
    # `member.tokens` counts from its latest join, and `tokens_before` up to that.
    site.process_tokens = member.report.tokens_before + member.tokens


def trained_tokens(state: WorkloadState) -> int:
    """All tokens that were trained, including those of sites that were cut off from the run."""
    sites = state.sites.values()
    return max(
        state.view.trained_tokens,
        total(site.earlier_tokens + site.process_tokens for site in sites),
    )


def summary_lines(state: WorkloadState) -> list[str]:
    """A line with the samples at each site, or no line if there are none yet."""
    samples = {
        name: site.earlier_samples + site.process_samples for name, site in state.sites.items()
    }
    counts = [f"{count:,} samples at {name}" for name, count in sorted(samples.items()) if count]
    return [f"the model has received {enumerated(counts)}"] if counts else []
