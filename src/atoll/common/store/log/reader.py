"""Reads a run's log: its newest snapshot, then all later entries. Doesn't change anything.

A syncer calls `read_run` to resume a run, and commands such as `atoll export` call it while the
syncer may be writing. The syncer deletes old entries after a snapshot, so a reader may find a gap.
If a newer snapshot explains the gap, the reader starts over from there. Otherwise the log is
damaged.

An entry holds *facts*, such as a merge, and the digest of the entry before it. The process that
writes the log is the run's *owner*, and an entry's `epoch` rises whenever the owner changes.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from atoll.common.store import LateListing
from atoll.common.store.disk import Disk
from atoll.common.store.interface import Blobs
from atoll.common.store.listing import own_names
from atoll.common.store.log import LogDamaged, OtherVersion, RunNotFound
from atoll.common.store.log.entries import (
    Begun,
    Entry,
    Fact,
    Usage,
    checked_name,
    decoded,
    entry_name,
    number_in,
    unseal,
)
from atoll.common.store.log.snapshots import SNAPSHOTS, Snapshot, read_snapshot
from atoll.common.store.places import is_bucket, store_at

LOG = "log"
"""The folder of the entries."""


class Trimmed(Exception):
    """The next entries were deleted because there is a newer snapshot. Restart from there."""


@dataclass
class Cursor:
    """A position in the log: the `number`, `digest` and `epoch` of the last entry that was read."""

    blobs: Blobs
    """The run's store: a folder or a bucket."""
    number: int = 0
    digest: str = ""
    epoch: int = 0

    def read(self) -> Entry | None:
        """Read the next entry. Raises `Trimmed` or `LogDamaged`.

        None doesn't mean that the log ends here: the entry may have been deleted long ago. Use
        `read_to_end` before you rely on that. It also lists the log, which costs more in a bucket.
        """
        name = entry_name(self.number + 1)
        body = self.blobs.get(name)
        if body is None:
            return None
        digest, text = unseal(name, body)
        entry = decoded(name, text, Entry)
        if entry.after != self.digest:
            self._raise_for_gap(name, "it doesn't follow the entry before it")
        self.number, self.digest, self.epoch = self.number + 1, digest, entry.epoch
        return entry

    def read_to_end(self) -> Iterator[Entry]:
        """Read all entries up to the real end of the log. Raises `Trimmed` or `LogDamaged`."""
        while True:
            while (entry := self.read()) is not None:
                yield entry
            later_names = own_names(self.blobs, LOG, after=entry_name(self.number))
            if not later_names:
                return
            name = entry_name(self.number + 1)
            if later_names[0] != name:
                self._raise_for_gap(name, f"it is missing, but {later_names[0]} exists")
            # Otherwise the next entry was written just now, so read on.

    def _raise_for_gap(self, name: str, reason: str) -> NoReturn:
        """Raise `LogDamaged`, or `Trimmed` if a newer snapshot explains it."""
        snapshots = own_names(self.blobs, SNAPSHOTS)
        if snapshots and number_in(snapshots[-1]) > self.number:
            raise Trimmed
        raise LogDamaged(name, reason)


@dataclass(frozen=True)
class Recovered:
    """What was read from a log: a snapshot, if there is one, and all entries after it."""

    snapshot: Snapshot | None
    entries: list[Entry]
    end: Cursor
    """The position after the last entry."""
    owners: tuple[int, ...]
    """The number of the first entry of each process that has owned the run. These are never
    deleted.
    """
    notes: tuple[str, ...] = ()
    """Warnings about damaged files that the reader worked around."""

    @property
    def facts(self) -> list[Fact]:
        """The facts of all entries, in order."""
        return [fact for entry in self.entries for fact in entry.facts]

    @property
    def last_facts(self) -> tuple[Fact, ...]:
        """The facts of the last entry."""
        return self.entries[-1].facts if self.entries else ()

    @property
    def usage(self) -> Usage | None:
        """The money and time that the run has used. None if no syncer has recorded that yet."""
        for entry in reversed(self.entries):
            if entry.usage is not None:
                return entry.usage
        return None if self.snapshot is None else self.snapshot.usage

    @property
    def numbers(self) -> dict[str, Any]:
        """The settings that can't change, from the snapshot or the run's first entry."""
        if self.snapshot is not None:
            return self.snapshot.numbers
        return next(fact.numbers for fact in self.facts if isinstance(fact, Begun))


def read_run(blobs: Blobs) -> Recovered:
    """Read a run. Raises `RunNotFound`, `LogDamaged` or `OtherVersion`."""
    check_first_entry(blobs)
    while True:
        try:
            return _read_once(blobs)
        except Trimmed:
            continue  # a newer snapshot replaced the entries while we were reading


