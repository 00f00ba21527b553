"""The syncer's conversation with one client process that talks to it through files in a bucket.

The process writes numbered *letters*, which `mailbox.py` reads, verifies and passes to `take`. A
letter may have a control message (`frame`), and lists all commands that the process is waiting for
(`asked`). The syncer writes numbered *replies* into the process's *postbox*, a prefix of file
names (`mailbox_replies.py`).

    letter 7: commands 4 and 5, "I have read reply 2"     5 starts; 4 was in letter 6 already
    reply 3:  the answer to 4, and a control message
    letter 8: command 5, "I have read reply 3"            4 is forgotten; reply 3 is deleted

Each letter repeats everything that is needed, so this state may be lost at any time. Everything
here runs on the control thread, which also makes the syncer's decisions.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from contextlib import suppress
from urllib.parse import parse_qsl

from atoll.common.protocol import WireError
from atoll.common.protocol.constants import CONTROL, ROOT, is_order
from atoll.common.protocol.letters import ALIVE_S, OLD_TICKET, Answered, Asked, Letter, Postbox
from atoll.common.protocol.passes import Pass
from atoll.common.store import StoreError
from atoll.core.method.state import LOST_LINK
from atoll.syncer import Refusal
from atoll.syncer.allowance import COSTLY_S, TimeAccount
from atoll.syncer.api.commands import Call, Result, price_of
from atoll.syncer.api.mailbox_context import MailboxContext
from atoll.syncer.api.mailbox_replies import ReplyWriter
from atoll.syncer.api.reception import Reception
from atoll.syncer.link import GOING_AWAY, Link

SILENT_S = 30.0
"""A process that waits for no answer, and hasn't written for this long, is forgotten."""
RETRY_S = 1.0
"""The pause after a reply couldn't be written."""

log = logging.getLogger("atoll.syncer")


class _LetterLink(Link):
    """The control connection to a process that writes letters. After `close`, the process's next
    message opens a new link.
    """

    def __init__(self, pass_: Pass, replies: ReplyWriter, reception: Reception) -> None:
        super().__init__(pass_)
        self._replies = replies
        self._reception = reception

    def send(self, frame: str) -> None:
        """Put a message into the next reply. Messages are cumulative, so it replaces an unsent
        one.
        """
        if not self.is_closed:
            self._replies.queue_control_message(frame)

    def close(self, code: int, reason: str) -> None:
        """Close the link, and tell `Reception` that it has ended."""
        if not self.is_closed:
            self.why = reason  # this makes `is_closed` true
            control_thread = self._reception.driver.context.control
            control_thread.ask(self._reception.link_ended, self, reason)  # doesn't wait


def _lacks_ticket(asked: Asked) -> bool:
    """Whether this is an *order* (an operator's command, such as `stop`) that has no ticket yet.

    The *ticket* is a random token from the syncer's replies, which keeps orders from being
    replayed. Without one, the order isn't started: the process gets a reply, and then asks again.
    """
    return is_order(asked.path) and not asked.ticket


