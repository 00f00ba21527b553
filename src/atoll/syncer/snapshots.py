"""Writes snapshots of the run, so that a restart needn't replay the whole log and old files can go.

A snapshot is the state after a given log entry. The control thread applies the entries in order, so
right after each one, the core is in exactly that state. The state is copied at that point, and a
worker writes the copy while the run continues.

A fragment is stored as a full copy plus one increment per merge. Before a snapshot, the mergers may
*fold* each fragment: they add its increments to its full copy, and write a new full copy. Then the
old increments can be deleted. A snapshot is valid without folding, since it lists each fragment's
files. So folding is skipped while the increments are small (`FOLD_AT`), when the syncer is
stopping, and when the disk has no room.

The new full copies are recorded in the log before the snapshot is written. Otherwise a syncer that
has just been replaced could delete the old copies, while its successor doesn't know the new ones.

So a snapshot goes back and forth between two threads. Without folding, step 2 leads straight to 4:

    1. control thread   `reached`          a snapshot is due: copy the state
    2. worker           `_fold_all`        write full copies, and queue them for the log
    3. control thread   `_on_folded`       they are in the log; the next `reached` goes on
    4. worker           `_write`           write the snapshot, and delete old files
    5. control thread   `_on_finished`     the next snapshot may start

A snapshot at a *milestone*, such as each tenth of the run's budget, is kept for `atoll rollback`.
"""

from __future__ import annotations

import logging
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace
from rich.filesize import decimal

from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.common.protocol.records import pack
from atoll.common.store import DiskFull, StoreError
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.chain import ALL, Chain, Stored, place_of
from atoll.common.store.log.entries import Folded
from atoll.common.store.log.retention import (
    FOLD_AT,
    Retention,
    beyond_share,
    make_room,
    remove_unneeded,
)
from atoll.common.store.log.snapshots import Kept, Snapshot, write_snapshot
from atoll.core.syncer.state import SyncerState
from atoll.syncer.context import Context
from atoll.syncer.log_thread import EntryId
from atoll.syncer.merger import MergerFailed
from atoll.syncer.merger.orders import FULL
from atoll.syncer.merger.pool import MergerPool
from atoll.syncer.open_run import OpenRun
from atoll.tensors.needs import DISK_SHARE
from atoll.tensors.sizes import encoded_bytes
from atoll.tensors.tiles import bytes_of

log = logging.getLogger("atoll.syncer")

MAX_ENTRIES = 2000
"""The maximum number of log entries between snapshots. A restart reads them all, and even an idle
syncer writes one per second."""
MIN_COPIES = 5
"""The least disk space that a long run needs, in full copies of the model: two kept copies, a new
copy, and the increments.
"""
MIN_BUCKET_INTERVAL_S = 30.0
"""In a bucket, a late learner has to download every increment since the last full copy. So a
snapshot is due after `KEPT_INCREMENTS` rounds, but no sooner than this: readers need time before
old files are deleted.
"""
SNAPSHOT_DELETED = (
    "the snapshot at {} of the budget was deleted: snapshots for rollbacks may only take a quarter "
    "of the free disk"
)
LOW_DISK_SPACE = (
    "a long run needs at least {} in {}, and {} are free there. If a trainer saves its checkpoints "
    "on that disk, free some space, or put the run on another disk"
)


def _num_increments(chain: Chain) -> int:
    """How many increments a fragment has on top of its full copy. Its `Chain` lists its files, and
    `needed` is the full copy followed by those increments.
    """
    return len(chain.needed) - 1


class _Capture(Struct, frozen=True):
    """A copy of the run's state right after one log entry, from which a worker writes a
    snapshot.
    """

    snapshot: Snapshot
    """The snapshot, without its list of the snapshots to keep (`kept`)."""
    merged_tokens: int
    """How many tokens are merged."""
    spent_budget: int
    """How much of the run's budget is merged."""
    trouble: str = ""
    """Why a fragment couldn't be folded; empty if there was no problem."""


