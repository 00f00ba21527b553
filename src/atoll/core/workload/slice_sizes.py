"""Computes how large each site's slice of a batch is, so that all sites finish together.

`reslicing.py` decides when a run gets new slices. A *seat* is a site's number in the run. The sizes
depend on three things:

    sample_times_s   how long each site needs for one sample. Only their ratios matter
    backlogs         the samples that each site has to catch up on first, as a fraction of all
                     samples that will be divided
    plans            the sites' jobs, which have the batch sizes and the smallest slice allowed
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from atoll.core.arithmetic import total
from atoll.core.batch_slices import BatchSlice
from atoll.core.plans import Plan


def slowest_time(
    slices: dict[int, BatchSlice],
    sample_times_s: dict[int, float],
    backlogs: dict[int, float] | None = None,
) -> float:
    """The time that the slowest seat needs for its slice and its backlog, up to a common factor."""
    backlogs = backlogs or {}
    return max(
        (part.size + backlogs.get(seat, 0)) * sample_times_s[seat] for seat, part in slices.items()
    )


def slices_by_seat(
    seats: Sequence[int],
    sample_times_s: dict[int, float],
    plans: Sequence[Plan],
    backlogs: dict[int, float] | None = None,
) -> dict[int, BatchSlice]:
    """`slices_for`, with the times, the backlogs and the result keyed by seat."""
    in_order = [backlogs[seat] for seat in seats] if backlogs else None
    slices = slices_for([sample_times_s[seat] for seat in seats], plans, in_order)
    return dict(zip(seats, slices, strict=True))


def slices_for(
    sample_times_s: Sequence[float], plans: Sequence[Plan], backlogs: Sequence[float] | None = None
) -> list[BatchSlice]:
    """Divide a batch among the sites, in proportion to their speeds and less their backlogs.

    The batch is dealt in pairs of samples (mixup needs pairs), each to the site that would be done
    first. With times of 1 and 2, a batch of 32 gives slices of 22 and 10 samples.

    If the batch is too small for all sites, their slices overlap.
    """
    num_pairs = min(plan.job.data.batch_size for plan in plans) // 2
    # Each site needs a minimum of samples, as for BatchNorm.
    min_pairs = min(num_pairs, math.ceil(max(plan.job.least_rows for plan in plans) / 2))
    sites = range(len(sample_times_s))
    backlog_pairs = [num_pairs * backlogs[site] if backlogs else 0.0 for site in sites]
    # Pairs that are certain to go to a site are dealt at once, because batches may be large.
    num_free = max(0, num_pairs - min_pairs * len(sample_times_s))
    total_speed = math.fsum(1 / time_s for time_s in sample_times_s)
    pairs = [
        max(min_pairs, int(num_free / sample_times_s[site] / total_speed - backlog_pairs[site]))
        for site in sites
    ]

    def time_with_next_pair(site: int) -> float:
        return (backlog_pairs[site] + pairs[site] + 1) * sample_times_s[site]

    for _ in range(num_pairs - total(pairs)):
        pairs[min(sites, key=time_with_next_pair)] += 1
    slices, start = [], 0
    for count in pairs:
        if start + count > num_pairs:  # the batch is used up, so overlap with the first slices
            start = 0
        slices.append(BatchSlice(start / num_pairs, (start + count) / num_pairs))
        start += count
    return slices
