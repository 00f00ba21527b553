"""Takes snapshots of the run, so that a restart needn't replay the whole log.

A snapshot is the state after a given entry of the run's durable log. The control thread applies the
entries in order, so right after each one, the core (the syncer's state machine) is in exactly that
state. The state is copied at that point, and a worker writes the copy while the run continues.

A fragment of the model is stored as a full copy plus one increment per merge. Before a snapshot,
the mergers may *fold* each fragment into a new full copy (`folding.py`), so that old files can go.
The new full copies are recorded in the log before the snapshot is written. Otherwise a syncer that
has just been replaced could delete the old copies, while its successor doesn't know the new ones.

So a snapshot goes back and forth between two threads. Without folding, step 2 leads straight to 4:

    1. control thread   `advance`          a snapshot is due: copy the state
    2. worker           `_fold_and_write`  write full copies, and queue them for the log
    3. control thread   `_on_folded`       they are in the log; the next `advance` goes on
    4. worker           `_write`           write the snapshot, and delete old files
    5. control thread   `_on_finished`     the next snapshot may start

A snapshot at a *milestone*, such as each tenth of the run's budget, is kept for `atoll rollback`.
"""

from __future__ import annotations

import logging
from functools import partial

from msgspec.structs import replace

from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.common.protocol.records import pack
from atoll.common.store import StoreError
from atoll.common.store.log.chain import Stored, fragment_and_version_of
from atoll.common.store.log.entries import Folded
from atoll.common.store.log.retention import Retention
from atoll.common.store.log.snapshots import Snapshot
from atoll.core.syncer.state import SyncerState
from atoll.syncer.context import Context
from atoll.syncer.folding import Folding
from atoll.syncer.log_thread import EntryId
from atoll.syncer.merger.pool import MergerPool
from atoll.syncer.open_run import OpenRun
from atoll.syncer.snapshot_store import CapturedRun, SnapshotStore

log = logging.getLogger("atoll.syncer")

MAX_ENTRIES = 2000
"""The maximum number of log entries between snapshots. A restart reads them all, and even an idle
syncer writes one per second."""
MIN_BUCKET_INTERVAL_S = 30.0
"""In a bucket, a late learner has to download every increment since the last full copy. So a
snapshot is due after `KEPT_INCREMENTS` rounds, but no sooner than this: readers need time before
old files are deleted.
"""


