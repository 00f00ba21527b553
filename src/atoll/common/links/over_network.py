"""The `Transport` for a syncer that is reachable over the network.

Commands and control messages go to the syncer. *Tiles* (the pieces in which weights and
pseudo-gradients are transferred) go straight to and from the syncer's merger processes.

All connections go to the run's one port. A connection for tiles names its *lane*, a group of tiles,
and the syncer hands the connection to the merger for that lane (`protocol.constants.LANE`).
"""

from __future__ import annotations

from contextlib import suppress
from http import HTTPStatus

from atoll.common.links import LinkBrokenError, RefusedError
from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.control_link import ControlLink
from atoll.common.links.transfer_threads import Connection
from atoll.common.links.transport import TRIES, Transport, decoded
from atoll.common.protocol.constants import FRAGMENT
from atoll.common.store.interface import Body
from atoll.common.store.log.chain import Chain
from atoll.tensors.raw_bytes import byte_view, fresh_bytes


class NetworkTransport(Transport):
    """Talks to the syncer over HTTP and a WebSocket."""

    is_served = True

    def connect(self) -> BulkConnection:
        """A new HTTP connection for one thread's requests."""
        return BulkConnection(self.endpoint, self.up_limit)

    def control(self) -> ControlLink:
        """A new WebSocket link for control messages, not connected yet."""
        return ControlLink(self.endpoint, self.tell)

    def put(self, connection: Connection, place: str, tile: int, body: Body, lane: int) -> None:
        """Upload one tile to the merger for its lane."""
        path = self.endpoint.path(f"{place}/{tile}", lane)
        connection.ask(Request("PUT", path, memoryview(body), lane=lane))

    def get(self, connection: Connection, lane: int, name: str, max_bytes: int) -> Body | None:
        """Download one of the run's files from the merger for `lane`. None if it doesn't exist."""
        buffer = memoryview(b"")

        def allocate(num_bytes: int) -> memoryview:
            nonlocal buffer
            buffer = byte_view(fresh_bytes(num_bytes))
            return buffer

        path = self.endpoint.path(name, lane)
        request = Request("GET", path, lane=lane, max_bytes=max_bytes, allocate=allocate)
        try:
            return _ask_with_retries(connection, request) or buffer
        except RefusedError as refused:
            if refused.status != HTTPStatus.GONE:
                raise
            return None

    def chain(self, connection: Connection, fragment: int, base: int, at_least: int) -> Chain:
        """Ask the syncer for the files of a fragment's newest version.

        `at_least` isn't needed, because the syncer always knows its newest version.
        """
        path = self.endpoint.path(f"{FRAGMENT.format(fragment=fragment)}?base={base}")
        return decoded(_ask_with_retries(connection, Request("GET", path)), Chain)


def _ask_with_retries(connection: Connection, request: Request) -> bytes:
    """Send a request, and retry if the connection breaks."""
    for _ in range(TRIES - 1):
        with suppress(LinkBrokenError):
            return connection.ask(request)
    return connection.ask(request)
