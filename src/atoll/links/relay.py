"""The syncer's end of the store transport: forwards letters to the syncer's HTTP server.

    learner ── letter ──► store ──► relay ── HTTP, WebSocket ──► syncer, on the same machine
            ◄─ reply ───       ◄──        ◄──────────────────

This way a run in a bucket uses the same syncer as any other run, with the same checks and limits.

The relay can safely lose all of its state, because every letter repeats its sender's
unanswered requests. If another syncer takes over, its relay starts from the newest letters, and the
learners only notice a new epoch.

`Relay` has one `_Caller` for each process that sends letters. A caller is a proxy for that process:
it makes the requests, holds the control connection, and collects the results for the next reply.

    thread              runs                  what it does
    reader (one)        `Relay._read_loop`    verifies letters and hands them to `_Caller.take`.
                                              Only this thread adds and removes callers
    two per caller      `_Caller._answer`     make a request, and add the answer to the next reply
    control link's      `_Caller._received`   add the syncer's frames to the next reply
    writer (one)        `Relay._write_loop`   waits until replies are due, then runs `_Caller.write`
                                              for each of them in a pool

One lock, `Relay.changed`, guards the callers' requests, control connections and unsent replies, and
wakes the writer. It is never held while waiting for the store or the syncer.

Anybody who can write to the store can send letters, so the relay treats them as hostile. It checks
their signatures, allows only one pass per postbox, reads and deletes only the sender's own parts,
and limits the work that a sender can cause (the `MAX_` constants).
"""

from __future__ import annotations

import json
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from atoll.access.addresses import Address
from atoll.access.passes import Pass, Secret, claimed, run_id
from atoll.blobs import StoreError
from atoll.blobs.interface import Blobs
from atoll.core import events as ev
from atoll.links import LinkError, RefusedError
from atoll.links.bulk_connection import BulkConnection, RateLimit, Request
from atoll.links.control_link import ControlLink
from atoll.links.endpoint import Endpoint
from atoll.links.letters import (
    IN,
    LETTER,
    LONGEST_BYTES,
    NOBODY,
    TO,
    Answered,
    Asked,
    Letter,
    Postbox,
    Reply,
    claim_in,
    open_letter,
    seal,
)

ALIVE_S = 5.0
"""A waiting learner gets a reply at least this often, even an empty one, as a heartbeat."""
SILENT_S = 30.0
"""A process that hasn't written for this long is disconnected by the next sweep."""
GOODBYE_S = 2.0
"""How long a closing control connection gets to send its last frame."""
MAX_DELETED = 1000
"""The maximum number of replies to delete in response to one letter. Without a limit, a letter with
a bogus `heard` number could keep the relay busy forever.
"""
MAX_PROCESSES = 50
"""The maximum number of processes with the same learner name. Each needs a connection and threads
here. At the limit, a new process evicts the one that has been silent longest.
"""
SWEEP_S = 60.0
RETRY_S = 1.0
NUM_THREADS = 8
MAX_ASKED = 16
"""The limit on open requests per process. An honest learner has one per transfer thread."""

log = logging.getLogger("atoll.syncer")