class Snapshots:
    """Decides on the control thread when a snapshot is due. Only one is under way at a time."""

    _folding: Folding
    """Set by `begin`."""

    def __init__(self, context: Context, newest: Snapshot | None) -> None:
        self.trouble = ""
        """Why the last snapshot couldn't be written; empty if it was."""
        self.store = SnapshotStore(context, newest)
        self._context = context
        self._run: OpenRun | None = None
        self._num_merges = 0
        """The merges since the last snapshot began."""
        self._under_way = False
        """Whether a snapshot is between steps 1 and 5 of the module's docstring."""
        self._folded_capture: CapturedRun | None = None
        """A snapshot whose full copies are in the log, and which has to be written next."""
        self._last_began_s = 0.0
        """The core's time at which the last snapshot began."""
        self._last_entry = 0 if newest is None else newest.entry
        """The log entry at which it began."""

    def begin(self, run: OpenRun, mergers: MergerPool) -> None:
        """Start tracking a run."""
        self._run = run
        self._folding = Folding(self._context, run.parameters.layout, mergers, self.store)
        self._last_began_s = run.state.now_s
        # Count the earlier syncers' merges too, or a syncer that is restarted often would never
        # fold.
        self._num_merges = sum(chain.num_unfolded for chain in run.parameters.chains.values())

    def count_merge(self) -> None:
        """Count a merge towards the next snapshot."""
        self._num_merges += 1

    def advance(self, entry_id: EntryId) -> None:
        """Hand a folded snapshot to the worker for writing, or else start a snapshot if one is due.

        Called each time the core has applied a log entry.
        """
        assert self._run is not None, "entries are only reported once the run has begun"
        state = self._run.state
        # Milestones are fractions of the run's length, which a site that joins may change.
        budget = state.workload.length.total(self._context.settings.run)
        self.store.retention = Retention(self.store.retention.num_permanent, budget=budget)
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
            capture = self._capture(self._run, entry_id)
            workers.submit(workers.snapshot, self._fold_and_write, capture)

    def _is_due(self, state: SyncerState, entry_id: EntryId) -> bool:
        """Whether any of the reasons for a new snapshot applies."""
        settings = self._context.settings
        service = settings.service
        passed_s = state.now_s - self._last_began_s
        num_rounds = self._num_merges / len(state.fragments)
        # A round has one merge per fragment. The setting assumes the configured number of
        # fragments, P, but a large model may have more.
        rounds_per_snapshot = service.snapshot_every_merges / settings.protocol.P
        has_many_merges = num_rounds >= rounds_per_snapshot
        has_old_merges = self._num_merges > 0 and passed_s >= service.snapshot_every_s
        bucket_needs_copy = (
            self._context.in_bucket
            and num_rounds >= KEPT_INCREMENTS
            and passed_s >= MIN_BUCKET_INTERVAL_S
        )
        is_log_long = entry_id.entry >= self._last_entry + MAX_ENTRIES
        merged_now, merged_at_snapshot = state.merged_length, self.store.budget_at_newest
        passed_milestone = bool(self.store.retention.milestone(merged_at_snapshot, merged_now))
        # This stays true until a snapshot succeeds, so after a failure it would fire at each entry.
        was_rolled_back = merged_now < merged_at_snapshot and not self.trouble
        return (
            has_many_merges
            or has_old_merges
            or bucket_needs_copy
            or is_log_long
            or passed_milestone
            or was_rolled_back
        )

    def _capture(self, run: OpenRun, entry_id: EntryId) -> CapturedRun:
        """Copy the run's state, which must be exactly the state after the given entry."""
        context = self._context
        parameters = run.parameters
        _kind, encoded_core = pack(run.core.durable())  # without the rounds that are under way
        snapshot = Snapshot(
            entry=entry_id.entry,
            digest=entry_id.digest,
            epoch=context.log.epoch,
            owners=context.log.owners,
            numbers=context.settings.fixed_values(),
            merging=parameters.merging,
            layout=parameters.plain_layout,
            chains=parameters.chains,
            core=encoded_core,
            kept=(),  # `SnapshotStore.write` fills in which snapshots to keep
            revoked=dict(context.revocations),
            usage=context.log.usage,
        )
        return CapturedRun(snapshot, run.state.tokens_in_model, run.state.merged_length)

    def write_last(self) -> None:
        """Write the last snapshot. Everything else has stopped, so this may block the thread."""
        entry_id = self._context.log.last_entry
        newest = self.store.newest
        if self._run is not None and (newest is None or newest.entry != entry_id.entry):
            self._write(self._capture(self._run, entry_id))

    # ------------------------------------------------------------ on a worker

    def _fold_and_write(self, capture: CapturedRun) -> None:
        """Fold the model, then write the snapshot. New full copies first go to the log."""
        result = self._folding.fold_all(capture.snapshot.chains)
        snapshot = replace(capture.snapshot, chains=result.chains)
        capture = replace(capture, snapshot=snapshot, trouble=result.trouble)
        if result.new_copies:
            once_logged = partial(self._on_folded, result.new_copies, capture)
            self._context.log.write([Folded(full) for full in result.new_copies], once_logged)
        else:
            self._write(capture)

    def _write(self, capture: CapturedRun) -> None:
        """Write a snapshot, and report the outcome."""
        trouble = capture.trouble
        try:
            self.store.write(capture)
        except StoreError as error:
            trouble = (
                "can't write a snapshot. Nothing is lost, because everything is in the log: "
                f"{error}"
            )
        if trouble:
            log.error("%s", trouble)
        self._context.control.ask(self._on_finished, trouble)  # runs it on the control thread

    # ------------------------------------------------------------ on the control thread again

    def _on_folded(self, folded: list[Stored], capture: CapturedRun) -> None:
        """Start using the new full copies, now that they are in the log. The next call of `advance`
        writes the snapshot, unless the syncer is stopping.
        """
        assert self._run is not None, "a snapshot is of a run"
        for full in folded:
            fragment, _version = fragment_and_version_of(full.name)
            self._run.parameters.fold(fragment, full)
        self._folded_capture = capture

    def _on_finished(self, trouble: str) -> None:
        """Record the outcome of a snapshot. A failure counts as a merge, so that it is retried."""
        self.trouble = trouble
        self._under_way = False
        if trouble:
            self._num_merges += 1
