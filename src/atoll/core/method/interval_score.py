"""Decides which network links are worth waiting for, by scoring the possible times for a round.

A *round* transfers every fragment of the model once in each direction, and takes at least H steps.
Its *target* is the time that a link may need for that, before `HEADROOM` is added. Longer rounds
let more sites keep up, but cost quality.

So each candidate gets a score: the training speed of the sites that keep up with it, less 5% for
each doubling beyond H, and less the time that its last round adds to the run. Say that H = 24, site
b needs 204 steps for a round, and the run has 2,000 steps. If all sites together have a speed of 1:

    interval  who keeps up        score, if b is one of two sites   if b is one of eight
    24        all but b           0.50                              0.86
    204       everybody           0.77                              0.77

So a run of two sites waits for b, and a run of eight doesn't. Then b is `too_slow`, and is told
which speed it would need. If each site has data that the others lack, the run waits for all sites.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from atoll.core.method.links import (
    HEADROOM,
    SiteLink,
    SyncInterval,
    Timing,
    round_with_capped_backlog_s,
)

SCORE_PER_DOUBLING = 0.95
"""The factor by which the score falls when rounds become twice as long. This is a judgement: a
fine-tune loses less, and a new model in a short run loses more (docs/decisions/links.md).
"""
STICKINESS = 1.05
"""A bonus factor for the score of the current sync interval, so that a close case doesn't flap."""


def best_target_s(
    sites: Sequence[SiteLink], relative_size: float, timing: Timing, current: SyncInterval
) -> float:
    """The target with the best score, if transfers have `relative_size` times their usual size.

    Each site's link gives one candidate: the time in which that site and all faster ones keep up.
    """
    h_steps_s = timing.shortest_steps * timing.step_s / HEADROOM
    fastest_first = sorted(sites, key=lambda site: site.round_s)
    # No candidate may be shorter than H steps, or too short for the sites that the run must have.
    required_sites_s = [relative_size * site.round_s for site in fastest_first[: timing.num_needed]]
    min_target_s = max(h_steps_s, timing.floor_s, *required_sites_s)
    current_s = _current_target_s(sites, relative_size, min_target_s, timing, current)

    best_s, best_score = min_target_s, 0.0
    tokens_per_s = 0.0  # the total of the sites that keep up with the candidate
    for site in fastest_first:
        tokens_per_s += site.tokens_per_s
        candidate_s = max(min_target_s, relative_size * site.round_s)
        num_doublings = math.log2(candidate_s / h_steps_s)
        score = tokens_per_s * SCORE_PER_DOUBLING**num_doublings
        score /= 1 + _last_round_steps(site, min_target_s, timing, current) / timing.run_steps
        if candidate_s == current_s:
            score *= STICKINESS
        if score >= best_score:
            best_s, best_score = candidate_s, score
    return best_s


def _current_target_s(
    sites: Sequence[SiteLink],
    relative_size: float,
    min_target_s: float,
    timing: Timing,
    current: SyncInterval,
) -> float | None:
    """The candidate that waits for the same sites as the current choice does.

    None for a coding with more bits than the current one, since that would be a change anyway.
    """
    if relative_size > timing.relative_size_of(current.coding):
        return None
    waited_for_s = [site.round_s for site in sites if site.name not in current.too_slow]
    return max(min_target_s, relative_size * max(waited_for_s, default=0.0))


def _last_round_steps(
    site: SiteLink, min_target_s: float, timing: Timing, current: SyncInterval
) -> float:
    """The length in steps of the run's last round, if it waits for `site`. Nobody trains meanwhile.

    It counts at the usual size even for int2, because the rounding error of the last round is never
    made up. A site that is too slow at present would also have to catch up first.
    """
    last_round_s = (
        round_with_capped_backlog_s(site) if site.name in current.too_slow else site.round_s
    )
    return HEADROOM * max(min_target_s, last_round_s) / timing.step_s
