"""Estimates a run's `Extent`: how many sites, steps per site and rounds of merges it has.

A run with few steps or rounds may give a worse model than one machine would, so Atoll warns about
short runs. This file supplies the numbers, and `core/quality.py` judges them. `expected` looks
ahead while the run trains, and `remarks` looks back for its summary. For example, a length of 3,200
samples, at 4 sites with 8 samples in a step, gives 100 steps per site.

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


def expected(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Extent:
    """The extent that the run will have, assuming equal sites and rounds of the present length."""
    length, num_sites = state.length, max(settings.M, len(state.view.trusted()))
    plans = list(length.plans.values())
    step_size = math.fsum(map(length.worth_of, plans)) / max(1, len(plans))
    if run.unit == "tokens":
        step_size = state.view.usual_step.tokens
    # With a length in epochs, sites that have yet to join may add their own data.
    may_grow = len(plans) < settings.M and any(plan.job.epochs for plan in plans)
    if not (step_size and length.total(run)) or may_grow:
        return UNKNOWN
    steps = round((length.skipped(run) + length.total(run)) / step_size / num_sites)
    if length.ends_with_loops(run):  # each site runs all of its script's steps
        steps = max(plan.job.total_steps for plan in plans)
    # Slow links lengthen the rounds. Ignore that while the links are still being measured.
    needed_steps = 0 if state.view.interval.is_awaiting else state.view.interval.steps
    rounds = settings.rounds_within(steps, needed_steps) + LAST_ROUND
    return _extent(state, num_sites, steps, rounds)


def remarks(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """For the summary of a complete run: what to expect of its model, if it was short."""
    extent = _so_far(state, settings, run)
    if state.view.outcome != "complete" or not is_short(extent):
        return []
    text = f"the sites took {extent.steps:,} steps on average, with {extent.rounds:,} merges"
    return [f"{text}: {outlook(extent)}"]


def _so_far(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Extent:
    """The extent of the work that is in the model."""
    steps = [site.steps for site in state.sites.values() if site.steps]
    if not (steps and state.view.spent):
        return UNKNOWN
    scale = 1 + state.length.skipped(run) / state.view.spent  # adds the part before a resume
    versions = [fragment.version for fragment in state.view.fragments]
    rounds = total(versions) / len(versions)
    # A replacement has a new name but inherits a seat (`seats.py`), so it isn't a further site.
    num_seated = len([seat for seat in state.seats.taken.values() if seat.site and seat.work])
    num_sites = min(len(steps), max(settings.M, num_seated))
    site_steps = math.fsum(steps) / num_sites
    return _extent(state, num_sites, round(scale * site_steps), round(scale * rounds))


def _extent(state: WorkloadState, num_sites: int, steps: int, rounds: int) -> Extent:
    """An `Extent`, or `UNKNOWN` for reinforcement learning and GANs, which weren't measured."""
    if state.first_training not in (FINE_TUNE, UNCHECKED, NEW_MODEL):
        return UNKNOWN
    return Extent(state.trains_new_model, num_sites, steps, rounds)
