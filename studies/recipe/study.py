"""Which way of merging suits every new model?

    python studies/recipe/study.py                  # the tables, from results/recipe.jsonl
    python studies/recipe/study.py --queue main     # first do that group's missing runs: hours

The training, the cores, the merges and the codecs are real, and the time is simulated. The baseline
is one machine with the whole batch, which is what data-parallel training computes. Its rate is
tuned, and the sites get the same config. `isotropic` adjusts one direction in four, as in a wide
model. The column "0.4.0" has that version's defaults for a small model: to repeat it, check out the
commit that added this file. The study needs a C++ compiler, Debian's `wordnet-base`, and
`pip install --no-deps mlxtend`.

The rule for choosing, written down before the first run:

1. A candidate's figure in a case is its loss above the baseline, as the mean of the seeds.
2. The winner has the lowest worst figure in the group `main`. Within one point of that, a published
   setting wins, and then the one that needs fewer cores.
3. A candidate is out if its figure for AdamW rises by over two points from width 64 to 256.
4. The winner must not diverge in any case of the group `other`. Where it is over 2% worse than
   0.4.0 there, the part of 0.4.0 that makes the difference stays, or the loss is published.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np
import torch

from atoll.core.scaling import Scaling
from atoll.core.settings import RunSettings
from atoll.core.syncer import scaling
from atoll.core.syncer.roster import Member
from atoll.core.syncer.state import SyncerState
from atoll.tensors import isotropic
from atoll.tensors.merge import MergedWork
from atoll.tensors.settings import OuterSettings, Rule
from common import HERE
from own_data.tasks import Task
from recipe.cases import GROUPS, Case
from recipe.tasks import Decoder
from sites import Sites, alone

RESULTS = HERE / "results" / "recipe.jsonl"
FIRST_RATES = {"adamw": 4e-3, "muon": 4e-3 * 2**0.5, "sgd": 0.2}
"""Where the search for the best rate begins, at width 64. It goes on in steps of sqrt(2)."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A way to merge. `longest` is the limit of `lifted`, in lengths of a site's own change."""

    rule: Rule
    lr: float
    momentum: float
    ramp_steps: int = 0
    longest: float = 1.0
    scales_rate: bool = False
    """The sites multiply their learning rate by sqrt(M / b), without a ceiling."""


DEFAULT, BEFORE = "default", "0.4.0"
CANDIDATES = {
    "lifted 1 / 0.3, up to 1.5": Candidate("lifted", 1.0, 0.3, longest=1.5),
    "isotropic 1.8 / 0.8": Candidate("isotropic", 1.8, 0.8, ramp_steps=180),
    "mean 0.7 / 0.9": Candidate("mean", 0.7, 0.9, ramp_steps=720),
    "lifted 1 / 0.5, up to 1.5": Candidate("lifted", 1.0, 0.5, longest=1.5),
    "lifted 1 / 0.5": Candidate("lifted", 1.0, 0.5),  # the default, except for a GAN
    "lifted 1 / 0.65": Candidate("lifted", 1.0, 0.65),
    "rate times sqrt(M / b)": Candidate("lifted", 1.0, 0.5, scales_rate=True),
}
SHORTER_STEPS = (1000, 1500)
"""One machine also trains for these lengths, to tell how many tokens it needs for a loss."""


def stored() -> dict[tuple[str, str, int], float]:
    """The scores so far, by case, method and seed."""
    lines = RESULTS.read_text().splitlines() if RESULTS.exists() else []
    return {(case, method, seed): score for case, method, seed, score in map(json.loads, lines)}


def score_of(case: str, method: str, seed: int, run: Callable[[], float]) -> float:
    """A run's score. It only runs if none is stored."""
    if (case, method, seed) not in stored():
        line = json.dumps([case, method, seed, round(run(), 4)])
        with RESULTS.open("a") as file:
            print(line, file=file)
        print(line, flush=True)
    return stored()[case, method, seed]


def one_machine(task: Task, name: str, seed: int) -> float:
    """The baseline's score."""
    rows = torch.arange(len(task.parts))
    return score_of(name, "alone", seed, partial(alone, task, rows, task.budget_steps, seed))


def tuned(task: Decoder) -> Decoder:
    """The task with a rate that beats both its neighbours on one machine."""

    def at(power: int) -> Decoder:
        rate = FIRST_RATES[task.optimizer] * 64 / task.width * 2 ** (power / 2)
        return replace(task, peak_rate=float(f"{rate:.2g}"))

    def loss(power: int) -> float:
        return one_machine(at(power), f"{task.name} at {at(power).peak_rate:g}", 0)

    power = 0
    while (best := min((power, power - 1, power + 1), key=loss)) != power:
        power = best
    return at(power)


def task_of(case: Case) -> tuple[Task, str]:
    """A case's task, and the name under which its baseline is stored."""
    task = case.task()
    if isinstance(task, Decoder):
        task = tuned(task)
        return task, f"{task.name} at {task.peak_rate:g}"
    return task, case.name.partition(",")[0]


