"""The store transport: moves tensors as files in a store, such as a bucket.

A learner writes its tiles to its own folder, and commits them with a letter. It reads new versions
straight from the run's log and files, because the syncer saves a version before announcing it.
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
from atoll.common.store.log.versions import Following
from atoll.tensors import Layout


class StoreConnection:
    """Sends requests as letters. All connections in a process share one conversation."""

    sock: socket.socket | None = None
    is_fetching = False

    def __init__(self, talk: Conversation) -> None:
        self._talk = talk

    def ask(self, request: Request) -> bytes:
        """Send a request, and return the body of its answer."""
        return self._talk.ask(request)

    def close(self) -> None:
        """Nothing to do: `StoreTransport.close` ends the conversation, and the store stays the same
        when another syncer takes over.
        """

    abort = reconnect = close


@dataclass(eq=False, repr=False)
class StoreTransport(Transport):
    """Talks to the syncer through a store."""

    files: Blobs | None = None
    """The run's files, for a reader that has them although learners don't use a store."""
    is_served = False

    def __post_init__(self) -> None:
        super().__post_init__()
        self._talk = Conversation(self.endpoint, self.tell)
        self._log: Following | None = None
        self._log_lock = threading.Lock()

    def connect(self) -> StoreConnection:
        """See `Transport`."""
        return StoreConnection(self._talk)

    def control(self) -> Conversation:
        """See `Transport`."""
        return self._talk

    def close(self) -> None:
        """See `Transport`."""
        self._talk.close(2.0)

    def store(self) -> Blobs:
        """The run's files."""
        return self.files or self._talk.store()

    def layout(self) -> Layout:
        """The run's layout. Raises StoreError."""
        with self._log_lock:
            return self._following().model.layout

    def _following(self) -> Following:
        self._log = self._log or Following(self.store())
        return self._log

    def put(self, connection: Connection, place: str, tile: int, body: Body, lane: int) -> None:
        """See `Transport`."""
        self.up_limit.take(len(body))
        name = upload_name(self._talk.place.folder, self.endpoint.learner, place, tile)
        with _as_link_errors():
            self.store().create(name, body)

    def get(self, connection: Connection, lane: int, name: str, max_bytes: int) -> Body | None:
        """See `Transport`."""
        with _as_link_errors(), suppress(DiskFailed):  # after a bad sector, its spare is read
            return self.store().get(name, max_bytes)
        return None

    def chain(self, connection: Connection, fragment: int, base: int, at_least: int) -> Chain:
        """See `Transport`. The run's log has it."""
        with self._log_lock, _as_link_errors():
            self._following().reach(fragment, at_least)
            chain = self._following().model.chains.get(fragment)
        if chain is None:
            raise LinkBrokenError(f"version 0 of fragment {fragment} isn't in the store yet")
        return chain


@contextmanager
def _as_link_errors() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        raise LinkBrokenError(str(error)) from error
