"""`atoll plan`: predicts the duration and the cost of a run with default settings.

`predict` converts a `Setup` (`prediction_input.py`) to a job, and simulates that job with the real
decision logic (`jobs.py`). That gives the run's duration, its start-up time, its codecs and the
length of its *rounds*. A round is one merge of every fragment of the model. The results go into a
`Prediction` (`prediction.py`), which derives all other estimates from them.

`P` is the number of fragments, and `H` the number of steps per round (`first_H` at the start).
`tau` is the number of steps from the syncer's request for a fragment until its merge is installed.
"""

from __future__ import annotations

import math
from dataclasses import replace

from atoll.core.placeholders import division_of
from atoll.core.settings import LARGEST_BUDGET
from atoll.simulator import costs
from atoll.simulator.jobs import PlayedJob, TrainingJob
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.prediction import Prediction
from atoll.simulator.prediction_input import PredictedSite, Setup
from atoll.simulator.round_traffic import MEGABIT_BYTES
from atoll.syncer.settings import settings_from
from atoll.tensors.settings import BITS, codec_of


def predict(setup: Setup) -> Prediction:
    """Predict how a run with default settings will go on these sites and links.

    By default the sites divide the config's gradient accumulation. With an accumulation of 8, four
    sites take four times as many steps, each a quarter as large. Both variants are then predicted.
    """
    undivided = _simulate(setup)
    division = division_of(setup.accumulation, len(setup.sites))
    if division == 1:
        return undivided
    sites = tuple(
        replace(
            site, step_s=site.step_s / division, step_tokens=math.ceil(site.step_tokens / division)
        )
        for site in setup.sites
    )
    divided = _simulate(replace(setup, sites=sites, steps=division * setup.steps))
    return replace(divided, division=division, undivided=undivided)


def _simulate(setup: Setup) -> Prediction:
    """Simulate the setup as it is, and return a prediction with the rounds that were observed."""
    shortest = _with_shortest_rounds(setup)
    # Heartbeats at most once per step keep the simulation fast. `play_enough` simulates the run's
    # beginning and end, and extrapolates the rest.
    played = PlayedJob(job_of(setup), beat_s=shortest.step_s).play_enough()
    interval = played.interval  # the round length and the codecs that the syncer chose
    # However fast the links are, the syncer spaces its requests so that sites have a free buffer.
    min_fragment_s = played.world.syncer.core.state.buffer_gap_s
    min_steps_for_buffers = round(shortest.P * min_fragment_s / shortest.step_s)
    min_round_steps = max(interval.steps, min_steps_for_buffers)
    # The run doesn't wait for a site whose link is too slow, so the estimates leave it out.
    counted = tuple(site for site in setup.sites if site.name not in interval.too_slow)
    # The syncer may replace the default codec, site by site. The estimates use the largest.
    uplinks = [codec_of(interval.up_coding(site.name), usual=shortest.uplink) for site in counted]
    return replace(
        shortest,
        uplink=max(uplinks, key=lambda codec: BITS[codec]),
        downlink=codec_of(interval.down_coding, usual=shortest.downlink),
        setup=replace(setup, sites=counted),
        H=max(shortest.H, min_round_steps),
        first_H=max(shortest.first_H, min_round_steps),
        interval=interval,
        uninterrupted_s=played.took_s,
        start_s=played.start_s,
        tau=played.tau,
    )


def _with_shortest_rounds(setup: Setup) -> Prediction:
    """A prediction with the default round length, as if no link or machine were a bottleneck."""
    settings = settings_from({"run": {"run": "plan"}, "protocol": {"M": len(setup.sites)}})
    protocol = settings.protocol.for_model(setup.params)
    return Prediction(
        setup,
        P=protocol.P,
        H=protocol.H,
        first_H=protocol.interval_steps(0),
        uplink=settings.uplink,
        downlink=settings.merge.downlink_codec,
    )


def job_of(setup: Setup) -> TrainingJob:
    """Convert a setup to the job that `PlayedJob` simulates."""
    estimates = _with_shortest_rounds(setup)  # for its formulas of CPU, disk and network time
    syncer = setup.syncer
    # The syncer writes to a bucket once, however many sites read from it.
    up_mbit_s = syncer.up_mbit_s * (len(setup.sites) if setup.bucket else 1)
    return TrainingJob(
        setup.params,
        tuple(_spec_of(site, estimates) for site in setup.sites),
        {site.name: site.step_tokens for site in setup.sites},
        steps=setup.steps,
        tokens=0 if setup.steps else min(setup.all_tokens, LARGEST_BUDGET),
        is_new=not setup.pretrained,
        dtype=setup.dtype,
        merging_s=estimates.min_round_s,  # the syncer's CPU and disk time for one round
        storing_s=estimates.storing_s,
        syncer_link=Link(
            up_bytes_s=up_mbit_s * MEGABIT_BYTES, down_bytes_s=syncer.down_mbit_s * MEGABIT_BYTES
        ),
    )


def _spec_of(site: PredictedSite, estimates: Prediction) -> SiteSpec:
    """Describe a site in the simulator's units."""
    link = Link(
        delay_s=estimates.round_trip_s(site) / 2,
        up_bytes_s=site.up_mbit_s * MEGABIT_BYTES,
        down_bytes_s=site.down_mbit_s * MEGABIT_BYTES,
    )
    # A round's encoding and decoding: the work that all of the site's processes share, plus what
    # the first one does alone (TLS and digests).
    first_process_s = costs.FIRST_PROCESS_S * estimates.setup.params
    both_ways_s = estimates.coding_s(site) + first_process_s
    return SiteSpec(
        site.name,
        site.step_s,
        link=link,
        joins_at_s=site.load_s,
        # Sites with equal labels load equal weights. Without a label, a site downloads them.
        weights="same" if estimates.setup.pretrained else "",
        num_processes=site.num_processes,
        coding_s=both_ways_s / 2 / estimates.P,  # one way, for one fragment
        pauses=site.pauses,
    )
