"""Estimates a run's `Extent`: how many sites, steps per site and rounds of merges it has.

A run with few steps or rounds may give a worse model than one machine would, so Atoll warns about
short runs. This file supplies the numbers, and `core/quality.py` judges them. `expected` looks
ahead while the run trains, and `remarks` looks back for its summary. Looking ahead,

    steps per site = length [samples] / mean step size [samples] / number of sites

For example, a length of 3,200 samples, at 4 sites with 8 samples in a step, gives 100 steps per
site. If the length is in tokens, so is the step size. A *round* merges each fragment once.

A run that resumes from a checkpoint or an earlier run is judged as a whole, as if the earlier part
had been trained in the same way.
"""

from __future__ import annotations

import math

from atoll.core.arithmetic import total
from atoll.core.quality import LAST_ROUND, UNKNOWN, Extent, is_short, outlook
from atoll.core.scaling import FINE_TUNE, NEW_MODEL, UNCHECKED
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload.state import WorkloadState

MEASURED_TRAINING = (FINE_TUNE, UNCHECKED, NEW_MODEL)
"""The kinds of training that can be judged. `UNCHECKED` is a fine-tune with another optimizer."""


def expected(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Extent:
    """The extent that the run will have, assuming equal sites and rounds of the present length."""
    length, num_expected = state.length, settings.M
    num_sites = max(num_expected, len(state.view.trusted()))
    plans = list(length.plans.values())  # of the sites whose jobs set the length
    step_size = _mean_step_size(state, run)
    # With a length in epochs, sites that have yet to join may add their own data.
    may_grow = len(plans) < num_expected and any(plan.job.epochs for plan in plans)
    if not (step_size and length.total(run)) or may_grow:
        return UNKNOWN
    whole_length = length.skipped(run) + length.total(run)  # before and after a resume
    steps_per_site = round(whole_length / step_size / num_sites)
    if length.loops_end_the_run(run):  # each site runs all of its script's steps
        steps_per_site = max(plan.job.total_steps for plan in plans)
    # Slow links lengthen the rounds. Ignore that while the links are still being measured.
    interval = state.view.interval
    min_round_steps = 0 if interval.is_awaiting else interval.steps
    # `LAST_ROUND` is the one further round with which every run ends.
    rounds = settings.rounds_within(steps_per_site, min_round_steps) + LAST_ROUND
    return _extent(state, num_sites, steps_per_site, rounds)


def _mean_step_size(state: WorkloadState, run: RunSettings) -> float:
    """The tokens or samples in a typical site's step, in the length's unit; 0 while unknown."""
    if run.unit == "tokens":
        return state.view.usual_step.tokens
    step_sizes = [state.length.step_work_of(plan) for plan in state.length.plans.values()]
    return math.fsum(step_sizes) / max(1, len(step_sizes))


def short_run_warnings(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> list[str]:
    """For the summary of a complete run: what to expect of its model, if it was short."""
    extent = _so_far(state, settings, run)
    if state.view.outcome != "complete" or not is_short(extent):
        return []
    text = f"the sites took {extent.steps:,} steps on average, with {extent.rounds:,} merges"
    return [f"{text}: {outlook(extent)}"]


def _so_far(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Extent:
    """The extent of the work that is in the model."""
    steps_by_site = [site.merged_steps for site in state.sites.values() if site.merged_steps]
    merged_length = state.view.merged_length
    if not (steps_by_site and merged_length):
        return UNKNOWN
    scale = 1 + state.length.skipped(run) / merged_length  # adds the part before a resume
    versions = [fragment.version for fragment in state.view.fragments]
    rounds = total(versions) / len(versions)
    # A replacement has a new name but inherits a seat (`seats.py`), so it isn't a further site.
    num_seated = len(
        [seat for seat in state.seats.taken.values() if seat.site and seat.merged_work]
    )
    num_sites = min(len(steps_by_site), max(settings.M, num_seated))
    mean_steps = math.fsum(steps_by_site) / num_sites
    return _extent(state, num_sites, round(scale * mean_steps), round(scale * rounds))


def _extent(state: WorkloadState, num_sites: int, steps: int, rounds: int) -> Extent:
    """An `Extent`, or `UNKNOWN` for reinforcement learning and GANs, which weren't measured."""
    if state.first_training_kind not in MEASURED_TRAINING:
        return UNKNOWN
    return Extent(state.trains_new_model, num_sites, steps, rounds)
