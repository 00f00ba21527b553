"""`atoll plan`: predicts the rounds, the traffic and the cost of a run with default settings.

In this module, a round means one merge of every fragment, so each learner sends and receives all
parameters once per round. The size of the encoded model and the length of a round determine the
load on each link, how much the syncer has to merge and write, and what the traffic costs. For
example, 12 billion parameters take 6.4 GB. In 24 steps of 3 s, that is 710 Mbit/s.

`predict` takes a `Setup` and simulates it with the real cores (`jobs.py`). That gives the run's
duration, its start-up time and the length of its rounds. `Prediction` derives everything else from
these, with the measured costs in `costs.py`. Interruptions aren't simulated: their expected cost is
added afterwards.

The syncer stores each new version as an *increment* (the change from the previous version), and
from time to time as a *full copy*. Both are stored and sent in *tiles*, which are pieces of a
fragment. *Mergers* are the syncer's worker processes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from atoll.common.machine import STATE_SHARE, UPLOAD_SHARE
from atoll.common.observe.tape.record import KEPT_BYTES
from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.common.store.log.retention import FOLD_AT
from atoll.core.method.sync_interval import SyncInterval
from atoll.core.placeholders import division_of
from atoll.core.quality import LAST_ROUND, Extent
from atoll.core.settings import LARGEST_BUDGET, ProtocolSettings, SettingsError
from atoll.simulator import costs
from atoll.simulator.jobs import PlayedJob, TrainingJob
from atoll.simulator.network import Link, SiteSpec
from atoll.syncer.merger.pool import num_processes
from atoll.syncer.settings import ServiceSettings, from_table, settings_from
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.settings import BITS, Codec, Rule, codec_of
from atoll.tensors.sizes import encoded_bytes
from atoll.tensors.tiles import TILE_NUMEL

TOKENS_PER_PARAM = 20
"""Sets the run's length if there is no budget. This is roughly the compute-optimal ratio."""
MEGABIT_BYTES = 1e6 / 8
HOUR_S = 3600.0

# ---------------------------------------------------------------- the input

Amount = Annotated[float, Meta(ge=0, le=1e15)]
"""A price, a bandwidth, a time or a frequency. 0 means free, unlimited or never."""
Positive = Annotated[float, Meta(gt=0, le=1e15)]
Count = Annotated[int, Meta(ge=1)]


@dataclass(frozen=True, slots=True)
class PredictedSite:
    """A [[site]] table of the input file: a site's speed, its link and its prices."""

    name: str
    step_s: Positive
    """Seconds per optimizer step, with the config's whole batch."""
    step_tokens: Count = 1_000_000
    up_mbit_s: Amount = 1000.0
    down_mbit_s: Amount = 1000.0
    latency_ms: Amount = 40.0
    """The one-way latency to the syncer."""
    interruptions_per_hour: Amount = 0.0
    """How often the whole site is interrupted, for example because it uses spot instances."""
    return_s: Amount = 600.0
    """How long an interruption lasts."""
    price_per_hour: Amount = 0.0
    egress_per_gb: Amount = 0.0
    gpus: Annotated[int, Meta(ge=0)] | Annotated[str, Meta(pattern=r"^(.*:)?\d+$")] = 8
    """GPUs per node: a number, or a string such as "A100:8". The model is sharded over them."""
    nodes: Count = 1
    load_s: Amount = 0.0
    """How long the site needs to load the model and the data."""
    pauses: tuple[tuple[Count, Amount], ...] = ()
    """For evaluating and saving: [100, 180] is a pause of 180 s after every 100 of its steps."""

    @property
    def num_processes(self) -> int:
        """The site's number of training processes: one per GPU, and at least one per node."""
        return self.nodes * max(1, int(str(self.gpus).rpartition(":")[2]))

    @property
    def tokens_s(self) -> float:
        """The site's throughput while it trains, in tokens per second."""
        return self.step_tokens / self.step_s


@dataclass(frozen=True, slots=True)
class SyncerPlace:
    """The [syncer] table of the input file: the syncer's machine, which needs no GPU."""

    up_mbit_s: Amount = 0.0
    down_mbit_s: Amount = 0.0
    cores: Count = 32
    memory_gb: Positive = 128.0
    disk_mb_s: Positive = 2000.0
    price_per_hour: Amount = 0.0
    egress_per_gb: Amount = 0.0


