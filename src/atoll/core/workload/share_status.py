"""Tells the user how each site's data counts in the run. `syncer/status.py` shows the results.

With non-IID data, each dataset has a *share* of the run, and steps that run too far ahead of the
slowest dataset don't *count* (`share_weights.py`). Users then want to know why, which site slows
the run down, and whether the model learns every site's data. Nothing here changes the state.

Datasets are told apart by `data_key`: a fingerprint of the contents, or else the site's name. The
*expected* sites are the trusted ones that are present or missing. *Work* is an amount of training,
usually in samples. `run` is the run file's settings, and `run.distribution` is what they say about
whether the data is IID.
Steps come in three sizes:

    a site's step     what one site trains on at a time, such as 8 samples
    the run's step    the largest step of the run's first sites; speeds are measured in these
    a config's step   the same, before Atoll divided the batch among the sites; users see these
"""

from __future__ import annotations

import math
from typing import TypedDict

from atoll.core.plans import Plan
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import TRAINING
from atoll.core.wording import enumerated
from atoll.core.workload.iid import NUM_RECENT_LOSSES, mean_of
from atoll.core.workload.shares import (
    data_key,
    data_keys,
    expected_sites,
    is_non_iid,
    shares_of,
    sites_with_shares,
    speeds_by_data,
)
from atoll.core.workload.state import TrustedSite, WorkloadState

BAD_FIT_FACTOR = 2.0
"""The status warns if a site's loss is at least this many times the lowest site's loss."""
BAD_FIT_GAP = 0.4
"""For that warning, the two losses must also differ by this much."""
NOTABLE_SLOWDOWN = 1.5
"""The status names the slowest dataset if shares make the run this many times as long."""


def share_counted(state: WorkloadState) -> float:
    """The fraction of the trusted sites' merged steps that has counted."""
    steps = math.fsum(site.merged_steps for site in state.sites.values())
    return math.fsum(site.counted_steps for site in state.sites.values()) / steps if steps else 1.0


def describe_weighting(state: WorkloadState, run: RunSettings) -> str:
    """A sentence that says whether work is weighted by shares or by tokens, and why."""
    if is_non_iid(state, run):
        why = "as set in the run file"
        if run.distribution == "auto":
            why = f'{state.non_iid_why} ([run] data = "iid" overrules this)'
        return f"the sites' data is non-IID, so each counts by its share, whatever its speed: {why}"
    if sites_with_shares(state, run):  # the only other reason for shares
        return (
            "the config counts epochs over each site's own data, so each counts by its size, "
            'whatever its speed ([run] data = "iid" overrules this)'
        )
    sites = expected_sites(state)
    datasets = {data_key(name, site, run) for name, site in sites.items()}
    if run.distribution == "iid":
        why = "the run hands it out" if _has_shared_dataset(run) else "as set in the run file"
    elif len(sites) > 1 and len(datasets) == 1:
        why = "its fingerprints are the same"
    else:
        why = 'nothing shows otherwise ([run] data = "non-iid" overrules this)'
    return f"the sites' data is IID, so work counts by tokens: {why}"


def _has_shared_dataset(run: RunSettings) -> bool:
    """Whether the run file names one dataset, whose samples the syncer hands out to the sites."""
    return run.shared_items != 0


