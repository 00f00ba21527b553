"""Rolls back to an older model: its values become the next version of each fragment.

This way version numbers never decrease. Learners drop their unmerged work, and download the old
values. The work that was undone no longer counts towards the budget. To write its log entry, a
rollback takes over the run. A running syncer waits for it to finish, and then takes the run back.
"""

from __future__ import annotations

from atoll.blobs.interface import Blobs
from atoll.core.effects import Merge
from atoll.core.reasons import Reason
from atoll.core.syncer_state import SyncerState
from atoll.run_log import RunNotFound
from atoll.run_log.entries import NewVersion, Stopped
from atoll.run_log.names import ALL, VersionName
from atoll.run_log.reader import read_run
from atoll.run_log.snapshots import Snapshot, read_snapshot, snapshot_name
from atoll.run_log.versions import read_full, read_parameters
from atoll.run_log.writer import Writer, take_from_syncer
from atoll.tensors.raw_bytes import byte_view
from atoll.wire.records import unpack


def roll_back(blobs: Blobs, number: int) -> int:
    """Roll back to a snapshot. Returns how many tokens had been merged by then."""
    snapshot = read_snapshot(blobs, snapshot_name(number))
    if snapshot is None:
        raise RunNotFound(f"there is no snapshot {number}: `atoll export RUN --list` shows them")
    writer = take_from_syncer(blobs, is_rollback=True)  # do this first: big models load slowly
    facts: list[NewVersion] = []
    try:
        facts = _copy_versions(blobs, snapshot, writer)
    finally:  # even after an error or Ctrl-C, because the syncer is waiting
        writer.append([*facts, Stopped(has_ended=False)])
    return snapshot.kept[-1].tokens


def _copy_versions(blobs: Blobs, snapshot: Snapshot, writer: Writer) -> list[NewVersion]:
    then: SyncerState = unpack("SyncerState", snapshot.core)
    _, found = read_parameters(blobs, read_run(blobs))
    assert found is not None, "a run with a snapshot has a layout"
    facts = []
    for fragment, version in snapshot.versions.items():
        old = read_full(blobs, found.layout, fragment, version).published
        following = found.held[fragment].published.version + 1
        name = str(VersionName(fragment, following, writer.epoch, writer.number, old.digest, ALL))
        blobs.create(name, byte_view(old.values))
        state = then.fragments[fragment]
        merge = Merge(
            fragment,
            following,
            merged_tokens=state.merged_tokens,
            reason=Reason("rollback", f"back to snapshot {snapshot.entry}"),
            spent=state.spent,
        )
        facts.append(NewVersion(merge, old.digest, name))
    return facts
