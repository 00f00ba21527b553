"""Reads the state of the syncer's core (its state machine) from a snapshot of a run.

A current snapshot only has to be decoded. The rest of this file is migration code for snapshots of
Atoll 0.6, whose runs must still resume and export. The state had this shape (simplified):

    Atoll 0.6                             now
    roster.members[name].said.figures     roster.members[name].report.metrics
    roster.members                        also workload.lives
    tally.compared                        workload.num_batch_mismatches
    length, leases, sites                 workload.length, workload.leases, workload.sites
    sites[name].clocks                    clocks[name]
    (nothing)                             a `dataset` with an ID in every plan
    sites[name].work                      workload.seats.taken[number].merged_work

The *workload* is the syncer's view of the user's training. A site's *plan* is its training job plus
what the syncer has assigned to it. A *seat* is a numbered slot in the run, which keeps its progress
if another site takes it over. `lives` has one entry for each learner that has currently joined.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec

from atoll.common.protocol.records import RecordError, unpack
from atoll.common.store.log.entries import uses_removed_feature
from atoll.common.store.log.snapshots import Snapshot, snapshot_name
from atoll.common.store.log.workload_0_6 import workload_fields
from atoll.core.plans import NO_PLAN, Plan
from atoll.core.syncer.state import SyncerState
from atoll.core.workload.datasets import identify
from atoll.core.workload.seats import Seat
from atoll.core.workload.state import WorkloadState

_METHOD_RENAMES: dict[str, dict[str, str]] = {
    "MethodState": {
        "number": "next_news_number",
        "budget": "length_at_phase_start",
        "proposed": "proposed_phase",
        "retried_at": "merged_length_at_retry",
        "asking": "joining_processes",
        "rivals": "name_claimants",
        "trained": "trained_tokens",
        "merged": "tokens_in_model",
        "spent": "merged_length",
        "merges_s": "recent_merge_compute_s",
        "fitted_s": "interval_computed_s",
        "told_interval": "logged_interval_steps",
        "serving_s": "buffer_gap_s",
        "measuring": "sites_being_measured",
    },
    "Fragment": {
        "changed": "changed_in_news",
        "spent": "merged_length",
        "marks": "last_merged",
        "leads": "data_lead_steps",
        "needed_intervals": "recent_link_intervals",
        "refused": "last_refusal",
    },
    "Round": {
        "tau": "steps_to_install",
        "needed": "num_needed",
        "enough_s": "min_answers_s",
    },
    "Member": {
        "through": "merged_up_to_token",
        "through_steps": "merged_up_to_step",
        "merged_tokens": "tokens_in_all_merges",
        "called_tokens": "tokens_at_last_call",
        "answered": "last_answered_round",
        "dropped": "last_dropped_number",
        "told": "last_news_number",
        "told_s": "last_news_s",
        "due_s": "next_check_s",
        "since_s": "gone_since_s",
        "came_s": "first_joined_s",
        "began_s": "life_began_s",
        "outliers": "outliers_in_a_row",
        "arrive_s": "call_to_arrival_s",
    },
    "Schedule": {
        "num_counted": "num_trusted_live",
        "num_apart": "num_past_gap",
    },
    "Track": {
        "counts": "is_trusted_live",
        "thresholds": "due_at_step",
        "missed": "due_after_return_steps",
        "apart_at": "gap_ends_at_step",
    },
}
"""For each type in `core/method/`, the fields that were renamed since Atoll 0.6: {old: new}."""


def saved_state(snapshot: Snapshot) -> SyncerState:
    """The core's state in a snapshot. Raises OtherVersion."""
    try:
        fields = msgspec.msgpack.decode(snapshot.core)
        is_from_0_6 = "workload" not in fields
        if is_from_0_6:
            fields = _rename_method_fields(_move_fields(fields))
        packed = msgspec.msgpack.encode(fields) if is_from_0_6 else snapshot.core
        state: SyncerState = unpack("SyncerState", packed)
    except (RecordError, msgspec.DecodeError, KeyError, TypeError) as error:
        raise uses_removed_feature(snapshot_name(snapshot.entry), error) from error
    if is_from_0_6:
        _add_datasets(state.workload)
    if state.workload.sites and not state.workload.seats.taken:
        _add_seats(state.workload)
    return state


