"""The thread that writes the run's log. Facts count only once they are in it.

    write(facts, then)     calls "then" on the control thread when they are on disk, in order

Everything that comes in while an entry is being written goes into the next one. So a slow store
means longer entries, not a longer queue. An idle syncer writes an empty entry every second. That
tells standbys that it is alive. And if it was frozen for a while, it notices that another one has
taken over.
"""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import count

from atoll.blobs import StoreError
from atoll.blobs.interface import Blobs, Body
from atoll.run_log import Fenced
from atoll.run_log.entries import Fact, Stopped
from atoll.run_log.names import VersionName
from atoll.run_log.writer import Writer
from atoll.syncer import Refusal, starting
from atoll.tensors.published import Published

IDLE_S = 1.0
RETRY_S = 1.0
"""Pause before trying a full disk again."""
PATIENCE_S = 20.0
"""How long a request waits for the disk. Then its sender has to try again."""

log = logging.getLogger("atoll.syncer")


@dataclass(frozen=True)
class EntryId:
    """An entry of the log."""

    entry: int
    digest: str


@dataclass(frozen=True)
class _Waiting:
    facts: Sequence[Fact]
    then: Callable[[], None]
    done: Future[None] = field(default_factory=Future)


class LogThread:
    """The only user of `writer`."""

    def __init__(
        self,
        writer: Writer,
        blobs: Blobs,
        ask: Callable[..., object],
        stopping: threading.Event,
        on_end: Callable[[Exception], None],
    ) -> None:
        self.epoch = writer.epoch
        self.owners = writer.owners
        self.blobs = blobs
        self.trouble = ""
        """Why the log can't be written right now, if it can't."""
        self.on_entry: Callable[[EntryId], None] = lambda _: None
        """Called on the control thread after all facts of an entry."""
        self._writer = writer
        self._ask = ask
        self._stopping = stopping
        self._on_end = on_end
        self._queue: queue.SimpleQueue[_Waiting | None] = queue.SimpleQueue()
        self._numbers = count(1)
        self._is_over = False
        self._late: Future[None] | None = None
        self._thread = threading.Thread(target=self._run, name="atoll-log", daemon=True)

    @property
    def place(self) -> EntryId:
        """The last entry."""
        return EntryId(self._writer.number, self._writer.digest)

    def start(self) -> None:
        """Start writing."""
        self._thread.start()

    def write(self, facts: Sequence[Fact], then: Callable[[], None]) -> Future[None]:
        """Write these facts together. Call it from any thread."""
        waiting = _Waiting(facts, then)
        self._queue.put(waiting)
        if self._is_over:
            self._refuse_all()  # the thread no longer reads the queue
        return waiting.done

    def wait_for(self, written: Future[None]) -> None:
        """Wait for a `write`, on a worker that answers a request. Raises Refusal."""
        try:
            written.result(0.0 if self.trouble else PATIENCE_S)
        except TimeoutError:
            self._late = written
            raise Refusal(507, "disk", self.trouble or "the disk is too slow", 5) from None

    def catch_up(self) -> None:
        """Wait for a write that took too long for its request. It still takes effect, so a repeated
        request must not write the same fact again. Raises Refusal.
        """
        if self._late is not None:
            self.wait_for(self._late)

    def keep_body(self, fragment: int, published: Published, form: str, body: Body) -> str:
        """Store the bytes of a version, and return their name for a fact. Raises StoreError."""
        which = (published.version, self.epoch, next(self._numbers), published.digest)
        name = str(VersionName(fragment, *which, form))
        self.blobs.create(name, body)  # only we use such names: if it exists, we wrote it
        return name

    def finish(self) -> None:
        """Write the last facts, and end the thread."""
        self._queue.put(None)
        self._thread.join()

    def close(self, has_ended: bool) -> None:
        """After `finish`: tell standbys that this syncer has stopped."""
        try:
            self._writer.append([Stopped(has_ended)])
        except StoreError as error:
            log.info("can't record in the log that this syncer has stopped: %s", error)

    # ------------------------------------------------------------ in the thread

    def _run(self) -> None:
        try:
            while self._write_next():
                pass
        except Exception as error:  # noqa: BLE001  # edge of the thread: the service ends with it
            self._on_end(error)
        finally:
            self._is_over = True
            self._refuse_all()

    def _write_next(self) -> bool:
        """Write one entry. False if it was the last."""
        waiting, goes_on = self._take()
        while waiting or goes_on:
            try:
                self._writer.append([fact for each in waiting for fact in each.facts])
                break
            except Fenced:
                raise
            except StoreError as error:
                if self.trouble != str(error):
                    log.error("%s", error)
                self.trouble = str(error)
                if self._stopping.wait(RETRY_S):
                    self._fail(waiting)
                    return goes_on
        self.trouble = ""
        self._ask(self._tell, waiting, self.place)
        return goes_on

    def _take(self) -> tuple[list[_Waiting], bool]:
        """Everything that has come in, perhaps nothing. False if no more will come."""
        found: list[_Waiting] = []
        try:
            item = self._queue.get(timeout=IDLE_S)
            while item is not None:
                found.append(item)
                item = self._queue.get_nowait()
        except queue.Empty:
            return found, True
        return found, False

    def _refuse_all(self) -> None:
        while True:
            try:
                item = self._queue.get_nowait()
            except queue.Empty:
                return
            if item is not None:
                self._fail([item])

    def _fail(self, waiting: list[_Waiting]) -> None:
        for each in waiting:
            each.done.set_exception(starting("the syncer is stopping"))

    # ------------------------------------------------------------ on the control thread

    def _tell(self, written: list[_Waiting], place: EntryId) -> None:
        for each in written:
            try:
                each.then()
            except Exception as error:
                each.done.set_exception(error)
                raise
            each.done.set_result(None)
        self.on_entry(place)
