"""What does a rule gain? For the table in docs/decisions/README.md.

    python studies/rules.py [--only PATTERN] [--write]

A model is trained with each rule that no other study covers, and without it. All take about
half an hour on one core. Those with MiniLM need the extra `hf`, and Debian's `wordnet-base`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

import torch

from atoll.core.pace import Timing
from atoll.core.scaling import Scaling
from atoll.core.syncer import contributions, pacing, scaling
from atoll.simulator.network import Link
from common import parser_of, write_results
from recipe.tasks import Decoder
from same_config.sites import Trainers
from same_config.tasks import Encoder

SEEDS = (0, 1)
Result = tuple[float, float]
"""The held-out loss, and the run's time as a multiple of that without any trouble."""


def result_of(sites: Trainers) -> Result:
    return round(sites.run(), 3), round(sites.world.clock.now_s / sites.planned_s, 2)


def with_syncer_away(seed: int, has_rule: bool, **tables: Any) -> Result:
    """Eight sites, whose syncer is down for 300 of their 400 steps."""
    sites = Trainers(Decoder(budget_steps=400, peak_rate=3e-3), 8, 8, seed, **tables)
    clock, syncer = sites.world.clock, sites.world.syncer
    clock.at(sites.planned_s / 4, syncer.kill)
    clock.at(sites.planned_s, syncer.start)
    with patch.object(contributions, "MIN_SHARE", contributions.MIN_SHARE if has_rule else 1.0):
        return result_of(sites)


def with_site_cut_off(seed: int, has_rule: bool) -> Result:
    """Four sites, one of which loses its link three times for 50 of its 600 steps."""
    task = Decoder(budget_steps=600, peak_rate=4e-3)
    sites = Trainers(task, 4, 4, seed, protocol={"max_age_steps": "auto" if has_rule else 10**9})
    clock, site = sites.world.clock, sites.world.learners[sites.names[-1]]
    for at_s in (20, 180, 340):  # a step takes two seconds
        clock.at(at_s, site.cut_link)
        clock.at(at_s + 100, site.mend_link)
    return result_of(sites)


def with_thin_link(seed: int, has_rule: bool) -> Result:
    """Four sites, one of which needs 300 of their 600 steps to send a round in int4."""
    task = Decoder(budget_steps=600, peak_rate=4e-3)
    bytes_s = sum(tensor.numel() for tensor in task.model().parameters()) / 2 / 600
    sites = Trainers(task, 4, 4, seed, Link(up_bytes_s=1e7, down_bytes_s=1e7))
    site = sites.world.learners[sites.names[-1]]
    site.island = replace(site.island, link=Link(up_bytes_s=bytes_s, down_bytes_s=1e7))

    def timing(**measured: Any) -> Timing:
        return Timing(**measured) if has_rule else replace(Timing(**measured), num_needed=4)

    with patch.object(pacing, "Timing", timing):
        return result_of(sites)


class OwnSchedules(Trainers):
    """Each site's schedule follows its own steps, as that of a trainer does by itself."""

    def step(self, learner: str) -> int:
        loop, progress = self.sites[learner].loop, self.steps[learner] / self.task.budget_steps
        usual = loop.step
        with patch.object(loop, "step", lambda _: usual(progress)):
            return super().step(learner)


def with_whole_batches(seed: int, has_rule: bool) -> Result:
    """A new model at four sites, each of which takes a quarter of the config's 1,200 steps."""
    task = Decoder(budget_steps=1200, peak_rate=4e-3)
    return result_of((Trainers if has_rule else OwnSchedules)(task, 4, 1, seed))


def fine_tuned(seed: int, has_rule: bool) -> Result:
    """MiniLM at four sites with whole batches, at the rate at which one machine does best."""
    task, usual = Encoder(), scaling.of_member
    task.rate_peak, task.budget_steps = 4e-4, 96

    def of_member(*arguments: Any) -> Scaling:
        return usual(*arguments) if has_rule else usual(*arguments)._replace(momentum_power=1.0)

    with patch.object(scaling, "of_member", of_member):
        return result_of(Trainers(task, 4, 1, seed))


def at_two_sites(rate: float, seed: int, has_rule: bool) -> Result:
    """MiniLM with a divided batch. Without the rule, the run has the momentum of more sites."""
    task = Encoder()
    task.rate_peak, task.budget_steps = rate, 96
    with patch("atoll.core.scaling.MOST_SITES_WITHOUT_MOMENTUM", 2 if has_rule else 0):
        return result_of(Trainers(task, 2, 8, seed))


RULES: dict[str, Callable[[int, bool], Result]] = {
    "long work is scaled down": with_syncer_away,
    "long work is scaled down, with a momentum of 0.9": partial(
        with_syncer_away, merge={"rule": "mean"}, outer={"lr": 0.7, "momentum": 0.9}
    ),
    "old work is dropped": with_site_cut_off,
    "a site is left behind": with_thin_link,
    "the schedule follows the run": with_whole_batches,
    "beta1 is lowered": fine_tuned,
    "two sites have no momentum, at the best rate": partial(at_two_sites, 4e-4),
    "two sites have no momentum, at a quarter of that rate": partial(at_two_sites, 1e-4),
}


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--only", default="", help="only the rules that match this pattern")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for name, run in RULES.items():
        if re.search(arguments.only, name):
            usual, without = ([run(seed, has_rule) for seed in SEEDS] for has_rule in (True, False))
            print(f"{name}: with {usual}, without {without}", flush=True)
            if arguments.write:
                write_results("rules", {name: {"with": usual, "without": without}})


if __name__ == "__main__":
    main()
