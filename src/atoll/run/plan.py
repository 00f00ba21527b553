"""`atoll plan`: estimates the settings, the traffic and the cost of a run before it starts.

In this module, a round means one merge of every fragment, so each learner sends and receives all
parameters once per round. A round lasts H steps at the fastest site, because that site doesn't wait
for the others (K = 1). The size of the encoded model and the length of a round determine the load
on each link, how much the syncer has to merge and write, and what the traffic costs. For example,
12 billion parameters take 12 GB in int8. Sending that in 24 steps of 3 s (72 s) needs 1.3 Gbit/s.

`choose` starts with the settings that train best. If they overload a link or the syncer, or the
traffic costs too much, it tries fewer bits, then smaller fragments, then longer rounds.
"""

from __future__ import annotations

import math
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, Final

from msgspec import Meta

from atoll.core.settings import ProtocolSettings, SettingsError, usual_H
from atoll.syncer.settings import ServiceSettings, from_table
from atoll.tape.record import KEPT_BYTES
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes
from atoll.wire.protocol import KEPT_INCREMENTS

TOKENS_PER_PARAM = 20
"""Sets the run's length if there is no budget. This is roughly the compute-optimal ratio."""
MEGABIT_BYTES = 1e6 / 8
HOUR_S = 3600.0

# ---------------------------------------------------------------- the input

Amount = Annotated[float, Meta(ge=0, le=1e15)]
"""0 means free, unlimited or never."""
Positive = Annotated[float, Meta(gt=0, le=1e15)]
Count = Annotated[int, Meta(ge=1)]


@dataclass(frozen=True, slots=True)
class Site:
    """A site with one learner, and its link."""

    name: str
    step_s: Positive
    """Seconds per optimizer step."""
    step_tokens: Count = 1_000_000
    up_mbit_s: Amount = 1000.0
    down_mbit_s: Amount = 1000.0
    latency_ms: Amount = 40.0
    """One way."""
    interruptions_per_hour: Amount = 0.0
    """How often the whole site is interrupted, for example because it uses spot instances."""
    return_s: Amount = 600.0
    """How long an interruption lasts."""
    price_per_hour: Amount = 0.0
    egress_per_gb: Amount = 0.0

    @property
    def tokens_s(self) -> float:
        """Tokens per second while it trains."""
        return self.step_tokens / self.step_s


@dataclass(frozen=True, slots=True)
class SyncerPlace:
    """The syncer's machine. It needs no GPU."""

    up_mbit_s: Amount = 0.0
    down_mbit_s: Amount = 0.0
    cores: Count = 32
    disk_mb_s: Positive = 2000.0
    price_per_hour: Amount = 0.0
    egress_per_gb: Amount = 0.0


@dataclass(frozen=True, slots=True)
class Bucket:
    """A bucket, for a run without a server. The default request prices are Amazon's; other
    providers charge the same or less.
    """

    egress_per_gb: Amount = 0.0
    """The price per GB downloaded from the bucket, by the learners or by the syncer."""
    per_million_writes: Amount = 5.0
    per_million_reads: Amount = 0.4
    latency_ms: Amount = 700.0
    """How long a message takes to reach the other side. Measured with 40 ms per request."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The run to plan. Set `tokens` or `budget_money`, or neither for 20 tokens per parameter."""

    params: Count
    sites: tuple[Site, ...]
    syncer: SyncerPlace = field(default_factory=SyncerPlace)
    bucket: Bucket | None = None
    tokens: Annotated[int, Meta(ge=0)] = 0
    budget_money: Amount = 0.0

    def __post_init__(self) -> None:
        if not self.sites:
            raise SettingsError("there are no sites: add a [[site]] table for each")
        names = [each.name for each in self.sites]
        if len({*names}) < len(names):
            raise SettingsError(f"two sites have the same name ({', '.join(names)}): rename one")
        if self.tokens and self.budget_money:
            raise SettingsError("tokens and budget_money are both set: use only one of them")
        if self.budget_money and not any(each.price_per_hour for each in self.sites):
            raise SettingsError("budget_money needs prices: set price_per_hour for each site")


def read_setup(path: Path) -> Setup:
    """Read a TOML file with `params`, a [[site]] table for each site, [syncer], and a budget."""
    try:
        return setup_from(tomllib.loads(path.read_text(encoding="utf-8")))
    except SettingsError as error:
        raise SettingsError(f"{path}: {error}") from error
    except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise SettingsError(
            f"can't read the sites in {path} ({error}): see examples/plan for an example"
        ) from error


def setup_from(plain: Mapping[str, Any]) -> Setup:
    """Build a `Setup` from the parsed TOML tables. Raises SettingsError for unknown keys."""
    tables = {"sites" if key == "site" else key: value for key, value in plain.items()}
    return from_table(Setup, tables, strict=False)