@dataclass(frozen=True, slots=True)
class Bucket:
    """An object store through which the sites and the syncer communicate, instead of directly.

    The default request prices are Amazon's; other providers charge the same or less.
    """

    egress_per_gb: Amount = 0.0
    """The price per GB downloaded from the bucket, by the learners or by the syncer."""
    per_million_writes: Amount = 5.0
    per_million_reads: Amount = 0.4
    latency_ms: Amount = 700.0
    """How long a message takes to reach the other side. Measured with 40 ms per request."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The run to predict. Without `tokens` or `steps`, it has 20 tokens per parameter."""

    params: Count
    sites: tuple[PredictedSite, ...]
    syncer: SyncerPlace = field(default_factory=SyncerPlace)
    bucket: Bucket | None = None
    tokens: Annotated[int, Meta(ge=0)] = 0
    steps: Annotated[int, Meta(ge=0)] = 0
    """The steps of all sites together, like `budget_steps`, counted at the largest batch size."""
    accumulation: Count = 1
    """The config's gradient accumulation, which the sites divide."""
    pretrained: bool = False
    """Whether all sites load the same pretrained model. Otherwise the model is new."""
    dtype: Literal["bf16", "fp32"] = "bf16"
    """The dtype of the model's weights."""

    def __post_init__(self) -> None:
        if not self.sites:
            raise SettingsError("there are no sites: add a [[site]] table for each")
        names = [site.name for site in self.sites]
        if len({*names}) < len(names):
            raise SettingsError(f"two sites have the same name ({', '.join(names)}): rename one")
        if self.tokens and self.steps:
            raise SettingsError("tokens and steps are both set: use only one of them")

    @property
    def all_tokens(self) -> int:
        """The run's length in tokens. It only applies if `steps` is 0."""
        return self.tokens or TOKENS_PER_PARAM * self.params


def setup_from(plain: Mapping[str, Any]) -> Setup:
    """Build a `Setup` from the parsed TOML tables. Raises SettingsError for unknown keys."""
    tables = {"sites" if key == "site" else key: value for key, value in plain.items()}
    if isinstance(tables.get("sites"), list):
        tables["sites"] = [_with_download_speed(site) for site in tables["sites"]]
    return from_table(Setup, tables, strict=False)


def _with_download_speed(site: Any) -> Any:
    """Let a site's `down_mbit_s` default to its `up_mbit_s`."""
    if isinstance(site, Mapping) and "up_mbit_s" in site:
        return {"down_mbit_s": site["up_mbit_s"], **site}
    return site


# ---------------------------------------------------------------- the estimates

BUSY: Final = 0.7
"""The highest CPU utilization to plan for. The rest is headroom for catching up and new learners.
"""
STATE_BYTES = 2
"""Bytes per parameter of the mergers' state."""
FULL_BYTES = 4
"""Bytes per parameter in a full copy, for a snapshot or a late learner."""
FULL_COPIES = 3
"""How many full copies are on disk at once: two are kept, and one is being written."""
LETTER_S, BUCKET_POLL_S = 1.0, 0.5
"""In a bucket: the minimum time between a learner's messages, and between polls for new ones."""