def check_first_entry(blobs: Blobs) -> None:
    """Raise OtherVersion if the run was begun in a format that this version doesn't read.

    Later entries and snapshots may have a newer format, and still depend on the old version's
    rules. The first entry is never deleted.
    """
    name = entry_name(1)
    if (body := blobs.get(name)) is not None:
        with suppress(LogDamaged):  # a snapshot may have replaced this entry
            unseal(name, body)


def _read_once(blobs: Blobs) -> Recovered:
    """Make one attempt to read the run. Raises `Trimmed` if the caller should try again."""
    snapshot, snapshot_error = _newest_snapshot(blobs)
    cursor = Cursor(blobs)
    owners: tuple[int, ...] = ()
    if snapshot is not None:
        cursor = Cursor(blobs, snapshot.entry, snapshot.digest, snapshot.epoch)
        owners = snapshot.owners
    try:
        entries, owners = _read_entries(cursor, owners)
    except Trimmed:
        if snapshot_error is not None:
            # The newer snapshot is the damaged one, and the log before it is already deleted.
            # Another attempt would end in the same way.
            raise snapshot_error from None
        raise
    if not entries and snapshot is None:
        raise snapshot_error or RunNotFound("there is no run here")
    notes = []
    if snapshot_error is not None:
        notes.append(f"{snapshot_error.what}; using an older one and the log instead")
    if not entries and not own_names(blobs, LOG):  # retention never deletes the first entry
        lost = "Later merges and revocations are lost, and running sites must be restarted"
        notes.append(f"the log is missing; continuing from snapshot {cursor.number}. {lost}")
    return Recovered(snapshot, entries, cursor, owners, tuple(notes))


def _read_entries(cursor: Cursor, owners: tuple[int, ...]) -> tuple[list[Entry], tuple[int, ...]]:
    """Read all remaining entries, which moves the cursor to the end of the log.

    Returns the entries, and `owners` plus the number of each entry that begins a new epoch.
    """
    entries: list[Entry] = []
    epoch = cursor.epoch
    for entry in cursor.read_to_end():
        entries.append(entry)
        if entry.epoch > epoch:
            owners = (*owners, cursor.number)
            epoch = entry.epoch
    return entries, owners


def _newest_snapshot(blobs: Blobs) -> tuple[Snapshot | None, LogDamaged | None]:
    """The newest undamaged snapshot, and the error from the newest damaged one that was skipped.

    The log is kept from the second-newest snapshot onwards, so a run survives one damaged snapshot.
    """
    damage: LogDamaged | None = None
    for name in reversed(own_names(blobs, SNAPSHOTS)):
        try:
            snapshot = read_snapshot(blobs, name)
        except LogDamaged as error:
            damage = damage or error
            continue
        if snapshot is not None:
            return snapshot, damage
    return None, damage


def blobs_of(root: Path | str, run: str, disk: Disk | None = None) -> Blobs:
    """The store for a new or existing run. Raises OtherVersion if an older Atoll wrote it."""
    address = f"{root}/{checked_name(run)}"
    # Only older versions of Atoll wrote manifests.
    if not is_bucket(address) and any(Path(address).glob("manifest-*.json")):
        fix = "continue with the version that wrote it, or start a new run in another folder"
        raise OtherVersion(address, f"was written by an older version of Atoll: {fix}")
    return store_at(address, disk)


def has_begun(blobs: Blobs) -> bool:
    """Whether the run has started."""
    return bool(own_names(blobs, LOG) or own_names(blobs, SNAPSHOTS))


def is_being_written(blobs: Blobs, within_s: float) -> bool:
    """Whether the log gets a new entry within this time, which shows that a syncer is running.

    This works even if our clock differs from the syncer's. Raises LateListing if the store's
    listing hides entries that exist.
    """
    last_number = max(map(number_in, own_names(blobs, LOG)), default=0)
    deadline_s = time.monotonic() + within_s
    while blobs.get(entry_name(last_number + 1)) is None:
        if last_number == 0 or time.monotonic() > deadline_s:
            return False
        time.sleep(blobs.poll_s)
    # We have just read the new entry, so a listing must show it.
    if not own_names(blobs, LOG, after=entry_name(last_number)):
        raise LateListing
    return True


def read_run_in(root: Path | str, run: str, disk: Disk | None = None) -> tuple[Blobs, Recovered]:
    """Open the store of the run `run` below `root`, and read its log without taking it over."""
    blobs = blobs_of(root, run, disk)
    try:
        return blobs, read_run(blobs)
    except RunNotFound:
        raise RunNotFound(
            f"run {run!r} isn't in {root}: check the folder and the name, or start a new "
            "run with `atoll init`"
        ) from None
