"""The syncer's threads: one for decisions, one for the log, and workers for everything slow.

    ControlThread   an event loop with the core (the state machine), its timer, and all connections
    Workers         wait for the mergers and the store, so that heartbeats aren't delayed
    LogThread       writes the run's log, the durable record of all merges and decisions

A merge passes through all three. The core orders it on the control thread. A worker has the mergers
compute it, and calls `LogThread.write(facts, then)`. Once the log entry is on disk, the callback
`then` runs on the control thread, and tells the core.

An unexpected error on any of these threads stops the service (`on_fatal`), because its state may be
wrong from then on.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import TypeVar

from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import Fenced, OtherRun
from atoll.common.store.log.chain import version_name
from atoll.common.store.log.entries import Fact, Stopped, Usage
from atoll.common.store.log.identity import check_run
from atoll.common.store.log.writer import Writer
from atoll.core.events import NEVER
from atoll.syncer import Refusal, unavailable_error
from atoll.threads import new_thread, thread_pool

BULK_THREADS = 4
MAX_CHECKS = 32
"""How many uploads the mergers may read from a bucket at once."""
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

T = TypeVar("T")


class ControlThread:
    """An event loop, with the core's clock and its only timer.

    Everything that uses the core runs here. Other threads submit calls with `ask`; coroutines use
    `answer`.
    """

    def __init__(self, on_fatal: Callable[[Exception], None]) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = new_thread("control", self._run, on_crash=on_fatal)
        self._zero_s = time.monotonic()
        self._on_fatal = on_fatal
        self.next_deadline_s: Callable[[], float] = lambda: NEVER
        self.tick: Callable[[], None] = lambda: None
        """Called whenever `next_deadline_s` has passed. The driver sets both callbacks once it has
        a core.
        """
        self._timer: asyncio.TimerHandle | None = None
        self._armed_s = NEVER
        self._is_dead = False

    def now_s(self) -> float:
        """The core's time. It is monotonic, and doesn't advance while no syncer is running."""
        return time.monotonic() - self._zero_s

    def resume_clock(self, core_s: float) -> None:
        """Resume the clock at a restored core's time. Call it once, before `start`."""
        self._zero_s -= core_s

    def start(self) -> None:
        """Start the loop."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the loop, and wait for its thread to exit."""
        if self._thread.is_alive():
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join()
        self.loop.close()

    def ask(self, function: Callable[..., T], *args: object) -> Future[T]:
        """Run a function on the control thread. Call this from any thread.

        A Refusal is passed to the caller. Any other exception also stops the service.
        """
        future: Future[T] = Future()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            if self._is_dead:
                future.set_exception(unavailable_error("the syncer is stopping after an error"))
                return
            try:
                try:
                    future.set_result(function(*args))
                except Refusal as error:
                    future.set_exception(error)
                self._arm()
            except Exception as error:  # noqa: BLE001  # edge of the thread: the service ends with it
                self._is_dead = True
                self._on_fatal(error)
                if not future.done():
                    future.set_exception(error)

        try:
            self.loop.call_soon_threadsafe(run)
        except RuntimeError:
            future.set_exception(unavailable_error("the syncer has stopped"))
        return future

    async def answer(self, function: Callable[..., T], *args: object) -> T:
        """Run a function on the control thread and await its result. See `ask`."""
        return await asyncio.wrap_future(self.ask(function, *args))

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop):  # it cancels the tasks that are left
            self.loop.run_forever()

    def _arm(self) -> None:
        """Set the timer to the core's next deadline, which any call may have changed."""
        at_s = self.next_deadline_s()
        if at_s == self._armed_s:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._armed_s = at_s
        if at_s < NEVER:
            delay_s = max(0.0, at_s - self.now_s())
            self._timer = self.loop.call_later(delay_s, self._fire)

    def _fire(self) -> None:
        self._timer, self._armed_s = None, NEVER
        self.ask(self.tick)


class Workers:
    """The thread pools. Snapshots have their own, so that they don't delay merges or uploads."""

    def __init__(self, on_fatal: Callable[[Exception], None]) -> None:
        self.bulk = thread_pool("bulk", BULK_THREADS)
        self.checks = thread_pool("check", MAX_CHECKS)
        """The pool for checking uploads, which can be slow if they are read from a bucket."""
        self.merge = thread_pool("merge", 1)
        """The pool for merges. It has one thread, because a single fragment keeps all cores
        busy.
        """
        self.snapshot = thread_pool("snapshot", 1)
        self.stopping = threading.Event()
        """Set when the service stops. Threads that are waiting for disk space then give up."""
        self._on_fatal = on_fatal

    def submit(self, pool: Executor, function: Callable[..., None], *args: object) -> None:
        """Run a function on a worker, without waiting. Any exception stops the service."""

        def check(done: Future[None]) -> None:
            error = None if done.cancelled() else done.exception()
            if isinstance(error, Exception):
                self._on_fatal(error)

        pool.submit(function, *args).add_done_callback(check)

    async def work(self, function: Callable[..., T], *args: object) -> T:
        """Run a function on a worker, and return its result."""
        return await asyncio.get_running_loop().run_in_executor(self.bulk, function, *args)

    def finish(self) -> None:
        """Finish the work in progress, and accept nothing new."""
        self.stopping.set()
        for pool in (self.bulk, self.checks, self.merge, self.snapshot):
            pool.shutdown(wait=True)


