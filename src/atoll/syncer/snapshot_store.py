"""Writes a run's snapshots to its store, and deletes old ones to limit the disk space they take.

A snapshot is the run's state after one log entry; `snapshots.py` decides when to take it. For each
fragment of the model it has a `Chain`, which lists the fragment's files: a full copy, and one
increment for each merge since. *Folding* adds the increments up into a new full copy.

Each snapshot also lists the snapshots to keep, with a `Kept` record for each, and all others are
deleted. `Retention` chooses them: the newest, and for `atoll rollback` the first after each
*milestone*, such as each tenth of the run's length (its *budget*).
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Iterable
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from atoll.common.store import DiskFull, StoreError
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.chain import Chain
from atoll.common.store.log.retention import excess_milestones, make_room, remove_unneeded
from atoll.common.store.log.snapshots import Kept, Snapshot, write_snapshot
from atoll.syncer.context import Context

log = logging.getLogger("atoll.syncer")

SNAPSHOT_DELETED = (
    "the snapshot at {} of the budget was deleted: snapshots for rollbacks may only take a quarter "
    "of the free disk"
)


class CapturedRun(Struct, frozen=True):
    """A copy of the run's state right after one log entry, to be written as a snapshot."""

    snapshot: Snapshot
    """The snapshot, without its list of the snapshots to keep (`kept`)."""
    merged_tokens: int
    spent_budget: int
    """How much of the run's budget is merged."""
    trouble: str = ""
    """Why a fragment couldn't be folded; empty if there was no problem. Only for `snapshots.py`."""


class SnapshotStore:
    """The snapshots in a run's store. The methods that write block, so call them on a worker."""

    def __init__(self, context: Context, newest: Snapshot | None) -> None:
        self.newest = newest
        """The last snapshot that was written."""
        self.retention = context.settings.retention
        self.disk_warnings: list[str] = []
        """For the user: the snapshots for rollbacks that had to be deleted."""
        self._blobs = context.log.blobs
        self._counts = context.counts
        self._trimmed: Snapshot | None = None
        """The result of the last `make_room`. Trimming the same snapshot again frees nothing."""

    @property
    def budget_at_newest(self) -> int:
        """How much of the budget was merged at the newest snapshot."""
        if self.newest is None:
            return 0
        return self.newest.kept[-1].spent  # a snapshot's last record is its own

    def write(self, capture: CapturedRun) -> None:
        """Write a snapshot, and delete the files that it makes unnecessary. Raises StoreError."""
        snapshot = self._with_kept(capture)
        try:
            write_snapshot(self._blobs, snapshot)
        except DiskFull:
            # Without new snapshots the log can't be cleaned up, and would fill the disk.
            self.make_room()
            snapshot = self._with_kept(capture)
            write_snapshot(self._blobs, snapshot)
        self.newest = snapshot
        self._counts.snapshots += 1
        remove_unneeded(self._blobs, snapshot)

    def _with_kept(self, capture: CapturedRun) -> Snapshot:
        """Return the captured snapshot with its list of the snapshots to keep, itself included.
        `remove_unneeded` later deletes the files of all others.
        """
        own = self._record_of(capture)
        previously_kept = self.newest.kept if self.newest else ()
        # An older snapshot can only have more tokens than this one if a rollback has undone it.
        older_records = [
            replace(older, is_undone=older.is_undone or older.tokens > capture.merged_tokens)
            for older in previously_kept
        ]
        # A trainer may write its new checkpoint before it deletes the old one. So the disk only
        # counts as short if it was at the last snapshot too.
        free_bytes = own.free_bytes
        if older_records:
            free_bytes = max(older_records[-1].free_bytes, free_bytes)
        # If the milestones take too much of the disk, some lose their label and become ordinary.
        excess = excess_milestones(self._blobs, older_records, capture.snapshot.chains, free_bytes)
        for given_up in excess:
            log.info(SNAPSHOT_DELETED.format(given_up.milestone))  # no warning: the run is fine
            older_records[older_records.index(given_up)] = replace(given_up, milestone="")
        return replace(capture.snapshot, kept=self.retention.kept([*older_records, own]))

    def _record_of(self, capture: CapturedRun) -> Kept:
        """The captured snapshot's own item in the list of kept snapshots."""
        snapshot = capture.snapshot
        chains = snapshot.chains
        milestone = self.retention.milestone(self.budget_at_newest, capture.spent_budget)
        # It is *full* if it has a full copy of the model that isn't just the last snapshot's.
        has_new_files = chains != (self.newest.chains if self.newest else {})
        is_full = has_new_files and all(chain.num_unfolded == 0 for chain in chains.values())
        return Kept(
            entry=snapshot.entry,
            tokens=capture.merged_tokens,
            spent=capture.spent_budget,
            milestone=milestone,
            written_s=time.time(),
            num_bytes=_model_bytes(chains.values()),
            is_full=is_full,
            free_bytes=self.free_bytes(),
        )

    # ------------------------------------------------------------ disk space

    def free_bytes(self) -> int:
        """The free disk space; practically unlimited in a bucket, or if it can't be read."""
        if isinstance(self._blobs, FolderBlobs):
            with suppress(StoreError):  # the next write reports that
                return self._blobs.free_bytes()
        return sys.maxsize

    def make_room(self) -> None:
        """Free disk space by keeping only the models of the newest and the milestone snapshots."""
        if self.newest is not None and self.newest is not self._trimmed:
            with suppress(StoreError):  # the write that needs the room reports the trouble
                self.newest = self._trimmed = make_room(self._blobs, self.newest)

    def _warn(self, text: str) -> None:
        log.warning("%s", text)
        self.disk_warnings.append(text)


def _model_bytes(chains: Iterable[Chain]) -> int:
    """The size of the files that make up the model: the full copies, and the increments since."""
    return sum(stored.num_bytes for chain in chains for stored in chain.needed)
