"""Writes snapshots of the run.

A snapshot is the state after a given log entry. The control thread applies the entries in order, so
right after each one, the core is in exactly that state. The state is copied at that point, and a
worker writes the copy while the run continues.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from atoll.blobs import DiskFull, StoreError
from atoll.run_log.names import ALL
from atoll.run_log.retention import make_room, remove_unneeded
from atoll.run_log.snapshots import Kept, Snapshot, Version, write_snapshot
from atoll.run_log.versions import Held
from atoll.syncer.context import Context
from atoll.syncer.open_run import OpenRun
from atoll.syncer.threads import EntryId
from atoll.tensors.merge import FragmentState
from atoll.tensors.raw_bytes import byte_view
from atoll.wire.protocol import KEPT_INCREMENTS
from atoll.wire.records import pack

log = logging.getLogger("atoll.syncer")

MAX_ENTRIES = 2000
"""The maximum number of log entries between snapshots. A restart reads them all, and even an idle
syncer writes one per second."""


@dataclass(frozen=True)
class _Taken:
    """The run as of one entry. Tensors never change, so only the core has to be copied."""

    snapshot: Snapshot
    """Complete, except for `versions` and `kept`."""
    states: dict[int, FragmentState]
    recent: dict[int, tuple[str, ...]]
    merged: int
    spent: int


class Snapshots:
    """Decides on the control thread when a snapshot is due. A worker writes one at a time."""

    def __init__(self, context: Context, newest: Snapshot | None) -> None:
        self.trouble = ""
        """Why the last snapshot couldn't be written; empty if it was."""
        self.newest = newest
        self._context = context
        self._recent: dict[int, deque[str]] = {}
        """For each fragment, the files that hold its most recent changes."""
        self._full: dict[int, Version] = {}
        """For each fragment, a version that is stored in full."""
        self._num_merges = 0
        self._under_way = False
        self._last_s = 0.0
        self._last_entry = 0 if newest is None else newest.entry

    def begin(self, now_s: float, held: Mapping[int, Held]) -> None:
        """Start tracking a run. `held` is what was read from its log."""
        self._last_s = now_s
        for fragment, each in held.items():
            self._full[fragment] = each.full
            self._recent[fragment] = deque(each.recent, KEPT_INCREMENTS)

    def has_initial(self, fragment: int, version: Version) -> None:
        """Version 0 of a fragment is in the store."""
        self._full[fragment] = version
        self._recent[fragment] = deque(maxlen=KEPT_INCREMENTS)

    def has_merged(self, fragment: int, blob: str) -> None:
        """Record a fragment's new version."""
        self._recent[fragment].append(blob)
        self._num_merges += 1

    def reached(self, run: OpenRun, place: EntryId) -> None:
        """The core has caught up with this entry: write a snapshot if one is due."""
        now_s, service = run.state.now_s, self._context.settings.service
        is_due = (
            self._num_merges >= service.snapshot_every_merges
            or (self._num_merges > 0 and now_s >= self._last_s + service.snapshot_every_s)
            or place.entry >= self._last_entry + MAX_ENTRIES
            or self._context.settings.retention.mark(self._last_spent, run.state.spent) != ""
            or (run.state.spent < self._last_spent and not self.trouble)  # after a rollback
        )
        if is_due and not self._under_way:
            self._under_way, self._num_merges = True, 0
            self._last_s, self._last_entry = now_s, place.entry
            workers = self._context.workers
            workers.submit(workers.snapshot, self._write, self._taken(run, place))

    @property
    def _last_spent(self) -> int:
        return 0 if self.newest is None else self.newest.kept[-1].spent

    def _taken(self, run: OpenRun, place: EntryId) -> _Taken:
        context, parameters = self._context, run.parameters
        snapshot = Snapshot(
            entry=place.entry,
            digest=place.digest,
            epoch=context.log.epoch,
            owners=context.log.owners,
            numbers=context.settings.numbers(),
            merging=parameters.merging,
            layout=parameters.layout.to_dict(),
            versions={},
            core=pack(run.core.durable())[1],
            kept=(),
            revoked=dict(context.revocations),
        )
        recent = {fragment: tuple(names) for fragment, names in self._recent.items()}
        return _Taken(snapshot, parameters.states(), recent, run.state.merged, run.state.spent)

    def write_last(self, run: OpenRun | None) -> None:
        """Write the last snapshot. Everything else has stopped, so this may block the thread."""
        place = self._context.log.place
        if run is not None and (self.newest is None or self.newest.entry != place.entry):
            self._write(self._taken(run, place))

    # ------------------------------------------------------------ on a worker

    def _write(self, taken: _Taken) -> None:
        trouble = ""
        try:
            try:
                snapshot = self._write_files(taken)
            except DiskFull:
                # Without new snapshots the log can't be cleaned up, and would fill the disk.
                if self.newest is None or not make_room(self._context.log.blobs, self.newest):
                    raise
                snapshot = self._write_files(taken)
            self._context.control.ask(self._saved, snapshot)
            remove_unneeded(self._context.log.blobs, snapshot)
        except StoreError as error:
            trouble = (
                "can't write a snapshot. Nothing is lost, because everything is in the log: "
                f"{error}"
            )
            log.error("%s", trouble)
        self._context.control.ask(self._finished, trouble)

    def _write_files(self, taken: _Taken) -> Snapshot:
        """Write the fragments that have changed, then the snapshot that names them."""
        context, keep = self._context, self._context.log.save_body
        versions = {}
        for fragment, state in taken.states.items():
            full, published = self._full[fragment], state.published
            if full.number != published.version:
                blob = keep(fragment, published, ALL, byte_view(published.values))
                full = Version(published.version, published.digest, blob)
                self._full[fragment] = full
            versions[fragment] = msgspec.structs.replace(full, recent=taken.recent[fragment])
        retention, entry = context.settings.retention, taken.snapshot.entry
        mark = retention.mark(self._last_spent, taken.spent)
        blobs = tuple(version.blob for version in versions.values())
        num_bytes = sum(state.published.values.nbytes for state in taken.states.values())
        kept = Kept(entry, taken.merged, taken.spent, mark, blobs, time.time(), num_bytes)
        # An older snapshot can only have more tokens than this one if a rollback has undone it.
        before = [
            msgspec.structs.replace(each, is_undone=each.is_undone or each.tokens > taken.merged)
            for each in (self.newest.kept if self.newest else ())
        ]
        stays = retention.kept([*before, kept])
        snapshot = msgspec.structs.replace(taken.snapshot, versions=versions, kept=stays)
        write_snapshot(context.log.blobs, snapshot)
        return snapshot

    # ------------------------------------------------------------ on the control thread again

    def _saved(self, snapshot: Snapshot) -> None:
        self.newest, self.trouble = snapshot, ""
        self._context.counts.snapshots += 1

    def _finished(self, trouble: str) -> None:
        """The worker has finished. After a failure, the next snapshot is due soon."""
        self.trouble, self._under_way = trouble, False
        self._num_merges += int(bool(trouble))
