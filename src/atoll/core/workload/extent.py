"""Estimates the size of a run, so that Atoll can warn if it is too short to give a good model.

An `Extent` is a number of sites, the steps at each site, and the *rounds*: how often each fragment
of the model is merged. `core/quality.py` compares it with our experiments. There are two estimates:

    `expected`   from the configs, for the warning that users see while the run trains
    `_achieved`  from the merged work, for the run's summary (`short_run_warnings`)

For example, a length of 3,200 samples, at 4 sites with 8 samples in a step, is expected to give
3,200 / 8 / 4 = 100 steps per site. Neither estimate affects the training.

A run that resumes from a checkpoint or an earlier run is judged as a whole, as if the earlier part
had been trained in the same way.
"""

from __future__ import annotations

import math

from atoll.core.arithmetic import total
from atoll.core.quality import LAST_ROUND, UNKNOWN, Extent, short_run_warning
from atoll.core.scaling import FINE_TUNE, NEW_MODEL, UNCHECKED
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload.length import Length
from atoll.core.workload.state import WorkloadState

MEASURED_TRAINING = (FINE_TUNE, UNCHECKED, NEW_MODEL)
"""The kinds of training that our experiments cover: not reinforcement learning, and not GANs.
`UNCHECKED` is a fine-tune whose optimizer Atoll doesn't scale.
"""


def expected(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Extent:
    """The extent that the run will have, assuming equal sites and rounds of the present length."""
    if state.first_training_kind not in MEASURED_TRAINING:
        return UNKNOWN
    length, step_size = state.length, _mean_step_size(state, run)
    if not (step_size and length.total(run)) or _may_grow(length, num_expected_sites=settings.M):
        return UNKNOWN
    num_sites = max(settings.M, len(state.view.trusted()))
    if length.loops_end_the_run(run):  # the scripts can't be stopped, so each takes all its steps
        steps_per_site = max(plan.job.total_steps for plan in length.plans.values())
    else:
        whole_length = length.skipped(run) + length.total(run)  # before and after a resume
        steps_per_site = round(whole_length / step_size / num_sites)
    rounds = settings.rounds_within(steps_per_site, _steps_that_links_need(state)) + LAST_ROUND
    return Extent(state.trains_new_model, num_sites, steps_per_site, rounds, run.is_lora)


def _mean_step_size(state: WorkloadState, run: RunSettings) -> float:
    """The tokens or samples in a typical site's step, in the length's unit; 0 while unknown."""
    if run.unit == "tokens":
        return state.view.usual_step.tokens
    step_sizes = [state.length.step_work_of(plan) for plan in state.length.plans.values()]
    return math.fsum(step_sizes) / max(1, len(step_sizes))


def _may_grow(length: Length, num_expected_sites: int) -> bool:
    """Whether the length is in epochs, so that sites that have yet to join may add their data."""
    plans = length.plans.values()  # one for each site whose config has a say in the length
    return len(plans) < num_expected_sites and any(plan.job.epochs for plan in plans)


def _steps_that_links_need(state: WorkloadState) -> int:
    """The fewest steps in a round that the network links allow; 0 while that is only a guess."""
    interval = state.view.interval
    return 0 if interval.is_awaiting else interval.steps


def short_run_warnings(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> list[str]:
    """For the summary of a complete run: what to expect of its model, if it was short."""
    warning = short_run_warning(_achieved(state, settings, run))
    return [warning] if warning and state.view.outcome == "complete" else []


def _achieved(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Extent:
    """The extent of the work that is in the model."""
    steps_by_site = [site.merged_steps for site in state.sites.values() if site.merged_steps]
    merged_length = state.view.merged_length
    if state.first_training_kind not in MEASURED_TRAINING or not (steps_by_site and merged_length):
        return UNKNOWN
    num_sites = min(len(steps_by_site), max(settings.M, _num_seats_with_work(state)))
    mean_steps = math.fsum(steps_by_site) / num_sites
    merges_by_fragment = [fragment.version for fragment in state.view.fragments]
    mean_rounds = total(merges_by_fragment) / len(merges_by_fragment)
    scale = 1 + state.length.skipped(run) / merged_length  # adds the part before a resume
    steps, rounds = round(scale * mean_steps), round(scale * mean_rounds)
    return Extent(state.trains_new_model, num_sites, steps, rounds, run.is_lora)


def _num_seats_with_work(state: WorkloadState) -> int:
    """How many of the run's sites have work in the model. A site and its replacement have different
    names but the same seat (`seats.py`), and so count once.
    """
    return len([seat for seat in state.seats.taken.values() if seat.site and seat.merged_work])
