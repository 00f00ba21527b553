"""Warns if a run is too short to give a good model, based on our experiments with small models.

A result is *good* if a fine-tune keeps 90% of the improvement that one machine gets, or a new model
ends within 5% of data-parallel training's loss (docs/concepts/results.md). The thresholds below are
set so that every bad result in our studies gets a warning. `studies/tests/test_trials.py` checks
that.

`atoll plan`, the sites' start-up summary and the run's summary show the warning.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Literal, NamedTuple

from atoll.core.settings import usual_H

LAST_ROUND = 1
"""Add this to the rounds that fit into a run's steps to get `Extent.rounds`: one more ends it."""
TOLERANCE = 0.8
"""This share of a threshold is enough, because rounds vary by a fifth with the steps' timing."""

Kind = Literal["LoRA fine-tune", "fine-tune", "new model"]
STUDIED_SITES = (2, 4, 8)
FEWEST_STEPS: dict[Kind, tuple[int, ...]] = {
    "LoRA fine-tune": (30, 30, 60),
    "fine-tune": (60, 500, 1000),
    "new model": (120, 120, 500),
}
"""The steps that each site needs, for each number in `STUDIED_SITES`."""
FEWEST_ROUNDS: dict[Kind, int] = {"LoRA fine-tune": 3, "fine-tune": 10, "new model": 12}
LONGEST_ROUND = 60
"""The most steps in a round for a new model at more than two sites."""
ROUND_TRIALS = {4: 1.5, 12: 1.7, 48: 4.7}
"""Maps the steps per round to the percent by which a typical new model at eight sites ended above
data-parallel training's loss. `atoll plan` shows it. From `python studies/trials.py`."""


class Extent(NamedTuple):
    """The size of a run: its sites, steps and rounds."""

    is_new_model: bool = False
    """True for training from random weights, and false for a fine-tune."""
    num_sites: int = 0
    steps: int = 0
    """The optimizer steps at each site."""
    rounds: int = 0
    """How often each fragment is merged."""
    is_lora: bool = False
    """Whether only LoRA adapters are trained."""

    @property
    def kind(self) -> Kind:
        if self.is_new_model:
            return "new model"
        return "LoRA fine-tune" if self.is_lora else "fine-tune"


UNKNOWN = Extent()
"""The extent of a run whose size isn't known yet. It never counts as short."""


def short_run_warning(run: Extent) -> str:
    """One sentence that says why the model may be worse than one machine's, and what would help.
    Empty if the run is long enough.
    """
    if run.num_sites < 2:
        return ""
    # Between two studied numbers of sites, take the higher one's threshold.
    column = bisect_left(STUDIED_SITES[:-1], run.num_sites)
    steps, rounds = FEWEST_STEPS[run.kind][column], FEWEST_ROUNDS[run.kind]
    risk = "the model may be worse than one machine's"
    if run.steps < TOLERANCE * steps:
        needs = f"a {run.kind} at {run.num_sites} sites can need {steps:,} steps at each"
        fix = "train longer, or use fewer sites"
        return f"{risk}, because {needs}, and this one has {run.steps:,}: {fix}"
    faster = "use faster links, or more cores for the syncer"
    if run.is_new_model and run.num_sites > 2 and run.steps > LONGEST_ROUND * run.rounds:
        seldom = f"the sites only merge every {run.steps // max(1, run.rounds):,} steps"
        return f"{risk}, because {seldom}: {faster}, or begin with [run] rate_factor = 0.5"
    if run.rounds < TOLERANCE * rounds:
        needs = f"a {run.kind} can need {rounds} merges"
        has_long_rounds = run.steps > usual_H(run.num_sites) * run.rounds
        fix = f"train longer, {faster}" if has_long_rounds else "train longer"
        return f"{risk}, because {needs}, and this one has {run.rounds}: {fix}"
    return ""