def root_scaling(sites: Sites, state: SyncerState, run: RunSettings, member: Member) -> Scaling:
    """The factor that would suit a batch of M / b times the config's."""
    M = scaling._effective_sites(state, sites.settings.protocol, run)  # noqa: SLF001
    b = member.plan.assignment.division if member.plan else 1
    return Scaling(round(math.sqrt(M / b), 1))


def together(case: Case, task: Task, method: str, seed: int) -> float:
    """The score of the run's model."""
    if method == DEFAULT:
        return case.sites(task, seed, {}).run()
    candidate = CANDIDATES[method]
    sites = case.sites(task, seed, {"merge": {"rule": candidate.rule}})
    ramp_merges = sites.settings.protocol.rounds_within(candidate.ramp_steps)
    outer = OuterSettings(candidate.lr, candidate.momentum, ramp_merges)
    for merger in sites.mergers:
        merger.settings = replace(merger.settings, outer=outer)
    own_length = MergedWork._length  # noqa: SLF001
    of_member = partial(root_scaling, sites) if candidate.scales_rate else scaling.of_member
    with (
        patch.object(scaling, "of_member", of_member),
        patch("sites.rate_ceiling", lambda _layout: math.inf),
        patch.object(isotropic, "FEWEST_ISOTROPIC", 1),
        patch.object(MergedWork, "_length", lambda *args: candidate.longest * own_length(*args)),
    ):
        return sites.run()


def queue(cases: list[Case], methods: list[str], num_seeds: int) -> None:
    """Do the missing runs."""
    for case in cases:
        task, baseline = task_of(case)
        for seed in range(min(num_seeds, case.num_seeds)):
            one_machine(task, baseline, seed)
            for method in methods:
                score_of(case.name, method, seed, partial(together, case, task, method, seed))


def share_of_tokens(task: Decoder, above: float) -> float:
    """How many of its tokens one machine needs for a loss this far above its final one."""
    lengths = (task.budget_steps, *reversed(SHORTER_STEPS))
    tasks = [replace(task, budget_steps=num_steps) for num_steps in lengths]
    losses = [one_machine(one, f"{one.name} at {one.peak_rate:g}", 0) for one in tasks]
    log_steps = np.interp((1 + above) * losses[0], losses, np.log(lengths), right=math.nan)
    return math.exp(log_steps) / task.budget_steps


def cell(case: Case, method: str, with_tokens: bool) -> str:
    """The loss above the baseline with each seed. Other scores are means of the seeds."""
    (task, baseline), scores = task_of(case), stored()
    own = {
        seed: scores[name, how, seed]
        for name, how, seed in scores
        if (name, how) == (case.name, method)
    }
    if not own:
        return ""
    if not isinstance(task, Decoder):
        return f"{fmean(own.values()):.3g}"
    above = [own[seed] / scores[baseline, "alone", seed] - 1 for seed in sorted(own)]
    text = ", ".join(f"{100 * share:+.1f}" for share in above) + "%"
    if not with_tokens:
        return text
    if fmean(above) < 0:
        return f"{text} (over 100%)"
    share = share_of_tokens(task, fmean(above))
    return f"{text} ({'under 50%' if math.isnan(share) else f'{share:.0%}'})"


def print_table(group: str) -> None:
    """For the group `main`, the default's cells also have the share of the tokens."""
    scores, cases = stored(), GROUPS[group]()
    done = {(name, method) for name, method, _ in scores}
    methods = [DEFAULT, BEFORE, *CANDIDATES]
    methods = [how for how in methods if any((case.name, how) in done for case in cases)]
    print(f"| | one machine | {' | '.join(methods)} |\n|{'---|' * (2 + len(methods))}")
    for case in cases:
        if (case.name, DEFAULT) in done:
            baseline = (task_of(case)[1], "alone")
            goal = fmean(score for key, score in scores.items() if key[:2] == baseline)
            cells = [cell(case, how, (group, how) == ("main", DEFAULT)) for how in methods]
            print(f"| {case.name} | {goal:.4g} | {' | '.join(cells)} |")
    print()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--queue", choices=GROUPS, help="do this group's missing runs")
    parser.add_argument("--only", default="", help="only the cases that match this pattern")
    parser.add_argument("--methods", nargs="+", choices=[DEFAULT, *CANDIDATES], default=[DEFAULT])
    parser.add_argument("--seeds", type=int, default=2, help="at most this many")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.compiler.config.recompile_limit = 64  # each shape is compiled once
    if arguments.queue:
        cases = [case for case in GROUPS[arguments.queue]() if re.search(arguments.only, case.name)]
        queue(cases, arguments.methods, arguments.seeds)
        return
    for group in GROUPS:
        print_table(group)


if __name__ == "__main__":
    main()
