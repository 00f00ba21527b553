"""Starts or takes over a run, and appends entries to its log.

Only one process, the run's *owner*, may write the log. There is no separate lock: a process owns
the run as long as it succeeds in creating the file with the next entry's number. If another process
got there first, `Fenced` is raised. For example, if the log ends at entry 42, a new owner takes
over by creating an empty entry 43. The old owner's next write then finds that name taken.

Old entries are deleted once a snapshot replaces them, which frees their numbers. But an owner's
first entry is kept forever, so even an old owner that was suspended for hours finds it.
"""

from __future__ import annotations

import os
import secrets
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.listing import own_names
from atoll.common.store.log import Fenced, RunExists
from atoll.common.store.log.entries import (
    Begun,
    Entry,
    Fact,
    Owner,
    Usage,
    decoded,
    entry_name,
    number_in,
    seal,
    unseal,
)
from atoll.common.store.log.reader import LOG, Cursor, Recovered, read_run
from atoll.common.store.log.snapshots import SNAPSHOTS

TAKEOVER_ATTEMPTS = 30
COLLISION_S = 0.1
"""How long to wait if a name is taken but its file isn't visible yet: it may be mid-write."""


class Writer:
    """Appends entries to a run's log, one after another. Only one thread may use it.

    If two entries were written at once and only the second succeeded, the log would have a gap.

    Args:
        blobs: The run's store: a folder or a bucket.
        end: The position of the log's last entry.
        owners: The number of the first entry of each earlier owner.
        is_rollback: Whether this process is `atoll rollback`, which gives the run back afterwards.
    """

    def __init__(
        self, blobs: Blobs, end: Cursor, owners: tuple[int, ...], is_rollback: bool
    ) -> None:
        self.owner = Owner(socket.gethostname(), os.getpid(), secrets.token_hex(8), is_rollback)
        self.epoch = end.epoch + 1
        """Counts the run's owners, including this one."""
        self.owners = (*owners, end.number + 1)
        """The number of the first entry of each earlier owner, and of this owner."""
        self.number = end.number
        """The number of the last entry."""
        self.digest = end.digest
        """The digest of the last entry. The next one includes it, so that readers notice gaps."""
        self._blobs = blobs

    def append(self, facts: Sequence[Fact], usage: Usage | None = None) -> None:
        """Write the next entry. Only then may learners be told its facts, such as a new version.

        Raises `Fenced` if another process has taken over the run. After other errors, try again
        with the same arguments.
        """
        entry = Entry(self.digest, self.epoch, self.owner, tuple(facts), usage=usage)
        name = entry_name(self.number + 1)
        digest, body = seal(entry)  # the file's body is the digest, then the entry as JSON
        while not self._blobs.create(name, body):
            found = self._blobs.get(name)
            if found == body:
                break  # an earlier attempt succeeded, but its response was lost
            if found is not None:
                _, json_text = unseal(name, found)
                theirs = decoded(name, json_text, Entry)
                raise Fenced(f"{theirs.owner}, epoch {theirs.epoch}", theirs.owner.is_rollback)
            time.sleep(COLLISION_S)
        self.number, self.digest = self.number + 1, digest


def begin_run(blobs: Blobs, run: str, numbers: dict[str, Any]) -> Writer:
    """Write the first entry of a new run. `numbers` are the settings that can't change later."""
    writer = Writer(blobs, Cursor(blobs), owners=(), is_rollback=False)
    try:
        writer.append([Begun(run, numbers)])
    except Fenced as error:
        raise RunExists(f"run {run!r} already exists: {error}") from error
    return writer


def take_over(blobs: Blobs, run: Recovered, is_rollback: bool = False) -> Writer:
    """Take over a run that has been read in full. The old owner notices on its next write.

    Raises `Fenced` if another process has written an entry since the run was read.
    """
    writer = Writer(blobs, run.end, run.owners, is_rollback)
    writer.append([])
    # If this process was suspended after reading the run, the log may have moved on, and that
    # number was only free because its entry has been deleted. Then there are newer files.
    later_entries = own_names(blobs, LOG, after=entry_name(writer.number))
    snapshots = own_names(blobs, SNAPSHOTS)  # sorted by the number of their last entry
    if later_entries or (snapshots and number_in(snapshots[-1]) > run.end.number):
        raise Fenced("another process has written to the log since this one read it")
    return writer


def take_from_syncer(blobs: Blobs, is_rollback: bool = False) -> Writer:
    """Take over a run whose syncer may be running.

    The syncer may write the next entry before we do, so this makes several attempts.
    """
    for _ in range(TAKEOVER_ATTEMPTS):
        with suppress(Fenced):
            return take_over(blobs, read_run(blobs), is_rollback)
    raise StoreError("can't take the run over while its syncer keeps writing: stop it, then retry")
