"""Serves learners that can't connect to the syncer, and exchange files with it in a bucket instead.

A client process writes *letters*: signed files with its newest control message and its open
commands. The syncer answers with *replies*. Each invite has a folder, and each process has a
*postbox* (a prefix of file names) in that folder. `common/protocol/letters.py` defines the format.

This module lists `in/` twice a second, reads each process's newest letter, and deletes all of its
letters. The control message goes to `reception.py`, and the commands go to the functions that also
answer over HTTP (`commands.py`). The state kept per process (`_Sender`) may be lost at any time,
because the next letter repeats everything that is needed.

**A bad file hurts only its writer.** A guest (an untrusted learner) can put anything into its
folder, even after its invite was revoked. So each folder has its own small share of the listing,
the threads and the memory (`_Folder`), no folder waits for another, and every listed file is
deleted, readable or not.

Everything here runs on the control thread, except for the calls to the store.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar
from urllib.parse import parse_qsl

from atoll.common.protocol import WireError
from atoll.common.protocol.constants import CONTROL, ROOT, UPLOADS, is_order
from atoll.common.protocol.letters import (
    ALIVE_S,
    IN,
    LONGEST_BYTES,
    OLD_TICKET,
    TO,
    Answered,
    Asked,
    Letter,
    Postbox,
    Reply,
    claim_in,
    folder_of,
    open_letter,
    postbox_in,
    seal,
)
from atoll.common.protocol.passes import Pass, Secret, claimed
from atoll.common.store import StoreError
from atoll.common.store.listing import PAGE, by_folder
from atoll.core.method.state import LOST_LINK
from atoll.deleting import delete_stored
from atoll.syncer import Refusal
from atoll.syncer.allowance import COSTLY_S, TimeAccount
from atoll.syncer.api.commands import Call, Command, PassChecks, Result, price_of
from atoll.syncer.api.reception import Reception
from atoll.syncer.link import GOING_AWAY, Link
from atoll.threads import OnCrash, log_crash, start_task, thread_pool
from atoll.throttle import Throttle

SILENT_S = 30.0
"""A process that waits for no answer, and hasn't written for this long, is forgotten."""
SWEEP_S = 60.0
ABANDONED_S = 3600.0
"""An uploaded tile that has been in the store for this long will never be committed."""
RETRY_S = 1.0
LOG_AGAIN_S = 600.0
MAX_THREADS, FOLDER_THREADS = 256, 8
OWN = "/"
"""Used instead of a folder's name for the mailbox's own work: listing, and deleting old files."""
SMALL_BYTES = 1 << 18
"""Each folder may have only one letter or reply larger than this in memory at a time."""
MAX_UNREAD = 200
"""A process gets no more replies while it has this many unread."""

log = logging.getLogger("atoll.syncer")
T = TypeVar("T")


@dataclass
class _Folder:
    """The share of threads and memory for one folder, which all holders of an invite use."""

    threads: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(FOLDER_THREADS))
    large: asyncio.Lock = field(default_factory=asyncio.Lock)
    reading: set[Postbox | None] = field(default_factory=set)
    """The postboxes whose letters are being read. None stands for files that aren't letters."""