def _step_times_s(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> dict[str, float]:
    """How long each dataset needs for its share of the run's step, by `data_key`.

    Empty unless the run is training, and all speeds are known.
    """
    shares, speeds = shares_of(state, settings, run), speeds_by_data(state, run)
    if speeds.keys() != shares.keys() or state.view.phase != TRAINING:
        return {}
    return {data: shares[data] / speeds[data] for data in shares}


def left_s(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> float | None:
    """The time that the slowest dataset still needs. None without shares or a length in steps."""
    times_s = _step_times_s(state, settings, run)
    if not times_s or run.unit != "steps":
        return None
    work_per_step = state.length.largest_step_work
    work_left = max(0, state.length.total(run) - state.trained_work)
    steps_left = work_left / work_per_step
    return steps_left * max(times_s.values())


def describe_slowest_data(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> str:
    """A sentence that names the sites whose data slows the run down a lot; empty if none does."""
    times_s = _step_times_s(state, settings, run)
    if not times_s:
        return ""
    slowest = max(times_s, key=times_s.__getitem__)
    # Without shares, every step would count, and the run would go at the sum of the speeds.
    steps_per_s_without_shares = math.fsum(speeds_by_data(state, run).values())
    slowdown = times_s[slowest] * steps_per_s_without_shares
    if slowdown < NOTABLE_SLOWDOWN:
        return ""
    who = enumerated([name for name, data in data_keys(state, run).items() if data == slowest])
    share = shares_of(state, settings, run)[slowest]
    return f"the data of {who} sets the run's pace: its share of {share:.0%} takes longest to read"


def bad_fit_warning(state: WorkloadState, run: RunSettings) -> str:
    """A warning if the model fits one site's data much worse than another's; otherwise empty."""
    sites = {
        name: site
        for name, site in expected_sites(state).items()
        if len(site.losses.losses) == NUM_RECENT_LOSSES  # enough losses to be judged
    }
    datasets = {data_key(name, site, run) for name, site in sites.items()}
    if run.distribution == "iid" or len(datasets) < 2:
        return ""
    losses = {name: mean_of(site.losses.losses) for name, site in sites.items()}
    best, worst = min(losses, key=losses.__getitem__), max(losses, key=losses.__getitem__)
    low, high = losses[best], losses[worst]
    if high < max(BAD_FIT_FACTOR * low, low + BAD_FIT_GAP):
        return ""
    fix = "train for longer" if is_non_iid(state, run) else 'set [run] data = "non-iid"'
    return (
        f"the data of {worst} may not be learned: its loss is {high:.2g}, but {low:.2g} at {best}. "
        f"Check the model on that data, and if it is weak, {fix}"
    )


class SiteContribution(TypedDict):
    """How much of one site's work is in the model. The field names are keys of `watch --json`."""

    data: str
    """The site's `data_key`, which is equal at sites that have the same dataset."""
    steps: float
    """The site's merged steps, converted to steps with the config's batch size."""
    counted: float
    """The part of `steps` that counted, because its data wasn't too far ahead."""
    passes: float
    """The epochs over its dataset, by the counted steps; 0 if that is unknown."""
    share: float
    """The share of its dataset; 0 if work is weighted by tokens."""


def contributions(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> dict[str, SiteContribution]:
    """Each trusted site's work in the model. Empty if the run file names a shared dataset."""
    if _has_shared_dataset(run):
        return {}
    shares = shares_of(state, settings, run)
    by_site = {}
    for name, site in sorted(state.sites.items()):
        data, plan = data_key(name, site, run), site.plan or Plan()
        to_config_steps = _config_steps_per_step(state, run, site)
        steps_for_all_epochs = max(1, plan.assignment.steps)  # if the site trained on its own
        by_site[name] = SiteContribution(
            data=data,
            steps=site.merged_steps * to_config_steps,
            counted=site.counted_steps * to_config_steps,
            passes=site.counted_steps * plan.job.epochs / steps_for_all_epochs,
            share=shares.get(data, 0.0),
        )
    return by_site


def _config_steps_per_step(state: WorkloadState, run: RunSettings, site: TrustedSite) -> float:
    """The size of a site's steps: 0.25 if they have 8 samples, and the config's steps have 32."""
    if site.counted_steps and run.unit == "steps":
        # Take the mean, because the site's part of each batch can change during the run.
        work_per_step = site.merged_work / site.counted_steps
    else:
        work_per_step = state.length.step_work(site.step_size)
    return work_per_step / state.length.config_step_size
