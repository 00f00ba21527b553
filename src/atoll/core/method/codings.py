"""Decides which transfers use int2, so that rounds on slow network links become shorter.

A *round* transfers every fragment of the model once in each direction, and takes at least H steps.
Its *target* is the time that a link may need for that (`interval_score.py`). A *coding* is either
the run's usual codec (int4 by default) or int2, which takes about half as long as int4.

1. `choose_coding` decides whether the run needs int2. A model that is trained from scratch gains
   from shorter rounds, so it gets int2 once its rounds would be longer than `INT2_ABOVE_STEPS`. A
   fine-tune only gets int2 if that makes another site worth waiting for.
2. `codings_by_link` decides where. Each uplink and the common downlink keep the usual codec if that
   fits into the round.
"""

from __future__ import annotations

from collections.abc import Sequence

from atoll.core.ids import USUAL, Coding
from atoll.core.method.interval_score import best_target_s
from atoll.core.method.links import (
    HEADROOM,
    SiteLink,
    SyncInterval,
    Timing,
    sites_keeping_up,
)

INT2_ABOVE_STEPS = 24
"""Beyond this sync interval, a new model is better off with int2 (docs/decisions/links.md)."""
SWITCH_BACK_SHARE = 0.8
"""A run only switches back from int2 below this fraction of the interval at which it switched to
int2, so that it doesn't flap.
"""


def choose_coding(
    sites: Sequence[SiteLink], timing: Timing, current: SyncInterval
) -> tuple[Coding, float]:
    """Choose between the usual coding and int2. Returns the coding, and its best target.

    int2 is chosen if it lets more sites keep up, or if a new model's rounds would be too long.
    """
    usual_target_s = best_target_s(sites, 1.0, timing, current)
    if not any(timing.gains_from_int2(site.round_s) for site in sites):
        return USUAL, usual_target_s
    relative_size = timing.size_of("int2")
    int2_target_s = best_target_s(sites, relative_size, timing, current)
    waited_for = sites_keeping_up(sites, usual_target_s)
    int2_adds_a_site = len(waited_for) < len(sites_keeping_up(sites, int2_target_s, relative_size))

    threshold_steps = max(timing.shortest_steps, INT2_ABOVE_STEPS)
    threshold_s = max(timing.floor_s, threshold_steps * timing.step_s / HEADROOM)
    if current.coding != USUAL:  # a run that uses int2 only switches back with a margin
        threshold_s *= SWITCH_BACK_SHARE
    is_too_long = timing.is_new_model and any(site.round_s > threshold_s for site in waited_for)
    return ("int2", int2_target_s) if is_too_long or int2_adds_a_site else (USUAL, usual_target_s)


def codings_by_link(
    sites: Sequence[SiteLink], fewest_bits: Coding, target_s: float, timing: Timing
) -> tuple[Coding, dict[str, Coding]]:
    """The coding for the downlink, and for each site's uplink.

    Each uses the usual coding if that doesn't lengthen the round, and otherwise `fewest_bits`.
    """
    relative_size = timing.size_of(fewest_bits)
    waited_for = sites_keeping_up(sites, target_s, relative_size)
    # Compare with the slowest link, not with `target_s`. That is at least H steps, but a run's
    # first rounds are as short as these links allow.
    slowest_s = max([timing.floor_s, *(relative_size * site.round_s for site in waited_for)])
    up_codings = {
        site.name: USUAL if site.up_s <= slowest_s else fewest_bits for site in waited_for
    }
    for site in sites:
        if site.name not in up_codings:  # nobody waits for it, but with fewer bits it may keep up
            needs_int2 = site.up_s > target_s and timing.gains_from_int2(site.up_s)
            up_codings[site.name] = "int2" if needs_int2 else USUAL
    fits_down = all(site.down_s <= slowest_s for site in waited_for)
    return (USUAL if fits_down else fewest_bits), up_codings
