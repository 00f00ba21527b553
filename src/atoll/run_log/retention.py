"""Deletes files that the run no longer needs.

A restart reads the newest snapshot, or the one before it if that is damaged. The log and all
`.step` files are therefore kept from the older of the two onwards. Older snapshots are deleted,
except for some that the user can roll back to. These don't need the log.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from atoll.blobs.interface import Blobs
from atoll.run_log import LogDamaged
from atoll.run_log.entries import entry_name, number_in
from atoll.run_log.names import VERSIONS, read_name
from atoll.run_log.reader import LOG
from atoll.run_log.snapshots import SNAPSHOTS, Kept, Snapshot, read_snapshot, snapshot_name

KEEP_LAST = 2
"""How many of the newest snapshots to keep, along with the log from the oldest of them onwards."""


@dataclass(frozen=True, slots=True)
class Retention:
    """Which snapshots to keep: the newest, and permanent ones spread evenly over the budget."""

    num_permanent: int = 0
    """How many to keep permanently. With 4, the first one after each quarter of the budget."""
    budget: int = 1

    def reason(self, kept: Kept, among: Sequence[Kept]) -> str:
        """Why a snapshot is kept. Empty if it isn't. `among` lists all snapshots, oldest first."""
        why = f"the first after {kept.mark} of the budget" if kept.mark else ""
        if kept in among[-KEEP_LAST:]:
            why = why or "among the newest"
        return f"{why}; undone by a rollback" if why and kept.is_undone else why

    def kept(self, snapshots: Sequence[Kept]) -> tuple[Kept, ...]:
        """Which of these snapshots to keep, oldest first."""
        return tuple(each for each in snapshots if self.reason(each, snapshots))

    def mark(self, spent_before: int, spent: int) -> str:
        """The budget milestone just passed, such as "25%", if it calls for a permanent snapshot."""
        before, now = (self.num_permanent * each // self.budget for each in (spent_before, spent))
        return f"{now / self.num_permanent:.0%}" if now > before else ""


def remove_unneeded(blobs: Blobs, newest: Snapshot) -> None:
    """Delete everything that isn't needed for a restart or by a kept snapshot.

    This is safe even if the syncer hasn't yet noticed that another one has taken over. Its newest
    snapshot is older than the new owner's, so it only deletes what the new owner doesn't need
    either.
    """
    stays = {snapshot_name(each.entry) for each in newest.kept}
    old = [name for name in blobs.names(SNAPSHOTS) if number_in(name) < newest.entry]
    unneeded = [name for name in old if name not in stays]
    oldest = _oldest_to_recover_from(blobs, newest)
    if oldest is not None:
        owners = {entry_name(number) for number in newest.owners}
        entries = [name for name in blobs.names(LOG) if number_in(name) <= oldest.entry]
        unneeded += [name for name in entries if name not in owners]
        unneeded += _old_versions(blobs, newest, oldest)
    blobs.delete(unneeded)


def _oldest_to_recover_from(blobs: Blobs, newest: Snapshot) -> Snapshot | None:
    """The oldest snapshot that a restart may need. None if we can't tell, so nothing is deleted."""
    if len(newest.kept) < KEEP_LAST:
        return None  # there are too few, so a restart may need the log from its beginning
    with suppress(LogDamaged):
        return read_snapshot(blobs, snapshot_name(newest.kept[-KEEP_LAST].entry))
    return None


def _old_versions(blobs: Blobs, newest: Snapshot, oldest: Snapshot) -> list[str]:
    """The version files that no kept snapshot and no restart needs."""
    used = {blob for each in newest.kept for blob in each.blobs}
    for snapshot in (newest, oldest):
        for version in snapshot.versions.values():
            used |= {version.blob, *version.recent}
    since = {fragment: version.number for fragment, version in oldest.versions.items()}
    found = []
    for name in blobs.names(VERSIONS):
        each = read_name(name)
        if each.version <= since.get(each.fragment, -1) and name not in used:
            found.append(name)
    return found


def make_room(blobs: Blobs, newest: Snapshot) -> bool:
    """Free disk space by deleting older, non-permanent snapshots. False if there are none."""
    older = [each for each in newest.kept[:-1] if not each.mark]
    stays = {blob for each in newest.kept if each not in older for blob in each.blobs}
    names = [snapshot_name(each.entry) for each in older]
    names += [blob for each in older for blob in each.blobs if blob not in stays]
    blobs.delete(names)
    return bool(older)