@dataclass(frozen=True, slots=True)
class Prediction:
    """The result of `predict`: the length of a run's rounds, and the estimates based on it."""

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
    interval: SyncInterval = field(default_factory=SyncInterval)
    """The syncer's decision on the round length. Sites that it finds too slow aren't in `setup`."""
    played_s: float = 0.0
    """How long the run takes without interruptions."""
    start_s: float = 0.0
    """How long it takes until version 0 is saved, and all sites train."""
    tau: int = 2
    """The steps from a fragment's call to the install of its new version."""
    division: int = 1
    """The factor by which each site's batch is divided. `setup` describes the divided steps."""
    undivided: Prediction | None = None
    """The prediction for the same run with `divide_batch = false`; None if `division` is 1."""

    @property
    def rule(self) -> Rule:
        """The merge rule that `rule = "auto"` will choose."""
        return "mean" if self.setup.pretrained else "lifted"

    @property
    def at_first(self) -> Prediction:
        """The prediction for the run's first rounds, which are the shortest and so the busiest."""
        return replace(self, H=self.first_H)

    # ------------------------------------------------------------ rounds and links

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
        """The number of tiles in a fragment."""
        return math.ceil(self.fragment_params / TILE_NUMEL)

    @property
    def up_bytes_s(self) -> float:
        """Bytes that a learner sends per second."""
        return encoded_bytes(self.uplink, self.setup.params) / self.round_s

    @property
    def down_bytes_s(self) -> float:
        """Bytes that a learner receives per second."""
        return encoded_bytes(self.downlink, self.setup.params) / self.round_s

    def fullness(self, site: PredictedSite) -> float:
        """A site's link utilization in the busier direction. Above 1, the link can't keep up."""
        up_bytes_s = encoded_bytes(self.uplink_of(site), self.setup.params) / self.round_s
        return max(
            _link_s(up_bytes_s, site.up_mbit_s), _link_s(self.down_bytes_s, site.down_mbit_s)
        )

    def uplink_of(self, site: PredictedSite) -> Codec:
        """The codec in which this site will upload its pseudo-gradients."""
        return codec_of(self.interval.up_coding(site.name), self.uplink)

    @property
    def is_syncers_link_full(self) -> bool:
        """Whether the syncer's link is the bottleneck: its utilization is above every site's."""
        (sent, received), syncer = self.syncer_bytes_s, self.setup.syncer
        fullness = max(_link_s(sent, syncer.up_mbit_s), _link_s(received, syncer.down_mbit_s))
        return fullness > max(map(self.fullness, self.setup.sites))

    def round_trip_s(self, site: PredictedSite) -> float:
        """A message's round-trip time to the syncer."""
        bucket_ms = 0.0 if self.setup.bucket is None else self.setup.bucket.latency_ms
        return 2 * (site.latency_ms + bucket_ms) / 1000

    def join_s(self, site: PredictedSite) -> float:
        """How long a learner that joins late needs to download the model in fp32.

        The model is the last full copy plus the increments since. Normally a merger adds them up
        and sends the sum. With a bucket, the learner has to download all of them.
        """
        params, num_increments = self.setup.params, self.snapshot_rounds / 2
        num_bytes, serving_s = float(FULL_BYTES * params), 0.0
        if self.setup.bucket is None:
            serving_s = self.join_cpu_s(num_increments) / self._transfer_cores
            serving_s = max(serving_s, _link_s(num_bytes, self.setup.syncer.up_mbit_s))
        else:
            num_bytes += num_increments * encoded_bytes(self.downlink, params)
        return max(serving_s, _link_s(num_bytes, site.down_mbit_s)) + self.round_trip_s(site)

    # ------------------------------------------------------------ the syncer

    @property
    def num_mergers(self) -> int:
        """How many merger processes the syncer will start; 0 if it merges by itself."""
        model = Layout.from_specs([TensorSpec("all", (self.setup.params,), "vector")], 1)
        return num_processes(model, len(self.setup.sites), self.setup.syncer.cores)

    @property
    def syncer_bytes_s(self) -> tuple[float, float]:
        """Bytes that the syncer sends and receives per second.

        With a bucket, the syncer writes each version once for all sites, and later reads it back to
        make the next snapshot.
        """
        num, stored = len(self.setup.sites), self._stored_bytes / self.round_s
        if self.setup.bucket is None:
            return num * self.down_bytes_s, num * self.up_bytes_s
        return stored, num * self.up_bytes_s + stored

    @property
    def _transfer_cores(self) -> float:
        """The cores available for transfers. Each process uses at most one for them."""
        return BUSY * max(1, self.num_mergers)

    @property
    def storing_s(self) -> float:
        """How long the syncer needs to receive and store version 0."""
        num_bytes = encoded_bytes(self.setup.dtype, self.setup.params)
        return costs.START_S * num_bytes / 2 / self._transfer_cores

    @property
    def cpu_s(self) -> dict[str, float]:
        """The CPU time of one round on the syncer's machine, by activity."""
        params, num = self.setup.params, len(self.setup.sites)
        received = num * encoded_bytes(self.uplink, params)
        served = (1 if self.setup.bucket else num) * encoded_bytes(self.downlink, params)
        copy_s = costs.READ_S + costs.WRITE_S
        return {
            "decide": costs.DECIDE_S * (received + served),
            "receive": costs.RECEIVE_S * received,
            "merge": costs.merge_s(params, num, self.rule),
            "serve": costs.SERVE_S * served,
            "snapshots": (costs.REPLAY_S + copy_s / self.snapshot_rounds) * params,
        }

    def join_cpu_s(self, num_increments: float) -> float:
        """The mergers' CPU time for a learner that joins this many rounds after a full copy."""
        each_s = costs.READ_S + num_increments * costs.REPLAY_S + FULL_BYTES * costs.SERVE_S
        return each_s * self.setup.params

    @property
    def _merging_cores(self) -> float:
        return max(1.0, min(BUSY * self.setup.syncer.cores, self.fragment_tiles))

    @property
    def merge_s(self) -> float:
        """How long it takes to merge a fragment."""
        disk_s = self._merge_disk_bytes / (1e6 * self.setup.syncer.disk_mb_s)
        return max(disk_s, self.cpu_s["merge"] / self._merging_cores) / self.P

    @property
    def merging_s(self) -> float:
        """The minimum time that the syncer's machine needs for a round, given its CPUs and disk."""
        cpu_s, cores = self.cpu_s, self.setup.syncer.cores
        transfer_s = (cpu_s["receive"] + cpu_s["serve"]) / max(1, self.num_mergers)
        disk_s = self.disk_bytes_s * self.round_s / (1e6 * self.setup.syncer.disk_mb_s)
        return max(self.P * self.merge_s, sum(cpu_s.values()) / cores, transfer_s, disk_s)

    @property
    def cores(self) -> int:
        """How many cores the syncer uses in the first rounds, when it is busiest."""
        first = self.at_first
        wanted = math.ceil(sum(first.cpu_s.values()) / (BUSY * first.round_s))
        return min(wanted, self.setup.syncer.cores)  # with fewer, the rounds are longer

    @property
    def waiting_bytes(self) -> int:
        """The syncer's memory for pseudo-gradients, if all learners send at once."""
        at_once = 1 + math.ceil(self.tau * self.P / self.first_H)
        return len(self.setup.sites) * at_once * encoded_bytes(self.uplink, self.fragment_params)

    @property
    def state_on_disk_bytes(self) -> float:
        """The part of the mergers' state that doesn't fit its share of the memory."""
        in_memory_bytes = STATE_SHARE * 1e9 * self.setup.syncer.memory_gb
        return max(0.0, STATE_BYTES * self.setup.params - in_memory_bytes)

    @property
    def memory_bytes(self) -> float:
        """The syncer's total memory: processes, merge state, uploads, and one merge's workspace."""
        state = STATE_BYTES * self.setup.params - self.state_on_disk_bytes
        merge = costs.LIFTED_BYTES * self.fragment_params if self.rule == "lifted" else 0
        return (1 + self.num_mergers) * costs.PROCESS_BYTES + state + self.waiting_bytes + merge

    @property
    def _rounds_between_snapshots(self) -> float:
        service = ServiceSettings()
        due = min(
            service.snapshot_every_s / self.round_s,
            service.snapshot_every_merges / ProtocolSettings().P,
        )
        return max(1.0, min(due, KEPT_INCREMENTS) if self.setup.bucket else due)

    @property
    def snapshot_rounds(self) -> float:
        """The rounds between two full copies of the model."""
        params, between = self.setup.params, self._rounds_between_snapshots
        worth_bytes = (1 if self.setup.bucket else FOLD_AT) * FULL_BYTES * params
        return between * math.ceil(worth_bytes / encoded_bytes(self.downlink, params) / between)

    @property
    def _stored_bytes(self) -> float:
        """Bytes that a round adds to the store: its increments, and its share of a full copy."""
        params = self.setup.params
        return encoded_bytes(self.downlink, params) + FULL_BYTES * params / self.snapshot_rounds

    @property
    def _merge_disk_bytes(self) -> float:
        """Bytes that the merges of one round read from the disk and write to it."""
        increments = 0 if self.setup.bucket else encoded_bytes(self.downlink, self.setup.params)
        return increments + 2 * self.state_on_disk_bytes

    @property
    def disk_bytes_s(self) -> float:
        """Bytes per second to and from the syncer's disk. Whatever is stored is read again for the
        next snapshot.
        """
        stored = 0.0 if self.setup.bucket else self._stored_bytes
        return 2 * (stored + self.state_on_disk_bytes) / self.round_s

    @property
    def disk_bytes(self) -> float:
        """The space that the run needs, on the syncer's disk or in the bucket."""
        params = self.setup.params
        # Increments are kept from some rounds before the second newest snapshot's full copy.
        num_rounds = KEPT_INCREMENTS + self.snapshot_rounds + self._rounds_between_snapshots
        increments = num_rounds * encoded_bytes(self.downlink, params)
        copies = FULL_COPIES * FULL_BYTES * params
        return copies + increments + self.state_on_disk_bytes + KEPT_BYTES

    @property
    def rollback_bytes(self) -> int:
        """The extra space for the snapshots that are kept for `atoll rollback`.

        They are only kept if four times as much space is free. Each snapshot has a full copy, and
        on average half of the increments until the next full copy.
        """
        params = self.setup.params
        increments = self.snapshot_rounds / 2 * encoded_bytes(self.downlink, params)
        return ServiceSettings().keep_snapshots * round(FULL_BYTES * params + increments)

    # ------------------------------------------------------------ a learner

    @property
    def smallest_site(self) -> PredictedSite:
        """The site with the fewest GPUs, where each has the most to do."""
        return min(self.setup.sites, key=lambda site: site.num_processes)

    @property
    def learner_bytes(self) -> dict[str, int]:
        """The memory and disk space that Atoll needs at the smallest site, by kind.

        `device` is per GPU, and the other entries are totals for the site. This assumes fp32,
        because sharded weights are mostly trained in fp32 even if the model is stored in bf16.
        """
        num = self.smallest_site.num_processes
        needs = costs.needs_per_gpu(self.setup.params, self.P, num, FULL_BYTES, self.uplink)
        of_site = {what: num * size for what, size in needs._asdict().items()}
        return of_site | {"device": needs.device}

    def coding_s(self, site: PredictedSite) -> float:
        """How long each process of a site needs to encode and decode its share in a round."""
        return (costs.LEARNER_S - costs.FIRST_PROCESS_S) * self.setup.params / site.num_processes

    @property
    def learner_s(self) -> float:
        """How long each process of the smallest site spends encoding and decoding in a round."""
        return self.coding_s(self.smallest_site)

    @property
    def learner_cores(self) -> float:
        """How many of a learner's cores Atoll keeps busy in the first rounds."""
        return costs.LEARNER_S * self.setup.params / self.at_first.round_s

    # ------------------------------------------------------------ the whole run

    def goodput_of(self, site: PredictedSite) -> float:
        """The fraction of a site's time that goes into steps that are merged.

        An interruption costs the downtime, the time to download the model, and half a round of lost
        work.
        """
        gone_s = site.return_s + self.join_s(site) + self.H * site.step_s / 2
        return 1 / (1 + site.interruptions_per_hour / HOUR_S * gone_s)

    @property
    def tokens_s(self) -> float:
        """The tokens of all sites that are merged per second."""
        return sum(site.tokens_s * self.goodput_of(site) for site in self.setup.sites)

    @property
    def goodput(self) -> float:
        """The merged tokens, as a share of what the sites could train without interruptions."""
        return self.tokens_s / sum(site.tokens_s for site in self.setup.sites)

    @property
    def hours(self) -> float:
        """How long the run takes, including interruptions."""
        return self.played_s / self.goodput / HOUR_S

    def _rounds_within(self, num_steps: int) -> int:
        return ProtocolSettings(P=self.P, H=self.H, first_H=self.first_H).rounds_within(num_steps)

    @property
    def _traffic_factor(self) -> float:
        """The factor by which the short first rounds increase the run's number of rounds."""
        num_steps = math.ceil(self.hours * HOUR_S / self.step_s)
        return self._rounds_within(num_steps) / math.ceil(num_steps / self.H)

    @property
    def extent(self) -> Extent:
        """The run's size: an average site's steps, and the rounds, which the fastest site paces."""
        setup, sites = self.setup, self.setup.sites
        tokens = setup.steps * max(site.step_tokens for site in sites) or setup.all_tokens
        training_s = tokens / sum(site.tokens_s for site in sites)
        steps = round(fmean(training_s / site.step_s for site in sites))
        rounds = self._rounds_within(round(training_s / self.step_s)) + LAST_ROUND
        return Extent(not setup.pretrained, len(sites), steps, rounds)

    def hourly(self) -> dict[str, float]:
        """The hourly cost once the rounds have their full length, by category."""
        setup, sites = self.setup, self.setup.sites
        up_gb, down_gb = (HOUR_S * rate / 1e9 for rate in (self.up_bytes_s, self.down_bytes_s))
        sent_gb, received_gb = (HOUR_S * rate / 1e9 for rate in self.syncer_bytes_s)
        egress = sum(up_gb * site.egress_per_gb for site in sites)
        egress += sent_gb * setup.syncer.egress_per_gb
        requests = 0.0
        if setup.bucket is not None:
            egress += (len(sites) * down_gb + received_gb) * setup.bucket.egress_per_gb
            requests = self._requests(setup.bucket)
        return {
            "computing": sum(site.price_per_hour for site in sites),
            "syncer": setup.syncer.price_per_hour,
            "egress": egress,
            "requests": requests,
        }

    @property
    def cost(self) -> dict[str, float]:
        """The cost of the whole run, by category."""
        found = {name: self.hours * price for name, price in self.hourly().items()}
        return found | {"egress": self._traffic_factor * found["egress"]}

    def _requests(self, bucket: Bucket) -> float:
        """The hourly cost of requests to the bucket. List requests cost as much as writes."""
        num, merges = len(self.setup.sites), HOUR_S * self.P / self.round_s
        letters = sum(HOUR_S / max(LETTER_S, site.step_s) for site in self.setup.sites)
        polls = HOUR_S / BUCKET_POLL_S
        # Each merge takes three messages per learner: the call, the learner's commit of its
        # pseudo-gradient, and the new version. Every learner and the syncer write a file per tile.
        tiles = merges * self.fragment_tiles
        writes = letters + 3 * merges * num + max(HOUR_S, merges) + polls + (num + 1) * tiles
        reads = (polls + merges) * num + letters + (2 * num + 1) * tiles
        return (writes * bucket.per_million_writes + reads * bucket.per_million_reads) / 1e6

    @property
    def data_parallel_step_s(self) -> float:
        """The step time of the same sites with data-parallel training: they would average bf16
        gradients in a ring after every step. That communication overlaps with the backward pass,
        which takes two thirds of a step.
        """
        sites, num = self.setup.sites, len(self.setup.sites)
        step_s = max(site.step_s for site in sites)
        ring_bytes = 2 * (num - 1) / num * 2 * self.setup.params
        slowest_s = max(
            _link_s(ring_bytes, rate)
            for site in sites
            for rate in (site.up_mbit_s, site.down_mbit_s)
        )
        slowest_s += 2 * (num - 1) * max(site.latency_ms for site in sites) / 1000
        return step_s + max(0.0, slowest_s - 2 / 3 * step_s)

    @property
    def times_data_parallel(self) -> float:
        """How many times faster this run is than data-parallel training."""
        tokens = sum(site.step_tokens for site in self.setup.sites)
        return self.tokens_s * self.data_parallel_step_s / tokens

    # ------------------------------------------------------------ feasibility

    @property
    def trouble(self) -> str:
        """Why the run won't work; empty if it will.

        Only the syncer's memory is checked, because longer rounds relieve every other bottleneck.
        """
        memory_gb = self.setup.syncer.memory_gb
        if self.waiting_bytes / 1e9 <= UPLOAD_SHARE * memory_gb:
            return ""
        needed_gb = math.ceil(self.waiting_bytes / 1e9 / UPLOAD_SHARE)
        return (
            f"the syncer has {memory_gb:g} GB of memory, but needs {needed_gb} GB for the uploads"
        )


