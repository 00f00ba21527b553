"""Reads the syncer core's state from a snapshot, also from one that Atoll 0.6 has written."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec

from atoll.common.protocol.records import RecordError, unpack
from atoll.common.store.log.entries import uses_removed_feature
from atoll.common.store.log.snapshots import Snapshot, snapshot_name
from atoll.core.plans import NO_PLAN, Plan
from atoll.core.syncer.state import SyncerState
from atoll.core.workload.datasets import identify
from atoll.core.workload.seats import Seat
from atoll.core.workload.state import WorkloadState


def saved_state(snapshot: Snapshot) -> SyncerState:
    """The core's state in a snapshot. Raises OtherVersion."""
    try:
        plain = msgspec.msgpack.decode(snapshot.core)
        is_old = "workload" not in plain
        packed = msgspec.msgpack.encode(_with_workload(plain)) if is_old else snapshot.core
        state: SyncerState = unpack("SyncerState", packed)
    except (RecordError, msgspec.DecodeError, KeyError, TypeError) as error:
        raise uses_removed_feature(snapshot_name(snapshot.entry), error) from error
    if is_old:
        _add_datasets(state.workload)
    if state.workload.sites and not state.workload.seats.taken:
        _add_seats(state.workload)
    return state


def _with_workload(old: dict[str, Any]) -> dict[str, Any]:
    """Atoll 0.6 kept the method's and the workload's fields together. Each type ignores the fields
    that it doesn't know, so both get all of them.
    """
    lives, num_compared = old["roster"]["members"], old["tally"].get("compared", 0)
    for life in lives.values():
        life["report"] = report = life.pop("said")  # these two fields had other names in 0.6
        report["metrics"] = report.pop("figures", {})
    return old | {
        "workload": old | {"lives": lives, "num_compared": num_compared},
        "clocks": {name: site.get("clocks", {}) for name, site in old["sites"].items()},
    }


def _add_datasets(state: WorkloadState) -> None:
    """Atoll 0.6 compared the sites' data anew for each decision, and had no IDs for it."""
    length, known = state.length, dict[str, Plan]()

    def identified(name: str, plan: Plan) -> Plan:
        dataset = identify(plan.job.data, known, length.data, known.keys() - {name}, new_id=name)
        known[name] = replace(plan, dataset=dataset)
        return known[name]

    for name, plan in length.plans.items():
        length.plans[name] = identified(name, plan)
        if plan == length.checkpoint:
            length.checkpoint = length.plans[name]
    length.recount()
    leased = state.leases.data
    for name, site in state.sites.items():
        if site.plan is None:
            continue
        site.plan, data = identified(name, site.plan), site.plan.job.data
        if name in state.lives:
            state.lives[name].plan = site.plan
        if seat := state.seats.of(name):
            seat.plan = replace(seat.plan, dataset=site.plan.dataset)
        if leased and leased in (data.digest, f"named {data.source}"):
            state.leases.data = site.plan.dataset.id


def _add_seats(state: WorkloadState) -> None:
    """Atoll 0.6 counted the work by site, and not by seat."""
    for name, site in state.sites.items():
        plan = site.plan or NO_PLAN
        seat = state.seats.taken.setdefault(site.seat, Seat())
        seat.site, seat.plan, seat.work = name, plan, seat.work + site.work
