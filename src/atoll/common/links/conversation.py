"""Talks to the syncer through a store (a bucket or a shared folder) instead of over the network.

A process writes its commands and control messages (*frames*) into files called *letters*, and the
syncer answers with files called *replies*. `common/protocol/letters.py` has their format, and
`syncer/api/mailbox.py` is the syncer's side.

One thread writes letters, and another polls for replies. Callers only change the state that the
next letter is made from, and wake the writer. One lock, `_condition`, guards that state. While
the process isn't waiting for anything, neither thread accesses the store.

A `Conversation` has two uses, which share the same letters:

* **Commands.** `ask` blocks until a reply has the answer. Until then, every letter repeats the
  command (`pending_commands.py`).
* **The control link** carries the frames, and imitates a learner's WebSocket (`_Link`).
"""

from __future__ import annotations

import itertools
import math
import secrets
import threading
import time
from collections.abc import Callable
from enum import Enum, auto
from http import HTTPStatus

from atoll.common.links import GivenUpError, LinkBrokenError, LinkError
from atoll.common.links.bulk_connection import Request, refusal_in
from atoll.common.links.endpoint import Endpoint
from atoll.common.links.pending_commands import PendingCommands
from atoll.common.protocol import site
from atoll.common.protocol.letters import (
    ALIVE_S,
    LONGEST_BYTES,
    MAX_OPEN,
    Letter,
    Postbox,
    Reply,
    folder_of,
    open_letter,
    seal,
)
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import OtherRun
from atoll.common.store.log.identity import check_run
from atoll.common.store.places import store_at
from atoll.core import events as ev
from atoll.core import problems
from atoll.core.explain import explain
from atoll.threads import new_thread

GAP_S = 1.0
"""How long to delay a letter that only carries a new frame. Buckets charge for every write."""
REPEAT_S = 2 * ALIVE_S
"""After this long without a reply, write again: the syncer that read the letter may have died.
A running syncer replies at least every `ALIVE_S`."""
SILENT_S = 4 * ALIVE_S
"""After this long without a reply, assume that there is no syncer."""
ENVELOPE_BYTES = 1 << 16
"""The room that a letter needs in addition to a command's body."""


class _Link(Enum):
    """The state of the control link. Frames are only sent while it is up."""

    DOWN = auto()
    """At first, and after the store has failed, or the syncer has refused a frame or is silent."""
    CONNECTING = auto()
    """From `connect` until the next reply."""
    UP = auto()


