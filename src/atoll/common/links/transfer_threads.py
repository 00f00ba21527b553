"""A thread pool for a learner's uploads or its downloads. Each thread has its own connection.

A large transfer consists of many parts (*tiles*), and several threads can work on them at once
(`carry`). The thread that started the transfer also takes parts, so the transfer makes progress
even if all other threads are busy. The first error ends the transfer. `carry` returns only when no
thread is still using the transfer's memory.

If a task fails unexpectedly, `on_crash` receives the exception and must stop the learner's driver.
Otherwise the learner would wait for a transfer that no thread is working on.
"""

from __future__ import annotations

import queue
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Protocol

from atoll.common.links.bulk_connection import Request
from atoll.common.store.interface import Body
from atoll.core.meter import Meter
from atoll.threads import OnCrash, new_thread

IDLE_S = 30.0
"""A thread without a task closes its connection after this long, as the syncer does. The queue
isn't fair: with one task at a time, some thread may never get another task.
"""


class Connection(Protocol):
    """A thread's connection to the syncer, over the network or through a store."""

    sock: socket.socket | None
    """The socket that was used last."""
    is_fetching: bool
    """Whether a GET request is waiting for its answer, or reading it."""

    def ask(self, request: Request) -> bytes:
        """Send a request, and return the body of its answer."""

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""

    def abort(self) -> None:
        """Interrupt the current request and refuse all later ones. Called from another thread."""

    def reconnect(self) -> None:
        """Drop the current socket, because the control connection has reconnected, perhaps to
        another address. Called from another thread.
        """


Task = Callable[[Connection], None]
CarryPart = Callable[[Connection, int], None]
"""Transfers the part with the given number on the given connection."""


class TransferThreads:
    """A pool of threads with one connection each. The threads start with the first task."""

    def __init__(
        self,
        num_threads: int,
        connect: Callable[[], Connection],
        on_crash: OnCrash,
    ):
        self.num_threads = num_threads
        self._connect = connect
        self._on_crash = on_crash
        self.moved_s = 0.0
        """When a part was last transferred, by the monotonic clock."""
        self.meter = Meter()
        """Measures the link's speed in this direction."""
        self._meter_lock = threading.Lock()
        self._tasks: queue.SimpleQueue[tuple[Task, Future[None]] | None] = queue.SimpleQueue()
        """The waiting tasks, each with its future. None tells a thread to exit."""
        self._stopping = False
        self._threads: list[threading.Thread] = []
        self._connections: list[Connection] = []

    def submit(self, task: Task) -> Future[None]:
        """Run a task when a thread is free, with that thread's connection."""
        if not self._threads:
            for number in range(self.num_threads):
                thread = new_thread(f"bulk-{number}", self._work, on_crash=self._on_crash)
                self._threads.append(thread)
                thread.start()
        done: Future[None] = Future()
        self._tasks.put((task, done))
        return done

    def stop(self, limit_s: float = 0.0) -> None:
        """Interrupt all transfers, and wait up to `limit_s` for the threads to end.

        Waiting matters: the process crashes if the interpreter exits while a thread is in the
        middle of a tensor operation.
        """
        self._stopping = True
        for _ in self._threads:
            self._tasks.put(None)
        for connection in list(self._connections):
            connection.abort()
        until_s = time.monotonic() + limit_s
        for thread in self._threads:
            if thread is not threading.current_thread():  # a finalizer may run in one of them
                thread.join(max(0.0, until_s - time.monotonic()))

    def carry(self, own: Connection, parts: Sequence[int], carry_part: CarryPart) -> None:
        """Call `carry_part` for every part, using this thread and any idle threads of the pool.

        `own` is the calling thread's connection. Raises the first error of any thread.
        """
        waiting = deque(parts)
        errors: list[Exception] = []

        def help_out(connection: Connection) -> None:
            while not errors:
                try:
                    part = waiting.popleft()
                except IndexError:
                    return  # no part is left
                try:
                    carry_part(connection, part)
                    self.note_progress()
                except Exception as error:  # noqa: BLE001  # raised below, in the caller's thread
                    errors.append(error)

        helpers = [self.submit(help_out) for _ in range(min(len(parts), self.num_threads) - 1)]
        help_out(own)
        for helper in helpers:
            if not helper.cancel():  # it is running. Each part has a timeout, so this will end
                helper.result()
        if errors:
            raise errors[0]

    def measure(self, move: Callable[[], Body | None], *, shows_speed: bool) -> Body | None:
        """Call `move`, which transfers a file and returns its content, and return that content.

        If `shows_speed` is true, the transfer's size and duration go into `meter`.
        """
        if not shows_speed:
            return move()
        body = None
        with self._meter_lock:
            transfer = self.meter.began(time.monotonic())
        try:
            body = move()
        finally:
            with self._meter_lock:
                self.meter.ended(time.monotonic(), transfer, len(body or b""))
        return body

    def note_progress(self) -> None:
        """Record that a transfer has just made progress."""
        self.moved_s = time.monotonic()

    def sockets(self) -> dict[socket.socket, bool]:
        """The sockets of all threads, and whether each is downloading. Some may be closed."""
        return {
            connection.sock: connection.is_fetching
            for connection in list(self._connections)
            if connection.sock
        }

    def reconnect(self) -> None:
        """Reconnect, because the control connection has reconnected, perhaps to another address."""
        for connection in list(self._connections):
            connection.reconnect()

    def _work(self) -> None:
        connection = self._connect()
        self._connections.append(connection)
        try:
            while True:
                item = self._next_task(connection)
                if item is None or self._stopping:
                    return
                task, done = item
                if done.set_running_or_notify_cancel():
                    try:
                        task(connection)
                    finally:  # the waiting thread may now reuse its memory
                        done.set_result(None)
                del item, task  # an idle thread mustn't keep a fragment's tiles in memory
        finally:
            connection.close()

    def _next_task(self, connection: Connection) -> tuple[Task, Future[None]] | None:
        try:
            return self._tasks.get(timeout=IDLE_S)
        except queue.Empty:
            connection.close()
        return self._tasks.get()
