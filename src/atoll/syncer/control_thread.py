"""The control thread: an event loop for the core and all connections, and the only timer.

Everything that uses the core runs here. Other threads call in with `ask`, coroutines with `answer`.
Hashing, decoding, merging and disks have their own threads, so no heartbeat waits for them. An
error here is a bug in Atoll. It stops the service, because the state may be wrong.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from atoll.core.events import NEVER
from atoll.syncer import Refusal, starting

T = TypeVar("T")


class ControlThread:
    """A thread with an event loop, and the timer of the core."""

    def __init__(self, clock: Callable[[], float], on_fatal: Callable[[Exception], None]) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="atoll-control", daemon=True)
        self._clock = clock
        self._on_fatal = on_fatal
        self._next_deadline_s: Callable[[], float] = lambda: NEVER
        self._tick: Callable[[], None] = lambda: None
        self._timer: asyncio.TimerHandle | None = None
        self._armed_s = NEVER
        self._is_dead = False

    def start(self, next_deadline_s: Callable[[], float], tick: Callable[[], None]) -> None:
        """Run the loop. The timer is for these deadlines."""
        self._next_deadline_s, self._tick = next_deadline_s, tick
        self._thread.start()

    def stop(self) -> None:
        """End the loop, and wait for it."""
        if self._thread.is_alive():
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join()
        self.loop.close()

    def ask(self, function: Callable[..., T], *args: object) -> Future[T]:
        """Run this on the control thread, from any thread. A Refusal only goes to the caller."""
        future: Future[T] = Future()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            if self._is_dead:
                future.set_exception(starting("the syncer is stopping after an error"))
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
            future.set_exception(starting("the syncer has stopped"))
        return future

    async def answer(self, function: Callable[..., T], *args: object) -> T:
        """Like `ask`, but awaitable."""
        return await asyncio.wrap_future(self.ask(function, *args))

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()
        pending = asyncio.all_tasks(self.loop)
        for task in pending:
            task.cancel()
        if pending:
            self.loop.run_until_complete(asyncio.gather(*pending, return_exceptions=True))
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())

    def _arm(self) -> None:
        at_s = self._next_deadline_s()
        if at_s == self._armed_s:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._armed_s = at_s
        if at_s < NEVER:
            delay_s = max(0.0, at_s - self._clock())
            self._timer = self.loop.call_later(delay_s, self._fire)

    def _fire(self) -> None:
        self._timer, self._armed_s = None, NEVER
        self.ask(self._tick)