class Relay:
    """Call `start` once the syncer is listening, and `stop` before it exits."""

    def __init__(self, store: Blobs, run: str, secret: Secret, address: Address) -> None:
        self.store = store
        self.changed = threading.Condition()
        self._write_pool = ThreadPoolExecutor(NUM_THREADS, "atoll-relay")
        self._run, self._secret, self._address = run, secret, address
        self._callers: dict[Postbox, _Caller] = {}
        self._orphans: set[str] = set()
        """Tokens that had files but no caller at the last sweep."""
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=task, name="atoll-relay", daemon=True)
            for task in (self._read_loop, self._write_loop)
        ]

    def start(self) -> None:
        """Start reading letters."""
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Disconnect. Letters that arrive from now on are for the next syncer."""
        self._stopping.set()
        with self.changed:
            self.changed.notify_all()
        for thread in self._threads:
            thread.join()
        self._write_pool.shutdown(cancel_futures=True)
        for caller in self._callers.values():
            caller.close(wait=True)

    # ------------------------------------------------------------ reading

    def _read_loop(self) -> None:
        trouble, swept_s = "", time.monotonic()
        while not self._stopping.is_set():
            try:
                if not self._collect():
                    self._stopping.wait(self.store.look_s)
                if time.monotonic() > swept_s + SWEEP_S:
                    self._sweep()
                    swept_s = time.monotonic()
                trouble = ""
            except StoreError as error:
                if str(error) != trouble:
                    log.warning("can't read the learners' messages: %s", error)
                trouble = str(error)
                self._stopping.wait(RETRY_S)

    def _collect(self) -> bool:
        """Handle each process's newest letter, then delete all letters. True if there were any."""
        newest: dict[Postbox, str] = {}
        letters = []
        for name in self.store.names(IN):
            if found := LETTER.fullmatch(name):  # otherwise a part, or junk for `_sweep`
                newest[Postbox(*found.groups())] = name  # names are sorted, so the last one wins
                letters.append(name)
        for place, name in newest.items():
            self._read_letter(place, name)
        self.store.delete(letters)
        return bool(letters)

    def _read_letter(self, place: Postbox, name: str) -> None:
        """Verify a letter, and hand it to the sender's `_Caller`."""
        body = self.store.get(name, max_bytes=LONGEST_BYTES) or b""
        pass_ = claimed(claim_in(body), self._secret)
        letter = None if pass_ is None else open_letter(pass_, name, body, Letter)
        caller = self._callers.get(place)
        # A caller makes all requests with the pass of its first letter, so later letters must have
        # the same one. Otherwise a guest could write into the operator's postbox and give orders.
        if pass_ is None or letter is None or (caller and caller.pass_ != pass_):
            text = "ignored a message for %s: its sender's invite is missing or doesn't match"
            log.warning(text, place.learner)
            return
        (caller or self._new_caller(place, pass_)).take(letter)

    def _new_caller(self, place: Postbox, pass_: Pass) -> _Caller:
        theirs = [each for each in self._callers if each.learner == place.learner]
        if len(theirs) >= MAX_PROCESSES:
            oldest = min(theirs, key=lambda each: self._callers[each].seen_s)
            self._callers.pop(oldest).close()
        learner = "" if place.learner == NOBODY else place.learner
        endpoint = Endpoint(
            self._run, run_id(self._secret), (self._address,), pass_, None, learner=learner
        )
        self._callers[place] = _Caller(self, place, endpoint)
        return self._callers[place]

    def _sweep(self) -> None:
        """Disconnect silent processes, and delete files that belong to no known process.

        Such files are deleted only if the previous sweep found them too, because a new process may
        not have written its first letter yet.
        """
        now_s = time.monotonic()
        for place, caller in list(self._callers.items()):
            if now_s > caller.seen_s + SILENT_S:
                self._callers.pop(place).close()
        known = {place.token for place in self._callers}
        # Each file's token, from to/TOKEN/… or in/LEARNER/TOKEN/…. Junk may have a shorter name.
        names = {name: name.split("/")[1] for name in self.store.names(TO)}
        names |= {name: (*name.split("/"), "")[2] for name in self.store.names(IN)}
        gone, self._orphans = self._orphans - known, {*names.values()} - known
        self.store.delete(name for name, token in names.items() if token in gone)

    # ------------------------------------------------------------ writing

    def _write_loop(self) -> None:
        while True:
            with self.changed:
                self.changed.wait_for(lambda: self._stopping.is_set() or self._due(), RETRY_S)
                if self._stopping.is_set():
                    return
                due = self._due()
            try:
                list(self._write_pool.map(_Caller.write, due))
            except StoreError as error:
                log.warning("can't write to the learners: %s", error)
                self._stopping.wait(RETRY_S)

    def _due(self) -> list[_Caller]:
        now_s = time.monotonic()
        return [each for each in list(self._callers.values()) if each.is_due(now_s)]