class MailboxClient:
    """The syncer's state for one *sender* of letters: its running commands, and its next reply.

    It starts its own task for the replies, and is listed in `senders` until `abort` is called.
    `pass_` is the access credential with which its letters are signed.

    `_check_pass` charges a guest's rate limit (`Allowance`) for each request. That limit counts the
    sender as a connection, so it has `is_closing` and `abort` like an asyncio transport.
    """

    def __init__(
        self,
        mailbox: MailboxContext,
        senders: dict[Postbox, MailboxClient],
        postbox: Postbox,
        pass_: Pass,
    ) -> None:
        self.pass_ = pass_
        self._mailbox = mailbox
        self._checks = mailbox.checks
        self._senders = senders
        self._postbox = postbox
        self._ticket = secrets.token_hex(16)
        """Sent in every reply. An operator's command has to quote it (see `_lacks_ticket`)."""
        self._link: _LetterLink | None = None
        """Stands in for a control connection. None until the first control message."""
        self._last_letter_at_s = time.monotonic()
        self._last_letter_number = -1
        """The number of the newest letter; -1 before the first."""
        self._started_commands: set[int] = set()
        """The numbers of the commands in the newest letter that are running or have been
        answered.
        """
        self._command_tasks: set[asyncio.Task[None]] = set()
        self._replies = ReplyWriter(mailbox, postbox, pass_, self._ticket)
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
        if number <= self._last_letter_number:
            return
        is_first = self._last_letter_number < 0
        self._last_letter_number = number
        self._last_letter_at_s = time.monotonic()
        self._replies.mark_read(letter.heard)  # the number of the last reply that it has read
        is_disconnecting = letter.is_last
        if not letter.frame and not is_disconnecting:
            # Once a process's control link is in use, every letter has a control message. So this
            # process is connecting or waiting for answers, perhaps in a reply that got lost.
            self._replies.suspect_lost_reply()
            if not letter.asked or any(map(_lacks_ticket, letter.asked)):
                # No command's answer will trigger a reply, so write one anyway.
                self._replies.request_reply()
        self._start_commands(letter)
        try:
            if letter.frame:
                await self._pass_on_control_message(letter)
            elif is_first and not letter.asked:
                # Even an empty letter costs us a sender, so charge it like a new connection.
                await self._check_pass(price_s=COSTLY_S)
        except Refusal as error:
            result = self._checks.refused(error)
            # A refusal belongs to no command, so its number is unused.
            self._replies.queue_refusal(Answered(number=0, status=result.status, body=result.body))
        if is_disconnecting:
            self.abort("the connection was closed")

    async def _check_pass(self, price_s: float) -> None:
        """Raise Refusal if the pass was revoked. Charge `price_s` to a guest's rate limit, and wait
        if the guest is over it.
        """
        await self._checks.check_pass(self.pass_, self._postbox.learner, self, price_s)

    def _start_commands(self, letter: Letter) -> None:
        """Start the letter's new commands, and forget those that it no longer lists."""
        started_before = self._started_commands
        self._started_commands = set()
        for asked in letter.asked:
            is_listed_twice = asked.number in self._started_commands
            if is_listed_twice or _lacks_ticket(asked):
                continue
            self._started_commands.add(asked.number)
            if asked.number not in started_before:
                task = self._mailbox.start(self._answer(asked, letter.protocol))
                self._command_tasks.add(task)
                task.add_done_callback(self._command_tasks.discard)
        self._replies.keep_only_answers_to(self._started_commands)

    async def _pass_on_control_message(self, letter: Letter) -> None:
        """Pass a control message to the driver, with the checks of a control connection."""
        reception = self._mailbox.reception
        allowance = self._checks.allowance(self.pass_)
        if self._link is None or self._link.is_closed:
            # Check it like the HTTP request that opens a control WebSocket.
            await self._check_pass(price_s=COSTLY_S)
            self._checks.check_request(
                self.pass_, "GET", f"{ROOT}/{CONTROL}", match={}, protocol=str(letter.protocol)
            )
            reception.driver.open_run()  # raises Refusal if no site has sent the layout yet
            if self.is_closing():  # it was forgotten during the check of its pass
                return
            self._link = _LetterLink(self.pass_, self._replies, reception)
        # Handling a message costs time, which is charged to the allowance if the pass has one.
        account = TimeAccount() if allowance is None else allowance.messages
        try:
            await reception.receive(self._link, letter.frame, account)
        except WireError as error:
            raise Refusal(422, error.code, error.sentence) from error

    async def _answer(self, asked: Asked, protocol: int) -> None:
        """Run a command, and put its result into the next reply."""
        try:
            result = await self._run_command(asked, protocol)
        except Refusal as error:
            result = self._checks.refused(error)
        except StoreError as error:
            result = self._checks.refused(Refusal(503, "store", str(error)))
        except Exception:  # the edge of a request: like the HTTP server, answer 500 and go on
            log.exception("a command in a letter failed")
            result = Result(500)
        if asked.number in self._started_commands:  # the process still waits for it
            self._replies.queue_answer(Answered(asked.number, result.status, result.body))

    async def _run_command(self, asked: Asked, protocol: int) -> Result:
        """Apply the same checks as to an HTTP request, and run the command."""
        path, _, query = asked.path.partition("?")
        command, path_parameters = self._mailbox.command_for(asked.method, path)
        await self._check_pass(price_s=price_of(path_parameters))
        self._checks.check_request(self.pass_, asked.method, path, path_parameters, str(protocol))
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
            match=path_parameters,
            query=dict(parse_qsl(query)),
            num_bytes=len(asked.body),
            receive=receive,
        )
        return await command.run(call)

    async def commands_done(self) -> None:
        """Wait for the commands that are running."""
        if self._command_tasks:
            await asyncio.wait(self._command_tasks)

    # ------------------------------------------------------------ replies out

    def take_deletable_replies(self) -> list[str]:
        """The file names of the replies that the process has read since the last call."""
        return self._replies.take_deletable()

    async def _write_replies(self) -> None:
        """Write a reply whenever there is something to say, or as a heartbeat, until the process
        goes silent. Then forget the process.
        """
        while self._command_tasks or time.monotonic() < self._last_letter_at_s + SILENT_S:
            with suppress(TimeoutError):
                async with asyncio.timeout(ALIVE_S):
                    await self._replies.has_news.wait()
            is_linked = self._link is not None and not self._link.is_closed
            if self._replies.has_news.is_set() or self._command_tasks or is_linked:
                with self._mailbox.logging_store_errors("write to the sites"):
                    if await self._replies.write():
                        continue
                await asyncio.sleep(RETRY_S)  # the store has failed, or too many replies are unread
        self.abort()
