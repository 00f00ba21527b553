"""Snapshots: the state of a run after a given entry, so that readers can start there."""

from __future__ import annotations

import sys
from typing import Any

import msgspec

from atoll.common.protocol.constants import FORMAT
from atoll.common.store.interface import Blobs
from atoll.common.store.log.chain import Chain
from atoll.common.store.log.entries import Usage, decoded, seal, unseal
from atoll.tensors.settings import Merging

SNAPSHOTS = "snap"


class Kept(msgspec.Struct, frozen=True):
    """A kept snapshot. By then, `tokens` had been merged and `spent` of the budget used.

    A `mark` such as "25%" means that it is the first snapshot after that share of the budget. It
    stays for rollbacks, unless such snapshots take too much of the disk (`retention.py`).
    """

    entry: int
    tokens: int
    spent: int
    mark: str
    written_s: float = 0.0
    """When it was written, in seconds since 1970."""
    num_bytes: int = 0
    """The size of the model's files that it needs. Other snapshots may share them."""
    is_undone: bool = False
    """The run was rolled back to an earlier snapshot."""
    is_full: bool = False
    """It has its own full copy of every fragment, so damage to earlier files can't hide in it."""
    free_bytes: int = sys.maxsize
    """The free disk space when it was written. A bucket has no limit."""


class Snapshot(msgspec.Struct, frozen=True):
    """The state after `entry`, whose digest is `digest`. `core` is the syncer core's state."""

    entry: int
    digest: str
    epoch: int
    owners: tuple[int, ...]
    """The first log entry of each syncer that has owned the run. These are never deleted."""
    numbers: dict[str, Any]
    """The settings that can't change during a run: P, and how fragments are merged."""
    merging: Merging | None
    """Stored here because version 0, which determined it, may have been deleted by now."""
    layout: dict[str, Any]
    chains: dict[int, Chain]
    """Each fragment's files. The mergers' state isn't stored: they rebuild it from increments."""
    core: bytes
    kept: tuple[Kept, ...]
    """The snapshots that are kept, oldest first. The last is this one."""
    revoked: dict[str, int] = {}
    """For each name, when its passes were revoked, in ms."""
    format: int = FORMAT
    usage: Usage | None = None


def snapshot_name(entry: int) -> str:
    """The file name of the snapshot taken after an entry."""
    return f"{SNAPSHOTS}/{entry:012d}"


def read_snapshot(blobs: Blobs, name: str) -> Snapshot | None:
    """Read a snapshot. None if it was deleted in the meantime. Raises `LogDamaged`."""
    body = blobs.get(name)
    return None if body is None else decoded(name, unseal(name, body)[1], Snapshot)


def write_snapshot(blobs: Blobs, snapshot: Snapshot) -> None:
    """Write a snapshot. The files that it refers to must already exist."""
    blobs.create(snapshot_name(snapshot.entry), seal(snapshot)[1])
