"""How long a round lasts: H steps at least, and longer if a link or the syncer needs more time.

A learner never waits, so calling for work less often costs no compute. It only costs some quality.
Losing all of a site's work costs far more. So rounds grow until the links keep up.

**An example.** A model has 8 billion parameters, so a round is 4.25 GB each way. A step takes 2 s,
and H = 24. Site a is beside the syncer, and b has 100 Mbit/s. Both directions work at the same
time, so b needs 340 s for a round. With `HEADROOM` that is 204 steps, and that is the *period*.
The downlink counts like the uplink: a site has to fetch every version, even if it sent nothing.

**Not every link is worth waiting for.** A period is worth the share of the training that fits into
it, less 5% for each doubling beyond H, and less the time that its last round adds to the run. In a
run of 2,000 steps:

    period   who keeps up        worth, if b is one of two sites   if b is one of eight
    24       all but b           0.50                              0.86
    204      everybody           0.77                              0.77

So two sites wait for b, and eight don't. Then b is `too_slow`, and is told which speed it would
need. If each site has data that the others lack, the run waits for every one of them.

**A site that is behind** has to download the versions that it missed, on top of the new ones. With
`HEADROOM` alone, that would take five rounds for each missed one. So its backlog lengthens the
period until it has caught up. The same goes for uploads that have piled up.

This is a pure function of what was measured. `syncer/pacing.py` applies it to a run, and `atoll
plan` to the links that a user describes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

HEADROOM = 1.2
"""A link gets this much more time than it needs, because speeds vary."""
WORTH_PER_DOUBLING = 0.95
"""What is left of training's worth when rounds become twice as long. This is a judgement: a
fine-tune loses less, and a new model in a short run loses more (docs/decisions/0058)."""
STICKINESS = 1.05
"""The period that a run already has counts this much more, or a close case would flap."""
MAX_BACKLOG_ROUNDS = 2.0
"""A backlog makes a round at most three times as long."""
LONGEST_PERIOD = 10**9
"""Even with absurd measurements, the period has to fit into a message."""


@dataclass(frozen=True, slots=True)
class SiteLink:
    """A site, and the link that limits it: the direction that needs longer for a round."""

    name: str
    round_s: float
    """How long the link needs for the bytes of a round; 0 if it hasn't been measured."""
    mbit_s: float
    tokens_per_s: float
    backlog_s: float = 0.0
    """How long it needs for a round, if transfers that have piled up come on top."""
    is_guest: bool = False

    @property
    def is_catching_up(self) -> bool:
        """Whether it needs more than usual for now."""
        return self.backlog_s > self.round_s


@dataclass(frozen=True, slots=True)
class Pace:
    """How many steps a round needs, and why."""

    steps: int = 0
    """May be below H, which is then the period. 0 if nothing has been measured."""
    period_s: float = 0.0
    """The same in seconds. It includes the headroom, unlike a link's `round_s`."""
    link: SiteLink | None = None
    """The link that needs these steps. None if it is the syncer's merging, or `is_awaiting`."""
    too_slow: dict[str, tuple[float, float]] = field(default_factory=dict, hash=False)
    """The sites that aren't waited for, with the Mbit/s that each has and that it would need."""
    is_awaiting: bool = False
    """Whether the steps are for a site that is yet to come."""


@dataclass(frozen=True, slots=True)
class Timing:
    """What the pace depends on, apart from the links."""

    step_s: float
    shortest_steps: int
    """H."""
    run_steps: float
    """The length of the whole run, in steps of `step_s`."""
    merging_s: float = 0.0
    """How long the syncer needs to merge every fragment once."""
    num_needed: int = 1
    """The run can't do without this many trusted sites, however slow their links are."""
    awaited_s: float = 0.0
    """How long a round may take at a site that is yet to come; 0 if none is expected."""

    @property
    def least_s(self) -> float:
        """How long a round takes even if all measured links are fast."""
        return max(self.merging_s, self.awaited_s)


def pace_of(sites: Sequence[SiteLink], timing: Timing, before: Pace) -> Pace:
    """The pace for these sites. Guests never set it. `before` is the run's pace so far."""
    trusted = [site for site in sites if not site.is_guest]
    round_s = _best_round_s(trusted, timing, before)
    waited_for = [site for site in trusted if site.round_s <= round_s]
    slowest = max(waited_for, key=_needed_s, default=None)
    if slowest is None or _needed_s(slowest) <= timing.least_s:
        slowest, needed_s = None, timing.least_s
    else:
        needed_s = _needed_s(slowest)
    steps = math.ceil(min(LONGEST_PERIOD, HEADROOM * needed_s / timing.step_s))
    # A link that fits only without the headroom isn't waited for, but most of its work gets in.
    too_slow = {
        site.name: (site.mbit_s, site.mbit_s * site.round_s / round_s)
        for site in sites
        if site.round_s > HEADROOM * round_s
    }
    # Keep the first figures. Otherwise each new measurement would be a new warning.
    too_slow |= {name: speeds for name, speeds in before.too_slow.items() if name in too_slow}
    is_awaiting = slowest is None and timing.awaited_s > timing.merging_s
    return Pace(steps, HEADROOM * needed_s, slowest, too_slow, is_awaiting)


def _needed_s(site: SiteLink) -> float:
    return max(site.round_s, min(site.backlog_s, (1 + MAX_BACKLOG_ROUNDS) * site.round_s))


def _best_round_s(sites: Sequence[SiteLink], timing: Timing, before: Pace) -> float:
    """The time for a round's bytes that is worth the most: see the table at the top."""
    shortest_s = timing.shortest_steps * timing.step_s / HEADROOM
    by_speed = sorted(sites, key=lambda site: site.round_s)
    needed_s = [site.round_s for site in by_speed[: timing.num_needed]]
    least_s = max(shortest_s, timing.least_s, *needed_s)
    current_s = max((s.round_s for s in sites if s.name not in before.too_slow), default=0.0)
    best_s, best_worth, tokens_per_s = least_s, 0.0, 0.0
    for site in by_speed:
        tokens_per_s += site.tokens_per_s  # of this site and all with a faster link
        round_s = max(least_s, site.round_s)
        steps = HEADROOM * round_s / timing.step_s
        worth = tokens_per_s * WORTH_PER_DOUBLING ** math.log2(round_s / shortest_s)
        worth /= 1 + steps / timing.run_steps
        if round_s == max(least_s, current_s):
            worth *= STICKINESS
        if worth >= best_worth:
            best_s, best_worth = round_s, worth
    return best_s
