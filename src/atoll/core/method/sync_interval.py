"""Chooses the *sync interval*: the steps between two merges of the same fragment of the model.

The sync interval is at least the setting H, and longer if a network link or the syncer needs more
time. Training never pauses for a merge, so merging less often costs no compute, only some quality.
Losing all of a site's work costs far more. So the interval grows until the links keep up. In this
file, a *round* is one sync interval, in which every fragment is transferred once in each direction.

**An example.** A model has 8 billion parameters, so a round is 4.25 GB each way. A step takes 2 s,
and H = 24. Site a is beside the syncer, and b has 100 Mbit/s. Both directions work at the same
time, so b needs 340 s for a round. With 20% to spare (`HEADROOM`), that is 204 steps.

**A site that is behind** has to download the versions that it missed, on top of the new ones. With
`HEADROOM` alone, it would need five rounds to make up for each missed one. So its *backlog* (missed
versions, or uploads that have piled up) lengthens the sync interval until it has caught up. This is
capped, so that a round becomes at most three times as long.

`interval_for` is a pure function of the measurements, which `intervals.py` collects. Its stages:

1. Choose the *target*: the longest time for a round that the interval is stretched to. A very slow
   link may not be worth it (`interval_score.py`), and int2 may shorten rounds (`codings.py`).
2. Choose each link's *coding* (its compression), and scale its transfer times to match.
3. Set the interval by the slowest link that is within the target, with time for its backlog.
4. List the sites that are too slow, with the speeds that they would need.

The result's `steps` is only what the links and the syncer need. The run uses H if that is larger.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from atoll.core.method.codings import choose_coding, codings_by_link
from atoll.core.method.links import (
    HEADROOM,
    SiteLink,
    Speeds,
    SyncInterval,
    Timing,
    round_with_capped_backlog_s,
    sites_keeping_up,
)

LONGEST_INTERVAL = 10**9
"""Even with absurd measurements, the sync interval has to fit into a message."""
ALIKE_SPEED = 1.5
"""Sites whose speeds differ by less than this factor may be sharing one bottleneck."""


def interval_for(sites: Sequence[SiteLink], timing: Timing, current: SyncInterval) -> SyncInterval:
    """Choose the sync interval and the codings for these sites. `current` is the last choice."""
    # Stages 1 and 2: the target and the codings.
    coding, target_s = choose_coding(sites, timing, current)
    down_coding, up_codings = codings_by_link(sites, coding, target_s, timing)
    sites = [  # from here on, the transfer times are those of the chosen codings
        replace(
            site,
            up_s=site.up_s * timing.relative_size_of(up_codings[site.name]),
            down_s=site.down_s * timing.relative_size_of(down_coding),
        )
        for site in sites
    ]

    # Stage 3. However fast the measured links are, a round takes `floor_s`. That is the syncer's
    # `merging_s` or, if longer, the `awaited_s` that is assumed for a site that hasn't joined yet.
    floor_s = timing.floor_s
    within_target = sites_keeping_up(sites, target_s)
    bottlenecks = [site for site in within_target if round_with_capped_backlog_s(site) > floor_s]
    slowest = max(bottlenecks, key=round_with_capped_backlog_s, default=None)
    slowest_s = floor_s if slowest is None else round_with_capped_backlog_s(slowest)
    is_set_by_assumed_link = slowest is None and timing.awaited_s > timing.merging_s
    steps = math.ceil(min(LONGEST_INTERVAL, HEADROOM * slowest_s / timing.step_s))

    # Stage 4. If a link is over the target but within the headroom, most of its work still gets
    # merged. It only counts as too slow if, with its whole backlog, it exceeds the headroom.
    too_slow = [
        site
        for site in sites
        if site.round_s > target_s and site.round_with_backlog_s > HEADROOM * target_s
    ]
    return SyncInterval(
        steps,
        duration_s=HEADROOM * slowest_s,
        link=slowest,
        too_slow=_actual_and_needed_speeds(too_slow, target_s, current.too_slow),
        is_awaiting=is_set_by_assumed_link,
        coding=coding,
        down_coding=down_coding,
        up_codings=up_codings,
        alike_mbit_s=_alike_speeds(slowest, within_target) if slowest else (),
    )


def _alike_speeds(slowest: SiteLink, sites: Sequence[SiteLink]) -> tuple[float, ...]:
    """The speeds of the sites that are about as slow as `slowest`, if those are the majority.

    A site only sees how fast its bytes move, not what limits them. If most sites are equally slow,
    the real bottleneck may be the syncer's own link.
    """
    is_up = slowest.up_s >= slowest.down_s
    speeds = [site.up_mbit_s if is_up else site.down_mbit_s for site in sites]
    alike = [mbit_s for mbit_s in speeds if 0 < mbit_s <= ALIKE_SPEED * slowest.mbit_s]
    is_majority = len(sites) > 1 and 2 * len(alike) > len(sites)
    return tuple(alike) if is_majority else ()


def _actual_and_needed_speeds(
    sites: Sequence[SiteLink], target_s: float, already_reported: Speeds
) -> Speeds:
    """Each site's link speed, and the speed that it would need for a round of `target_s`.

    Sites that were already reported keep their numbers, or each measurement would warn again.
    """
    return {
        site.name: already_reported.get(
            site.name, (site.mbit_s, site.mbit_s * site.round_s / target_s)
        )
        for site in sites
    }
