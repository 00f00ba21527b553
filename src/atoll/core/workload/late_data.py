"""Keeps room in the run's length for data that arrives late, in case that data is non-IID.

`shares.py` gives each non-IID dataset its share of the remaining merges. That is too late if a fast
site has used up the run while another site was still loading its model. Two rules prevent this:

1. Before the data is known (`is_half_reached`, for `progress.py`): until the expected sites have
   taken a few steps, the others may train only half of the run's length, and then wait. They wait
   at most `max_away_s` after the last new site joined. Once two sites seem to have the same kind of
   data, the remaining sites are assumed to have it too.
2. Once the data is known to be non-IID (`extra_length`, for `merges.py`): the run grows, so that
   data that is behind still gets its share.

An example with a length of 400 steps and equal shares: site a trains 200 steps alone, and waits.
Site b joins with very different data. The run grows to 600 steps, and the sites divide the other
400, so b still gets its 200.
"""

from __future__ import annotations

import math

from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import TRAINING
from atoll.core.workload.shares import data_key, expected_sites, may_be_non_iid, shares_among
from atoll.core.workload.state import WorkloadState

SHOWN_STEPS = 8
"""After this many steps, a site's losses show whether its data is very different."""
NEGLIGIBLE = 0.05
"""The run isn't lengthened by less than this fraction."""
HALF_KEPT = (
    "half of the budget is kept for up to {:g} s, for a site that hasn't shown its data yet. If no "
    'such site will come, start runs with a lower M, or with [run] data = "iid"'
)


def is_half_reached(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> bool:
    """Whether half of the run is trained, and the rest is kept for data that hasn't been seen."""
    if run.distribution != "auto" or state.view.now_s >= state.view.new_site_s + run.max_away_s:
        return False
    if state.length.ends_with_loops(run):  # plain loops can't be paused
        return False
    if not 0 < state.length.total(run) // 2 <= state.progress or state.given_up:
        return False
    shown = have_shown_data(state, settings, run)
    if may_be_non_iid(state, run) and _look_iid(state, shown):
        return False
    if state.num_to_come(settings.M):
        return True
    keys = {name: data_key(name, site, run) for name, site in expected_sites(state).items()}
    has_unseen_data = bool({*keys.values()} - {keys[name] for name in shown})
    has_extra_sites = len(state.view.processes) > settings.M  # the run doesn't wait for those
    return may_be_non_iid(state, run) and len(keys) > 1 and has_unseen_data and not has_extra_sites


def have_shown_data(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> list[str]:
    """The sites that have taken enough steps for their losses to reveal non-IID data."""
    batches = [
        member.tokens / member.step for member in state.view.roster.everybody() if member.step
    ]
    step_size = max([1.0, *batches]) if run.unit == "tokens" else state.length.size_of(0)
    length = state.length.total(run) / step_size
    enough = min(SHOWN_STEPS, length / (4 * settings.M))  # fewer in a tiny run
    steps = {member.name: member.own_steps for member in state.view.trusted()}
    sites = expected_sites(state).items()
    return [name for name, site in sites if max(site.steps, steps.get(name, 0)) >= enough]


def _look_iid(state: WorkloadState, shown: list[str]) -> bool:
    """Whether the data of two sites is known, and no fingerprint suggests that any data differs."""
    sites = expected_sites(state)
    known = [name for name, site in sites.items() if site.fingerprint or name in shown]
    return len(known) > 1 and len({site.fingerprint for site in sites.values()}) == 1


def extra_length(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> int:
    """How much longer than planned the run has to be, for every dataset to get its share."""
    length, sites = state.length, expected_sites(state)
    shares = shares_among(sites, state, settings, run)
    counted: dict[str, float] = {}
    for name, site in sites.items():
        key = data_key(name, site, run)
        counted[key] = counted.get(key, 0.0) + site.counted * length.size_of(site.step_size)
    all_counted = math.fsum(counted.values())
    stays_in_training = state.view.phase == TRAINING and not state.view.proposed
    if not stays_in_training or not all_counted or length.ends_with_loops(run):
        return length.extra
    if not all(length.may_grow_for(name, site.plan, run) for name, site in sites.items()):
        return length.extra
    # The part of the work so far in which every dataset has its share. The rest is added.
    balanced = min(amount / shares[key] for key, amount in counted.items())
    ahead = round(state.view.spent * (1 - balanced / all_counted))
    return ahead if ahead > length.extra + NEGLIGIBLE * length.total(run) else length.extra
