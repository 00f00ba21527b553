"""Serves learners that can't connect to the syncer, and exchange files with it in a bucket instead.

A client process writes *letters*: signed files with its newest control message and its open
commands. The syncer answers with *replies*. Each invite has a folder, and each process has a
*postbox* (a prefix of file names) in that folder. `common/protocol/letters.py` defines the format.

    in/  (`IN`)        letters
    to/  (`TO`)        replies
    up/  (`UPLOADS`)   tiles (pieces of a learner's update), which the mergers read

This module lists `in/` twice a second, reads each process's newest letter, and deletes all of its
letters. A `MailboxClient` for each process (`mailbox_sender.py`) acts on that letter, and writes
the replies. This module also deletes files that nobody will read.

**A bad file hurts only its writer.** A guest (an untrusted learner) can put anything into its
folder, even after its invite was revoked. So each folder has its own small share of the listing,
the threads and the memory (`FolderShare`), no folder waits for another, and every listed file is
deleted, readable or not.

Everything here runs on the control thread, except for the calls to the store.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import nullcontext

from atoll.common.protocol.constants import UPLOADS
from atoll.common.protocol.letters import (
    IN,
    LONGEST_BYTES,
    TO,
    Letter,
    Postbox,
    claim_in,
    folder_of,
    open_letter,
    postbox_in,
)
from atoll.common.protocol.passes import Pass, Secret, claimed
from atoll.common.store.listing import PAGE, by_folder
from atoll.deleting import delete_stored
from atoll.syncer.api.commands import Command
from atoll.syncer.api.mailbox_context import SMALL_BYTES, MailboxContext
from atoll.syncer.api.mailbox_sender import MailboxClient
from atoll.syncer.api.reception import Reception

SWEEP_S = 60.0
"""How often to look for replies to processes that were forgotten."""
ABANDONED_S = 3600.0
"""An uploaded tile that has been in the store for this long will never be committed."""
MAX_THREADS = 256
OWN = "/"
"""Used instead of a folder's name for the mailbox's own work: listing, and deleting old files."""

log = logging.getLogger("atoll.syncer")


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
        self.senders: dict[Postbox, MailboxClient] = {}
        """The processes that are writing to us. Each sender adds and removes itself."""
        self._context = MailboxContext(reception, commands, MAX_THREADS)
        self._store = self._context.store
        self._secret = secret
        self._on_fatal = on_fatal

    def open(self) -> None:
        """Start reading letters."""
        for loop in (self._poll(), self._sweep(TO, SWEEP_S), self._sweep(UPLOADS, ABANDONED_S)):
            # A crash here stops the syncer, so that a standby can take over.
            self._context.start(loop, on_crash=self._on_fatal)

    async def close(self) -> None:
        """Stop. Letters that arrive from now on are for the next syncer."""
        await self._context.close()

    # ------------------------------------------------------------ letters

    async def _poll(self) -> None:
        while True:
            with self._context.logging_store_errors("read the sites' messages"):
                listing = await self._context.in_thread(OWN, by_folder, self._store, IN)
                for folder, names in listing.items():
                    self._start_reading(folder, names)
            await asyncio.sleep(self._store.poll_s)

    def _start_reading(self, folder: str, names: list[str]) -> None:
        """Start one task for each postbox in a folder that has letters and isn't being read yet."""
        # Each letter's number and file name. Files with malformed names go under None, and are only
        # deleted.
        by_postbox = defaultdict[Postbox | None, list[tuple[int, str]]](list)
        for name in names:
            postbox, number = postbox_in(name) or (None, 0)
            by_postbox[postbox].append((number, name))
        reading = self._context.folders[folder].reading
        for postbox, letters in by_postbox.items():
            # A folder gets as many tasks as a page of a listing has names. The rest have to wait.
            if postbox not in reading and len(reading) < PAGE:
                reading.add(postbox)
                self._context.start(self._read_newest(folder, postbox, letters))

    async def _read_newest(
        self, folder: str, postbox: Postbox | None, letters: list[tuple[int, str]]
    ) -> None:
        """Handle the newest of a process's letters, and delete them all."""
        try:
            with self._context.logging_store_errors(f"read a message in {IN}/{folder}"):
                if postbox is not None:
                    newest_number, newest_name = max(letters)
                    await self._read(postbox, newest_number, newest_name)
        except Exception:  # the edge of a request: a bug must not keep the letter in the store
            log.exception("can't handle a message in %s/%s", IN, folder)
        names = [name for _, name in letters]
        if postbox in self.senders:
            names += self.senders[postbox].take_deletable_replies()
        with self._context.logging_store_errors(f"delete messages in {IN}/{folder}"):
            await self._context.in_thread(folder, delete_stored, self._store, names)
        self._context.folders[folder].reading.remove(postbox)

    async def _read(self, postbox: Postbox, number: int, name: str) -> None:
        """Download a letter, and handle it. Each folder handles one large letter at a time."""
        body = await self._context.in_thread(postbox.folder, self._store.get, name, SMALL_BYTES)
        is_large = body == b""  # `get` returns that for a file above its size limit
        large_file_lock = self._context.folders[postbox.folder].large_file_lock
        async with large_file_lock if is_large else nullcontext():
            if is_large:
                body = await self._context.in_thread(
                    postbox.folder, self._store.get, name, LONGEST_BYTES
                )
            if body is None:  # the listing is older than the last deletion
                return
            verified = await self._verify(postbox, name, body)
            if verified is None:
                self._context.warn(
                    f"ignored a message in {IN}/{postbox.folder}: it is damaged, or isn't signed "
                    "with that invite to this run"
                )
                return
            pass_, letter = verified
            sender = self.senders.get(postbox)
            if sender is None:
                sender = MailboxClient(self._context, self.senders, postbox, pass_)
            await sender.take(number, letter)
            if is_large:  # its commands keep it in memory, so hold the lock until they are done
                await sender.commands_done()

    async def _verify(self, postbox: Postbox, name: str, body: bytes) -> tuple[Pass, Letter] | None:
        """Decode a letter, and return it with the *pass* (an invite's access credential) that
        signed it. Returns None if the letter is damaged, or the pass doesn't belong in this
        postbox.
        """
        # A letter's first line says which pass has signed it. We recompute that pass from the run's
        # secret, and `open_letter` then checks the signature against it.
        pass_ = claimed(claim_in(body), self._secret)
        if pass_ is None or folder_of(pass_) != postbox.folder:
            return None
        # One pass per postbox, or a sender's commands would run with another's rights.
        sender = self.senders.get(postbox)
        if sender is not None and sender.pass_ != pass_:
            return None
        letter = await self._context.in_thread(
            postbox.folder, open_letter, pass_, name, body, Letter
        )
        return None if letter is None else (pass_, letter)

    # ------------------------------------------------------------ old files

    async def _sweep(self, top: str, period_s: float) -> None:
        """Keep deleting the files under `top` that have been there for a whole period. They are
        replies to forgotten processes, or tiles of abandoned uploads: mergers delete the tiles that
        they read.
        """
        seen_before: set[str] = set()
        while True:
            seen_now: set[str] = set()
            with self._context.logging_store_errors(f"look for old files in {top}"):
                listing = await self._context.in_thread(OWN, by_folder, self._store, top)
                for folder, names in listing.items():
                    orphans = {name for name in names if not self._is_for_a_sender(name)}
                    seen_now |= orphans
                    with self._context.logging_store_errors(f"delete old files in {top}/{folder}"):
                        await self._context.in_thread(
                            OWN, delete_stored, self._store, seen_before & orphans
                        )
            seen_before = seen_now
            await asyncio.sleep(period_s)

    def _is_for_a_sender(self, name: str) -> bool:
        """Whether this file is in the postbox of a process that is still writing to us."""
        postbox, _ = postbox_in(name) or (None, 0)
        return postbox in self.senders
