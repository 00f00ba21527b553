"""Six real jobs at 2, 4 and 8 sites, with the real cores in simulated time. About a minute.

    python benchmarks/jobs.py

The jobs' numbers are assumed. Sites load for 3 to 10 minutes, and pause to evaluate and save. The
*ideal* time is that of sites which divide the steps, and merge for free. Both times include the
last evaluation and save. The exit code is 1 if a job misses one of the aims.
"""

from __future__ import annotations

import heapq
import json
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from itertools import count, islice

from _common import write_results

from atoll.simulator.jobs import PlayedJob
from atoll.simulator.predict import job_of
from atoll.simulator.prediction_input import PredictedSite, Setup, SyncerPlace

LOADS_S = (180, 600, 300, 480, 240, 540, 360, 420)
ALONE_LOAD_S = 390
LEAST_OF_IDEAL, MOST_ROWS = 0.95, 1.03


def job(params: float, steps: int, site: PredictedSite, pretrained: bool = True) -> Setup:
    return Setup(int(params), (site,), SyncerPlace(cores=8), steps=steps, pretrained=pretrained)


THIN = {"up_mbit_s": 100, "down_mbit_s": 100}
JOBS = {
    "LoRA 8B": job(42e6, 600, PredictedSite("", 15, gpus=1, pauses=((100, 180), (200, 60)))),
    "full 8B": job(8e9, 300, PredictedSite("", 30, pauses=((50, 180), (100, 120)))),
    "QLoRA 70B": job(207e6, 400, PredictedSite("", 90, gpus=2, pauses=((50, 300), (100, 60)))),
    "GRPO 7B": job(7e9, 200, PredictedSite("", 180, pauses=((25, 300), (50, 120)))),
    "diffusion LoRA": job(
        20e6, 2000, PredictedSite("", 1, gpus=1, pauses=((500, 120), (500, 60)), **THIN)
    ),
    "pre-training 1B": job(
        1e9, 20000, PredictedSite("", 3, pauses=((500, 120), (1000, 60))), False
    ),
}


@dataclass(frozen=True)
class Result:
    """Speed-ups are over one machine."""

    minutes: float
    speed_up: float
    ideal: float
    trained: float
    """As a share of the config's samples."""
    in_every_fragment: float
    """As a share of the trained steps."""
    rounds: float
    meets_aims: bool


def step_ends_s(site: PredictedSite) -> Iterator[float]:
    now_s = site.load_s
    for step in count(1):
        now_s += site.step_s
        yield now_s
        now_s += sum(for_s for steps, for_s in site.pauses if step % steps == 0)


def ideal_s(sites: tuple[PredictedSite, ...], num_steps: int) -> float:
    return next(islice(heapq.merge(*map(step_ends_s, sites)), num_steps - 1, None))


def result_of(setup: Setup, num_sites: int) -> Result:
    (site,) = setup.sites
    loads_s = LOADS_S[:num_sites]
    sites = tuple(replace(site, name=f"s{n}", load_s=load_s) for n, load_s in enumerate(loads_s))
    played = PlayedJob(job_of(replace(setup, sites=sites))).play()
    world, merged = played.world, played.trainers.merged_steps
    closing_s = sum(for_s for _, for_s in site.pauses)
    alone_s = ideal_s((replace(site, load_s=ALONE_LOAD_S),), setup.steps) + closing_s
    speed_up = alone_s / (played.took_s + closing_s)
    ideal = alone_s / (ideal_s(sites, setup.steps) + closing_s)
    fragments = range(world.settings.P)
    trained = sum(node.step for node in world.learners.values())
    whole = sum(min(merged[name, fragment] for fragment in fragments) for name in world.learners)
    most_steps = max(MOST_ROWS * setup.steps, setup.steps + num_sites)
    return Result(
        minutes=round((played.took_s + closing_s) / 60, 1),
        speed_up=round(speed_up, 2),
        ideal=round(ideal, 2),
        trained=round(trained / setup.steps, 3),
        in_every_fragment=round(whole / trained, 3),
        rounds=round(world.syncer.core.state.tally.merges / len(fragments), 1),
        meets_aims=speed_up >= LEAST_OF_IDEAL * ideal and whole == trained <= most_steps,
    )


def main() -> int:
    results = {}
    for name, setup in JOBS.items():
        for num_sites in (2, 4, 8):
            label = f"{name}, {num_sites} sites"
            results[label] = asdict(result_of(setup, num_sites))
            print(label, json.dumps(results[label]), flush=True)
    write_results("jobs", "simulated", results)
    return int(not all(result["meets_aims"] for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())
