"""Checks each merge for signs of non-IID data, and makes the run longer if that data needs it.

`iid.py` has the statistics for one site. There are two signs: a site's updates oppose the other
sites', or its loss is far above the lowest. The first sign ends the watch. From then on, each
dataset has a *share* of the run (`shares.py`), and the run grows if a dataset is behind its share.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from atoll.core.method.interface import Recorder
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import late_data, share_status, shares
from atoll.core.workload.state import WorkloadState


def check_merge(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    cosines: Iterable[tuple[str, float]],
    out: Recorder,
) -> None:
    """Look for a sign of non-IID data after a merge, and act on it.

    `cosines` has each merged site's name, and the cosine of its update with the other sites'.
    """
    if shares.is_watching_for_non_iid(state, run) and (sign := _look_for_sign(state, run, cosines)):
        make_up_for_shares(state, settings, run, sign, out)
        out.note("non-iid", share_status.describe_weighting(state, run))


def make_up_for_shares(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, why: str, out: Recorder
) -> None:
    """Log why the data is non-IID, and lengthen the run if some dataset is behind its share."""
    before = state.length.total(run)
    extra = late_data.extra_length(state, settings, run)
    if (why, extra) != (state.non_iid_why, state.length.extra_work):
        fields = {"why": why, "extra": str(extra)}
        # Without `wait`, the record at once sets those two fields of the state (`records.py`).
        out.record("non-iid", fields, Reason("non-iid", why), wait=False)
    length = state.length.total(run)
    if length != before:
        shown = f"{state.length.in_config_steps(length, run):,} {run.unit}"
        out.note("length", f"so that all data gets its share, the run now has {shown}")


def _look_for_sign(
    state: WorkloadState, run: RunSettings, cosines: Iterable[tuple[str, float]]
) -> str:
    """Store a merge's cosines and the lowest loss. Returns a sentence about the first sign of
    non-IID data, or an empty string.
    """
    sites = shares.expected_sites(state)
    dataset_of = {name: shares.data_key(name, site, run) for name, site in sites.items()}
    signs_of = {
        member.name: sites[member.name].non_iid_signs
        for member in state.view.roster.live()
        if member.name in sites
    }
    losses = [(signs.loss, name) for name, signs in signs_of.items()]
    state.lowest_loss, best_site = min(losses, default=(math.inf, ""))
    if len(set(dataset_of.values())) < 2:
        return ""  # all sites have the same data
    for name, cosine in cosines:
        if name not in signs_of:
            continue
        signs = signs_of[name]
        if signs.try_add_cosine(cosine) and signs.opposes_others():
            return f"the work of {name} opposes that of the others"
        has_other_data = dataset_of[name] != dataset_of[best_site]
        merged, length = state.view.merged_length, state.length.total(run)
        if has_other_data and signs.is_far_above(signs_of[best_site], merged, length):
            lowest = state.lowest_loss
            return f"the loss is {signs.loss:.3g} at {name}, but {lowest:.3g} at {best_site}"
    return ""
