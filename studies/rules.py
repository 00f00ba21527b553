"""What does a rule gain? For the table in docs/decisions/README.md.

    python studies/rules.py [--only PATTERN] [--write]

A model is trained with each rule that no other study covers, and without it. No setting turns
most of them off, so they are patched out of the cores. All take about an hour on one core.
They need the extra `hf`, and Debian's `wordnet-base`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

import torch

import atoll
from atoll.core.method import intervals, weights
from atoll.core.method.links import Timing
from atoll.core.scaling import Scaling
from atoll.core.workload import learning_rate as scaling
from harness import SEEDS, parser_of, thin_link, write_results
from recipe.tasks import Decoder
from same_config.tasks import Encoder

SITE = atoll.SimulatedSite()
Result = tuple[float, float]
"""The held-out loss, and the run's time as a multiple of that without any trouble."""


def result_of(task: atoll.Task, sites: list[atoll.SimulatedSite], **options: Any) -> Result:
    curve = atoll.simulate(task, sites, num_scores=1, **options).curve
    planned_s = task.steps * SITE.step_s / len(sites)
    return round(curve.score, 3), round(curve.seconds[-1] / planned_s, 2)


def with_syncer_away(seed: int, has_rule: bool, **settings: Any) -> Result:
    """Eight sites, whose syncer is down for 300 of their 400 steps."""
    task = Decoder(budget_steps=400, peak_rate=3e-3).task()
    failures = [atoll.Failure("killed", 100, 300)]
    with patch.object(weights, "MIN_SHARE", weights.MIN_SHARE if has_rule else 1.0):
        return result_of(task, [SITE] * 8, seed=seed, settings=settings, syncer_failures=failures)


def with_site_cut_off(seed: int, has_rule: bool) -> Result:
    """Four sites, one of which loses its link three times for 50 of its 600 steps."""
    task = Decoder(budget_steps=600, peak_rate=4e-3).task()
    site = replace(SITE, failures=[atoll.Failure("cut off", at_s, 100) for at_s in (20, 180, 340)])
    settings = {"protocol": {"max_age_steps": "auto" if has_rule else 10**9}}
    return result_of(task, [SITE, SITE, SITE, site], seed=seed, settings=settings)


def with_thin_link(seed: int, has_rule: bool) -> Result:
    """Four sites, one of which needs 300 of their 600 steps to send a round in int4."""
    task = Decoder(budget_steps=600, peak_rate=4e-3).task()
    fast = replace(SITE, up_mbit_s=80, down_mbit_s=80, overhead_s=0)
    thin = replace(thin_link(fast, task, 600), down_mbit_s=80)

    def timing(**measured: Any) -> Timing:
        return Timing(**measured) if has_rule else replace(Timing(**measured), num_needed=4)

    with patch.object(intervals, "Timing", timing):
        return result_of(task, [fast, fast, fast, thin], seed=seed)


def with_whole_batches(seed: int, has_rule: bool) -> Result:
    """A new model at four sites, each of which takes a quarter of the config's 1,200 steps. By
    itself, a trainer would only get through a quarter of its schedule.
    """
    model, share = Decoder(budget_steps=1200, peak_rate=4e-3), 1.0 if has_rule else 0.25
    task = model.task(accumulation=1, schedule=lambda progress: model.rate(share * progress))
    return result_of(task, [SITE] * 4, seed=seed)


def without(power: str, has_rule: bool) -> AbstractContextManager[object]:
    """Unless the run has the rule, sites are told a power of 1."""
    usual = scaling.of_member

    def of_member(*arguments: Any) -> Scaling:
        changes: dict[str, Any] = {} if has_rule else {power: 1.0}
        return usual(*arguments)._replace(**changes)

    return patch.object(scaling, "of_member", of_member)


def fine_tuned(seed: int, has_rule: bool) -> Result:
    """MiniLM at four sites with whole batches, at one machine's best learning rate."""
    with without("momentum_power", has_rule):
        return result_of(Encoder().at(4e-4, 96, accumulation=1), [SITE] * 4, seed=seed)


def pre_trained(seed: int, has_rule: bool) -> Result:
    """The first typical case of `recipe/study.py`."""
    with without("beta2_power", has_rule):
        return result_of(Decoder(peak_rate=2.8e-3).task(), [SITE] * 8, seed=seed)


def at_two_sites(rate: float, seed: int, has_rule: bool) -> Result:
    """MiniLM with a divided batch. Without the rule, the run has the momentum of more sites."""
    with patch("atoll.core.scaling.MOST_SITES_WITHOUT_MOMENTUM", 2 if has_rule else 0):
        return result_of(Encoder().at(rate, 96), [SITE] * 2, seed=seed)


def new_at_two_sites(rate: float, momentum: float, seed: int, has_rule: bool) -> Result:
    """The typical case of `recipe/study.py`. Without the rule, its outer learning rate is 1."""
    settings = {} if has_rule else {"outer": {"lr": 1.0, "momentum": momentum}}
    return result_of(Decoder(peak_rate=rate).task(), [SITE] * 2, seed=seed, settings=settings)


RULES: dict[str, Callable[[int, bool], Result]] = {
    "long work is scaled down": with_syncer_away,
    "long work is scaled down, with a momentum of 0.9": partial(
        with_syncer_away, merge={"rule": "mean"}, outer={"lr": 0.7, "momentum": 0.9}
    ),
    "old work is dropped": with_site_cut_off,
    "a site is left behind": with_thin_link,
    "the schedule follows the run": with_whole_batches,
    "beta1 is lowered": fine_tuned,
    "beta2 is raised": pre_trained,
    "two sites have no momentum, at the best rate": partial(at_two_sites, 4e-4),
    "two sites have no momentum, at a quarter of that rate": partial(at_two_sites, 1e-4),
    "a new model at two sites takes smaller outer steps": partial(new_at_two_sites, 2.8e-3, 0.5),
    "a new model at two sites has momentum, at a low rate": partial(new_at_two_sites, 7e-4, 0.0),
}


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--only", default="", help="only the rules that match this pattern")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    for name, run in RULES.items():
        if re.search(arguments.only, name):
            usual, other = ([run(seed, has_rule) for seed in SEEDS] for has_rule in (True, False))
            print(f"{name}: with {usual}, without {other}", flush=True)
            if arguments.write:
                write_results("rules", {name: {"with": usual, "without": other}})


if __name__ == "__main__":
    main()
