"""The `Transport` for a learner that shares only a store (a bucket or a folder) with the syncer.

To upload, a learner writes its *tiles* (the pieces of a pseudo-gradient) as files to its own
folder, and then sends a commit request. Requests and control messages travel in *letters*: files
that the syncer reads and answers through the store (`conversation.py`). To download, the learner
reads the run's log and files directly. That works because the syncer saves a version before
announcing it.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from atoll.common.links import LinkBrokenError
from atoll.common.links.bulk_connection import Request
from atoll.common.links.conversation import Conversation
from atoll.common.links.transfer_threads import Connection
from atoll.common.links.transport import Transport
from atoll.common.protocol.constants import upload_name
from atoll.common.store import DiskFailed, StoreError
from atoll.common.store.interface import Blobs, Body
from atoll.common.store.log.chain import Chain
from atoll.common.store.log.versions import LogFollower
from atoll.tensors import Layout

CLOSE_TIMEOUT_S = 2.0
"""How long `StoreTransport.close` waits for the conversation's threads."""


class StoreConnection:
    """Sends requests as letters. All connections in a process share one conversation."""

    # The `Connection` protocol asks for these two. They never change, because there is no socket.
    sock: socket.socket | None = None
    is_fetching = False

    def __init__(self, conversation: Conversation) -> None:
        self._conversation = conversation

    def ask(self, request: Request) -> bytes:
        """Send a request, and return the body of its answer."""
        return self._conversation.ask(request)

    def close(self) -> None:
        """Nothing to do: `StoreTransport.close` ends the conversation, and the store stays the same
        when another syncer takes over.
        """

    abort = reconnect = close


@dataclass(eq=False, repr=False)
class StoreTransport(Transport):
    """Talks to the syncer through a store.

    `put`, `get` and `chain` use the store directly, so they ignore the arguments that only matter
    on the network: `connection`, `lane` and `base`.
    """

    files: Blobs | None = None
    """The store to use instead of the conversation's. With this, a reader can download from a run
    whose learners use the network.
    """
    is_served = False  # files come as they are stored: no server adds up the changes for us

    def __post_init__(self) -> None:
        super().__post_init__()
        self._conversation = Conversation(self.endpoint, self.tell)  # calls `tell` with its events
        self._log: LogFollower | None = None
        self._log_lock = threading.Lock()

    def connect(self) -> StoreConnection:
        """A connection for one thread's requests, which are sent as letters."""
        return StoreConnection(self._conversation)

    def control(self) -> Conversation:
        """The conversation, which also carries the control messages."""
        return self._conversation

    def close(self) -> None:
        """Write the last letter, and stop the conversation's threads."""
        self._conversation.close(CLOSE_TIMEOUT_S)

    def store(self) -> Blobs:
        """The run's files."""
        return self.files or self._conversation.store()

    def layout(self) -> Layout:
        """How the run's model is split into fragments, according to its log. Raises StoreError."""
        with self._log_lock:
            return self._log_follower().model.layout

    def _log_follower(self) -> LogFollower:
        """The reader of the run's log, created on first use. The caller must hold `_log_lock`."""
        self._log = self._log or LogFollower(self.store())
        return self._log

    def put(self, connection: Connection, place: str, tile: int, body: Body, lane: int) -> None:
        """Write one tile to this learner's folder. `place` is the path that names the upload."""
        self.up_limit.take(len(body))  # waits, if the upload speed is limited
        folder = self._conversation.postbox.folder
        name = upload_name(folder, self.endpoint.learner, upload_path=place, tile=tile)
        with _as_link_errors():
            self.store().create(name, body)

    def get(self, connection: Connection, lane: int, name: str, max_bytes: int) -> Body | None:
        """Read one of the run's files from the store. None if it is missing or unreadable."""
        # A file with a bad sector counts as missing, so that the caller restores it from parity.
        with _as_link_errors(), suppress(DiskFailed):
            return self.store().get(name, max_bytes)
        return None

    def chain(self, connection: Connection, fragment: int, base: int, at_least: int) -> Chain:
        """List the files that make up a fragment: a full copy, and the changes in later versions.

        This first reads the run's log until it has version `at_least`, or until the log ends.
        """
        with self._log_lock, _as_link_errors():
            self._log_follower().reach(fragment, at_least)
            chain = self._log_follower().model.chains.get(fragment)
        if chain is None:
            raise LinkBrokenError(f"version 0 of fragment {fragment} isn't in the store yet")
        return chain


@contextmanager
def _as_link_errors() -> Iterator[None]:
    """Report a store's failure as a broken link, so that `Transport` handles both alike."""
    try:
        yield
    except StoreError as error:
        raise LinkBrokenError(str(error)) from error
