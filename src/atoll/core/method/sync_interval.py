"""Chooses the *sync interval*: the steps between two merges of the same fragment of the model.

The sync interval is at least H steps, and longer if a network link or the syncer needs more time. A
learner never waits for a merge, so merging less often costs no compute, only some quality. Losing
all of a site's work costs far more. So the interval grows until the links keep up. In this file, a
*round* is one sync interval, in which every fragment is transferred once in each direction.

**An example.** A model has 8 billion parameters, so a round is 4.25 GB each way. A step takes 2 s,
and H = 24. Site a is beside the syncer, and b has 100 Mbit/s. Both directions work at the same
time, so b needs 340 s for a round. With `HEADROOM` that is 204 steps.

**Not every link is worth waiting for.** Each candidate interval gets a score: the share of the
training speed of the sites that keep up with it, less 5% for each doubling beyond H, and less the
time that its last round adds to the run. In a run of 2,000 steps:

    interval  who keeps up        score, if b is one of two sites   if b is one of eight
    24        all but b           0.50                              0.86
    204       everybody           0.77                              0.77

So a run of two sites waits for b, and a run of eight doesn't. Then b is `too_slow`, and is told
which speed it would need. If each site has data that the others lack, the run waits for all sites.

**A site that is behind** has to download the versions that it missed, on top of the new ones. With
`HEADROOM` alone, it would need five rounds to make up for each missed one. So its backlog lengthens
the sync interval until it has caught up. The same goes for uploads that have piled up.

**Fewer bits make rounds shorter.** The *coding* is either the run's usual codec (int4 by default)
or int2, in which b needs 102 steps. A model that is trained from scratch gains from shorter rounds,
so it gets int2 once its rounds would be longer than `LONGEST_STEPS`. A fine-tune only gets int2 if
that makes another site worth waiting for. Either way, each uplink and the common downlink keep the
usual codec if that fits into the round, as site a's uplink does.

`interval_for` is a pure function of the measurements, which `intervals.py` collects.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from atoll.core.ids import USUAL, Coding

HEADROOM = 1.2
"""A link gets this many times the time that it needs, because speeds vary."""
SCORE_PER_DOUBLING = 0.95
"""The factor by which the score falls when rounds become twice as long. This is a judgement: a
fine-tune loses less, and a new model in a short run loses more (docs/decisions/links.md).
"""
STICKINESS = 1.05
"""A bonus factor for the score of the current sync interval, so that a close case doesn't flap."""
MAX_BACKLOG_ROUNDS = 2.0
"""A backlog adds at most this many rounds' time, so a round becomes at most three times as long."""
LONGEST_INTERVAL = 10**9
"""Even with absurd measurements, the sync interval has to fit into a message."""
LONGEST_STEPS = 24
"""Beyond this sync interval, a new model is better off with int2 (docs/decisions/links.md)."""
RETURN_SHARE = 0.8
"""A run only switches back from int2 below this fraction of the interval at which it switched to
int2, so that it doesn't flap.
"""
LEAST_TRANSFER_S = 0.25
"""A transfer that is shorter than this is mostly latency, so fewer bits don't speed it up."""
ALIKE_SPEED = 1.5
"""Sites whose speeds differ by less than this factor may be sharing one bottleneck."""

Speeds = dict[str, tuple[float, float]]
"""By site name: the Mbit/s that its link has, and the Mbit/s that it would need."""


@dataclass(frozen=True, slots=True)
class SiteLink:
    """The measurements of one site: its network link and its training speed."""

    name: str
    up_s: float = 0.0
    """How long the site needs to upload every fragment once; 0 if that hasn't been measured."""
    down_s: float = 0.0
    """How long it needs to download one version of every fragment; 0 if not measured."""
    up_mbit_s: float = 0.0
    down_mbit_s: float = 0.0
    tokens_per_s: float = 0.0
    missed_rounds: float = 0.0
    """How many rounds' worth of older versions it has yet to download."""
    has_piled_up: bool = False
    """Whether its uploads are queueing."""

    @property
    def round_s(self) -> float:
        """How long the link needs for a round. Uploads and downloads run in parallel."""
        return max(self.up_s, self.down_s)

    @property
    def mbit_s(self) -> float:
        """The speed of the direction that needs longer."""
        return self.up_mbit_s if self.up_s >= self.down_s else self.down_mbit_s

    @property
    def backlog_s(self) -> float:
        """How long the link needs for a round plus the transfers that have piled up."""
        sending_s = 2 * self.up_s if self.has_piled_up else self.up_s
        return max(sending_s, self.down_s * (1 + self.missed_rounds))

    @property
    def is_catching_up(self) -> bool:
        """Whether the link temporarily needs more time than usual, because of a backlog."""
        return self.backlog_s > self.round_s


