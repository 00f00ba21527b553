"""Decides when a standby syncer takes over a run: when nothing new appears in the run's log.

The active syncer (the run's *owner*) writes a log entry at least every second, so the log is also
its heartbeat. `main.py` polls an `OwnerWatch`, and acts on the `StandbyDecision` that it returns.

Two standbys may decide this at the same time. Whichever writes the next log entry gets the run. If
the first syncer was alive after all, it notices the takeover and stops, and nothing is lost.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import RunNotFound
from atoll.common.store.log.entries import Entry, Moved, Stopped
from atoll.common.store.log.reader import Cursor, Trimmed, read_run

SILENCE_S = 5.0
"""A syncer that is silent for this long counts as gone. An idle one writes every second."""
ROLLBACK_S = 600.0
"""Replaces `SILENCE_S` while `atoll rollback` owns the run, because that command only writes an
entry between two tiles.
"""
POLL_S = 0.5

WAIT, TAKE_OVER, EXIT = "wait", "try", "over"
"""What a standby can do: keep waiting, try to take over, or exit because the run is over."""


@dataclass(frozen=True, slots=True)
class StandbyDecision:
    """What a standby should do now, and why."""

    action: str
    """`WAIT`, `TAKE_OVER` or `EXIT`."""
    entry: int
    """The number of the last log entry; 0 if there is none, or the log can't be read."""
    why: str


@dataclass
class OwnerWatch:
    """Follows a run's log, to tell whether the syncer that owns the run is still alive."""

    blobs: Blobs
    silence_s: float = SILENCE_S
    clock: Callable[[], float] = time.monotonic
    _cursor: Cursor | None = None
    """Our position in the log; None before the first read."""
    _last_entry: Entry | None = None
    _silent_since_s: float = 0.0
    """When we last saw a new entry, or failed to read the log."""

    def poll(self) -> StandbyDecision:
        """Read any new entries, and decide what to do. May block if the store is slow."""
        now_s = self.clock()
        try:
            self._read_new_entries(now_s)
        except RunNotFound:
            return StandbyDecision(WAIT, 0, "the run hasn't started yet")
        except StoreError as error:
            # The syncer may be writing even though we can't read.
            self._silent_since_s = self.clock()
            return StandbyDecision(WAIT, 0, f"can't read the run's log: {error}")
        return self._decide(now_s - self._silent_since_s)

    def _read_new_entries(self, now_s: float) -> None:
        """Advance to the end of the log. Each new entry restarts the silence timer."""
        if self._cursor is None:
            run = read_run(self.blobs)
            self._cursor = run.end
            self._silent_since_s = self.clock()
            self._last_entry = run.entries[-1] if run.entries else None
        # A standby that was frozen, or was serving, may be waiting for an entry that has been
        # deleted since. That looks just like silence, so make sure that the log ends here.
        is_silent = now_s - self._silent_since_s >= self.silence_s
        try:
            entries = self._cursor.read_to_end() if is_silent else iter(self._cursor.read, None)
            for entry in entries:
                self._last_entry = entry
                self._silent_since_s = self.clock()
        except Trimmed:
            self._cursor = None  # these entries are gone: start again at the newest snapshot
            self._read_new_entries(now_s)

    def _decide(self, silent_s: float) -> StandbyDecision:
        """Decide from the log's last entry, which we first saw `silent_s` ago."""
        assert self._cursor is not None, "the log was read"
        entry, last = self._cursor.number, self._last_entry
        who = "its syncer" if last is None else str(last.owner)
        facts = () if last is None else last.facts
        for fact in facts:
            match fact:
                case Moved():
                    return StandbyDecision(EXIT, entry, f"the run was moved to {fact.place}")
                case Stopped(has_ended=True):
                    return StandbyDecision(EXIT, entry, f"the run has ended, and {who} has stopped")
                case Stopped():
                    return StandbyDecision(TAKE_OVER, entry, f"{who} has stopped")
        if last and last.owner.is_rollback and silent_s < ROLLBACK_S:
            return StandbyDecision(WAIT, entry, f"{who} is rolling the run back")
        if silent_s >= self.silence_s:
            return StandbyDecision(TAKE_OVER, entry, f"{who} has been silent for {silent_s:.0f} s")
        return StandbyDecision(WAIT, entry, f"{who} is the active syncer")
