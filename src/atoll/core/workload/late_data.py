"""Keeps room in the run's length for data that arrives late, in case that data is non-IID.

`shares.py` gives each non-IID dataset its share of the remaining merges. That is too late if a fast
site has used up the run while another site was still loading its model. Two rules prevent this:

1. Before the data is known (`is_second_half_reserved`, for `progress.py`): until the expected sites
   have taken a few steps, the others may train only half of the run's length, and then wait. They
   wait at most `max_away_s` after the last new site joined. Once two sites seem to have the same
   kind of data, the remaining sites are assumed to have it too.
2. Once the data is known to be non-IID (`extra_length`, for `iid_watch.py`): the run grows, so that
   data that is behind still gets its share.

An example with a length of 400 steps and equal shares: site a trains 200 steps alone, and waits.
Site b joins with very different data. The run grows to 600 steps, and the sites divide the other
400, so b still gets its 200.

*Work* is an amount of training, in the unit of the run's length. A site's data is *known* once the
site has taken a few steps. Its *fingerprint* identifies its dataset, and sites with the same
dataset have the same `data_key`. The run expects `settings.M` sites.
"""

from __future__ import annotations

import math

from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import TRAINING
from atoll.core.workload import arrivals
from atoll.core.workload.shares import (
    data_key,
    expected_sites,
    is_watching_for_non_iid,
    shares_among,
)
from atoll.core.workload.state import WorkloadState

REVEALING_STEPS = 8
"""After this many steps, a site's losses show whether its data is very different."""
MIN_GROWTH = 0.05
"""The run isn't lengthened by less than this fraction."""
HALF_KEPT = (
    "half of the budget is kept for up to {:g} s, for a site that hasn't shown its data yet. If no "
    'such site will come, start runs with a lower M, or with [run] data = "iid"'
)
"""What the run's status says while rule 1 makes the sites wait."""


def is_second_half_reserved(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> bool:
    """Whether half of the run is trained, and the rest is kept for data that isn't known yet."""
    if run.distribution != "auto":  # the user has said whether the data is IID
        return False
    if state.view.now_s >= state.view.new_site_s + run.max_away_s:  # it has waited long enough
        return False
    if state.length.loops_end_the_run(run):  # scripts that run to their own end can't be paused
        return False
    if state.given_up:  # a site's command has failed permanently, so its data won't come
        return False
    half = state.length.total(run) // 2
    return 0 < half <= state.trained_work and _is_data_awaited(state, settings, run)


def _is_data_awaited(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> bool:
    """Whether some expected site's data is unknown, and may differ from the others'."""
    known = sites_with_known_data(state, settings, run)
    may_be_iid = is_watching_for_non_iid(state, run)  # no sign of non-IID data was seen yet
    if may_be_iid and _seem_to_have_same_data(state, known):
        return False
    if arrivals.num_to_come(state, settings.M):  # some of the M expected sites haven't joined
        return True
    if not may_be_iid:  # the sites already have shares, and rule 2 applies
        return False
    num_ever_joined = len(state.view.processes)
    if num_ever_joined > settings.M:  # the run doesn't wait for extra sites
        return False
    # All have joined. Wait for any dataset on which no site has taken enough steps.
    keys = {name: data_key(name, site, run) for name, site in expected_sites(state).items()}
    unknown_datasets = {*keys.values()} - {keys[name] for name in known}
    return len(keys) > 1 and bool(unknown_datasets)


def sites_with_known_data(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> list[str]:
    """The sites that have taken enough steps for their losses to reveal non-IID data."""
    work_per_step: float = state.length.largest_step_work
    if run.unit == "tokens":
        members = state.view.roster.everybody()
        tokens_per_step = [member.tokens / member.step for member in members if member.step]
        work_per_step = max([1.0, *tokens_per_step])
    run_steps = state.length.total(run) / work_per_step
    # In a tiny run, a quarter of one site's steps has to be enough.
    enough = min(REVEALING_STEPS, run_steps / (4 * settings.M))
    reported = {member.name: member.own_steps for member in state.view.trusted()}
    sites = expected_sites(state).items()
    return [name for name, site in sites if max(site.merged_steps, reported.get(name, 0)) >= enough]


def _seem_to_have_same_data(state: WorkloadState, known: list[str]) -> bool:
    """Whether the sites, at least two, all have the same fingerprint. If none has a fingerprint,
    two of them have to be among `known`, the sites that have taken enough steps.
    """
    sites = expected_sites(state)
    fingerprints = {site.fingerprint for site in sites.values()}
    if fingerprints == {""}:  # no site has a fingerprint
        return len([name for name in sites if name in known]) > 1
    return len(fingerprints) == 1 and len(sites) > 1


def extra_length(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> int:
    """How much longer than planned the run has to be, for every dataset to get its share.

    Returns the present `length.extra_work` if the run can't or needn't grow further.
    """
    length, sites = state.length, expected_sites(state)
    shares = shares_among(sites, state, settings, run)
    # The merged work by dataset. Steps that were too far ahead of their share didn't count.
    counted: dict[str, float] = {}
    for name, site in sites.items():
        key = data_key(name, site, run)
        counted[key] = counted.get(key, 0.0) + site.counted_steps * length.step_work(site.step_size)
    all_counted = math.fsum(counted.values())
    stays_in_training = state.view.phase == TRAINING and not state.view.proposed_phase
    if not stays_in_training or not all_counted or length.loops_end_the_run(run):
        return length.extra_work
    # A run only grows for its first sites, and for sites that the user gave their own data.
    if not all(length.may_grow_for(name, site.plan, run) for name, site in sites.items()):
        return length.extra_work
    # `balanced` is the most work that has the proportions of the shares. With equal shares and work
    # of 200 and 50, that is 100. The other 150 is the surplus, which the run trains in addition.
    balanced = min(amount / shares[key] for key, amount in counted.items())
    merged = state.view.merged_length
    surplus = round(merged * (1 - balanced / all_counted))
    is_worth_growing = surplus > length.extra_work + MIN_GROWTH * length.total(run)
    return surplus if is_worth_growing else length.extra_work
