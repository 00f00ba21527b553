"""The inputs and the result of choosing the *sync interval* (`sync_interval.py`).

The sync interval is the number of steps between two merges of the same fragment of the model. Here,
a *round* is one sync interval, in which every fragment is transferred once in each direction. A
*coding* is the compression of a transfer: the run's usual codec, or int2 (2 bits per value).

A link is *waited for* if the sync interval is made long enough for it. That never pauses training.
A site that is expected, but whose link hasn't been measured yet, is *awaited*: until it has been,
the interval allows for an assumed link.

A link has three times for a round. For one that uploads a round in 10 s, downloads one in 20 s, and
has a *backlog* of 4 rounds that it has yet to download:

    `round_s`                       20 s   the round alone
    `round_with_backlog_s`         100 s   the round and the whole backlog: 20 + 4 * 20
    `round_with_capped_backlog_s`   60 s   with at most `MAX_BACKLOG_ROUNDS` of it: 20 + 2 * 20
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from atoll.core.ids import USUAL, Coding

HEADROOM = 1.2
"""A link gets this many times the time that it needs, because speeds vary."""
MAX_BACKLOG_ROUNDS = 2.0
"""A backlog adds at most this many rounds' time, so a round becomes at most three times as long."""
LEAST_TRANSFER_S = 0.25
"""A transfer that is shorter than this is mostly latency, so fewer bits don't speed it up."""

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
    """The speed of its uploads."""
    down_mbit_s: float = 0.0
    """The speed of its downloads."""
    tokens_per_s: float = 0.0
    """How fast it trains."""
    missed_rounds: float = 0.0
    """How many rounds' worth of older versions it has yet to download."""
    has_piled_up: bool = False
    """Whether its uploads are queueing. That counts as one more round to upload."""

    @property
    def round_s(self) -> float:
        """How long the link needs for a round. Uploads and downloads run in parallel."""
        return max(self.up_s, self.down_s)

    @property
    def mbit_s(self) -> float:
        """The speed of the direction that needs longer."""
        return self.up_mbit_s if self.up_s >= self.down_s else self.down_mbit_s

    @property
    def round_with_backlog_s(self) -> float:
        """How long the link needs for a round plus the transfers that have piled up."""
        sending_s = 2 * self.up_s if self.has_piled_up else self.up_s
        return max(sending_s, self.down_s * (1 + self.missed_rounds))

    @property
    def is_catching_up(self) -> bool:
        """Whether the link temporarily needs more time than usual, because of a backlog."""
        return self.round_with_backlog_s > self.round_s


@dataclass(frozen=True, slots=True)
class SyncInterval:
    """The chosen sync interval and codings, and what has determined them."""

    steps: int = 0
    """The steps that the links need for a round; 0 if unmeasured. The run uses this or the setting
    H (`Timing.shortest_steps`), whichever is larger.
    """
    duration_s: float = 0.0
    """`steps` in seconds. It includes `HEADROOM`, unlike `SiteLink.round_s`."""
    link: SiteLink | None = None
    """The slowest link that is waited for. None if the syncer or an awaited site needs longer."""
    too_slow: Speeds = field(default_factory=dict, hash=False)
    """The sites whose links can't keep up with this sync interval, and aren't waited for."""
    is_awaiting: bool = False
    """Whether the interval is set by the assumed link of a site that hasn't been measured yet."""
    coding: Coding = USUAL
    """The strongest compression that any site which is waited for needs, in either direction."""
    down_coding: Coding = USUAL
    """How new versions are encoded. All sites download the same files."""
    up_codings: dict[str, Coding] = field(default_factory=dict, hash=False)
    """How pseudo-gradients are encoded, by site name."""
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
    """How many trusted sites the run must wait for, however slow their links are."""
    awaited_s: float = 0.0
    """The assumed time for a round at a site that hasn't joined yet; 0 if none is expected."""
    coding_sizes: Mapping[Coding, float] = field(default_factory=dict, hash=False)
    """The codings that the run may use besides the usual one, each with its relative size."""
    num_fragments: int = 1
    is_new_model: bool = False
    """Whether the model is trained from scratch, rather than fine-tuned."""

    def relative_size_of(self, coding: Coding) -> float:
        """The size of a transfer in this coding, as a fraction of its usual size."""
        return self.coding_sizes.get(coding, 1.0)

    def gains_from_int2(self, usual_s: float) -> bool:
        """Whether int2 is allowed, and would speed up a link that needs `usual_s` for a round."""
        transfer_s = self.relative_size_of("int2") * usual_s / self.num_fragments
        return "int2" in self.coding_sizes and transfer_s >= LEAST_TRANSFER_S

    @property
    def floor_s(self) -> float:
        """The least time for a round, however fast the measured links are: what the syncer needs to
        merge, or what an awaited site is assumed to need.
        """
        return max(self.merging_s, self.awaited_s)


def round_with_capped_backlog_s(site: SiteLink) -> float:
    """How long a round has to be for this site, with some time for its backlog."""
    return min(site.round_with_backlog_s, (1 + MAX_BACKLOG_ROUNDS) * site.round_s)


def sites_keeping_up(
    sites: Sequence[SiteLink], target_s: float, relative_size: float = 1.0
) -> list[SiteLink]:
    """The sites that can finish a round in `target_s`, in a coding of this relative size."""
    return [site for site in sites if relative_size * site.round_s <= target_s]
