"""Words a run's sync interval for people: why rounds are long, and which links are too slow.

The *sync interval* is the number of steps between two merges of a fragment of the model, and
`sync_interval.py` computes it. The log, the status and `atoll plan` use these texts.
"""

from __future__ import annotations

import math

from atoll.core.ids import USUAL
from atoll.core.method.links import Speeds, SyncInterval
from atoll.core.troubles import TOO_SLOW, sentence
from atoll.core.wording import shown_speed

WITH_BITS = {USUAL: "", "int2": " with 2 bits per value"}
"""For each coding, the words that follow "a round takes N steps" in messages."""


def shown_links(speeds: Speeds) -> dict[str, str]:
    """For each site, a text with its name, its link's speed, and the speed that it would need."""
    return {
        name: f"{name} ({shown_speed(has_mbit_s)}, but it needs {shown_speed(needs_mbit_s)})"
        for name, (has_mbit_s, needs_mbit_s) in speeds.items()
    }


def link_warnings(interval: SyncInterval) -> dict[str, str]:
    """A warning for each site whose link is too slow for the rounds, by the site's name."""
    links = shown_links(interval.too_slow)
    return {name: sentence(TOO_SLOW, [link]) for name, link in links.items()}


def explanation(interval: SyncInterval, usual_steps: int) -> str:
    """A sentence that says why rounds are longer than usual or use fewer bits; otherwise empty."""
    if interval.steps <= usual_steps and interval.coding == USUAL:
        return ""
    steps = max(usual_steps, interval.steps)
    text = (
        f"a round takes {steps:,} steps{WITH_BITS[interval.coding]}, because {bottleneck(interval)}"
    )
    if interval.link is None and not interval.is_awaiting and steps > usual_steps:
        speedup = steps / usual_steps  # the syncer is the bottleneck
        text += (
            f". For the usual {usual_steps}, its cores and disk must be {speedup:.2g} times as fast"
        )
    return text


def bottleneck(interval: SyncInterval) -> str:
    """What limits the sync interval, worded so that it can follow "because"."""
    if interval.is_awaiting:
        return "a site is yet to join, or to measure its link"
    if interval.link is None:
        return "the syncer can't merge faster"
    for_now = ", until it has caught up" if interval.link.is_catching_up else ""
    if interval.alike_mbit_s and not for_now:
        # Several sites have about the same speed, so they may be sharing the syncer's link.
        sum_mbit_s, num_sites = math.fsum(interval.alike_mbit_s), len(interval.alike_mbit_s)
        return (
            f"of the syncer's link ({shown_speed(sum_mbit_s)} for {num_sites} sites), "
            f"unless each of theirs has only {shown_speed(sum_mbit_s / num_sites)}"
        )
    return f"of {interval.link.name}'s link ({shown_speed(interval.link.mbit_s)}){for_now}"