class _Caller:
    """Acts on behalf of one process that sends letters, using that process's pass."""

    def __init__(self, relay: Relay, place: Postbox, endpoint: Endpoint) -> None:
        self.seen_s = time.monotonic()
        self.pass_ = endpoint.pass_
        self._relay, self._place, self._endpoint = relay, place, endpoint

        # Its requests.
        self._asked: set[int] = set()
        """The requests in its newest letter that are running or already answered, by number."""
        self._requests = ThreadPoolExecutor(2, "atoll-relay")
        """Not shared with other callers, because the syncer may make a guest's requests wait."""
        self._free_slots = threading.Semaphore(MAX_ASKED)

        # Its control connection.
        self._link = 0
        """The number that the process gave the connection, or 0 if it wants none."""
        self._control: ControlLink | None = None
        self._is_up = False
        self._frame = ""
        """The newest frame from the process. It is sent as soon as the connection is up."""

        # Its replies.
        self._news = Reply()
        """The next reply. It grows until the writer takes it."""
        self._has_news = False
        self._wrote_s = time.monotonic()
        self._last_written = self._last_deleted = 0
        """The numbers of the last reply that was written, and of the last one that was deleted."""

    # ------------------------------------------------------------ letters in

    def take(self, letter: Letter) -> None:
        """Do what a letter asks for, skipping what earlier letters already started."""
        with self._relay.changed:
            self.seen_s = time.monotonic()
            self._last_written = max(self._last_written, letter.heard)
            self._start_requests(letter.asked)
            self._update_control(letter)
        # Delete the replies that it has read.
        read = range(max(self._last_deleted, letter.heard - MAX_DELETED) + 1, letter.heard + 1)
        self._relay.store.delete(self._place.reply(number) for number in read)
        self._last_deleted = max(self._last_deleted, letter.heard)

    def _start_requests(self, requests: tuple[Asked, ...]) -> None:
        """Every letter repeats all unanswered requests. Start only the new ones."""
        started, self._asked = self._asked, {each.number for each in requests}
        for asked in requests:
            if asked.number in started:
                continue
            if self._free_slots.acquire(blocking=False):
                answer = self._requests.submit(self._answer, asked)
                answer.add_done_callback(lambda _: self._free_slots.release())
            else:
                self._asked.discard(asked.number)  # so that it counts as new in the next letter

    def _update_control(self, letter: Letter) -> None:
        """Open, use or close the control connection, as the letter says."""
        is_new_frame, self._frame = letter.frame != self._frame, letter.frame
        if letter.link not in (self._link, 0):  # the process wants a new connection
            self._last_written = letter.heard  # it may have given up on a reply that got lost
            self._hang_up()
            self._control = ControlLink(self._endpoint, partial(self._received, letter.link))
            self._control.connect()
        elif is_new_frame and self._control is not None and self._is_up:
            self._control.send(letter.frame)
        if not letter.link:  # it wants no connection, so that was its last frame
            self._hang_up()
        self._link = letter.link

    def close(self, wait: bool = False) -> None:
        """Cancel the requests that haven't started, and close the control connection."""
        self._requests.shutdown(wait, cancel_futures=True)
        with self._relay.changed:
            self._hang_up()

    def _hang_up(self) -> None:
        """Close the control connection."""
        control, self._control, self._is_up = self._control, None, False
        if control is not None:
            # `close` waits for the link's threads, and this may be one of them.
            threading.Thread(target=control.close, args=(GOODBYE_S,), daemon=True).start()

    def _received(self, link: int, item: object) -> None:
        """Add what control connection number `link` has received to the next reply."""
        with self._relay.changed:
            if link != self._link:
                return  # from a connection that has been replaced
            match item:
                case ev.LinkUp():
                    self._is_up = True
                    if self._frame and self._control is not None:
                        self._control.send(self._frame)
                    self._add_news(Reply(link))
                case str():
                    self._add_news(Reply(link, (item,)))
                case ev.LinkDown():
                    self._is_up = False
                    self._add_news(Reply(link, down=item.why))
                case RefusedError():
                    self._add_news(Reply(link, refused=_refusal(0, item)))
                case _:  # a thread of the link has crashed
                    self._add_news(Reply(link, down=str(item)))

    # ------------------------------------------------------------ requests

    def _answer(self, asked: Asked) -> None:
        """Make one request to the syncer, and add its answer to the next reply."""
        connection = BulkConnection(self._endpoint, RateLimit())
        try:
            request = Request(asked.method, asked.path, asked.body, asked.headers)
            found = connection.ask(request)
            answered = Answered(asked.number, found.status, found.body)
        except RefusedError as error:
            answered = _refusal(asked.number, error)
        except (LinkError, StoreError) as error:
            text = "a request from %s failed; will retry on its next message: %s"
            log.info(text, self._place.learner, error)
            with self._relay.changed:
                self._asked.discard(asked.number)
            return
        finally:
            connection.close()
        with self._relay.changed:
            self._add_news(Reply(self._link, answered=(answered,)))

    # ------------------------------------------------------------ replies out

    def is_due(self, now_s: float) -> bool:
        """Whether a reply is due: there is news, or a waiting process needs a heartbeat."""
        waits = bool(self._link or self._asked)
        return self._has_news or (waits and now_s > self._wrote_s + ALIVE_S)

    def write(self) -> None:
        """Write one reply containing all pending news. Raises StoreError."""
        with self._relay.changed:
            news, self._news, self._has_news = self._news, Reply(self._link), False
            self._wrote_s = time.monotonic()
        is_written = False
        try:
            # Skip names that are taken: they are unread replies, perhaps from the previous syncer.
            while not is_written:
                number = self._last_written + 1
                name = self._place.reply(number)
                is_written = self._relay.store.create(name, seal(self.pass_, name, news))
                self._last_written = max(self._last_written, number)
        except StoreError:
            # The learner is waiting for exactly this number, and perhaps for an answer in this
            # reply. Keep both for the next attempt, ahead of any news that arrived meanwhile.
            with self._relay.changed:
                later, self._news = self._news, news
                self._add_news(later)
            raise

    def _add_news(self, more: Reply) -> None:
        """Add to the next reply, and wake the writer. Call it with the lock held."""
        news = self._news
        if news.link != more.link:  # drop the old connection's news. Answers don't depend on it
            news = Reply(more.link, answered=news.answered)
        self._news = Reply(
            more.link,
            (*news.frames, *more.frames),
            more.down or news.down,
            more.refused or news.refused,
            (*news.answered, *more.answered),
        )
        self._has_news = True
        self._relay.changed.notify_all()


def _refusal(number: int, error: RefusedError) -> Answered:
    """Turn a refusal back into the answer that the syncer gave. The inverse of `refusal_in`."""
    reason = {"code": error.code, "sentence": error.sentence}
    return Answered(number, error.status, json.dumps(reason).encode())
