"""The result of `atoll plan`: a run's duration, its cost, and what it needs at each site.

`predict.py` simulates the run, to find its duration and the length of its *rounds*. A round is one
merge of every fragment of the model, so each site sends and receives all parameters once per round.

`Prediction` derives everything else from these results by formulas. Its base classes estimate the
traffic (`round_traffic.py`) and the syncer's needs (`syncer_load.py`). This file adds the sites'
needs and the totals. Interruptions aren't simulated: their expected cost is added here.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import fmean

from atoll.core.quality import LAST_ROUND, Extent
from atoll.core.settings import ProtocolSettings
from atoll.simulator import costs
from atoll.simulator.bucket_requests import hourly_request_cost
from atoll.simulator.prediction_input import PredictedSite
from atoll.simulator.round_traffic import HOUR_S, link_s
from atoll.simulator.syncer_load import FP32_BYTES, SyncerLoad


@dataclass(frozen=True, slots=True)
class Prediction(SyncerLoad):
    """The result of `predict`.

    Its formulas use these inherited values:

        setup      the model, the sites and the syncer
        P          the number of fragments
        H          the steps per round. The first rounds are shorter, and begin with `first_H`
        at_first   the same prediction, with `first_H` as its `H`
        step_s     the step time of the fastest site, which sets the pace of the rounds
        round_s    the duration of a round, `H * step_s`
        uplink     the codec of the uploads
    """

    uninterrupted_s: float = 0.0
    """How long the run takes according to the simulation."""
    start_s: float = 0.0
    """How long it takes until the initial weights are saved, and all sites train."""
    division: int = 1
    """The factor by which each site's batch is divided. `setup` describes the divided steps."""
    undivided: Prediction | None = None
    """The prediction for the same run with `divide_batch = false`; None if `division` is 1."""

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
        num_gpus = self.smallest_site.num_processes
        needs = costs.needs_per_gpu(
            self.setup.params, self.P, num_gpus, value_bytes=FP32_BYTES, codec=self.uplink
        )
        site_totals = {kind: num_gpus * size for kind, size in needs._asdict().items()}
        return site_totals | {"device": needs.device}

    def coding_s(self, site: PredictedSite) -> float:
        """How long each process of a site needs to encode and decode its share in a round."""
        # `LEARNER_S` is a site's CPU time per parameter. Its first process spends `FIRST_PROCESS_S`
        # of that alone, and all processes share the rest.
        shared_s_per_param = costs.LEARNER_S - costs.FIRST_PROCESS_S
        return shared_s_per_param * self.setup.params / site.num_processes

    @property
    def learner_s(self) -> float:
        """How long each process of the smallest site spends encoding and decoding in a round."""
        return self.coding_s(self.smallest_site)

    @property
    def learner_cores(self) -> float:
        """How many of a learner's cores Atoll keeps busy in the first rounds."""
        cpu_s_per_round = costs.LEARNER_S * self.setup.params
        return cpu_s_per_round / self.at_first.round_s

    # ------------------------------------------------------------ the whole run

    def goodput_of(self, site: PredictedSite) -> float:
        """The fraction of a site's time that goes into steps that are merged.

        An interruption costs the downtime, the time to download the model, and half a round of lost
        work. If that is 900 s, and happens once in two hours, the result is 1 / 1.125 = 0.89.
        """
        downtime_s, download_s = site.return_s, self.join_s(site)
        lost_s = downtime_s + download_s + self.H * site.step_s / 2
        return 1 / (1 + site.interruptions_per_hour / HOUR_S * lost_s)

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
        return self.uninterrupted_s / self.goodput / HOUR_S

    def _rounds_within(self, num_steps: int) -> int:
        """How many rounds fit into these steps, as rounds grow from `first_H` to `H` steps."""
        return ProtocolSettings(P=self.P, H=self.H, first_H=self.first_H).rounds_within(num_steps)

    @property
    def _traffic_factor(self) -> float:
        """The factor by which the short first rounds increase the run's number of rounds."""
        num_steps = math.ceil(self.hours * HOUR_S / self.step_s)
        return self._rounds_within(num_steps) / math.ceil(num_steps / self.H)

    @property
    def extent(self) -> Extent:
        """The run's size: an average site's steps, and the rounds, which the fastest site paces."""
        setup = self.setup
        sites = setup.sites
        # The run's length is given either in tokens, or in steps of the largest batch.
        largest_batch = max(site.step_tokens for site in sites)
        tokens = setup.steps * largest_batch if setup.steps else setup.all_tokens
        training_s = tokens / sum(site.tokens_s for site in sites)
        steps = round(fmean(training_s / site.step_s for site in sites))
        fastest_steps = round(training_s / self.step_s)
        rounds = self._rounds_within(fastest_steps) + LAST_ROUND  # one more ends the run
        return Extent(not setup.pretrained, len(sites), steps, rounds, bool(setup.lora_rank))

    def hourly(self) -> dict[str, float]:
        """The hourly cost once the rounds have their full length, by category."""
        setup = self.setup
        sites = setup.sites
        site_up_gb, site_down_gb = _gb_per_hour(self.up_bytes_s), _gb_per_hour(self.down_bytes_s)
        syncer_sent_gb, syncer_received_gb = map(_gb_per_hour, self.syncer_bytes_s)
        egress = sum(site_up_gb * site.egress_per_gb for site in sites)
        egress += syncer_sent_gb * setup.syncer.egress_per_gb
        requests = 0.0
        if setup.bucket is not None:  # all downloads then come from the bucket
            egress += (len(sites) * site_down_gb + syncer_received_gb) * setup.bucket.egress_per_gb
            requests = hourly_request_cost(self, setup.bucket)
        return {
            "computing": sum(site.price_per_hour for site in sites),
            "syncer": setup.syncer.price_per_hour,
            "egress": egress,
            "requests": requests,
        }

    @property
    def cost(self) -> dict[str, float]:
        """The cost of the whole run, by category."""
        totals = {name: self.hours * price for name, price in self.hourly().items()}
        # Shorter rounds at the start mean more traffic per hour than `hourly` assumes.
        return totals | {"egress": self._traffic_factor * totals["egress"]}

    # ------------------------------------------------------------ data-parallel, for comparison

    @property
    def data_parallel_step_s(self) -> float:
        """The step time of the same sites with data-parallel training: they would average bf16
        gradients in a ring after every step. That communication overlaps with the backward pass,
        which takes two thirds of a step.
        """
        sites = self.setup.sites
        num_hops = 2 * (len(sites) - 1)  # of a ring all-reduce
        gradient_bytes = 2  # bf16
        step_s = max(site.step_s for site in sites)
        ring_bytes = num_hops / len(sites) * gradient_bytes * self.setup.params
        all_reduce_s = max(
            link_s(ring_bytes, rate)
            for site in sites
            for rate in (site.up_mbit_s, site.down_mbit_s)
        )
        all_reduce_s += num_hops * max(site.latency_ms for site in sites) / 1000
        return step_s + max(0.0, all_reduce_s - 2 / 3 * step_s)

    @property
    def times_data_parallel(self) -> float:
        """How many times faster this run is than data-parallel training."""
        tokens = sum(site.step_tokens for site in self.setup.sites)
        return self.tokens_s * self.data_parallel_step_s / tokens


def _gb_per_hour(bytes_s: float) -> float:
    return HOUR_S * bytes_s / 1e9