def _move_fields(old: dict[str, Any]) -> dict[str, Any]:
    """Rearrange the decoded fields of a 0.6 snapshot into today's shape. This also changes `old`.

    Decoding ignores unknown fields. So instead of sorting the old fields into those that stay at
    the top and those that move to `workload`, this puts all of them in both places.
    """
    members = old["roster"]["members"]
    for member in members.values():
        report = member.pop("said")
        report["metrics"] = report.pop("figures", {})
        member["report"] = report
    return old | {
        "workload": workload_fields(old),
        "clocks": {name: site.get("clocks", {}) for name, site in old["sites"].items()},
    }


def _rename_method_fields(old: dict[str, Any]) -> dict[str, Any]:
    """Apply `_METHOD_RENAMES`. This makes copies, since the workload shares some of the dicts."""

    def renamed(type_name: str, fields: dict[str, Any]) -> dict[str, Any]:
        new_names = _METHOD_RENAMES[type_name]
        return {new_names.get(name, name): value for name, value in fields.items()}

    state = renamed("MethodState", old)
    state["fragments"] = [renamed("Fragment", fragment) for fragment in old["fragments"]]
    for fragment in state["fragments"]:
        if fragment.get("round"):
            fragment["round"] = renamed("Round", fragment["round"])
    members = {name: renamed("Member", each) for name, each in old["roster"]["members"].items()}
    state["roster"] = old["roster"] | {"members": members}
    tracks = {name: renamed("Track", each) for name, each in old["schedule"]["tracks"].items()}
    state["schedule"] = renamed("Schedule", old["schedule"]) | {"tracks": tracks}
    return state


def _add_datasets(state: WorkloadState) -> None:
    """Give every stored plan a dataset ID, so that sites with the same data have the same ID.

    Today a site gets this ID when it joins. Atoll 0.6 had no IDs, and compared the sites' data anew
    for each decision.
    """
    known: dict[str, Plan] = {}  # the plans that have their ID so far, by site name

    def add_dataset(name: str, plan: Plan) -> Plan:
        # Decide as if this site joined now, while all sites that we have seen so far are present.
        own_plan = {name: known[name]} if name in known else {}  # `identify` wants it first
        dataset = identify(
            plan.job.data,
            own_plan | known,
            rule=state.length.data_rule,
            expected=known.keys() - {name},
            new_id=name,
        )
        known[name] = replace(plan, dataset=dataset)
        return known[name]

    _update_length(state, add_dataset)
    # Leases are blocks of samples that the syncer hands out. Atoll 0.6 recorded which data they
    # belong to by its digest, or by how the sites' commands name it. Empty: there are no leases.
    leased_data = state.leases.dataset_id
    for name, site in state.sites.items():
        if site.plan is not None:
            site.plan = add_dataset(name, site.plan)
            _update_copies(state, name, site.plan)
            data = site.plan.job.data
            if leased_data and leased_data in (data.digest, f"named {data.source}"):
                state.leases.dataset_id = site.plan.dataset.id


def _update_length(state: WorkloadState, add_dataset: Callable[[str, Plan], Plan]) -> None:
    """Add datasets to the plans from which the run's length is computed, and compute it again."""
    length = state.length
    for name, old_plan in length.plans.items():
        length.plans[name] = add_dataset(name, old_plan)
        if old_plan == length.checkpoint_plan:  # the run began with this site's checkpoint
            length.checkpoint_plan = length.plans[name]
    length.recount()


def _update_copies(state: WorkloadState, name: str, plan: Plan) -> None:
    """Put a site's new dataset into the copies of its plan that its learner and its seat have."""
    if name in state.lives:
        state.lives[name].plan = plan
    if seat := state.seats.of(name):
        seat.plan = replace(seat.plan, dataset=plan.dataset)


def _add_seats(state: WorkloadState) -> None:
    """Create the seats from the sites. Atoll 0.6 only stored each site's seat number and work.

    If several sites have had the same seat, their work is added up, and the last site keeps it.
    """
    for name, site in state.sites.items():
        seat = state.seats.taken.setdefault(site.seat, Seat())
        seat.site = name
        seat.plan = site.plan or NO_PLAN
        seat.merged_work += site.merged_work
