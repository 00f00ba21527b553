"""Decides whether a site that is gone counts as missing, and whether a new site replaces it.

The run expects a site that has joined to stay until its training loop ends. A site that goes away
earlier is *missing*, and the run is shown as degraded. For example, a, b and c are training, and
b's machine fails. Then b is missing until one of these happens:

    b comes back, however late
    the user types `atoll remove RUN b`   from then on, two sites are expected
    d joins, under a new name             d replaces b, if `may_replace` allows it

The last rule is for rented machines, which get a new name each time. Without it, a fleet of eight
would soon have dozens of missing sites.

Whether the run waits for a site to come back depends on how it went away:

    the site                                   is missing               `Missing.wont_return`
    was lost, or left in the middle            yes                      false
    left after its loop had ended              only with non-IID data   true
    gave up: its command won't be restarted    yes                      true

Nothing here changes the state. `records.py` does that when it applies the log's records.
"""

from __future__ import annotations

from atoll.core.method.interface import Fields, MemberView, Recorder
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import TRAINING
from atoll.core.workload import shares
from atoll.core.workload.state import WorkloadState


def may_replace(state: WorkloadState, new: str, old: str) -> bool:
    """Whether site `new` can stand in for the missing site `old`.

    A guest (an untrusted site) can't replace a trusted site. If each dataset has its own share of
    the merges (`shares.py`), the fingerprints of the two sites' datasets must match.
    """
    new_site, old_site = state.sites.get(new), state.sites.get(old)  # only has trusted sites
    if old in state.listed:  # `atoll up` has started it, so the user still wants it
        return False
    if old_site is None:  # a guest is missing
        return True
    if new_site is None:  # the new site is a guest, and nothing is merged with guests alone
        return False
    return not _has_merged_by_shares(state) or new_site.fingerprint == old_site.fingerprint


def _has_merged_by_shares(state: WorkloadState) -> bool:
    """Whether the latest merge of any fragment was weighted by the datasets' shares."""
    # Only such a merge stores how many steps each dataset is ahead of the others.
    return any(fragment.data_lead_steps for fragment in state.view.fragments)


def spare_sites(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> set[str]:
    """The sites that came on top of the run's first M, and have no data that only they can train.
    The run is as it was planned without them.
    """
    if shares.is_non_iid(state, run) or state.length.has_several_datasets:
        return set()
    return {name for name, site in state.sites.items() if site.seat >= settings.M}


def expects_a_site_back(state: WorkloadState, run: RunSettings) -> bool:
    """Whether a trusted site has been missing for less than `patience_s`, and may come back."""
    return any(
        not missing.wont_return and state.view.now_s - missing.since_s < run.patience_s
        for name, missing in state.missing.items()
        if name not in state.view.guests
    )


def decide_departure(
    state: WorkloadState,
    run: RunSettings,
    member: MemberView,
    said_goodbye: bool,
    why: str,
    since_s: float,
    out: Recorder,
) -> Fields:
    """The fields of the `departed` record of a site that has said goodbye, or else was lost.

    `since_s` is when it went away. In the record, `missing` is why the site is missing, and `heir`
    is its replacement. Each is empty if it doesn't apply.
    """
    has_loop_ended = said_goodbye and member.report.is_done
    is_missed = not has_loop_ended or _is_data_still_needed(state, run, member)
    replacement = "" if said_goodbye else _replacement_of(state, member, since_s)
    if replacement:
        out.note("heir", f"{replacement} replaces {member.name}")
    fields = {"missing": why if is_missed else "", "since_s": str(since_s), "heir": replacement}
    return fields | ({"is_done": "yes"} if has_loop_ended else {})


def _is_data_still_needed(state: WorkloadState, run: RunSettings, member: MemberView) -> bool:
    """Whether the run trains on, and this trusted site's data is non-IID."""
    is_trusted = member.name in state.sites
    return is_trusted and shares.is_non_iid(state, run) and state.view.phase == TRAINING


def _replacement_of(state: WorkloadState, lost: MemberView, since_s: float) -> str:
    """The new site that joined while `lost` was away, and replaces it; empty if there is none."""
    for candidate in state.view.roster.everybody():
        joined_since = candidate.first_joined_s > since_s
        is_free = joined_since and not state.life_of(candidate).in_place_of  # it replaces nobody
        if is_free and may_replace(state, candidate.name, lost.name):
            return candidate.name
    return ""
