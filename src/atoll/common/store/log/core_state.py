"""Reads the state of the syncer's core (its state machine) from a snapshot of a run."""

from __future__ import annotations

from atoll.common.protocol.file_format import FORMAT, written_by_other
from atoll.common.protocol.records import RecordError, unpack
from atoll.common.store.log import OtherVersion
from atoll.common.store.log.entries import uses_removed_feature
from atoll.common.store.log.snapshots import Snapshot, snapshot_name
from atoll.core.syncer.state import SyncerState


def check_resumable(name: str, file_format: int) -> None:
    """Raise OtherVersion unless a syncer can continue from a file with this format."""
    if file_format != FORMAT:
        fix = "export the run with `atoll export`, and start a new run from that model"
        raise OtherVersion(name, f"{written_by_other(file_format)}: {fix}")


def saved_state(snapshot: Snapshot) -> SyncerState:
    """The core's state in a snapshot. Raises OtherVersion."""
    name = snapshot_name(snapshot.entry)
    check_resumable(name, snapshot.format)
    try:
        state: SyncerState = unpack("SyncerState", snapshot.core)
    except RecordError as error:
        raise uses_removed_feature(name, error) from error
    return state