def _link_s(num_bytes: float, mbit_s: float) -> float:
    """How many seconds a link needs for these bytes. Given bytes per second, the result is the
    share of the link they use. 0 if the link has no limit.
    """
    return num_bytes / (mbit_s * MEGABIT_BYTES) if mbit_s else 0.0


def _with_shortest_rounds(setup: Setup) -> Prediction:
    """A prediction with the default round length, as if no link or machine were a bottleneck."""
    settings = settings_from({"run": {"run": "plan"}, "protocol": {"M": len(setup.sites)}})
    protocol = settings.protocol.for_model(setup.params)
    codecs = (settings.uplink, settings.merge.downlink_codec)
    return Prediction(setup, protocol.P, protocol.H, protocol.interval_steps(0), *codecs)


def job_of(setup: Setup) -> TrainingJob:
    """Convert a setup to the job that `PlayedJob` simulates."""
    run, syncer = _with_shortest_rounds(setup), setup.syncer
    # The syncer writes to a bucket once, however many sites read from it.
    up_mbit_s = syncer.up_mbit_s * (len(setup.sites) if setup.bucket else 1)
    return TrainingJob(
        setup.params,
        tuple(_spec_of(site, run) for site in setup.sites),
        {site.name: site.step_tokens for site in setup.sites},
        steps=setup.steps,
        tokens=0 if setup.steps else min(setup.all_tokens, LARGEST_BUDGET),
        is_new=not setup.pretrained,
        dtype=setup.dtype,
        merging_s=run.merging_s,
        storing_s=run.storing_s,
        syncer_link=Link(
            up_bytes_s=up_mbit_s * MEGABIT_BYTES, down_bytes_s=syncer.down_mbit_s * MEGABIT_BYTES
        ),
    )