class Snapshots:
    """Decides on the control thread when a snapshot is due, and has a worker write one at a
    time.
    """

    _mergers: MergerPool
    """Set by `begin`."""

    def __init__(self, context: Context, newest: Snapshot | None) -> None:
        self.trouble = ""
        """Why the last snapshot couldn't be written; empty if it was."""
        self.disk_warnings: list[str] = []
        """Warnings for the user: the run may take most of the free disk, or had to delete a
        snapshot.
        """
        self.newest = newest
        """The last snapshot that was written. The snapshot worker updates it."""
        self._context = context
        self._blobs = context.log.blobs
        self._run: OpenRun | None = None
        self._retention = context.settings.retention
        """Decides what counts as a milestone, and which snapshots are kept."""
        self._num_merges = 0
        """The merges since the last snapshot began."""
        self._under_way = False
        """Whether a snapshot is between steps 1 and 5 of the module's docstring."""
        self._trimmed: Snapshot | None = None
        """The result of the last `make_room`. Trimming the same snapshot again frees nothing."""
        self._folded_capture: _Capture | None = None
        """A snapshot whose full copies are in the log, and which has to be written next."""
        self._last_began_s = 0.0
        """The core's time at which the last snapshot began."""
        self._last_entry = 0 if newest is None else newest.entry
        """The log entry at which it began."""

    def begin(self, run: OpenRun, mergers: MergerPool) -> None:
        """Start tracking a run."""
        self._run = run
        self._mergers = mergers
        self._last_began_s = run.state.now_s
        # Count the earlier syncers' merges too, or a syncer that is restarted often would never
        # fold.
        self._num_merges = sum(_num_increments(chain) for chain in run.parameters.chains.values())
        if isinstance(self._blobs, FolderBlobs):
            self._check_disk(run, self._blobs.root)

    def _check_disk(self, run: OpenRun, folder: Path) -> None:
        """Warn if a long run would take more than half of the available disk space."""
        needed_bytes = MIN_COPIES * encoded_bytes("fp32", run.parameters.layout.numel)
        chains = run.parameters.chains.values()
        free_bytes = self._free_bytes()
        own_bytes = sum(stored.num_bytes for chain in chains for stored in chain.needed)
        if 2 * needed_bytes > free_bytes + own_bytes:
            self._warn(LOW_DISK_SPACE.format(decimal(needed_bytes), folder, decimal(free_bytes)))

    def _warn(self, text: str) -> None:
        log.warning("%s", text)
        self.disk_warnings.append(text)

    def count_merge(self) -> None:
        """Count a merge towards the next snapshot."""
        self._num_merges += 1

    def reached(self, entry_id: EntryId) -> None:
        """Start a snapshot if one is due. Called each time the core has applied a log entry."""
        assert self._run is not None, "entries are only reported once the run has begun"
        state = self._run.state
        # Milestones are fractions of the run's length, which a site that joins may change.
        budget = state.workload.length.total(self._context.settings.run)
        self._retention = Retention(self._retention.num_permanent, budget)
        is_due = self._is_due(state, entry_id)
        workers = self._context.workers
        if self._folded_capture is not None:
            workers.submit(workers.snapshot, self._write, self._folded_capture)
            self._folded_capture = None
        elif is_due and not self._under_way:
            self._under_way = True
            self._num_merges = 0
            self._last_began_s = state.now_s
            self._last_entry = entry_id.entry
            workers.submit(workers.snapshot, self._fold_all, self._capture(self._run, entry_id))

    def _is_due(self, state: SyncerState, entry_id: EntryId) -> bool:
        """Whether any of the reasons for a new snapshot applies."""
        settings = self._context.settings
        service = settings.service
        passed_s = state.now_s - self._last_began_s
        num_rounds = self._num_merges / len(state.fragments)
        # The setting assumes P merges per round, but a large model may have more fragments.
        rounds_per_snapshot = service.snapshot_every_merges / settings.protocol.P
        has_many_merges = num_rounds >= rounds_per_snapshot
        has_old_merges = self._num_merges > 0 and passed_s >= service.snapshot_every_s
        bucket_needs_copy = (
            self._context.in_bucket
            and num_rounds >= KEPT_INCREMENTS
            and passed_s >= MIN_BUCKET_INTERVAL_S
        )
        is_log_long = entry_id.entry >= self._last_entry + MAX_ENTRIES
        passed_milestone = (
            self._retention.milestone(self._budget_at_newest, state.merged_length) != ""
        )
        # This stays true until a snapshot succeeds, so after a failure it would fire at each entry.
        was_rolled_back = state.merged_length < self._budget_at_newest and not self.trouble
        return (
            has_many_merges
            or has_old_merges
            or bucket_needs_copy
            or is_log_long
            or passed_milestone
            or was_rolled_back
        )

    @property
    def _budget_at_newest(self) -> int:
        """How much of the budget was merged at the newest snapshot."""
        return 0 if self.newest is None else self.newest.kept[-1].spent

    def _capture(self, run: OpenRun, entry_id: EntryId) -> _Capture:
        """Copy the run's state, which must be exactly the state after the given entry."""
        context = self._context
        parameters = run.parameters
        snapshot = Snapshot(
            entry=entry_id.entry,
            digest=entry_id.digest,
            epoch=context.log.epoch,
            owners=context.log.owners,
            numbers=context.settings.numbers(),
            merging=parameters.merging,
            layout=parameters.plain_layout,
            chains=parameters.chains,
            core=pack(run.core.durable())[1],
            kept=(),
            revoked=dict(context.revocations),
            usage=context.log.usage,
        )
        return _Capture(snapshot, run.state.tokens_in_model, run.state.merged_length)

    def write_last(self) -> None:
        """Write the last snapshot. Everything else has stopped, so this may block the thread."""
        entry_id = self._context.log.last_entry
        if self._run is not None and (self.newest is None or self.newest.entry != entry_id.entry):
            self._write(self._capture(self._run, entry_id))

    # ------------------------------------------------------------ on a worker

    def _fold_all(self, capture: _Capture) -> None:
        """Fold all fragments if that is worthwhile for any of them, then continue with the
        snapshot. The fragment with the most increments goes first, because the disk may not have
        room for all copies.
        """
        chains = dict(capture.snapshot.chains)
        folded: list[Stored] = []
        trouble = ""
        to_fold = []
        if self._is_worth_folding(chains):
            to_fold = [fragment for fragment, chain in chains.items() if _num_increments(chain) > 0]
        for fragment in sorted(to_fold, key=lambda fragment: -_num_increments(chains[fragment])):
            try:
                if not self._context.workers.stopping.is_set():
                    folded.append(self._fold(fragment, chains))
                    chains[fragment] = chains[fragment].folded(folded[-1])
            except (MergerFailed, StoreError) as error:
                trouble = f"can't write a full copy of the model, so the run's files grow: {error}"
        capture = replace(
            capture, snapshot=replace(capture.snapshot, chains=chains), trouble=trouble
        )
        if folded:
            then = partial(self._on_folded, folded, capture)
            self._context.log.write([Folded(full) for full in folded], then)
        else:
            self._write(capture)

    def _is_worth_folding(self, chains: dict[int, Chain]) -> bool:
        """Whether any fragment's increments have grown large, compared with a full copy of it."""
        assert self._run is not None, "a snapshot is of a run"
        tiles = self._run.parameters.layout.tiles
        increments_bytes = {
            fragment: sum(increment.num_bytes for increment in chains[fragment].needed[1:])
            for fragment in chains
        }
        # Fold earlier if the increments crowd the disk, or late learners must download them all.
        is_crowded = sum(increments_bytes.values()) > DISK_SHARE * self._free_bytes()
        ratio = 1 if is_crowded or self._context.in_bucket else FOLD_AT
        return any(
            increments_bytes[fragment] >= ratio * bytes_of(tiles[fragment], "fp32")
            for fragment in chains
        )

    def _fold(self, fragment: int, chains: dict[int, Chain]) -> Stored:
        """Write a full copy. If the disk is short, make room, and try once more."""
        try:
            return self._fold_if_room(fragment, chains)
        except (MergerFailed, DiskFull) as error:
            if isinstance(error, MergerFailed) and error.code != FULL:  # not a full disk
                raise
        self.make_room()
        return self._fold_if_room(fragment, chains)

    def _fold_if_room(self, fragment: int, chains: dict[int, Chain]) -> Stored:
        """Write a full copy of a fragment. Raises DiskFull unless the copy, with its parity files,
        leaves room for two more rounds of increments.
        """
        assert self._run is not None, "a snapshot is of a run"
        tiles = self._run.parameters.layout.tiles[fragment]
        # Each merger also writes a parity file, which is about the size of one tile.
        parity_sized = tiles[: len(self._mergers.mergers)]
        copy_bytes = bytes_of([*tiles, *parity_sized], "fp32")
        two_rounds_bytes = sum(
            increment.num_bytes for chain in chains.values() for increment in chain.increments[-2:]
        )
        needed_bytes = copy_bytes + two_rounds_bytes
        free_bytes = self._free_bytes()
        if needed_bytes > free_bytes:
            assert isinstance(self._blobs, FolderBlobs), "a bucket always has room"
            raise DiskFull(self._blobs.root, needed_bytes, free_bytes)
        # `ALL` marks a full copy, as opposed to an increment.
        name = self._context.log.new_name(fragment, chains[fragment].version, ALL)
        return self._mergers.fold(fragment, chains[fragment], name)

    def _write(self, capture: _Capture) -> None:
        """Write a snapshot, delete the files that it makes unnecessary, and report the outcome."""
        trouble = capture.trouble
        try:
            snapshot = self._with_kept(capture)
            try:
                write_snapshot(self._blobs, snapshot)
            except DiskFull:
                # Without new snapshots the log can't be cleaned up, and would fill the disk.
                self.make_room()
                snapshot = self._with_kept(capture)
                write_snapshot(self._blobs, snapshot)
            self.newest = snapshot
            self._context.counts.snapshots += 1
            remove_unneeded(self._blobs, snapshot)
        except StoreError as error:
            trouble = (
                "can't write a snapshot. Nothing is lost, because everything is in the log: "
                f"{error}"
            )
        if trouble:
            log.error("%s", trouble)
        self._context.control.ask(self._on_finished, trouble)

    def _free_bytes(self) -> int:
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

    def _with_kept(self, capture: _Capture) -> Snapshot:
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
        free_bytes = max(recent.free_bytes for recent in [*older_records[-1:], own])
        # If the milestones take too much of the disk, some lose their label and become ordinary.
        for given_up in beyond_share(
            self._blobs, older_records, capture.snapshot.chains, free_bytes
        ):
            self._warn(SNAPSHOT_DELETED.format(given_up.milestone))
            older_records[older_records.index(given_up)] = replace(given_up, milestone="")
        return replace(capture.snapshot, kept=self._retention.kept([*older_records, own]))

    def _record_of(self, capture: _Capture) -> Kept:
        """The captured snapshot's own item in the list of kept snapshots."""
        snapshot = capture.snapshot
        chains = snapshot.chains
        milestone = self._retention.milestone(self._budget_at_newest, capture.spent_budget)
        num_bytes = sum(stored.num_bytes for chain in chains.values() for stored in chain.needed)
        has_new_files = chains != (self.newest.chains if self.newest else {})
        is_full = has_new_files and all(_num_increments(chain) == 0 for chain in chains.values())
        return Kept(
            entry=snapshot.entry,
            tokens=capture.merged_tokens,
            spent=capture.spent_budget,
            milestone=milestone,
            written_s=time.time(),
            num_bytes=num_bytes,
            is_full=is_full,
            free_bytes=self._free_bytes(),
        )

    # ------------------------------------------------------------ on the control thread again

    def _on_folded(self, folded: list[Stored], capture: _Capture) -> None:
        """Start using the new full copies, now that they are in the log. The next call of `reached`
        writes the snapshot, unless the syncer is stopping.
        """
        assert self._run is not None, "a snapshot is of a run"
        for full in folded:
            fragment, _version = place_of(full.name)
            self._run.parameters.fold(fragment, full)
        self._folded_capture = capture

    def _on_finished(self, trouble: str) -> None:
        """Record the outcome of a snapshot. A failure counts as a merge, so that it is retried."""
        self.trouble = trouble
        self._under_way = False
        if trouble:
            self._num_merges += 1
