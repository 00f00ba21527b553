"""How long a round lasts: H steps at least, and longer if a link or the syncer needs more time.

A learner never waits, so calling for work less often costs no compute. It only costs some quality.
Losing all of a site's work costs far more. So rounds grow until the links keep up.

**An example.** A model has 8 billion parameters, so a round is 4.25 GB each way. A step takes 2 s,
and H = 24. Site a is beside the syncer, and b has 100 Mbit/s. Both directions work at the same
time, so b needs 340 s for a round. With `HEADROOM` that is 204 steps, and that is the *sync
interval*. The downlink counts like the uplink: a site has to fetch every version, even if it sent
nothing.

**Not every link is worth waiting for.** A sync interval is worth the share of the training that
fits into it, less 5% for each doubling beyond H, and less the time that its last round adds to the
run. In a run of 2,000 steps:

    interval  who keeps up        worth, if b is one of two sites   if b is one of eight
    24        all but b           0.50                              0.86
    204       everybody           0.77                              0.77

So two sites wait for b, and eight don't. Then b is `too_slow`, and is told which speed it would
need. If each site has data that the others lack, the run waits for every one of them.

**A site that is behind** has to download the versions that it missed, on top of the new ones. With
`HEADROOM` alone, that would take five rounds for each missed one. So its backlog lengthens the
sync interval until it has caught up. The same goes for uploads that have piled up.

**Fewer bits** make rounds shorter: 102 steps in int2. A new model gains from that, so it gets int2
once its rounds would be longer than `LONGEST_STEPS`. A fine-tune doesn't, so it gets int2 only if
that makes another site worth waiting for. Either way, each uplink and the common downlink keep int4
if that fits into the round, as site a's uplink does.

This is a pure function of what was measured. `method/intervals.py` applies it to a run.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from atoll.core.ids import USUAL, Coding

HEADROOM = 1.2
"""A link gets this much more time than it needs, because speeds vary."""
WORTH_PER_DOUBLING = 0.95
"""What is left of training's worth when rounds become twice as long. This is a judgement: a
fine-tune loses less, and a new model in a short run loses more (docs/decisions/links.md)."""
STICKINESS = 1.05
"""The sync interval that a run already has counts this much more, or a close case would flap."""
MAX_BACKLOG_ROUNDS = 2.0
"""A backlog makes a round at most three times as long."""
LONGEST_INTERVAL = 10**9
"""Even with absurd measurements, the sync interval has to fit into a message."""
LONGEST_STEPS = 24
"""Beyond this sync interval, a new model is better off with int2 (docs/decisions/links.md)."""
RETURN_SHARE = 0.8
"""A run only returns to more bits below this share of that sync interval, or it would flap."""
LEAST_TRANSFER_S = 0.25
"""A fragment's transfer that is shorter than this is mostly latency, which fewer bits don't cut."""
ALIKE_SPEED = 1.5
"""Connections that share a link get its speed in parts that differ by less than this factor."""

Speeds = dict[str, tuple[float, float]]
"""For some sites, the Mbit/s that each has and that it would need."""


@dataclass(frozen=True, slots=True)
class SiteLink:
    """A site and its link."""

    name: str
    up_s: float = 0.0
    """How long each direction needs for the bytes of a round; 0 if it hasn't been measured."""
    down_s: float = 0.0
    up_mbit_s: float = 0.0
    down_mbit_s: float = 0.0
    tokens_per_s: float = 0.0
    missed_rounds: float = 0.0
    """How many rounds' worth of older versions it has yet to download."""
    has_piled_up: bool = False
    """Whether its uploads are queueing."""

    @property
    def round_s(self) -> float:
        """How long the link needs for a round."""
        return max(self.up_s, self.down_s)

    @property
    def mbit_s(self) -> float:
        """The speed of the direction that needs longer."""
        return self.up_mbit_s if self.up_s >= self.down_s else self.down_mbit_s

    @property
    def backlog_s(self) -> float:
        """How long it needs for a round, with the transfers that have piled up."""
        sending_s = 2 * self.up_s if self.has_piled_up else self.up_s
        return max(sending_s, self.down_s * (1 + self.missed_rounds))

    @property
    def is_catching_up(self) -> bool:
        """Whether it needs more than usual for now."""
        return self.backlog_s > self.round_s