@dataclass(frozen=True)
class EntryId:
    """Identifies a log entry."""

    entry: int
    digest: str


@dataclass(frozen=True)
class _QueuedWrite:
    """Facts that wait to be written, and the callback to run once they are on disk."""

    facts: Sequence[Fact]
    then: Callable[[], None]
    done: Future[None] = field(default_factory=Future)


class LogThread:
    """Writes the run's log. A *fact*, such as a new version, only takes effect once it is in the
    log.

    Facts that arrive while an entry is being written go into the next entry, so a slow store means
    longer entries, not a longer queue. An idle syncer writes an empty entry every second, which
    tells standbys that it is alive. It is also how a syncer that was suspended finds out that
    another syncer has taken over.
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
        self.owners = writer.owners
        self.blobs = blobs
        self.trouble = ""
        """Why the log can't be written right now; empty if it can."""
        self.on_entry: Callable[[EntryId], None] = lambda _: None
        """Called on the control thread once all the facts in an entry have been applied."""
        self.usage: Usage | None = None
        """The run's cost so far. `Bill` updates it, and it is written with every entry."""
        self._writer = writer
        self._run_id = run_id
        self._wrote_at = time.time()  # the monotonic clock stops while a laptop sleeps
        self._ask = ask
        self._stopping = stopping
        self._on_fatal = on_fatal
        self._queue: queue.SimpleQueue[_QueuedWrite | None] = queue.SimpleQueue()
        self._numbers = count(1)
        self._is_over = False
        self._timed_out_write: Future[None] | None = None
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
        waiting = _QueuedWrite(facts, then)
        self._queue.put(waiting)
        if self._is_over:
            self._refuse_all()  # the thread no longer reads the queue
        return waiting.done

    def wait_for(self, written: Future[None]) -> None:
        """Block until a `write` has completed. For workers that are handling a request: it raises
        Refusal if the disk is failing or too slow.
        """
        try:
            written.result(0.0 if self.trouble else PATIENCE_S)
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
        """Return a name for a version's files that no syncer has used before."""
        return version_name(fragment, version, self.epoch, next(self._numbers), form)

    def finish(self) -> None:
        """Write the last facts, and end the thread."""
        self._queue.put(None)
        self._thread.join()

    def close(self, has_ended: bool) -> None:
        """Record in the log that this syncer has stopped, for the standbys. Call it after
        `finish`.
        """
        try:
            self._writer.append([Stopped(has_ended)], self.usage)
        except StoreError as error:
            log.info("can't record in the log that this syncer has stopped: %s", error)

    # ------------------------------------------------------------ in the thread

    def _run(self) -> None:
        while self._write_next():
            pass
        self._refuse_all()

    def _crashed(self, error: Exception) -> None:
        self._on_fatal(error)
        self._refuse_all()

    def _write_next(self) -> bool:
        """Write one entry, retrying until it succeeds. Returns False once `finish` has been
        called.
        """
        waiting, more_to_come = self._take_queued()
        usage = self.usage  # a retry has to write the same bytes
        while waiting or more_to_come:
            try:
                if time.time() > self._wrote_at + FROZEN_S:
                    check_run(self.blobs, self._run_id)
                began_at = time.time()
                self._writer.append([fact for write in waiting for fact in write.facts], usage)
                self._wrote_at = began_at
                break
            except (Fenced, OtherRun):
                raise
            except StoreError as error:
                if self.trouble != str(error):
                    log.error("%s", error)
                self.trouble = str(error)
                if self._stopping.wait(RETRY_S):
                    self._fail(waiting)
                    return more_to_come
        self.trouble = ""
        self._ask(self._apply_written, waiting, self.last_entry)
        return more_to_come

    def _take_queued(self) -> tuple[list[_QueuedWrite], bool]:
        """Return all queued writes, waiting up to `IDLE_S` for the first, and whether more may
        follow.
        """
        found: list[_QueuedWrite] = []
        try:
            item = self._queue.get(timeout=IDLE_S)
            while item is not None:
                found.append(item)
                item = self._queue.get_nowait()
        except queue.Empty:
            return found, True
        return found, False

    def _refuse_all(self) -> None:
        """Fail all queued writes, and make `write` fail later ones."""
        self._is_over = True
        with suppress(queue.Empty):
            while True:
                item = self._queue.get_nowait()
                if item is not None:
                    self._fail([item])

    def _fail(self, waiting: list[_QueuedWrite]) -> None:
        for write in waiting:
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
