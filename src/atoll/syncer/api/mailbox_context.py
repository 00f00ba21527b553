"""The threads, tasks and endpoints that the parts of the mailbox share.

The *mailbox* (`mailbox.py`) serves learners that exchange files with the syncer in a bucket,
instead of connecting to it. Each invite has its own folder there. An untrusted learner could flood
its folder, so each folder only gets a small share of the threads and the memory (`FolderShare`).

A client writes files called *letters*, and the syncer writes *replies*. A letter may hold calls to
the syncer's endpoints, each of which is a `Command` with an HTTP method and a path.

Use everything here on the control thread.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeVar

from atoll.common.protocol.letters import Postbox
from atoll.common.store import StoreError
from atoll.syncer.api.commands import Command, PassChecks
from atoll.syncer.api.reception import Reception
from atoll.threads import OnCrash, log_crash, start_task, thread_pool
from atoll.throttle import Throttle

FOLDER_THREADS = 8
"""How many calls to the store may run at once for one folder."""
SMALL_BYTES = 1 << 18
"""Each folder may have only one letter or reply larger than this in memory at a time."""
LOG_AGAIN_S = 600.0
"""The minimum time between two warnings with the same text."""

log = logging.getLogger("atoll.syncer")
T = TypeVar("T")


@dataclass
class FolderShare:
    """The share of threads and memory for one folder, which all holders of an invite use."""

    threads: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(FOLDER_THREADS))
    large_file_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while a file of more than `SMALL_BYTES` is in memory."""
    reading: set[Postbox | None] = field(default_factory=set)
    """The postboxes (one for each client process) whose files are being read. None stands for files
    that belong to no postbox.
    """


class MailboxContext:
    """Runs the mailbox's tasks and its blocking calls to the store, and finds endpoints."""

    def __init__(self, reception: Reception, commands: Sequence[Command], num_threads: int) -> None:
        self.reception = reception
        """Passes the learners' control messages to the syncer's core."""
        self.checks = PassChecks(reception.driver.context)
        """Checks what a sender's *pass*, the credential from its invite, allows."""
        self.store = reception.driver.context.log.blobs
        """The run's bucket, which also has the letters and the replies."""
        self.folders = defaultdict[str, FolderShare](FolderShare)
        self._commands = [(_pattern_of(command.path), command) for command in commands]
        self._pool = thread_pool("mailbox", num_threads)
        self._tasks: set[asyncio.Task[None]] = set()
        self._throttle = Throttle(LOG_AGAIN_S)

    async def close(self) -> None:
        """Cancel all tasks, and wait for the calls to the store."""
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
            self.warn(f"can't {action}: {error}")

    def warn(self, text: str) -> None:
        """Log a warning, unless the same text was logged recently."""
        if self._throttle.allows(text):
            log.warning("%s", text)

    def command_for(self, method: str, path: str) -> tuple[Command | None, dict[str, str]]:
        """Find the command with this method and path, and the values of its path's placeholders."""
        for pattern, command in self._commands:
            found = pattern.fullmatch(path)
            if found and command.method == method:
                return command, found.groupdict()
        return None, {}


def _pattern_of(path: str) -> re.Pattern[str]:
    """A regex for a command's path, with a named group for each placeholder, like `{fragment}`."""
    return re.compile(re.sub(r"{(\w+)}", r"(?P<\1>[^/]+)", path))