@dataclass(frozen=True, slots=True)
class SyncInterval:
    """How many steps a round needs, and why."""

    steps: int = 0
    """May be below H, which is then the sync interval. 0 if nothing has been measured."""
    duration_s: float = 0.0
    """The same in seconds. It includes the headroom, unlike a link's `round_s`."""
    link: SiteLink | None = None
    """The link that needs these steps. None if it is the syncer's merging, or `is_awaiting`."""
    too_slow: Speeds = field(default_factory=dict, hash=False)
    """The sites that aren't waited for."""
    is_awaiting: bool = False
    """Whether the steps are for a site that is yet to come."""
    coding: Coding = USUAL
    """The fewest bits that the sites which are waited for need, in either direction."""
    down_coding: Coding = USUAL
    up_codings: dict[str, Coding] = field(default_factory=dict, hash=False)
    alike_mbit_s: tuple[float, ...] = ()
    """If most sites are about as slow as `link`, their speeds. They may share the syncer's link."""

    def up_coding(self, name: str) -> Coding:
        """How this site should encode its pseudo-gradients."""
        return self.up_codings.get(name, USUAL)


@dataclass(frozen=True, slots=True)
class Timing:
    """What the sync interval depends on, apart from the links."""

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
    coding_sizes: Mapping[Coding, float] = field(default_factory=dict, hash=False)
    """See `RunSettings`. The links' times are for the usual coding."""
    num_fragments: int = 1
    is_new_model: bool = False

    def size_of(self, coding: Coding) -> float:
        """A coding's share of the usual bytes."""
        return self.coding_sizes.get(coding, 1.0)

    def gains_from_int2(self, usual_s: float) -> bool:
        """Whether the run has int2, and that speeds up a link which needs `usual_s` for a round."""
        transfer_s = self.size_of("int2") * usual_s / self.num_fragments
        return "int2" in self.coding_sizes and transfer_s >= LEAST_TRANSFER_S

    @property
    def least_s(self) -> float:
        """How long a round takes even if all measured links are fast."""
        return max(self.merging_s, self.awaited_s)


def interval_for(sites: Sequence[SiteLink], timing: Timing, before: SyncInterval) -> SyncInterval:
    """The sync interval for these sites. `before` is the run's sync interval so far."""
    coding, round_s = _coding_and_round_s(sites, timing, before)
    down, up = _codings(sites, coding, round_s, timing)
    sites = [
        replace(
            site,
            up_s=site.up_s * timing.size_of(up[site.name]),
            down_s=site.down_s * timing.size_of(down),
        )
        for site in sites
    ]
    waited_for = _waited_for(sites, round_s)
    slowest = max(waited_for, key=_needed_s, default=None)
    if slowest is None or _needed_s(slowest) <= timing.least_s:
        slowest, needed_s = None, timing.least_s
    else:
        needed_s = _needed_s(slowest)
    steps = math.ceil(min(LONGEST_INTERVAL, HEADROOM * needed_s / timing.step_s))
    # A link that fits only without the headroom isn't waited for, but most of its work gets in.
    # That ends once it falls behind: it has no time to spare for catching up.
    behind = [
        site for site in sites if site.round_s > round_s and site.backlog_s > HEADROOM * round_s
    ]
    return SyncInterval(
        steps,
        duration_s=HEADROOM * needed_s,
        link=slowest,
        too_slow=_speeds(behind, round_s, before.too_slow),
        is_awaiting=slowest is None and timing.awaited_s > timing.merging_s,
        coding=coding,
        down_coding=down,
        up_codings=up,
        alike_mbit_s=_alike_speeds(slowest, waited_for) if slowest else (),
    )


def _alike_speeds(slowest: SiteLink, sites: Sequence[SiteLink]) -> tuple[float, ...]:
    """See `SyncInterval.alike_mbit_s`. A site only sees how fast its bytes move, and not what
    limits it.
    """
    is_up = slowest.up_s >= slowest.down_s
    speeds = [site.up_mbit_s if is_up else site.down_mbit_s for site in sites]
    alike = [mbit_s for mbit_s in speeds if 0 < mbit_s <= ALIKE_SPEED * slowest.mbit_s]
    return tuple(alike) if 2 * len(alike) > len(sites) > 1 else ()


