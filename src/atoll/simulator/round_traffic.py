"""How much a predicted run sends over each site's link, given the length of its rounds.

A *round* is one merge of every fragment of the model, so each site sends and receives all
parameters once per round. For example, 12 billion parameters take 6.4 GB in int4. If a round has 24
steps of 3 s, that is 710 Mbit/s in each direction.

This is the first of the three layers of estimates for `atoll plan`. `SyncerLoad` extends it with
the syncer's needs, and `Prediction` with the duration and the cost of the whole run.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Self

from atoll.core.method.links import SyncInterval
from atoll.simulator.prediction_input import PredictedSite, Setup
from atoll.tensors.settings import Codec, codec_of
from atoll.tensors.sizes import encoded_bytes
from atoll.tensors.tiles import TILE_NUMEL

MEGABIT_BYTES = 1e6 / 8
HOUR_S = 3600.0


@dataclass(frozen=True, slots=True)
class RoundTraffic:
    """A setup with the round length and codecs that its run will use, and the resulting traffic."""

    setup: Setup
    P: int
    """The number of fragments."""
    H: int
    """The steps per round, once the rounds have grown to their full length."""
    first_H: int  # noqa: N815  # the method's own letter
    """The steps per round at the start of the run."""
    uplink: Codec
    """The codec with the most bits that any site uploads in. The syncer's needs assume it."""
    downlink: Codec
    """The codec in which all sites download new versions."""
    interval: SyncInterval = field(default_factory=SyncInterval)
    """The syncer's decision on the round length. Sites that it finds too slow aren't in `setup`."""

    @property
    def at_first(self) -> Self:
        """The estimates for the run's first rounds, which are the shortest and so the busiest."""
        return replace(self, H=self.first_H)

    @property
    def step_s(self) -> float:
        """The step time of the fastest site, which sets the pace of the rounds."""
        return min(site.step_s for site in self.setup.sites)

    @property
    def round_s(self) -> float:
        """How long it takes to merge every fragment once."""
        return self.H * self.step_s

    @property
    def fragment_params(self) -> int:
        """The number of parameters in a fragment."""
        return math.ceil(self.setup.params / self.P)

    @property
    def fragment_tiles(self) -> int:
        """The number of tiles in a fragment. A tile is the unit of storing and transferring."""
        return math.ceil(self.fragment_params / TILE_NUMEL)

    @property
    def up_bytes_s(self) -> float:
        """Bytes that a learner sends per second."""
        return encoded_bytes(self.uplink, self.setup.params) / self.round_s

    @property
    def down_bytes_s(self) -> float:
        """Bytes that a learner receives per second."""
        return encoded_bytes(self.downlink, self.setup.params) / self.round_s

    def link_utilization(self, site: PredictedSite) -> float:
        """A site's link utilization in the busier direction. Above 1, the link can't keep up."""
        up_bytes_s = encoded_bytes(self.uplink_of(site), self.setup.params) / self.round_s
        return max(link_s(up_bytes_s, site.up_mbit_s), link_s(self.down_bytes_s, site.down_mbit_s))

    def uplink_of(self, site: PredictedSite) -> Codec:
        """The codec in which this site will upload its pseudo-gradients."""
        return codec_of(self.interval.up_coding(site.name), self.uplink)

    def round_trip_s(self, site: PredictedSite) -> float:
        """A message's round-trip time to the syncer, through the bucket if there is one."""
        bucket_ms = 0.0 if self.setup.bucket is None else self.setup.bucket.latency_ms
        return 2 * (site.latency_ms + bucket_ms) / 1000


def link_s(num_bytes: float, mbit_s: float) -> float:
    """How many seconds a link needs for these bytes. Given bytes per second, the result is the
    share of the link they use. 0 if the link has no limit.
    """
    return num_bytes / (mbit_s * MEGABIT_BYTES) if mbit_s else 0.0
