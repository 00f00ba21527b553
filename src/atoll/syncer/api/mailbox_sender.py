"""The syncer's conversation with one client process that talks to it through files in a bucket.

The process writes numbered *letters*, which `mailbox.py` reads, verifies and passes to `take`. A
letter may have a control message (`frame`), and lists all commands that the process is waiting for
(`asked`). The syncer writes numbered *replies* into the process's *postbox*, a prefix of file
names.

    letter 7: commands 4 and 5, "I have read reply 2"     5 starts; 4 was in letter 6 already
    reply 3:  the answer to 4, and a control message
    letter 8: command 5, "I have read reply 3"            4 is forgotten; reply 3 is deleted

Each letter repeats everything that is needed, so this state may be lost at any time. The process
reads replies in order, so a gap in their numbers would stall it. Everything here runs on the
control thread.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from contextlib import nullcontext, suppress
from urllib.parse import parse_qsl

from atoll.common.protocol import WireError
from atoll.common.protocol.constants import CONTROL, ROOT, is_order
from atoll.common.protocol.letters import (
    ALIVE_S,
    OLD_TICKET,
    Answered,
    Asked,
    Letter,
    Postbox,
    Reply,
    seal,
)
from atoll.common.protocol.passes import Pass
from atoll.common.store import StoreError
from atoll.core.method.state import LOST_LINK
from atoll.syncer import Refusal
from atoll.syncer.allowance import COSTLY_S, TimeAccount
from atoll.syncer.api.commands import Call, Result, price_of
from atoll.syncer.api.mailbox_context import SMALL_BYTES, MailboxContext
from atoll.syncer.api.reception import Reception
from atoll.syncer.link import GOING_AWAY, Link

SILENT_S = 30.0
"""A process that waits for no answer, and hasn't written for this long, is forgotten."""
RETRY_S = 1.0
MAX_UNREAD = 200
"""A process gets no more replies while it has this many unread."""

log = logging.getLogger("atoll.syncer")


class _LetterLink(Link):
    """The control connection to a process that writes letters. After `close`, the process's next
    message opens a new link.
    """

    def __init__(self, sender: LetterSender, reception: Reception) -> None:
        super().__init__(sender.pass_)
        self._sender, self._reception = sender, reception

    def send(self, frame: str) -> None:
        """Put a message into the next reply. Messages are cumulative, so it replaces an unsent
        one.
        """
        if not self.is_closed:
            self._sender.frame = frame
            self._sender.has_news.set()

    def close(self, code: int, reason: str) -> None:
        """Close the link, and tell `Reception` that it has ended."""
        if not self.is_closed:
            self.why = reason
            self._reception.driver.context.control.ask(self._reception.gone, self, reason)


def _awaits_ticket(asked: Asked) -> bool:
    """Whether this is an operator's command, such as `stop`, that has no ticket yet. The *ticket*
    is a random token from the syncer's replies, which keeps such commands from being replayed.
    """
    return is_order(asked.path) and not asked.ticket


