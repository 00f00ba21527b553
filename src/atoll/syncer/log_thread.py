"""The thread that writes the run's log: the durable record of all merges and decisions.

The log is a sequence of numbered *entries* in the run's store. An entry holds *facts*, such as
"this fragment has a new version". A fact only takes effect once it is on disk:

1. Any thread calls `LogThread.write(facts, then)`, which only queues the facts.
2. The log thread writes everything in the queue as one entry. So a slow store means longer entries,
   not a longer queue. If the write fails, such as on a full disk, it is retried every second.
3. The callback `then` runs on the control thread (`threads.py`), and applies the facts.

An idle syncer writes an empty entry every second, which tells standby syncers that it is alive. If
another syncer has taken over the run, the next write raises `Fenced`, which stops this service.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import Fenced, OtherRun
from atoll.common.store.log.chain import version_name
from atoll.common.store.log.entries import Fact, Stopped, Usage
from atoll.common.store.log.identity import check_run
from atoll.common.store.log.writer import Writer
from atoll.syncer import Refusal, unavailable_error
from atoll.threads import new_thread

IDLE_S = 1.0
"""If there is nothing to write for this long, the log gets an empty entry as a heartbeat."""
RETRY_S = 1.0
"""How long to wait before retrying a failed write, e.g. on a full disk."""
FROZEN_S = 5.0
"""After a pause this long between two log entries, check that the store still holds the same run.
It may have been deleted and created again in the meantime.
"""
PATIENCE_S = 20.0
"""How long a request waits for the disk. After that, the client has to retry."""

log = logging.getLogger("atoll.syncer")


@dataclass(frozen=True)
class EntryId:
    """Identifies a log entry."""

    entry: int
    """The entry's number."""
    digest: str


@dataclass(frozen=True)
class _QueuedWrite:
    """Facts that wait to be written, and the callback to run once they are on disk."""

    facts: Sequence[Fact]
    then: Callable[[], None]
    done: Future[None] = field(default_factory=Future)