@dataclass(frozen=True, slots=True)
class SyncInterval:
    """The chosen sync interval and codings, and what has determined them."""

    steps: int = 0
    """The steps that the links need for a round; 0 if unmeasured. If H is larger, H applies."""
    duration_s: float = 0.0
    """`steps` in seconds. It includes `HEADROOM`, unlike `SiteLink.round_s`."""
    link: SiteLink | None = None
    """The slowest link that is waited for. None if the syncer or an awaited site needs longer."""
    too_slow: Speeds = field(default_factory=dict, hash=False)
    """The sites whose links can't keep up with this sync interval, and aren't waited for."""
    is_awaiting: bool = False
    """Whether the interval is set by the assumed link of a site that hasn't been measured yet."""
    coding: Coding = USUAL
    """The fewest bits that the sites which are waited for need, in either direction."""
    down_coding: Coding = USUAL
    """How new versions are encoded. All sites download the same files."""
    up_codings: dict[str, Coding] = field(default_factory=dict, hash=False)
    alike_mbit_s: tuple[float, ...] = ()
    """If most sites are about as slow as `link`, their speeds. They may share the syncer's link."""

    def up_coding(self, name: str) -> Coding:
        """How this site should encode its pseudo-gradients."""
        return self.up_codings.get(name, USUAL)


@dataclass(frozen=True, slots=True)
class Timing:
    """The inputs for choosing the sync interval, apart from the links."""

    step_s: float
    """The step time of the site that sets the pace."""
    shortest_steps: int
    """H, the shortest sync interval."""
    run_steps: float
    """The length of the whole run, in steps of `step_s`."""
    merging_s: float = 0.0
    """How long the syncer needs to merge every fragment once."""
    num_needed: int = 1
    """The run can't do without this many trusted sites, however slow their links are."""
    awaited_s: float = 0.0
    """The assumed time for a round at a site that hasn't joined yet; 0 if none is expected."""
    coding_sizes: Mapping[Coding, float] = field(default_factory=dict, hash=False)
    """The codings that the run may use besides the usual one, each with its relative size."""
    num_fragments: int = 1
    is_new_model: bool = False
    """Whether the model is trained from scratch, rather than fine-tuned."""

    def size_of(self, coding: Coding) -> float:
        """The size of a transfer in this coding, as a fraction of its usual size."""
        return self.coding_sizes.get(coding, 1.0)

    def gains_from_int2(self, usual_s: float) -> bool:
        """Whether int2 is allowed, and would speed up a link that needs `usual_s` for a round."""
        transfer_s = self.size_of("int2") * usual_s / self.num_fragments
        return "int2" in self.coding_sizes and transfer_s >= LEAST_TRANSFER_S

    @property
    def least_s(self) -> float:
        """How long a round takes even if all measured links are fast."""
        return max(self.merging_s, self.awaited_s)


