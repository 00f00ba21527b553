"""The syncer's threads: one for decisions, one for the log, and workers for everything slow.

    ControlThread   an event loop with the core (the state machine), its timer, and all connections
    Workers         wait for the mergers and the store, so that heartbeats aren't delayed
    LogThread       writes the run's log, the durable record of all merges (`log_thread.py`)

A merge passes through all three. The core orders it on the control thread. A worker has the mergers
compute it, and calls `LogThread.write(facts, then)`. Once the log entry is on disk, the callback
`then` runs on the control thread, and tells the core.

An unexpected error on any of these threads stops the service (`on_fatal`), because its state may be
wrong from then on.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import TypeVar

from atoll.core.events import NEVER
from atoll.syncer import Refusal, unavailable_error
from atoll.threads import new_thread, thread_pool

BULK_THREADS = 4
"""The threads for miscellaneous blocking calls, such as parsing a large request."""
MAX_CHECKS = 32
"""How many uploads the mergers may read from a bucket at once."""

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
        """The monotonic time at which the core's clock was 0."""
        self._on_fatal = on_fatal
        self.next_deadline_s: Callable[[], float] = lambda: NEVER
        self.tick: Callable[[], None] = lambda: None
        """Called whenever `next_deadline_s` has passed. The driver sets both callbacks once it has
        a core.
        """
        self._timer: asyncio.TimerHandle | None = None
        self._armed_s = NEVER
        """The core's time at which `_timer` fires; `NEVER` if there is no timer."""
        self._has_failed = False
        """Set after an unexpected error. All later calls are refused."""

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
                return  # the caller has cancelled it
            if self._has_failed:
                future.set_exception(unavailable_error("the syncer is stopping after an error"))
                return
            try:
                try:
                    future.set_result(function(*args))
                except Refusal as error:
                    future.set_exception(error)
                self._update_timer()
            except Exception as error:  # noqa: BLE001  # edge of the thread: the service ends with it
                self._has_failed = True
                self._on_fatal(error)
                if not future.done():
                    future.set_exception(error)

        try:
            self.loop.call_soon_threadsafe(run)
        except RuntimeError:  # the loop is closed
            future.set_exception(unavailable_error("the syncer has stopped"))
        return future

    async def answer(self, function: Callable[..., T], *args: object) -> T:
        """Run a function on the control thread and await its result. See `ask`."""
        return await asyncio.wrap_future(self.ask(function, *args))

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop):  # it cancels the tasks that are left
            self.loop.run_forever()

    def _update_timer(self) -> None:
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
        self._timer = None
        self._armed_s = NEVER
        self.ask(self.tick)


class Workers:
    """The thread pools. Snapshots have their own, so that they don't delay merges or uploads."""

    def __init__(self, on_fatal: Callable[[Exception], None]) -> None:
        self.bulk = thread_pool("bulk", BULK_THREADS)
        self.checks = thread_pool("check", MAX_CHECKS)
        """The pool for checking uploads, which can be slow if they are read from a bucket."""
        self.merge = thread_pool("merge", 1)
        """One thread is enough for merges, because a single fragment keeps all cores busy."""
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