class SyncerMailbox:
    """Polls the store for letters, and handles them. Call `open` and `close` on the control
    thread.
    """

    def __init__(
        self,
        reception: Reception,
        secret: Secret,
        commands: Sequence[Command],
        on_fatal: Callable[[Exception], None],
    ) -> None:
        self.reception = reception
        self.checks = PassChecks(reception.driver.context)
        self.store = reception.driver.context.log.blobs
        self.senders: dict[Postbox, _Sender] = {}
        self.folders = defaultdict[str, _Folder](_Folder)
        self._secret, self._on_fatal = secret, on_fatal
        self._commands = [(_pattern_of(command.path), command) for command in commands]
        self._pool = thread_pool("mailbox", MAX_THREADS)
        self._tasks: set[asyncio.Task[None]] = set()
        self._throttle = Throttle(LOG_AGAIN_S)

    def open(self) -> None:
        """Start reading letters."""
        for loop in (self._poll(), self._sweep(TO, SWEEP_S), self._sweep(UPLOADS, ABANDONED_S)):
            # A crash here stops the syncer, so that a standby can take over.
            self.start(loop, on_crash=self._on_fatal)

    async def close(self) -> None:
        """Stop. Letters that arrive from now on are for the next syncer."""
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
        await asyncio.to_thread(self._pool.shutdown)

    def start(
        self, work: Coroutine[Any, Any, None], on_crash: OnCrash = log_crash
    ) -> asyncio.Task[None]:
        """Run a task until it ends or the mailbox closes.

        By default a crash is only logged. If one bad letter stopped the syncer, it would stay in
        the store and stop every later syncer too.
        """
        task = start_task(work, on_crash=on_crash)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def in_thread(self, folder: str, function: Callable[..., T], *args: object) -> T:
        """Run a blocking call to the store on a thread, counted against this folder's share."""
        async with self.folders[folder].threads:
            return await asyncio.wrap_future(self._pool.submit(function, *args))

    @contextmanager
    def logging_store_errors(self, action: str) -> Iterator[None]:
        """Log the store's errors instead of raising them."""
        try:
            yield
        except StoreError as error:
            self._warn(f"can't {action}: {error}")

    def _warn(self, text: str) -> None:
        if self._throttle.allows(text):
            log.warning("%s", text)

    # ------------------------------------------------------------ letters

    async def _poll(self) -> None:
        while True:
            with self.logging_store_errors("read the sites' messages"):
                listing = await self.in_thread(OWN, by_folder, self.store, IN)
                for folder, names in listing.items():
                    self._start_reading(folder, names)
            await asyncio.sleep(self.store.poll_s)

    def _start_reading(self, folder: str, names: list[str]) -> None:
        """Start one task for each postbox in a folder that has letters and isn't being read yet."""
        by_postbox = defaultdict[Postbox | None, list[tuple[int, str]]](list)
        for name in names:
            postbox, number = postbox_in(name) or (None, 0)
            by_postbox[postbox].append((number, name))
        reading = self.folders[folder].reading
        for postbox, letters in by_postbox.items():
            if postbox not in reading and len(reading) < PAGE:
                reading.add(postbox)
                self.start(self._read_newest(folder, postbox, letters))

    async def _read_newest(
        self, folder: str, postbox: Postbox | None, letters: list[tuple[int, str]]
    ) -> None:
        """Handle the newest of a process's letters, and delete them all."""
        try:
            with self.logging_store_errors(f"read a message in {IN}/{folder}"):
                if postbox is not None:
                    await self._read(postbox, *max(letters))
        except Exception:  # the edge of a request: a bug must not keep the letter in the store
            log.exception("can't handle a message in %s/%s", IN, folder)
        names = [name for _, name in letters]
        if postbox in self.senders:
            names += self.senders[postbox].read_replies()
        with self.logging_store_errors(f"delete messages in {IN}/{folder}"):
            await self.in_thread(folder, delete_stored, self.store, names)
        self.folders[folder].reading.remove(postbox)

    async def _read(self, postbox: Postbox, number: int, name: str) -> None:
        """Download a letter, verify its signature, and pass it to its sender's `_Sender`."""
        body = await self.in_thread(postbox.folder, self.store.get, name, SMALL_BYTES)
        is_large = body == b""
        async with self.folders[postbox.folder].large if is_large else nullcontext():
            if is_large:
                body = await self.in_thread(postbox.folder, self.store.get, name, LONGEST_BYTES)
            if body is None:  # the listing is older than the last deletion
                return
            pass_, sender = claimed(claim_in(body), self._secret), self.senders.get(postbox)
            letter = None
            # One pass per postbox, or a sender's commands would run with another's rights.
            is_same_pass = sender is None or sender.pass_ == pass_
            if pass_ is not None and is_same_pass and folder_of(pass_) == postbox.folder:
                letter = await self.in_thread(
                    postbox.folder, open_letter, pass_, name, body, Letter
                )
            if pass_ is None or letter is None:
                self._warn(
                    f"ignored a message in {IN}/{postbox.folder}: it is damaged, or isn't signed "
                    "with that invite to this run"
                )
                return
            sender = self.senders.get(postbox) or _Sender(self, postbox, pass_)
            await sender.take(number, letter)
            if is_large:  # its commands keep it in memory
                await sender.commands_done()

    def command_for(self, method: str, path: str) -> tuple[Command | None, dict[str, str]]:
        """Find the command with this method and path, and the values of its path's placeholders."""
        for pattern, command in self._commands:
            found = pattern.fullmatch(path)
            if found and command.method == method:
                return command, found.groupdict()
        return None, {}

    async def _sweep(self, top: str, period_s: float) -> None:
        """Keep deleting the files under `top` that have been there for a whole period. They are
        replies to forgotten processes, or tiles of abandoned uploads: mergers delete the tiles that
        they read.
        """
        before: set[str] = set()
        while True:
            left: set[str] = set()
            with self.logging_store_errors(f"look for old files in {top}"):
                listing = await self.in_thread(OWN, by_folder, self.store, top)
                for folder, names in listing.items():
                    unread = {name for name in names if not self._is_for_a_sender(name)}
                    left |= unread
                    with self.logging_store_errors(f"delete old files in {top}/{folder}"):
                        await self.in_thread(OWN, delete_stored, self.store, before & unread)
            before = left
            await asyncio.sleep(period_s)

    def _is_for_a_sender(self, name: str) -> bool:
        postbox, _ = postbox_in(name) or (None, 0)
        return postbox in self.senders


