"""The learner's end of the store transport: sends requests and control messages as letters.

One thread writes letters, and another polls for replies (see `letters.py` for the format). Callers
only change the state that the next letter is made from, and wake the writer. One lock, `_changed`,
guards that state. With no open request and no control connection, neither thread touches the store,
so an idle conversation costs nothing.
"""

from __future__ import annotations

import itertools
import secrets
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from atoll.blobs import StoreError
from atoll.blobs.interface import Blobs
from atoll.blobs.places import store_at
from atoll.core import events as ev
from atoll.links import GivenUpError, LinkBrokenError
from atoll.links.bulk_connection import Answer, Request, refusal_in
from atoll.links.endpoint import Endpoint
from atoll.links.letters import NOBODY, Asked, Letter, Postbox, Reply, open_letter, seal

GAP_S = 1.0
"""How long to delay a letter that only carries a new frame. Buckets charge for every write."""
SILENT_S = 20.0
"""After this long without a reply, assume the syncer is gone. It writes every `relay.ALIVE_S`."""


class Conversation:
    """Sends requests and implements `transport.Control` for a store. Threads start on first use."""

    def __init__(self, endpoint: Endpoint, tell: Callable[[object], None] = lambda _: None) -> None:
        self.endpoint = endpoint
        self.place = Postbox(endpoint.learner or NOBODY, secrets.token_hex(8))
        self._changed = threading.Condition()
        self._tell = tell
        self._numbers = itertools.count(1)
        self._asked: dict[int, tuple[Asked, Future[Answer]]] = {}
        """The unanswered requests, by number. Every letter repeats them."""
        self._num_links = self._link = 0
        """`_link` numbers the control connection (0 for none), so we can spot stale replies."""
        self._heard = 0
        """The number of the last reply that was read."""
        self._frame = ""
        self._is_up = self._is_new = self._is_urgent = self._is_closing = False
        """`_is_new`: there is something to write. `_is_urgent`: write it without `GAP_S`."""
        self._store: Blobs | None = None
        self._threads: list[threading.Thread] = []

    def store(self) -> Blobs:
        """The store. It is opened on first use, because a bucket client starts threads that
        wouldn't survive a fork.
        """
        with self._changed:
            if self._store is None:
                self._store = store_at(self.endpoint.store)
            return self._store

    def ask(
        self, request: Request, parts: tuple[str, ...] = (), limit_s: float | None = None
    ) -> Answer:
        """Send a request and wait for its answer. `parts` names the files that it commits.

        Raises RefusedError, or LinkBrokenError if no syncer answers (within `limit_s`, if given).
        """
        answered: Future[Answer] = Future()
        with self._changed:
            if self._is_closing:
                raise GivenUpError("this learner has left")
            number, headers = next(self._numbers), dict(request.headers)
            asked = Asked(number, request.method, request.path, headers, bytes(request.body), parts)
            self._asked[number] = (asked, answered)
            self._write_soon(is_urgent=True)
        try:
            answer = answered.result(limit_s)
        except TimeoutError:
            with self._changed:
                self._asked.pop(number, None)
            raise LinkBrokenError(f"{self.endpoint}: no answer for {limit_s:g} s") from None
        if answer.status >= 300:
            raise refusal_in(answer.status, answer.body)
        return answer

    def connect(self) -> None:
        """Ask for a control connection, unless there is one."""
        with self._changed:
            if not self._link:
                self._frame = ""
                self._link = self._num_links = self._num_links + 1
                self._write_soon(is_urgent=True)

    def send(self, frame: str) -> None:
        """Send a frame over the control connection. It replaces one that is still waiting."""
        with self._changed:
            if self._is_up:
                is_first, self._frame = not self._frame, frame
                self._write_soon(is_urgent=is_first)

    def close(self, limit_s: float) -> None:
        """Write the last letter, and wait up to `limit_s` for the threads to end."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
        until_s = time.monotonic() + limit_s
        for thread in self._threads:
            thread.join(max(0.0, until_s - time.monotonic()))
        self._fail("this learner has left")

    def _write_soon(self, is_urgent: bool) -> None:
        self._is_new, self._is_urgent = True, self._is_urgent or is_urgent
        if not self._threads:
            for task in (self._write, self._read):
                thread = threading.Thread(target=task, name="atoll-letters", daemon=True)
                self._threads.append(thread)
                thread.start()
        self._changed.notify_all()

    def _fail(self, why: str) -> None:
        """The syncer can't be reached: fail all open requests, and the control connection."""
        with self._changed:
            asked, self._asked = self._asked, {}
            for _, answered in asked.values():
                answered.set_exception(LinkBrokenError(f"{self.endpoint}: {why}"))
            self._disconnected(why)

    def _disconnected(self, why: str) -> None:
        if self._link:
            self._link, self._is_up = 0, False
            self._tell(ev.LinkDown(f"{self.endpoint}: {why}"))

    # ------------------------------------------------------------ writing

    def _write(self) -> None:
        for number in itertools.count(1):
            letter = self._next_letter()
            name = self.place.letter(number)
            try:
                self.store().create(name, seal(self.endpoint.pass_, name, letter))
            except StoreError as error:
                self._fail(str(error))
            if self._is_closing and not letter.link and not letter.asked:
                return

    def _next_letter(self) -> Letter:
        with self._changed:
            self._changed.wait_for(lambda: self._is_new or self._is_closing)
            self._changed.wait_for(lambda: self._is_urgent or self._is_closing, GAP_S)
            if not self._is_new:
                return Letter(self._heard, frame=self._frame)  # goodbye: no link, no requests
            self._is_new = self._is_urgent = False
            asked = tuple(each for each, _ in self._asked.values())
            return Letter(self._heard, self._link, self._frame, asked)

    # ------------------------------------------------------------ reading

    def _read(self) -> None:
        heard_s = time.monotonic()
        while not self._is_closing:
            if not (self._link or self._asked):
                with self._changed:
                    self._changed.wait_for(lambda: self._link or self._asked or self._is_closing)
                heard_s = time.monotonic()
            name = self.place.reply(self._heard + 1)
            try:
                body = self.store().get(name)
            except StoreError as error:
                self._fail(str(error))
                continue
            if body is not None:
                heard_s = time.monotonic()
                self._take(open_letter(self.endpoint.pass_, name, body, Reply))
            elif time.monotonic() > heard_s + SILENT_S:
                self._fail(f"the syncer hasn't written anything for {SILENT_S:g} s")
            else:
                time.sleep(self.store().look_s)

    def _take(self, reply: Reply | None) -> None:
        """Handle a reply. None stands for an invalid one, which is skipped."""
        with self._changed:
            self._heard += 1
            if reply is None:
                return
            for each in reply.answered:
                _, answered = self._asked.pop(each.number, (None, None))
                if answered is not None:
                    answered.set_result(Answer(each.status, {}, each.body))
            if reply.link != self._link or not self._link:
                return
            if not self._is_up and not reply.down:
                self._is_up = True
                self._tell(ev.LinkUp())
            for frame in reply.frames:
                self._tell(frame)
            if reply.refused is not None:
                self._tell(refusal_in(reply.refused.status, reply.refused.body))
            if reply.down:
                self._disconnected(reply.down)