def interval_for(sites: Sequence[SiteLink], timing: Timing, before: SyncInterval) -> SyncInterval:
    """Choose the sync interval and the codings for these sites. `before` is the current choice."""
    coding, round_s = _coding_and_round_s(sites, timing, before)
    down_coding, up_codings = _codings(sites, coding, round_s, timing)
    sites = [  # from here on, the transfer times are those of the chosen codings
        replace(
            site,
            up_s=site.up_s * timing.size_of(up_codings[site.name]),
            down_s=site.down_s * timing.size_of(down_coding),
        )
        for site in sites
    ]
    waited_for = _waited_for(sites, round_s)
    # The slowest of these links sets the interval, unless something else needs even longer.
    bottlenecks = [site for site in waited_for if _needed_s(site) > timing.least_s]
    slowest = max(bottlenecks, key=_needed_s, default=None)
    needed_s = timing.least_s if slowest is None else _needed_s(slowest)
    steps = math.ceil(min(LONGEST_INTERVAL, HEADROOM * needed_s / timing.step_s))
    # A link that fits into the round only without the headroom isn't waited for, but most of its
    # work still gets merged. It only counts as too slow once it needs more than the whole round,
    # including its backlog.
    behind = [
        site for site in sites if site.round_s > round_s and site.backlog_s > HEADROOM * round_s
    ]
    return SyncInterval(
        steps,
        duration_s=HEADROOM * needed_s,
        link=slowest,
        too_slow=_actual_and_needed_speeds(behind, round_s, before.too_slow),
        is_awaiting=slowest is None and timing.awaited_s > timing.merging_s,
        coding=coding,
        down_coding=down_coding,
        up_codings=up_codings,
        alike_mbit_s=_alike_speeds(slowest, waited_for) if slowest else (),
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


def _actual_and_needed_speeds(sites: Sequence[SiteLink], round_s: float, known: Speeds) -> Speeds:
    """Each site's link speed, and the speed that it would need for a round of `round_s`.

    Sites in `known` keep their old numbers, or each new measurement would cause a new warning.
    """
    return {
        site.name: known.get(site.name, (site.mbit_s, site.mbit_s * site.round_s / round_s))
        for site in sites
    }


def _waited_for(
    sites: Sequence[SiteLink], round_s: float, relative_size: float = 1.0
) -> list[SiteLink]:
    """The sites that can finish a round in `round_s`, in a coding of this relative size."""
    return [site for site in sites if relative_size * site.round_s <= round_s]


def _coding_and_round_s(
    sites: Sequence[SiteLink], timing: Timing, before: SyncInterval
) -> tuple[Coding, float]:
    """Choose between the usual coding and int2. Returns the coding, and its best time for a round.

    int2 is chosen if it lets more sites keep up, or if a new model's rounds would be too long.
    """
    usual_s = _best_round_s(sites, 1.0, timing, before)
    if not any(timing.gains_from_int2(site.round_s) for site in sites):
        return USUAL, usual_s
    relative_size = timing.size_of("int2")
    int2_s = _best_round_s(sites, relative_size, timing, before)
    waited_for = _waited_for(sites, usual_s)
    loses_a_site = len(waited_for) < len(_waited_for(sites, int2_s, relative_size))

    longest_steps = max(timing.shortest_steps, LONGEST_STEPS)
    longest_s = max(timing.least_s, longest_steps * timing.step_s / HEADROOM)
    if before.coding != USUAL:  # a run that uses int2 only switches back with a margin
        longest_s *= RETURN_SHARE
    is_too_long = timing.is_new_model and any(site.round_s > longest_s for site in waited_for)
    return ("int2", int2_s) if is_too_long or loses_a_site else (USUAL, usual_s)


def _codings(
    sites: Sequence[SiteLink], fewest_bits: Coding, round_s: float, timing: Timing
) -> tuple[Coding, dict[str, Coding]]:
    """The coding for the downlink, and for each site's uplink.

    Each uses the usual coding if that doesn't lengthen the round, and otherwise `fewest_bits`.
    """
    relative_size = timing.size_of(fewest_bits)
    waited_for = _waited_for(sites, round_s, relative_size)
    # `round_s` is at least H steps, but the first rounds are as short as these links allow.
    needed_s = max([timing.least_s, *(relative_size * site.round_s for site in waited_for)])
    up = {site.name: USUAL if site.up_s <= needed_s else fewest_bits for site in waited_for}
    for site in sites:
        if site.name not in up:  # nobody waits for it, but with fewer bits it may keep up
            needs_int2 = site.up_s > round_s and timing.gains_from_int2(site.up_s)
            up[site.name] = "int2" if needs_int2 else USUAL
    fits_down = all(site.down_s <= needed_s for site in waited_for)
    return (USUAL if fits_down else fewest_bits), up


def _needed_s(site: SiteLink) -> float:
    """How long a round has to be for this site, with some time for its backlog."""
    return min(site.backlog_s, (1 + MAX_BACKLOG_ROUNDS) * site.round_s)


def _best_round_s(
    sites: Sequence[SiteLink], relative_size: float, timing: Timing, before: SyncInterval
) -> float:
    """The time for a round that has the best score, in a coding of this relative size.

    Each site's link gives one candidate: the time in which that site and all faster ones keep up.
    The module's docstring explains the score.
    """
    shortest_s = timing.shortest_steps * timing.step_s / HEADROOM
    by_speed = sorted(sites, key=lambda site: site.round_s)
    # No candidate may be shorter than H steps, or too short for the sites that the run must have.
    needed_s = [relative_size * site.round_s for site in by_speed[: timing.num_needed]]
    least_s = max(shortest_s, timing.least_s, *needed_s)
    current_s = _current_round_s(sites, relative_size, least_s, timing, before)

    best_s, best_score = least_s, 0.0
    tokens_per_s = 0.0  # the total of the sites that keep up with the candidate
    for site in by_speed:
        tokens_per_s += site.tokens_per_s
        round_s = max(least_s, relative_size * site.round_s)
        num_doublings = math.log2(round_s / shortest_s)
        score = tokens_per_s * SCORE_PER_DOUBLING**num_doublings
        score /= 1 + _last_round_steps(site, least_s, timing, before) / timing.run_steps
        if round_s == current_s:
            score *= STICKINESS
        if score >= best_score:
            best_s, best_score = round_s, score
    return best_s


def _current_round_s(
    sites: Sequence[SiteLink],
    relative_size: float,
    least_s: float,
    timing: Timing,
    before: SyncInterval,
) -> float | None:
    """The candidate that waits for the same sites as the current choice does.

    None for a coding with more bits than the current one, since that would be a change anyway.
    """
    if relative_size > timing.size_of(before.coding):
        return None
    waited_for_s = [site.round_s for site in sites if site.name not in before.too_slow]
    return max(least_s, relative_size * max(waited_for_s, default=0.0))


def _last_round_steps(
    site: SiteLink, least_s: float, timing: Timing, before: SyncInterval
) -> float:
    """How long the run's last round, which overlaps with no training, takes if it waits for `site`.

    It counts at the usual size even for int2, because the rounding error of the last round is never
    made up. A site that is too slow at present would also have to catch up first.
    """
    last_round_s = _needed_s(site) if site.name in before.too_slow else site.round_s
    return HEADROOM * max(least_s, last_round_s) / timing.step_s
