"""How many steps and rounds a run will have, or has had. `core/quality.py` says what to expect.

A run that goes on from a checkpoint or from an earlier run is judged as a whole, as if the part
before had been like its own.
"""

from __future__ import annotations

import math

from atoll.core.arithmetic import total
from atoll.core.quality import LAST_ROUND, UNKNOWN, Extent, is_short, outlook
from atoll.core.scaling import FINE_TUNE, NEW_MODEL, UNCHECKED
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload.state import WorkloadState


def expected(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Extent:
    """With equal sites, and rounds as long as they are now."""
    length, num_sites = state.length, max(settings.M, len(state.view.trusted()))
    plans = list(length.plans.values())
    worth = math.fsum(map(length.worth_of, plans)) / max(1, len(plans))
    if run.unit == "tokens":
        worth = state.view.usual_step.tokens
    may_grow = len(plans) < settings.M and any(plan.job.epochs for plan in plans)
    if not (worth and length.total(run)) or may_grow:  # with the other sites' data
        return UNKNOWN
    steps = round((length.skipped(run) + length.total(run)) / worth / num_sites)
    if length.ends_with_loops(run):
        steps = max(plan.job.total_steps for plan in plans)
    needed_steps = 0 if state.view.interval.is_awaiting else state.view.interval.steps
    return _extent(
        state, num_sites, steps, settings.rounds_within(steps, needed_steps) + LAST_ROUND
    )


def remarks(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """For the summary of a complete run: what to expect of its model, if it was short."""
    found = _so_far(state, settings, run)
    if state.view.outcome != "complete" or not is_short(found):
        return []
    text = f"the sites took {found.steps:,} steps on average, with {found.rounds:,} merges"
    return [f"{text}: {outlook(found)}"]


def _so_far(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> Extent:
    """By the work that is in the model."""
    steps = [site.steps for site in state.sites.values() if site.steps]
    if not (steps and state.view.spent):
        return UNKNOWN
    whole = 1 + state.length.skipped(run) / state.view.spent
    rounds = total(fragment.version for fragment in state.view.fragments) / len(
        state.view.fragments
    )
    # A site that replaces another has its seat, or leaves the other's empty.
    num_seated = len([seat for seat in state.seats.taken.values() if seat.site and seat.work])
    num_sites = min(len(steps), max(settings.M, num_seated))
    site_steps = math.fsum(steps) / num_sites
    return _extent(state, num_sites, round(whole * site_steps), round(whole * rounds))


def _extent(state: WorkloadState, num_sites: int, steps: int, rounds: int) -> Extent:
    """Nothing has been measured for reinforcement learning or GANs."""
    if state.first_training not in (FINE_TUNE, UNCHECKED, NEW_MODEL):
        return UNKNOWN
    return Extent(state.trains_new_model, num_sites, steps, rounds)