def _pattern_of(path: str) -> re.Pattern[str]:
    """A regex for a command's path, with a named group for each placeholder, like `{fragment}`."""
    return re.compile(re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", path))


class _LetterLink(Link):
    """The control connection to a process that writes letters. After `close`, the process's next
    message opens a new link.
    """

    def __init__(self, sender: _Sender, reception: Reception) -> None:
        super().__init__(sender.pass_)
        self._sender, self._reception = sender, reception

    def send(self, frame: str) -> None:
        """Put a message into the next reply. Messages are cumulative, so it replaces an unsent
        one.
        """
        if not self.why:
            self._sender.frame = frame
            self._sender.has_news.set()

    def close(self, code: int, reason: str) -> None:
        """Close the link, and tell `Reception` that it has ended."""
        if not self.why:
            self.why = reason
            self._reception.driver.context.control.ask(self._reception.gone, self, reason)


def _awaits_ticket(asked: Asked) -> bool:
    """Whether this is an operator's command, such as `stop`, that has no ticket yet. The *ticket*
    is a random token from the syncer's replies, which keeps such commands from being replayed.
    """
    return is_order(asked.path) and not asked.ticket


class _Sender:
    """The state for one process that writes letters: its running commands, and its next reply. For
    a guest's rate limit (`Allowance`), it counts as a connection.
    """

    def __init__(self, mailbox: SyncerMailbox, postbox: Postbox, pass_: Pass) -> None:
        self.pass_ = pass_
        self._mailbox, self._checks, self._postbox = mailbox, mailbox.checks, postbox
        self._ticket = secrets.token_hex(16)
        self._link: _LetterLink | None = None
        self._seen_s = time.monotonic()
        self._last_letter = -1
        self._open: set[int] = set()
        """The numbers of the commands in the newest letter that are running or have been
        answered.
        """
        self._running: set[asyncio.Task[None]] = set()

        # What the next reply will say.
        self.frame = ""
        self._answers: dict[int, Answered] = {}
        self._refused: Answered | None = None
        self.has_news = asyncio.Event()
        self._written = self._heard = self._deleted = 0
        """The numbers of the last reply that was written, read, and deleted."""
        self._may_lack_a_reply = False
        """Whether a reply may have been lost. If so, the next reply takes the first free number
        after the last reply that the process has read.
        """
        self._writing = mailbox.start(self._write_replies())
        mailbox.senders[postbox] = self

    def is_closing(self) -> bool:
        """Whether this process was forgotten."""
        return self._mailbox.senders.get(self._postbox) is not self

    def abort(self, why: str = LOST_LINK) -> None:
        """Forget this process. Its ticket for operator's commands becomes invalid."""
        if not self.is_closing():
            del self._mailbox.senders[self._postbox]
        self._writing.cancel()
        if self._link is not None:
            self._link.close(GOING_AWAY, why)

    # ------------------------------------------------------------ letters in

    async def take(self, number: int, letter: Letter) -> None:
        """Do what a letter asks for, unless an earlier letter asked for it already."""
        if number <= self._last_letter:
            return
        is_first = self._last_letter < 0
        self._last_letter, self._seen_s = number, time.monotonic()
        self._heard = max(self._heard, letter.heard)
        self._written = max(self._written, self._heard)
        if not letter.frame and not letter.is_last:
            # The process may be waiting for a reply that got lost. Only `_write` acts on that,
            # because it may be in the middle of writing that very reply.
            self._may_lack_a_reply = True
            if not letter.asked or any(map(_awaits_ticket, letter.asked)):
                self.has_news.set()
        self._start_commands(letter)
        try:
            if letter.frame:
                await self._hear(letter)
            elif is_first and not letter.asked:
                await self._checks.check_pass(self.pass_, self._postbox.learner, self, COSTLY_S)
        except Refusal as error:
            result = self._checks.refused(error)
            self._refused = Answered(0, result.status, result.body)
            self.has_news.set()
        if letter.is_last:
            self.abort("the connection was closed")

    def _start_commands(self, letter: Letter) -> None:
        """Start the letter's new commands, and forget those that it no longer lists."""
        started, self._open = self._open, set()
        for asked in letter.asked:
            if asked.number in self._open or _awaits_ticket(asked):
                continue
            self._open.add(asked.number)
            if asked.number not in started:
                task = self._mailbox.start(self._answer(asked, letter.protocol))
                self._running.add(task)
                task.add_done_callback(self._running.discard)
        self._answers = {
            number: answer for number, answer in self._answers.items() if number in self._open
        }

    async def _hear(self, letter: Letter) -> None:
        """Pass a control message to the driver, with the checks of a control connection."""
        reception, allowance = self._mailbox.reception, self._checks.allowance(self.pass_)
        if self._link is None or self._link.why:
            await self._checks.check_pass(self.pass_, self._postbox.learner, self, COSTLY_S)
            self._checks.check_request(
                self.pass_, "GET", f"{ROOT}/{CONTROL}", {}, str(letter.protocol)
            )
            reception.driver.open_run()  # or raise Refusal
            if self.is_closing():
                return
            self._link = _LetterLink(self, reception)
        account = TimeAccount() if allowance is None else allowance.messages
        try:
            await reception.hear(self._link, letter.frame, account)
        except WireError as error:
            raise Refusal(422, error.code, error.sentence) from error

    async def _answer(self, asked: Asked, protocol: int) -> None:
        """Run a command, and put its result into the next reply."""
        try:
            result = await self._run(asked, protocol)
        except Refusal as error:
            result = self._checks.refused(error)
        except StoreError as error:
            result = self._checks.refused(Refusal(503, "store", str(error)))
        except Exception:  # the edge of a request: like the HTTP server, answer 500 and go on
            log.exception("a command in a letter failed")
            result = Result(500)
        if asked.number in self._open:
            self._answers[asked.number] = Answered(asked.number, result.status, result.body)
            self.has_news.set()

    async def _run(self, asked: Asked, protocol: int) -> Result:
        """Apply the same checks as to an HTTP request, and run the command."""
        path, _, query = asked.path.partition("?")
        command, match = self._mailbox.command_for(asked.method, path)
        await self._checks.check_pass(self.pass_, self._postbox.learner, self, price_of(match))
        self._checks.check_request(self.pass_, asked.method, path, match, str(protocol))
        if command is None:
            raise Refusal(404, "unknown_path", f"there is no {asked.method} {path[:99]!r}")
        if is_order(path) and asked.ticket != self._ticket:
            text = (
                "the syncer restarted or lost contact during this command, so it may not have been "
                "carried out: check with `atoll watch`, and repeat it if necessary"
            )
            raise Refusal(409, OLD_TICKET, text)

        async def receive() -> bytes:
            return asked.body

        call = Call(
            pass_=self.pass_,
            learner=self._postbox.learner,
            path=path,
            match=match,
            query=dict(parse_qsl(query)),
            num_bytes=len(asked.body),
            receive=receive,
        )
        return await command.run(call)

    async def commands_done(self) -> None:
        """Wait for the commands that are running."""
        if self._running:
            await asyncio.wait(self._running)

    # ------------------------------------------------------------ replies out

    def read_replies(self) -> list[str]:
        """The file names of the replies that the process has read since the last call, for
        deletion.
        """
        first, self._deleted = max(self._deleted, self._heard - MAX_UNREAD), self._heard
        return [self._postbox.reply(number + 1) for number in range(first, self._heard)]

    async def _write_replies(self) -> None:
        """Write a reply whenever there is something to say, or as a heartbeat, until the process
        goes silent. Then forget the process.
        """
        while self._running or time.monotonic() < self._seen_s + SILENT_S:
            with suppress(TimeoutError):
                async with asyncio.timeout(ALIVE_S):
                    await self.has_news.wait()
            is_linked = self._link is not None and not self._link.why
            if self.has_news.is_set() or self._running or is_linked:
                with self._mailbox.logging_store_errors("write to the sites"):
                    if await self._write():
                        continue
                await asyncio.sleep(RETRY_S)
        self.abort()

    async def _write(self) -> bool:
        """Write one reply. Returns False if the process has too many unread replies. Content that
        couldn't be written stays for the next reply.
        """
        answers, num_bytes = list[Answered](), 0
        for answer in self._answers.values():
            if num_bytes < SMALL_BYTES:
                answers.append(answer)
                num_bytes += len(answer.body)
        reply = Reply(self._ticket, self.frame, tuple(answers), self._refused)
        folder, store = self._postbox.folder, self._mailbox.store

        def create(name: str) -> bool:
            return store.create(name, seal(self.pass_, name, reply))

        async with (
            self._mailbox.folders[folder].large if num_bytes > SMALL_BYTES else nullcontext()
        ):
            # Skip names that are taken: they are unread replies, perhaps from the previous syncer.
            is_written = False
            while not is_written:
                if self._may_lack_a_reply:
                    self._written, self._may_lack_a_reply = self._heard, False
                number = self._written + 1
                if number > self._heard + MAX_UNREAD:
                    return False
                is_written = await self._mailbox.in_thread(
                    folder, create, self._postbox.reply(number)
                )
                # A letter may have come in meanwhile. If the learner has already read this number,
                # we only recreated a deleted reply. Use the next number.
                is_written = is_written and number > self._heard
                self._written = max(self._written, number)
        for answer in answers:
            self._answers.pop(answer.number, None)
        # What has changed while the reply was being written stays for the next one.
        if self.frame is reply.frame:
            self.frame = ""
        if self._refused is reply.refused:
            self._refused = None
        if not (self.frame or self._answers or self._refused or self._may_lack_a_reply):
            self.has_news.clear()
        return True