class LogThread:
    """Writes the run's log. To shut it down, call `finish`, and then optionally `close`.

    `ask` runs a function on the control thread. `stopping` is set when the service stops, which
    ends the retries of a failing write. `on_fatal` gets any error that ends the thread.
    """

    def __init__(
        self,
        writer: Writer,
        blobs: Blobs,
        run_id: str,
        ask: Callable[..., object],
        stopping: threading.Event,
        on_fatal: Callable[[Exception], None],
    ) -> None:
        self.epoch = writer.epoch
        """This syncer's number. It grows with each restart or takeover."""
        self.owners = writer.owners
        """The record of the processes that have written the log, for snapshots."""
        self.blobs = blobs
        """The run's store: a folder or a bucket."""
        self.trouble = ""
        """Why the log can't be written right now; empty if it can."""
        self.on_entry: Callable[[EntryId], None] = lambda _: None
        """Called on the control thread once all the facts in an entry have been applied."""
        self.usage: Usage | None = None
        """The run's cost so far. `Bill` updates it, and it is written with every entry."""
        self._writer = writer
        self._run_id = run_id
        self._last_append_wall_s = time.time()
        """When the last successful append began. The monotonic clock stops in a laptop's sleep."""
        self._on_control_thread = ask
        self._stopping = stopping
        self._on_fatal = on_fatal
        self._queue: queue.SimpleQueue[_QueuedWrite | None] = queue.SimpleQueue()
        """The writes for the next entry. None tells the thread to exit."""
        self._name_numbers = count(1)
        """Together with `epoch`, these make the names from `new_name` unique."""
        self._has_exited = False
        """Whether the thread has stopped reading the queue, after `finish` or a crash."""
        self._timed_out_write: Future[None] | None = None
        """The last write that `wait_for` gave up on."""
        self._thread = new_thread("log", self._run, on_crash=self._crashed)

    @property
    def last_entry(self) -> EntryId:
        """The number and digest of the last entry that was written."""
        return EntryId(self._writer.number, self._writer.digest)

    def start(self) -> None:
        """Start writing."""
        self._thread.start()

    def write(self, facts: Sequence[Fact], then: Callable[[], None]) -> Future[None]:
        """Queue facts for one entry. Call this from any thread.

        Once they are on disk, `then` runs on the control thread, and the future completes.
        Callbacks run in the order of these calls.
        """
        queued = _QueuedWrite(facts, then)
        self._queue.put(queued)
        if self._has_exited:
            self._fail_queued()  # the thread no longer reads the queue
        return queued.done

    def wait_for(self, written: Future[None]) -> None:
        """Block until a `write` has completed. For workers that are handling a request: it raises
        Refusal if the disk is failing or too slow.
        """
        timeout_s = 0.0 if self.trouble else PATIENCE_S  # don't wait for a disk that is failing
        try:
            written.result(timeout_s)
        except TimeoutError:
            self._timed_out_write = written
            raise Refusal(507, "disk", self.trouble or "the disk is too slow", retry_s=5) from None

    def catch_up(self) -> None:
        """Wait for the last write that `wait_for` gave up on. Raises Refusal.

        That write still takes effect. A retried request has to wait for it, or the same fact would
        be written twice.
        """
        if self._timed_out_write is not None:
            self.wait_for(self._timed_out_write)

    def new_name(self, fragment: int, version: int, form: str) -> str:
        """Return a name for a version's files that no syncer has used before. `form` says whether
        they hold a full copy or an increment.
        """
        return version_name(fragment, version, self.epoch, next(self._name_numbers), form)

    def finish(self) -> None:
        """Write the last facts, and end the thread."""
        self._queue.put(None)
        self._thread.join()

    def close(self, has_ended: bool) -> None:
        """Record in the log that this syncer has stopped, for the standbys. Call it after
        `finish`. `has_ended` tells them that the run is over, so that they needn't take over.
        """
        try:
            self._writer.append([Stopped(has_ended)], self.usage)
        except StoreError as error:
            log.info("can't record in the log that this syncer has stopped: %s", error)

    # ------------------------------------------------------------ in the thread

    def _run(self) -> None:
        while self._write_next():
            pass
        self._fail_queued()

    def _crashed(self, error: Exception) -> None:
        self._on_fatal(error)
        self._fail_queued()

    def _write_next(self) -> bool:
        """Write one entry, and have the control thread apply it. Returns False once `finish` has
        been called.
        """
        writes, more_to_come = self._take_queued()
        # Without any writes the entry is a heartbeat, which a finishing syncer doesn't need.
        needs_entry = bool(writes) or more_to_come
        if needs_entry and not self._append_with_retries(writes):
            self._fail(writes)
            return more_to_come
        self.trouble = ""
        self._on_control_thread(self._apply_written, writes, self.last_entry)
        return more_to_come

    def _append_with_retries(self, writes: list[_QueuedWrite]) -> bool:
        """Append an entry with these writes' facts. Returns False if the service stops while the
        store is still failing.
        """
        usage = self.usage  # a retry has to write the same bytes
        while True:
            try:
                if time.time() > self._last_append_wall_s + FROZEN_S:
                    check_run(self.blobs, self._run_id)
                began_wall_s = time.time()
                self._writer.append([fact for write in writes for fact in write.facts], usage)
                self._last_append_wall_s = began_wall_s
                return True
            except (Fenced, OtherRun):
                raise  # the log is no longer ours, so a retry can't help
            except StoreError as error:
                if self.trouble != str(error):
                    log.error("%s", error)
                self.trouble = str(error)
                if self._stopping.wait(RETRY_S):
                    return False

    def _take_queued(self) -> tuple[list[_QueuedWrite], bool]:
        """Return all queued writes, waiting up to `IDLE_S` for the first, and whether more may
        follow.
        """
        writes: list[_QueuedWrite] = []
        try:
            item = self._queue.get(timeout=IDLE_S)
            while item is not None:
                writes.append(item)
                item = self._queue.get_nowait()
        except queue.Empty:
            return writes, True
        return writes, False

    def _fail_queued(self) -> None:
        """Fail all queued writes, and make `write` fail later ones."""
        self._has_exited = True
        with suppress(queue.Empty):
            while True:
                item = self._queue.get_nowait()
                if item is not None:
                    self._fail([item])

    def _fail(self, writes: list[_QueuedWrite]) -> None:
        for write in writes:
            write.done.set_exception(unavailable_error("the syncer is stopping"))

    # ------------------------------------------------------------ on the control thread

    def _apply_written(self, written: list[_QueuedWrite], entry_id: EntryId) -> None:
        """Run the callbacks of the writes in an entry that is now on disk."""
        for write in written:
            try:
                write.then()
            except Exception as error:
                write.done.set_exception(error)
                raise
            write.done.set_result(None)
        self.on_entry(entry_id)
