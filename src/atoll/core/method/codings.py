"""Decides which transfers use int2, so that rounds on slow network links become shorter.

A *coding* is the compression of a transfer: `USUAL`, the run's own codec (int4 by default), or
int2, which takes about half as long as int4 but is less precise. A *round* transfers every fragment
of the model once in each direction, and takes at least H steps. Its *target* is the time that a
link may take for that. The run only waits for the sites that *keep up* with the target.

An example: a model is trained from scratch, with steps of 1 s and H = 24.

             seconds to upload   to download   codings
    site a   2                   2             usual up, usual down
    site b   60                  20            int2 up, usual down

1. `choose_coding` decides whether the run needs int2. With the usual coding, b needs 60 s for a
   round, which is more than `INT2_ABOVE_STEPS`. So it chooses int2, and the target becomes 30 s.
2. `codings_by_link` decides where to use it. Only b's upload wouldn't fit into 30 s otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence

from atoll.core.ids import USUAL, Coding
from atoll.core.method.interval_score import best_target_s
from atoll.core.method.links import HEADROOM, SiteLink, SyncInterval, Timing, sites_keeping_up

INT2_ABOVE_STEPS = 24
"""A model that is trained from scratch gains from short rounds. Once a round takes more steps than
this, that outweighs the lower precision of int2 (docs/decisions/links.md)."""
SWITCH_BACK_SHARE = 0.8
"""A run only switches back from int2 below this fraction of that limit, so that it doesn't flap."""


def choose_coding(
    sites: Sequence[SiteLink], timing: Timing, current: SyncInterval
) -> tuple[Coding, float]:
    """Choose the run's coding. Returns the coding, and the best target in seconds for it.

    int2 is chosen if it lets more sites keep up, or if a model that is trained from scratch would
    have long rounds otherwise. `current` is the previous choice.
    """
    usual_target_s = best_target_s(sites, 1.0, timing, current)
    if not any(timing.gains_from_int2(site.round_s) for site in sites):
        return USUAL, usual_target_s
    int2_size = timing.relative_size_of("int2")
    int2_target_s = best_target_s(sites, int2_size, timing, current)

    sites_with_usual = sites_keeping_up(sites, usual_target_s)
    sites_with_int2 = sites_keeping_up(sites, int2_target_s, int2_size)
    int2_adds_a_site = len(sites_with_int2) > len(sites_with_usual)
    limit_s = _long_round_limit_s(timing, current)
    are_rounds_long = any(site.round_s > limit_s for site in sites_with_usual)
    if int2_adds_a_site or (timing.is_new_model and are_rounds_long):
        return "int2", int2_target_s
    return USUAL, usual_target_s


def _long_round_limit_s(timing: Timing, current: SyncInterval) -> float:
    """`INT2_ABOVE_STEPS` as a link's time for a round.

    The limit is higher if H or `timing.floor_s` makes rounds longer anyway, whatever the coding.
    """
    limit_steps = max(timing.shortest_steps, INT2_ABOVE_STEPS)
    limit_s = max(timing.floor_s, limit_steps * timing.step_s / HEADROOM)
    uses_int2 = current.coding != USUAL
    return limit_s * SWITCH_BACK_SHARE if uses_int2 else limit_s


def codings_by_link(
    sites: Sequence[SiteLink], run_coding: Coding, target_s: float, timing: Timing
) -> tuple[Coding, dict[str, Coding]]:
    """The coding of the downloads, which all sites share, and of each site's uploads, by name.

    `run_coding` and `target_s` come from `choose_coding`. A transfer keeps the usual coding if that
    doesn't lengthen the round.
    """
    relative_size = timing.relative_size_of(run_coding)
    waited_for = sites_keeping_up(sites, target_s, relative_size)
    # Compare with the slowest link, not with `target_s`. The target is at least H steps, but a
    # run's first rounds are as short as the links allow.
    slowest_s = max([timing.floor_s, *(relative_size * site.round_s for site in waited_for)])

    def coding_for(usual_transfer_s: float) -> Coding:
        return USUAL if usual_transfer_s <= slowest_s else run_coding

    down_coding = coding_for(max((site.down_s for site in waited_for), default=0.0))
    up_codings = {site.name: coding_for(site.up_s) for site in waited_for}
    # The run doesn't wait for the remaining sites, but with int2 their uploads may be on time.
    for site in sites:
        if site.name not in up_codings:
            needs_int2 = site.up_s > target_s and timing.gains_from_int2(site.up_s)
            up_codings[site.name] = "int2" if needs_int2 else USUAL
    return down_coding, up_codings