class LetterSender:
    """The state for one process that writes letters: its running commands, and its next reply. For
    a guest's rate limit (`Allowance`), it counts as a connection.

    It starts its own task for the replies, and is listed in `senders` until `abort` is called.
    `pass_` is the access credential with which its letters are signed.
    """

    def __init__(
        self,
        mailbox: MailboxContext,
        senders: dict[Postbox, LetterSender],
        postbox: Postbox,
        pass_: Pass,
    ) -> None:
        self.pass_ = pass_
        self._mailbox = mailbox
        self._checks = mailbox.checks
        self._senders = senders
        self._postbox = postbox
        self._ticket = secrets.token_hex(16)
        """Sent in every reply. An operator's command has to quote it (see `_awaits_ticket`)."""
        self._link: _LetterLink | None = None
        self._seen_s = time.monotonic()
        self._last_letter = -1
        """The number of the newest letter; -1 before the first."""
        self._open: set[int] = set()
        """The numbers of the commands in the newest letter that are running or have been
        answered.
        """
        self._running: set[asyncio.Task[None]] = set()

        # What the next reply will say.
        self.frame = ""
        """The newest unsent control message; empty if there is none."""
        self._answers: dict[int, Answered] = {}
        self._refused: Answered | None = None
        """Why the process's control message was refused, if it was."""
        self.has_news = asyncio.Event()
        """Set to have a reply written now."""
        self._last_written = self._last_read = self._last_deleted = 0
        """The numbers of the last reply that was written, read, and deleted."""
        self._may_lack_a_reply = False
        """Whether a reply may have been lost. If so, the next reply takes the first free number
        after the last reply that the process has read.
        """
        self._writing = mailbox.start(self._write_replies())
        senders[postbox] = self

    def is_closing(self) -> bool:
        """Whether this process was forgotten."""
        return self._senders.get(self._postbox) is not self

    def abort(self, why: str = LOST_LINK) -> None:
        """Forget this process. Its ticket for operator's commands becomes invalid."""
        if not self.is_closing():
            del self._senders[self._postbox]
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
        self._last_read = max(self._last_read, letter.heard)
        self._last_written = max(self._last_written, self._last_read)
        if not letter.frame and not letter.is_last:
            # The process may be waiting for a reply that got lost. Only the writing task acts
            # on that, because it may be in the middle of writing that very reply.
            self._may_lack_a_reply = True
            if not letter.asked or any(map(_awaits_ticket, letter.asked)):
                # No command's answer will trigger a reply, so write one anyway.
                self.has_news.set()
        self._start_commands(letter)
        try:
            if letter.frame:
                await self._hear(letter)
            elif is_first and not letter.asked:
                # Even an empty letter costs us a sender, so charge it like a new connection.
                await self._checks.check_pass(self.pass_, self._postbox.learner, self, COSTLY_S)
        except Refusal as error:
            result = self._checks.refused(error)
            self._refused = Answered(0, result.status, result.body)
            self.has_news.set()
        if letter.is_last:
            self.abort("the connection was closed")

    def _start_commands(self, letter: Letter) -> None:
        """Start the letter's new commands, and forget those that it no longer lists."""
        started = self._open
        self._open = set()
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
        reception = self._mailbox.reception
        allowance = self._checks.allowance(self.pass_)
        if self._link is None or self._link.is_closed:
            await self._checks.check_pass(self.pass_, self._postbox.learner, self, COSTLY_S)
            self._checks.check_request(
                self.pass_, "GET", f"{ROOT}/{CONTROL}", {}, str(letter.protocol)
            )
            reception.driver.open_run()  # raises Refusal if no site has sent the layout yet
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

    def take_deletable_replies(self) -> list[str]:
        """The file names of the replies that the process has read since the last call, for
        deletion.
        """
        # A process may claim to have read any number, so limit the length of the list.
        first = max(self._last_deleted, self._last_read - MAX_UNREAD)
        self._last_deleted = self._last_read
        return [self._postbox.reply(number + 1) for number in range(first, self._last_read)]

    async def _write_replies(self) -> None:
        """Write a reply whenever there is something to say, or as a heartbeat, until the process
        goes silent. Then forget the process.
        """
        while self._running or time.monotonic() < self._seen_s + SILENT_S:
            with suppress(TimeoutError):
                async with asyncio.timeout(ALIVE_S):
                    await self.has_news.wait()
            is_linked = self._link is not None and not self._link.is_closed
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
        answers: list[Answered] = []
        num_bytes = 0
        for answer in self._answers.values():
            if num_bytes < SMALL_BYTES:
                answers.append(answer)
                num_bytes += len(answer.body)
        reply = Reply(self._ticket, self.frame, tuple(answers), self._refused)
        share = self._mailbox.folders[self._postbox.folder]
        async with share.large if num_bytes > SMALL_BYTES else nullcontext():
            if not await self._create_next_file(reply):
                return False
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

    async def _create_next_file(self, reply: Reply) -> bool:
        """Store a reply under the next free number. Returns False if too many are unread."""

        def create(name: str) -> bool:
            return self._mailbox.store.create(name, seal(self.pass_, name, reply))

        while True:
            if self._may_lack_a_reply:  # go back, and fill the first gap after what was read
                self._last_written = self._last_read
                self._may_lack_a_reply = False
            number = self._last_written + 1
            if number > self._last_read + MAX_UNREAD:
                return False
            # If the name is taken, it is an unread reply, perhaps from the previous syncer.
            was_free = await self._mailbox.in_thread(
                self._postbox.folder, create, self._postbox.reply(number)
            )
            self._last_written = max(self._last_written, number)
            # A letter may have come in meanwhile. If the process has already read this number, we
            # only recreated a deleted reply, and have to use the next number.
            if was_free and number > self._last_read:
                return True