def _spec_of(site: PredictedSite, run: Prediction) -> SiteSpec:
    link = Link(
        delay_s=run.round_trip_s(site) / 2,
        up_bytes_s=site.up_mbit_s * MEGABIT_BYTES,
        down_bytes_s=site.down_mbit_s * MEGABIT_BYTES,
    )
    both_ways_s = run.coding_s(site) + costs.FIRST_PROCESS_S * run.setup.params
    return SiteSpec(
        site.name,
        site.step_s,
        link=link,
        joins_at_s=site.load_s,
        weights="same" if run.setup.pretrained else "",
        num_processes=site.num_processes,
        coding_s=both_ways_s / 2 / run.P,
        pauses=site.pauses,
    )


def predict(setup: Setup) -> Prediction:
    """Predict how a run with default settings will go on these sites and links."""
    whole, b = _simulated(setup), division_of(setup.accumulation, len(setup.sites))
    if b == 1:
        return whole
    sites = tuple(
        replace(site, step_s=site.step_s / b, step_tokens=math.ceil(site.step_tokens / b))
        for site in setup.sites
    )
    divided = _simulated(replace(setup, sites=sites, steps=b * setup.steps))
    return replace(divided, division=b, undivided=whole)


def _simulated(setup: Setup) -> Prediction:
    """Simulate the setup as it is, and return a prediction with the rounds that were observed."""
    shortest = _with_shortest_rounds(setup)
    played = PlayedJob(job_of(setup), beat_s=shortest.step_s).play_enough()
    interval = played.interval
    serving_s = shortest.P * played.world.syncer.core.state.serving_s
    needed_steps = max(interval.steps, round(serving_s / shortest.step_s))
    counted = tuple(site for site in setup.sites if site.name not in interval.too_slow)
    uplinks = [codec_of(interval.up_coding(site.name), shortest.uplink) for site in counted]
    return replace(
        shortest,
        uplink=max(uplinks, key=lambda codec: BITS[codec]),
        downlink=codec_of(interval.down_coding, shortest.downlink),
        setup=replace(setup, sites=counted),
        H=max(shortest.H, needed_steps),
        first_H=max(shortest.first_H, needed_steps),
        interval=interval,
        played_s=played.took_s,
        start_s=played.start_s,
        tau=played.tau,
    )