def _speeds(sites: Sequence[SiteLink], round_s: float, known: Speeds) -> Speeds:
    """What these sites need for a round of `round_s`. Figures that are `known` stay, or each new
    measurement would be a new warning.
    """
    return {
        site.name: known.get(site.name, (site.mbit_s, site.mbit_s * site.round_s / round_s))
        for site in sites
    }


def _waited_for(sites: Sequence[SiteLink], round_s: float, size: float = 1.0) -> list[SiteLink]:
    """The sites that can move this share of a round's bytes in `round_s`."""
    return [site for site in sites if size * site.round_s <= round_s]


def _coding_and_round_s(
    sites: Sequence[SiteLink], timing: Timing, before: SyncInterval
) -> tuple[Coding, float]:
    """The most bits that lose no site and keep rounds short enough, and the time for a round."""
    usual_s = _best_round_s(sites, 1.0, timing, before)
    if not any(timing.gains_from_int2(site.round_s) for site in sites):
        return USUAL, usual_s
    size = timing.size_of("int2")
    int2_s = _best_round_s(sites, size, timing, before)
    waited_for = _waited_for(sites, usual_s)
    loses_a_site = len(waited_for) < len(_waited_for(sites, int2_s, size))

    longest_steps = max(timing.shortest_steps, LONGEST_STEPS)
    longest_s = max(timing.least_s, longest_steps * timing.step_s / HEADROOM)
    if before.coding != USUAL:
        longest_s *= RETURN_SHARE
    is_too_long = timing.is_new_model and any(site.round_s > longest_s for site in waited_for)
    return ("int2", int2_s) if is_too_long or loses_a_site else (USUAL, usual_s)


def _codings(
    sites: Sequence[SiteLink], fewest: Coding, round_s: float, timing: Timing
) -> tuple[Coding, dict[str, Coding]]:
    """The most bits that don't lengthen the round: for the downlink, and for each uplink."""
    size = timing.size_of(fewest)
    waited_for = _waited_for(sites, round_s, size)
    # `round_s` is at least H steps, but the first rounds are as short as these links allow.
    needed_s = max([timing.least_s, *(size * site.round_s for site in waited_for)])
    up = {site.name: USUAL if site.up_s <= needed_s else fewest for site in waited_for}
    for site in sites:
        if site.name not in up:  # nobody waits for it, but with fewer bits it may keep up
            needs_int2 = site.up_s > round_s and timing.gains_from_int2(site.up_s)
            up[site.name] = "int2" if needs_int2 else USUAL
    fits_down = all(site.down_s <= needed_s for site in waited_for)
    return (USUAL if fits_down else fewest), up


def _needed_s(site: SiteLink) -> float:
    """How long a round has to be for this site, with some time for its backlog."""
    return min(site.backlog_s, (1 + MAX_BACKLOG_ROUNDS) * site.round_s)


def _best_round_s(
    sites: Sequence[SiteLink], size: float, timing: Timing, before: SyncInterval
) -> float:
    """The time for this share of a round's bytes that is worth the most: see the table on top."""
    shortest_s = timing.shortest_steps * timing.step_s / HEADROOM
    by_speed = sorted(sites, key=lambda site: site.round_s)
    needed_s = [size * site.round_s for site in by_speed[: timing.num_needed]]
    least_s = max(shortest_s, timing.least_s, *needed_s)
    current_s = max(
        (site.round_s for site in sites if site.name not in before.too_slow), default=0.0
    )
    has_more_bits = size > timing.size_of(before.coding)  # then it isn't the current sync interval
    best_s, best_worth, tokens_per_s = least_s, 0.0, 0.0
    for site in by_speed:
        tokens_per_s += site.tokens_per_s  # of this site and all with a faster link
        round_s = max(least_s, size * site.round_s)
        # Fewer bits don't make the end cheaper: what they have held back by then is lost. And a
        # site that was left behind has to catch up first.
        extra_s = _needed_s(site) if site.name in before.too_slow else site.round_s
        extra_steps = HEADROOM * max(least_s, extra_s) / timing.step_s
        worth = tokens_per_s * WORTH_PER_DOUBLING ** math.log2(round_s / shortest_s)
        worth /= 1 + extra_steps / timing.run_steps
        is_current = not has_more_bits and round_s == max(least_s, size * current_s)
        if is_current:
            worth *= STICKINESS
        if worth >= best_worth:
            best_s, best_worth = round_s, worth
    return best_s
