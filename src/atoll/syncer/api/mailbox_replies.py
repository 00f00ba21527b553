"""Writes the syncer's numbered replies to one client process, as files in a bucket.

`MailboxClient` (`mailbox_sender.py`) queues what the next reply says, and decides when to write it.
The process reads replies in order, so a gap in their numbers would stall it. Its own files, the
*letters*, say how far it has read. For example, with `_last_deleted` 2, `_last_read` 4 and
`_last_written` 6:

    replies 1 and 2    were handed out for deletion
    replies 3 and 4    have been read, and can be deleted
    replies 5 and 6    are unread
    reply 7            is next. After `suspect_lost_reply`, the next is the first free one from 5 on

Use everything here on the control thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container
from contextlib import nullcontext

from atoll.common.protocol.letters import Answered, Postbox, Reply, seal
from atoll.common.protocol.passes import Pass
from atoll.syncer.api.mailbox_context import SMALL_BYTES, MailboxContext

MAX_UNREAD = 200
"""A process gets no more replies while it has this many unread."""


class ReplyWriter:
    """The content and the number of a process's next reply.

    `mailbox` gives access to the bucket, and `postbox` names this process's files in it. Each reply
    is signed with the process's credentials, `pass_`. It carries `ticket`, a random token that the
    process has to quote in commands such as `stop`, so that they can't be replayed.
    """

    def __init__(self, mailbox: MailboxContext, postbox: Postbox, pass_: Pass, ticket: str) -> None:
        self._mailbox = mailbox
        self._postbox = postbox
        self._pass = pass_
        self._ticket = ticket
        self._control_message = ""
        """The newest unsent control message; empty if there is none."""
        self._answers: dict[int, Answered] = {}
        """The unsent results of commands, by the command's number."""
        self._refusal: Answered | None = None
        """Why the process's control message was refused, if it was."""
        self.has_news = asyncio.Event()
        """Set to have a reply written now. `write` clears it once nothing is left to say."""
        self._last_deleted = 0
        self._last_read = 0
        self._last_written = 0
        self._suspects_lost_reply = False
        """Whether the process may be waiting for a reply that got lost."""

    def queue_control_message(self, message: str) -> None:
        """Put a control message into the next reply, in place of an unsent one."""
        self._control_message = message
        self.has_news.set()

    def queue_refusal(self, refusal: Answered) -> None:
        """Say in the next reply why the process's control message was refused."""
        self._refusal = refusal
        self.has_news.set()

    def queue_answer(self, answer: Answered) -> None:
        """Add a command's result to the unsent ones."""
        self._answers[answer.number] = answer
        self.has_news.set()

    def request_reply(self) -> None:
        """Have a reply written now, even if nothing is queued."""
        self.has_news.set()

    def keep_only_answers_to(self, commands: Container[int]) -> None:
        """Drop the unsent results of all commands but those with these numbers."""
        self._answers = {
            number: answer for number, answer in self._answers.items() if number in commands
        }

    def mark_read(self, number: int) -> None:
        """Record that the process has read all replies up to this number."""
        self._last_read = max(self._last_read, number)
        # It may have read replies that an earlier `ReplyWriter` wrote, as before a restart.
        self._last_written = max(self._last_written, self._last_read)

    def suspect_lost_reply(self) -> None:
        """Give the next reply the first free number after those that the process has read.

        Only `write` acts on this, because it may be in the middle of writing that very reply.
        """
        self._suspects_lost_reply = True

    def take_deletable(self) -> list[str]:
        """The file names of the replies that the process has read since the last call, for
        deletion.
        """
        # A process may claim to have read any number, so limit the length of the list.
        first = max(self._last_deleted, self._last_read - MAX_UNREAD)
        self._last_deleted = self._last_read
        return [self._postbox.reply(number + 1) for number in range(first, self._last_read)]

    async def write(self) -> bool:
        """Write one reply. Returns False if the process has too many unread replies. Content that
        couldn't be written stays for the next reply.
        """
        answers: list[Answered] = []
        num_bytes = 0
        # Take answers until the reply is large. The rest go into the next reply.
        for answer in self._answers.values():
            if num_bytes < SMALL_BYTES:
                answers.append(answer)
                num_bytes += len(answer.body)
        reply = Reply(self._ticket, self._control_message, tuple(answers), self._refusal)
        # Processes with the same credentials share a folder in the bucket. To limit memory, the
        # syncer handles only one large file of each folder at a time.
        large_file_lock = self._mailbox.folders[self._postbox.folder].large_file_lock
        async with large_file_lock if num_bytes > SMALL_BYTES else nullcontext():
            if not await self._create_next_file(reply):
                return False
        for answer in answers:
            self._answers.pop(answer.number, None)
        # What has changed while the reply was being written stays for the next one.
        if self._control_message is reply.frame:
            self._control_message = ""
        if self._refusal is reply.refused:
            self._refusal = None
        if not (
            self._control_message or self._answers or self._refusal or self._suspects_lost_reply
        ):
            self.has_news.clear()
        return True

    async def _create_next_file(self, reply: Reply) -> bool:
        """Store a reply under the next free number. Returns False if too many are unread."""

        def create(name: str) -> bool:
            """Write the signed reply, unless the file exists. Returns whether it was written."""
            return self._mailbox.store.create(name, seal(self._pass, name, reply))

        while True:
            if self._suspects_lost_reply:  # go back, and fill the first gap after what was read
                self._last_written = self._last_read
                self._suspects_lost_reply = False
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