# ---------------------------------------------------------------- the estimates

MERGE_PARAMS_S = 60e6
"""How many parameters a core merges per second with `rule = "mean"`, including the outer step,
publishing and the digest. 10^9 of them took 16 s on an AVX2 processor, and 24 to 30 s on a busy one
with AVX-512. This and the next figure come from `benchmarks/merge_speed.py`."""
ISOTROPIC_S = 1.8e-11
"""Extra CPU seconds per matrix with `rule = "isotropic"` = this constant * number of values *
length of the shorter side. Measured for 10^9 values: 18 s with 768 x 3072 matrices, 64 s with
4096 x 11008, and 90 s with 4096 x 4096.
"""
BUSY: Final = 0.7
"""The maximum utilization of links, cores and disks. The rest is headroom for catching up, new
learners and other traffic."""
STATE_BYTES = 12
"""Bytes per parameter in the syncer's memory: value, momentum and published version."""
SNAPSHOT_BYTES = 4
"""Bytes per parameter in a snapshot, which contains only the published version."""
SNAPSHOT_EVERY_S, SNAPSHOT_EVERY_MERGES = 600.0, 200
"""The syncer writes a snapshot after this time or this many merges, whichever comes first."""
SNAPSHOTS = 3
"""Snapshots on disk at once, each with the log after it: two are kept, one is being written."""
EGRESS_SHARE: Final = 0.2
"""The most that traffic may cost, as a share of what the machines cost."""
LETTER_S, BUCKET_LOOK_S = 1.0, 0.5
"""In a bucket: the minimum time between a learner's messages, and between polls for new ones."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Settings for a run, and everything that follows from them."""

    setup: Setup
    P: int
    H: int
    uplink: Codec
    downlink: Codec
    instead_of: str = ""
    """The settings one step up from these, and why they were rejected."""
    left_out: tuple[str, ...] = ()
    """Sites whose link is too slow for any settings."""

    # ------------------------------------------------------------ rounds and links

    @property
    def step_s(self) -> float:
        """The step time of the fastest site, which sets the pace of the rounds."""
        return min(each.step_s for each in self.setup.sites)

    @property
    def round_s(self) -> float:
        """How long it takes to merge every fragment once."""
        return self.H * self.step_s

    @property
    def fragment_params(self) -> int:
        """The number of parameters in a fragment."""
        return math.ceil(self.setup.params / self.P)

    @property
    def up_bytes_s(self) -> float:
        """Bytes that a learner sends per second."""
        return encoded_bytes(self.uplink, self.setup.params) / self.round_s

    @property
    def down_bytes_s(self) -> float:
        """Bytes that a learner receives per second."""
        return encoded_bytes(self.downlink, self.setup.params) / self.round_s

    def fullness(self, site: Site) -> float:
        """A site's link utilization in the busier direction. Above 1, the link can't keep up."""
        return max(
            _share(self.up_bytes_s, site.up_mbit_s), _share(self.down_bytes_s, site.down_mbit_s)
        )

    def round_trip_s(self, site: Site) -> float:
        """A message's round-trip time to the syncer."""
        bucket_ms = 0.0 if self.setup.bucket is None else self.setup.bucket.latency_ms
        return 2 * (site.latency_ms + bucket_ms) / 1000

    def turnaround_s(self, site: Site) -> float:
        """The time from a fragment's call to the arrival of its new version."""
        busy_s = self.round_s / self.P * _share(self.up_bytes_s, site.up_mbit_s)
        busy_s += self.round_s / self.P * _share(self.down_bytes_s, site.down_mbit_s)
        return busy_s + self.merge_s + self.round_trip_s(site)

    def join_s(self, site: Site) -> float:
        """How long a new learner needs to download all parameters, which are sent in fp32."""
        return _share(4 * self.setup.params, site.down_mbit_s) + self.round_trip_s(site)

    @property
    def tau(self) -> int:
        """The value that `tau = "auto"` will pick: the longest turnaround in steps, plus one."""
        slowest_s = max(map(self.turnaround_s, self.setup.sites))
        return max(1, math.ceil(slowest_s / self.step_s)) + 1

    # ------------------------------------------------------------ the syncer

    def _core_s(self, numel: float) -> tuple[float, float]:
        """The CPU time to merge `numel` values, in two parts: one that runs on a single core, and
        one that is spread over all cores. Assumes the usual matrix width for a model of this size.
        """
        width = (self.setup.params * 128 / 12) ** (1 / 3)
        return numel / MERGE_PARAMS_S, ISOTROPIC_S * width * numel

    @property
    def merge_s(self) -> float:
        """How long it takes to merge a fragment."""
        alone_s, shared_s = self._core_s(self.setup.params / self.P)
        return alone_s + shared_s / max(1.0, BUSY * self.setup.syncer.cores)

    @property
    def merge_threads(self) -> int:
        """How many fragments have to be merged at the same time."""
        return max(1, math.ceil(self.merge_s * self.P / (BUSY * self.round_s)))

    @property
    def cores(self) -> int:
        """How many cores the syncer needs for merging."""
        return max(1, math.ceil(sum(self._core_s(self.setup.params)) / (BUSY * self.round_s)))

    @property
    def waiting_bytes(self) -> int:
        """The syncer's memory for contributions, if all learners send at once."""
        at_once = 1 + math.ceil(self.tau * self.P / self.H)
        return len(self.setup.sites) * at_once * encoded_bytes(self.uplink, self.fragment_params)

    @property
    def memory_bytes(self) -> int:
        """The syncer's memory: its state, the last increments, merges, and contributions."""
        params = self.setup.params
        merging = self.merge_threads * (STATE_BYTES + 8) * self.fragment_params
        increments = KEPT_INCREMENTS * encoded_bytes(self.downlink, params)
        return STATE_BYTES * params + increments + merging + self.waiting_bytes

    @property
    def snapshot_s(self) -> float:
        """The time between two snapshots."""
        return min(SNAPSHOT_EVERY_S, SNAPSHOT_EVERY_MERGES * self.round_s / self.P)

    @property
    def disk_bytes_s(self) -> float:
        """Bytes that the syncer writes per second: snapshots, and each version's change."""
        params = self.setup.params
        changes = encoded_bytes(self.downlink, params) / self.round_s
        return changes + SNAPSHOT_BYTES * params / self.snapshot_s

    @property
    def disk_bytes(self) -> float:
        """The disk space that the run needs, including the tapes and the snapshots for rollback."""
        for_rollback = ServiceSettings().keep_snapshots * SNAPSHOT_BYTES * self.setup.params
        return SNAPSHOTS * self.snapshot_s * self.disk_bytes_s + for_rollback + KEPT_BYTES

    @property
    def learner_bytes(self) -> int:
        """A learner's host memory: a copy of the model in fp32, and two fragments in transit."""
        fragment = self.fragment_params
        return 4 * self.setup.params + 2 * (8 * fragment + encoded_bytes(self.uplink, fragment))

    # ------------------------------------------------------------ the whole run

    def goodput_of(self, site: Site) -> float:
        """The share of a site's time spent making progress. An interruption costs the downtime,
        the time to download the model, and half a round of lost work.
        """
        gone_s = site.return_s + self.join_s(site) + self.H * site.step_s / 2
        return 1 / (1 + site.interruptions_per_hour / HOUR_S * gone_s)

    @property
    def tokens_s(self) -> float:
        """Total tokens per second across all sites, allowing for interruptions."""
        return sum(each.tokens_s * self.goodput_of(each) for each in self.setup.sites)

    @property
    def goodput(self) -> float:
        """Throughput, relative to the same sites without interruptions."""
        return self.tokens_s / sum(each.tokens_s for each in self.setup.sites)

    @property
    def hours(self) -> float:
        """How long the run takes."""
        if self.setup.budget_money:
            return self.setup.budget_money / sum(self.hourly().values())
        tokens = self.setup.tokens or TOKENS_PER_PARAM * self.setup.params
        return tokens / self.tokens_s / HOUR_S

    def hourly(self) -> dict[str, float]:
        """The hourly cost, by category."""
        setup, sites = self.setup, self.setup.sites
        up_gb, down_gb = (HOUR_S * rate / 1e9 for rate in (self.up_bytes_s, self.down_bytes_s))
        egress = sum(up_gb * each.egress_per_gb for each in sites)
        requests = 0.0
        if setup.bucket is None:
            egress += len(sites) * down_gb * setup.syncer.egress_per_gb
        else:  # the syncer writes each version to the bucket once
            egress += down_gb * setup.syncer.egress_per_gb
            egress += len(sites) * (up_gb + down_gb) * setup.bucket.egress_per_gb
            requests = self._requests(setup.bucket)
        return {
            "computing": sum(each.price_per_hour for each in sites),
            "syncer": setup.syncer.price_per_hour,
            "egress": egress,
            "requests": requests,
        }

    @property
    def cost(self) -> dict[str, float]:
        """The cost of the whole run, by category."""
        return {name: self.hours * price for name, price in self.hourly().items()}

    def _requests(self, bucket: Bucket) -> float:
        """The hourly cost of requests. List requests cost as much as writes."""
        num, merges = len(self.setup.sites), HOUR_S * self.P / self.round_s
        letters = sum(HOUR_S / max(LETTER_S, each.step_s) for each in self.setup.sites)
        looks = HOUR_S / BUCKET_LOOK_S
        # For each merge, a learner gets a call and a version, and sends a cut in two parts.
        writes = letters + 4 * merges * num + max(HOUR_S, merges) + merges + looks
        reads = (looks + 2 * merges) * num + letters
        return (writes * bucket.per_million_writes + reads * bucket.per_million_reads) / 1e6

    @property
    def data_parallel_step_s(self) -> float:
        """The step time of the same sites with data-parallel training: they would average bf16
        gradients in a ring after every step. That communication overlaps with the backward pass,
        which takes two thirds of a step.
        """
        sites, num = self.setup.sites, len(self.setup.sites)
        step_s = max(each.step_s for each in sites)
        ring_bytes = 2 * (num - 1) / num * 2 * self.setup.params
        slowest_s = max(
            _share(ring_bytes, rate) for s in sites for rate in (s.up_mbit_s, s.down_mbit_s)
        )
        slowest_s += 2 * (num - 1) * max(each.latency_ms for each in sites) / 1000
        return step_s + max(0.0, slowest_s - 2 / 3 * step_s)

    @property
    def times_data_parallel(self) -> float:
        """How many times faster this run is than data-parallel training."""
        tokens = sum(each.step_tokens for each in self.setup.sites)
        return self.tokens_s * self.data_parallel_step_s / tokens

    # ------------------------------------------------------------ feasibility

    @property
    def trouble(self) -> str:
        """The reason these settings won't work, or empty if they will."""
        syncer, num = self.setup.syncer, len(self.setup.sites)
        for site in self.setup.sites:
            if (share := self.fullness(site)) > BUSY:
                return f"{site.name}'s link would be at {share:.0%} of capacity"
        first_H = ProtocolSettings(P=self.P, H=self.H).shortest_H
        if self.tau > (limit := max(2, min(self.H // 4, first_H // 2))):
            return f"a merge would take {self.tau} steps (the limit is {limit})"
        for bytes_s, mbit_s in (
            (self.up_bytes_s, syncer.down_mbit_s),
            (self.down_bytes_s, syncer.up_mbit_s),
        ):
            if (share := _share(num * bytes_s, mbit_s)) > BUSY:
                return f"the syncer's link would be at {share:.0%} of capacity"
        if self.cores > syncer.cores:
            return f"merging would need {self.cores} cores, but the syncer has {syncer.cores}"
        if (share := self.disk_bytes_s / 1e6 / syncer.disk_mb_s) > BUSY:
            return f"the syncer's disk would be {share:.0%} busy"
        hour = self.hourly()
        if hour["computing"] and hour["egress"] > EGRESS_SHARE * hour["computing"]:
            share = hour["egress"] / hour["computing"]
            return f"traffic would cost {share:.0%} of what the machines cost"
        return ""


def _share(num_bytes: float, mbit_s: float) -> float:
    """How many seconds a link needs for these bytes. Given bytes per second, the result is the
    share of the link they use. 0 if the link has no limit.
    """
    return num_bytes / (mbit_s * MEGABIT_BYTES) if mbit_s else 0.0


PRECISIONS: Final[tuple[tuple[Codec, Codec], ...]] = (
    ("bf16", "bf16"),
    ("int8", "int8"),
    ("int4", "int8"),
    ("int4", "int4"),
)
ROUNDS: Final = (12, 24, 48, 96, 192)
USUAL_P: Final = ProtocolSettings().P
"""The default number of fragments. If merging one takes too long, `choose` tries P = H."""
MAX_FRAGMENTS: Final = 96
SMALLEST_FRAGMENT: Final = 5_000
"""In parameters. Below this, control messages would make up most of the traffic."""


def choose(setup: Setup) -> Plan:
    """Find the best settings that work. A site whose link is too slow for all of them is left out.
    If nothing works even then, the plan's `trouble` says why.
    """
    most = max(1, min(MAX_FRAGMENTS, setup.params // SMALLEST_FRAGMENT))
    rounds = [H for H in ROUNDS if usual_H(len(setup.sites)) <= H]
    instead_of = ""
    for H in rounds:
        for P in (USUAL_P, H):
            for up, down in PRECISIONS:
                plan = Plan(setup, min(P, most), H, up, down, instead_of)
                if not (trouble := plan.trouble):
                    return plan
                instead_of = f"{up} up, {down} down, P = {plan.P} and H = {H}, but {trouble}"
    too_slow = tuple(each.name for each in setup.sites if plan.fullness(each) > BUSY)
    if not 0 < len(too_slow) < len(setup.sites):
        return plan
    rest = choose(replace(setup, sites=tuple(s for s in setup.sites if s.name not in too_slow)))
    return replace(rest, left_out=(*too_slow, *rest.left_out))