class Conversation:
    """One process's exchange of letters with the syncer. Its threads start on first use.

    `ask` sends a command. `connect`, `send` and `close` implement `transport.Control`. The threads
    call `tell` with what happens on the control link: `LinkUp`, `LinkDown`, a frame from the
    syncer, or an exception.
    """

    def __init__(self, endpoint: Endpoint, tell: Callable[[object], None] = lambda _: None) -> None:
        self.endpoint = endpoint
        self.postbox = Postbox(folder_of(endpoint.pass_), endpoint.learner, secrets.token_hex(8))
        """Gives the file names of this process's letters and replies."""
        self._condition = threading.Condition()
        self._tell = tell
        self._unanswered = PendingCommands()
        self._frame = ""
        """The newest frame, which every letter repeats. Empty if this link hasn't sent one yet."""
        self._last_reply = 0
        """The number of the last reply that was read."""
        self._link = _Link.DOWN
        self._is_closing = False
        self._write_at_s = math.inf
        """When the next letter is scheduled, by the monotonic clock. Infinite if none is."""
        self._silent_since_s = math.inf
        """Since when a reply has been awaited: the time of the last reply, or of the first letter
        of this wait. Infinite if no timeout is running.
        """
        self._store: Blobs | None = None
        self._threads: list[threading.Thread] = []
        self._crash: Exception | None = None
        """The exception that has killed one of the threads. No command can be answered after that.
        """

    def store(self) -> Blobs:
        """The store. It is opened on first use, because a bucket client starts threads that
        wouldn't survive a fork.
        """
        with self._condition:
            if self._store is None:
                self._store = store_at(self.endpoint.store)
            return self._store

    def ask(self, request: Request, limit_s: float | None = None) -> bytes:
        """Send a command and wait for the body of its answer.

        Raises RefusedError, or LinkBrokenError if no syncer answers (within `limit_s`, if given).
        """
        if len(request.body) > LONGEST_BYTES - ENVELOPE_BYTES:
            raise LinkError(
                f"{request.path} has {len(request.body)} bytes, but a run in a store takes only "
                f"{LONGEST_BYTES}: use a run with a server",
                retryable=False,
            )
        with self._condition:
            if self._is_closing:
                raise GivenUpError("this site has left")
            if self._crash is not None:
                raise self._crash
            pending = self._unanswered.add(request)
            self._write_within(0.0)
        try:
            answer = pending.answer.result(limit_s)
        except TimeoutError:
            with self._condition:
                self._unanswered.give_up(pending)
            raise LinkBrokenError(f"{self.endpoint}: no answer for {limit_s:g} s") from None
        if answer.status >= 300:
            raise refusal_in(answer.status, answer.body)
        return answer.body

    def connect(self) -> None:
        """Start the control link by writing a letter. Frames are dropped until a syncer replies."""
        with self._condition:
            if self._link is _Link.DOWN:
                self._link = _Link.CONNECTING
                self._write_within(0.0)

    def send(self, frame: str) -> None:
        """Send a frame with the next letter. It replaces an earlier frame that is still waiting."""
        with self._condition:
            if self._link is _Link.UP:
                is_first_frame = not self._frame  # the learner can't join until it arrives
                self._write_within(0.0 if is_first_frame else GAP_S)
                self._frame = frame

    def close(self, limit_s: float) -> None:
        """Write the last letter, and wait up to `limit_s` for the threads to end."""
        with self._condition:
            self._is_closing = True
            self._condition.notify_all()
        until_s = time.monotonic() + limit_s
        for thread in self._threads:
            thread.join(max(0.0, until_s - time.monotonic()))
        self._fail_all(LinkBrokenError("this site has left"))

    def _write_within(self, delay_s: float) -> None:
        """Schedule a letter for at most `delay_s` from now. The caller must hold the lock."""
        self._write_at_s = min(self._write_at_s, time.monotonic() + delay_s)
        if not self._threads:
            for task in (self._write_letters, self._read_replies):
                thread = new_thread("letters", task, on_crash=self._crashed)
                self._threads.append(thread)
                thread.start()
        self._condition.notify_all()

    @property
    def _expects_reply(self) -> bool:
        """Whether the process expects a reply: it has an unanswered command or a control link."""
        return self._link is not _Link.DOWN or bool(self._unanswered)

    def _crashed(self, error: Exception) -> None:
        with self._condition:
            self._crash = error
            self._tell(error)
            self._fail_all(error)

    def _fail_all(self, error: Exception) -> None:
        """Fail all unanswered commands with this error, and take the control link down."""
        with self._condition:
            self._silent_since_s = math.inf
            self._unanswered.fail_all(error)
            self._hang_up(str(error))

    def _hang_up(self, why: str) -> None:
        """Take the control link down, and report that to `tell`."""
        if self._link is not _Link.DOWN and not self._is_closing:
            self._link = _Link.DOWN
            self._frame = ""
            self._tell(ev.LinkDown(why))

    def _store_failed(self, error: StoreError) -> None:
        """Fail everything that is pending. Callers may retry, unless the store has another run."""
        self._fail_all(LinkBrokenError(str(error), retryable=not isinstance(error, OtherRun)))
        with self._condition:  # pause here, because callers retry without a delay
            self._condition.wait_for(lambda: self._is_closing, GAP_S)

    # ------------------------------------------------------------ writing

    def _write_letters(self) -> None:
        """The writing thread: sign (`seal`) and write each letter when it is due."""
        has_checked_run = False
        for number in itertools.count(1):
            letter = self._next_letter()
            name = self.postbox.letter(number)
            try:
                # If the store now holds another run, that run's syncer can't tell us so, because
                # it can't sign a reply that we accept. So check for ourselves, once.
                if not has_checked_run:
                    check_run(self.store(), self.endpoint.run_id)
                    has_checked_run = True
                self.store().create(name, seal(self.endpoint.pass_, name, letter))
            except StoreError as error:
                self._store_failed(error)
            if letter.is_last:
                return
            with self._condition:
                if self._expects_reply:  # start the timeout only now: a large letter takes a while
                    self._silent_since_s = min(self._silent_since_s, time.monotonic())

    def _next_letter(self) -> Letter:
        """Wait until a letter is due, and build it from the current state."""
        with self._condition:
            last_letter_s = time.monotonic()
            while not self._is_closing and self._due_s(last_letter_s) > time.monotonic():
                # The due time may be infinite, which `wait` doesn't accept.
                self._condition.wait(min(REPEAT_S, self._due_s(last_letter_s) - time.monotonic()))
            if self._is_closing:
                return Letter(heard=self._last_reply, frame=self._frame, is_last=True)
            self._write_at_s = math.inf
            commands = self._unanswered.for_next_letter()
            return Letter(heard=self._last_reply, frame=self._frame, asked=commands)

    def _due_s(self, last_letter_s: float) -> float:
        """When to write the next letter: as scheduled, or sooner if a reply is overdue."""
        if not self._expects_reply:
            return self._write_at_s
        repeat_at_s = max(last_letter_s, self._silent_since_s) + REPEAT_S
        return min(self._write_at_s, repeat_at_s)

    # ------------------------------------------------------------ reading

    def _read_replies(self) -> None:
        """The reading thread: poll for the next reply, as long as the process expects one."""
        while True:
            with self._condition:
                self._condition.wait_for(lambda: self._expects_reply or self._is_closing)
                if self._is_closing:
                    return
            name = self.postbox.reply(self._last_reply + 1)
            try:
                body = self.store().get(name)
            except StoreError as error:
                self._store_failed(error)
                continue
            if body is not None:
                reply = open_letter(self.endpoint.pass_, name, body, Reply)  # checks the signature
                self._handle_reply(reply)
            elif time.monotonic() > self._silent_since_s + SILENT_S:
                why = explain(problems.SyncerSilent(SILENT_S), site.audience())
                self._fail_all(LinkBrokenError(f"{self.endpoint}: {why}"))
            else:
                time.sleep(self.store().poll_s)

    def _handle_reply(self, reply: Reply | None) -> None:
        """Handle the next reply. None stands for an invalid reply, which is skipped."""
        with self._condition:
            self._last_reply += 1
            if reply is None:
                return
            if reply.answered and len(self._unanswered) > MAX_OPEN:
                self._write_within(0.0)  # some commands didn't fit, and now there is room
            self._unanswered.resolve(reply.answered)
            # The syncer only executes an operator's order, such as `stop`, if it quotes the random
            # ticket from a reply. That prevents replays. So send such orders again, with a ticket.
            if self._unanswered.add_ticket_to_orders(reply.ticket):
                self._write_within(0.0)
            self._silent_since_s = time.monotonic() if self._expects_reply else math.inf
            if self._link is not _Link.DOWN:
                self._update_link(reply)

    def _update_link(self, reply: Reply) -> None:
        """Report what a reply means for the control link to `tell`, as a WebSocket would."""
        if self._link is _Link.CONNECTING:
            self._link = _Link.UP
            self._tell(ev.LinkUp())
        if reply.frame:
            self._tell(reply.frame)
        if reply.refused is not None:  # the syncer has rejected our frame
            error = refusal_in(reply.refused.status, reply.refused.body)
            if error.status == HTTPStatus.FORBIDDEN:  # our credentials don't allow it
                self._tell(error)
            self._hang_up(f"{self.endpoint}: {error}")
