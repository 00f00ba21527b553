"""One HTTP/1.1 connection from a learner to a merger: reads requests and writes responses.

The socket blocks, and belongs to one thread of `server.py`. A body is a *tile*, a few MB of a
tensor, and is received straight into its final buffer. Every wait has a timeout, so that a silent
client can't hold a thread forever.
"""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from typing import NamedTuple

import h11

from atoll.common.store.interface import Body

STALL_S = 30.0
"""A connection without traffic for this long is closed. Clients reconnect when they need to."""
PROGRESS_S = 10.0
"""How often to send `100 Continue` while a tile is still arriving. A tunnel or proxy may buffer a
whole tile at once and forward it slowly, and the sender would then time out waiting for the
response.
"""
HEAD_BYTES = 4096
"""The size limit for a request's *head*: its first line and headers."""
FIRST_SLICE_BYTES, SLICE_BYTES = 1 << 14, 1 << 18
"""How much to send in one call, which has to finish within `STALL_S`. Quick readers get more."""


class ClientGroup(NamedTuple):
    """Connections that share a limit: the connections of one guest (untrusted learner) in one
    lane.
    """

    guest: str
    lane: int


@dataclass(eq=False)
class TileClient:
    """One connection, with blocking methods to read requests and write responses."""

    sock: socket.socket
    number: int
    """The syncer's number for this connection."""
    lane: int
    """Which share of the model's tiles this connection carries (`Layout.num_lanes`)."""
    head_deadline_s: float
    """The monotonic time by which the next request's head has to be complete."""
    unread: bytes = b""
    """Bytes that arrived together with a request's head, and belong to what follows it."""
    group: ClientGroup | None = None
    """The group whose limit applies. None for a trusted learner, whose connections have no
    limit.
    """
    received_bytes: int = 0
    """How much of the current request's body has arrived. Aborted transfers cost money too."""
    sent_bytes: int = 0
    """How much of the current response's body has been sent."""
    next_progress_s: float = 0.0
    """When to tell the sender that its tile is still arriving (`PROGRESS_S`)."""

    def stop(self) -> None:
        """End the connection from another thread."""
        with suppress(OSError):
            # Bypass `SSLSocket.shutdown`, which would clear TLS state that its thread is using.
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def begin_transfer(self) -> None:
        """Reset the counters, before the body of a request or response is transferred."""
        self.received_bytes = self.sent_bytes = 0
        self.next_progress_s = time.monotonic() + PROGRESS_S

    def expect_next_request(self) -> None:
        """Keep the connection open for another request, for up to `STALL_S`."""
        self.head_deadline_s = time.monotonic() + STALL_S

    def read_into(self, view: memoryview) -> None:
        """Fill `view` from the request's body."""
        filled = min(len(self.unread), len(view))
        view[:filled], self.unread = self.unread[:filled], self.unread[filled:]
        self.sock.settimeout(STALL_S)
        self.received_bytes += filled
        while filled < len(view):
            count = self.sock.recv_into(view[filled:])
            if not count:
                raise ConnectionError("the request broke off")
            filled += count
            self.received_bytes += count
            if time.monotonic() >= self.next_progress_s:
                self.next_progress_s = time.monotonic() + PROGRESS_S
                self.sock.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")

    def read_head(self) -> h11.Request:
        """Read a request up to its body. h11 only sees the head, because it would copy the body."""
        parser = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES)
        if self.unread:  # to h11, empty data would mean that the connection has ended
            parser.receive_data(self.unread)
        while (event := parser.next_event()) is h11.NEED_DATA:
            left_s = self.head_deadline_s - time.monotonic()
            if left_s <= 0:
                raise TimeoutError("no request in time")
            self.sock.settimeout(left_s)
            parser.receive_data(self.sock.recv(HEAD_BYTES))
        if not isinstance(event, h11.Request):
            raise ConnectionError("no request")
        self.unread, _ = parser.trailing_data
        return event

    def answer(self, status: int, body: Body = b"", headers: str = "") -> None:
        """Send a response, in slices that adapt to the reader's speed."""
        line = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n"
        head = f"{line}Content-Length: {len(body)}\r\n{headers}\r\n".encode()
        self.sock.settimeout(STALL_S)
        view = memoryview(body)
        slice_bytes = FIRST_SLICE_BYTES
        self.sock.sendall(head + view[:slice_bytes])
        self.sent_bytes = min(len(view), slice_bytes)
        while self.sent_bytes < len(view):
            began_s = time.monotonic()
            self.sent_bytes += self.sock.send(view[self.sent_bytes : self.sent_bytes + slice_bytes])
            is_quick = time.monotonic() < began_s + 1  # within a second
            slice_bytes = min(SLICE_BYTES, 2 * slice_bytes) if is_quick else FIRST_SLICE_BYTES
