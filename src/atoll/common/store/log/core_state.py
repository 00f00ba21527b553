"""Reads the state of the syncer's core (its state machine) from a snapshot of a run.

A current snapshot only has to be decoded. Runs of Atoll 0.6 must still resume and export, so their
snapshots are converted in three steps:

1. `_move_fields` rearranges the decoded fields. The *workload* (the syncer's view of the user's
   training) is now a part of its own, whose fields `workload_0_6.py` collects and renames.
2. `method_0_6.py` renames the other fields. The result decodes as today's `SyncerState`.
3. `additions_0_6.py` computes what Atoll 0.6 didn't store.

The first step moves these fields (simplified):

    Atoll 0.6                             now
    roster.members[name].said.figures     roster.members[name].report.metrics
    roster.members                        also workload.lives
    tally.compared                        workload.num_batch_mismatches
    length, leases, sites                 workload.length, workload.leases, workload.sites
    sites[name].clocks                    clocks[name]
"""

from __future__ import annotations

from typing import Any

import msgspec

from atoll.common.protocol.records import RecordError, unpack
from atoll.common.store.log.additions_0_6 import add_datasets, add_seats
from atoll.common.store.log.entries import uses_removed_feature
from atoll.common.store.log.method_0_6 import with_method_fields_renamed
from atoll.common.store.log.snapshots import Snapshot, snapshot_name
from atoll.common.store.log.workload_0_6 import workload_fields
from atoll.core.syncer.state import SyncerState


def saved_state(snapshot: Snapshot) -> SyncerState:
    """The core's state in a snapshot. Raises OtherVersion."""
    try:
        fields = msgspec.msgpack.decode(snapshot.core)
        is_from_0_6 = "workload" not in fields
        if is_from_0_6:
            fields = with_method_fields_renamed(_move_fields(fields))
        packed = msgspec.msgpack.encode(fields) if is_from_0_6 else snapshot.core
        state: SyncerState = unpack("SyncerState", packed)
    except (RecordError, msgspec.DecodeError, KeyError, TypeError) as error:
        raise uses_removed_feature(snapshot_name(snapshot.entry), error) from error
    if is_from_0_6:
        add_datasets(state.workload)
    if state.workload.sites and not state.workload.seats.taken:
        add_seats(state.workload)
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
