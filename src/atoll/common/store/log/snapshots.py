"""Snapshots: files with the whole state of a run after a given log entry.

A reader starts at the newest snapshot instead of at the first entry, so older entries can be
deleted (`retention.py`). A snapshot doesn't contain the model's values, but lists the files that
have them. `atoll rollback` and `atoll export` can use any snapshot that is kept.
"""

from __future__ import annotations

import sys
from typing import Any

import msgspec

from atoll.common.protocol.file_format import FORMAT
from atoll.common.store.interface import Blobs
from atoll.common.store.log.chain import Chain
from atoll.common.store.log.entries import Usage, decoded, seal, unseal
from atoll.tensors.settings import Merging

SNAPSHOTS = "snap"


class Kept(msgspec.Struct, frozen=True):
    """A summary of a snapshot that is kept."""

    entry: int
    """The number of the last log entry that the snapshot covers."""
    tokens: int
    """How many tokens had been merged by then."""
    spent: int
    """How much of the run's budget (its length) had been used by then."""
    milestone: str = msgspec.field(name="mark")  # its name in files
    """A milestone such as "25%", if this is the first snapshot after that share of the budget.

    Such a snapshot stays for rollbacks, unless these take too much of the disk (`retention.py`).
    """
    written_s: float = 0.0
    """When it was written, in seconds since 1970."""
    num_bytes: int = 0
    """The size of the model's files that it needs. Other snapshots may share them."""
    is_undone: bool = False
    """Whether the run has since been rolled back to an earlier snapshot."""
    is_full: bool = False
    """Whether it has its own full copy of every fragment, and so doesn't depend on earlier files.
    """
    free_bytes: int = sys.maxsize
    """The free disk space when it was written. A bucket has no limit."""


class Snapshot(msgspec.Struct, frozen=True):
    """A run's state after the log entry number `entry`, whose digest is `digest`.

    `core` is the encoded state of the syncer's core, which `core_state.saved_state` reads.
    """

    entry: int
    digest: str
    epoch: int
    owners: tuple[int, ...]
    """The first log entry of each syncer that has owned the run. These are never deleted."""
    numbers: dict[str, Any]
    """The settings that can't change during a run: P, and how fragments are merged."""
    merging: Merging | None
    """The settings for merging. They were derived from version 0, which may be deleted by now."""
    layout: dict[str, Any]
    chains: dict[int, Chain]
    """Each fragment's files. The mergers' state isn't stored: they rebuild it from increments."""
    core: bytes
    kept: tuple[Kept, ...]
    """The snapshots that are kept, oldest first. The last is this one."""
    revoked: dict[str, int] = {}
    """For each name, when its passes (credentials) were revoked, in milliseconds since 1970."""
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
