"""A blocking HTTP client for requests to the syncer, including large uploads and downloads.

A `BulkConnection` has one socket to the syncer itself, and one for each *lane* that it has used. A
lane is a group of tiles (pieces of the model) that one of the syncer's merger processes handles.
Only one thread may use a connection. Bodies are sent from the caller's memory, without a copy. A
failure raises LinkBrokenError, and the next request reconnects. If the syncer refuses a request,
RefusedError carries the reason.
"""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from atoll.common.links import GivenUpError, LinkBrokenError, RefusedError, describe_failure
from atoll.common.links.endpoint import Endpoint, lane_context
from atoll.common.links.forks import keep_from_children
from atoll.common.links.proxy import open_socket
from atoll.common.links.rate_limit import RateLimit
from atoll.common.links.tcp import ask_for_bbr, break_off, set_tcp_option
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.constants import LAYOUT_BYTES

SLICE_BYTES = 1 << 20
"""A body is sent in slices of at most this size. The rate limit is applied before each slice."""
TLS_SEND_BYTES = 1 << 16
"""The most bytes to pass to TLS in one call, which has to finish within the socket's timeout."""
UNSENT_BYTES = 1 << 17
"""The most unsent bytes that the kernel may queue. The timeout for the answer starts when the
kernel accepts the last byte. With a longer queue, it could expire while a slow link is still
sending.
"""
REFUSAL_BYTES = 1 << 14
"""An answer of this size is always read, because a refusal may exceed `Request.max_bytes`."""
_BROKEN = (OSError, http.client.HTTPException)


@dataclass(frozen=True, slots=True)
class Request:
    """One request. `body` is sent without a copy."""

    method: str
    path: str
    body: memoryview | bytes = b""
    lane: int | None = None
    """The lane of the tile that is transferred. None if the request is for the syncer itself."""
    max_bytes: int = LAYOUT_BYTES
    """The largest answer to read."""
    allocate: Callable[[int], memoryview] | None = None
    """Returns a buffer of the given size. If this is set, a successful answer is read into that
    buffer, and `ask` returns no bytes.
    """


class _OpenConnection(NamedTuple):
    """An open HTTP connection."""

    client: http.client.HTTPConnection
    sock: socket.socket
    """The client's socket. `http.client` may drop its own reference before the answer is read."""
    address_index: int
    """The address, as an index into `Endpoint.addresses`."""


class BulkConnection:
    """Sends HTTP requests to the syncer and its mergers. Implements `transfer_threads.Connection`.

    It connects on a lane's first request, and reconnects on the next request after a failure.
    """

    def __init__(self, endpoint: Endpoint, limit: RateLimit):
        self.endpoint = endpoint
        self._limit = limit
        self._by_lane: dict[int | None, _OpenConnection] = {}
        """The open connections. The one to the syncer itself has the key None."""
        self.sock: socket.socket | None = None
        """The socket that was used last."""
        self.is_fetching = False
        """Whether a GET request is under way. Another thread reads this and `sock`, to detect
        stuck downloads (`packets.py`).
        """
        self._aborted = False
        """Whether `abort` was called. It is never reset."""

    def ask(self, request: Request) -> bytes:
        """Send a request, and return the body of its answer.

        If a request fails on a reused connection, retry it once on a new one, because the syncer
        may have closed the old one in the meantime.
        """
        opened = self._by_lane.get(request.lane)
        # Reuse the connection only if the syncer hasn't moved to another address since.
        if opened is not None and opened.address_index == self.endpoint.destination.index:
            with suppress(LinkBrokenError):
                return self._ask_once(request)
        self._close(request.lane)
        return self._ask_once(request)

    def close(self) -> None:
        """Close all sockets. The next request opens a new one."""
        for lane in list(self._by_lane):
            self._close(lane)

    def abort(self) -> None:
        """Interrupt the current request and refuse all later ones. Called from another thread."""
        self._aborted = True
        self.reconnect()

    def reconnect(self) -> None:
        """Interrupt the current request, so that it is resent on a new connection.

        Another thread calls this after the control connection has reconnected. The old connection
        may be half-open, and would take `Endpoint.stall_s` to fail.
        """
        for opened in list(self._by_lane.values()):
            break_off(opened.sock)

    def _close(self, lane: int | None) -> None:
        if lane in self._by_lane:
            self._by_lane.pop(lane).client.close()

    def _ask_once(self, request: Request) -> bytes:
        if self._aborted:
            raise GivenUpError("this site has left")
        opened = self._by_lane.get(request.lane) or self._open(request.lane)
        self.sock = opened.sock
        self.is_fetching = request.method == "GET"
        try:
            broke_while_sending = self._send(opened.client, request)
            response = opened.client.getresponse()
            body = _read(response, request)
        except _BROKEN as error:
            self._close(request.lane)
            # Have the next attempt begin at another address, where a standby may have taken over.
            self.endpoint.destination.failed(opened.address_index, len(self.endpoint.addresses))
            raise LinkBrokenError(f"{self.endpoint}: {describe_failure(error)}") from error
        finally:
            self.is_fetching = False
        has_unread_bytes = not response.isclosed()
        # In each of these cases, the connection can't carry another request.
        if broke_while_sending or response.will_close or has_unread_bytes:
            self._close(request.lane)
        if response.status >= 300:
            raise refusal_in(response.status, body)
        return body

    def _send(self, connection: http.client.HTTPConnection, request: Request) -> bool:
        """Send a request. Returns True if the connection broke while sending the body. The syncer
        may have refused it early, so the caller should still try to read an answer.
        """
        body = memoryview(request.body)
        connection.putrequest(request.method, request.path, skip_accept_encoding=True)
        for name, value in self.endpoint.headers().items():
            connection.putheader(name, value)
        if body.nbytes or request.method != "GET":
            connection.putheader("Content-Length", str(body.nbytes))
        connection.endheaders()
        slice_bytes = self._limit.slice_bytes(SLICE_BYTES)
        try:
            for start in range(0, body.nbytes, slice_bytes):
                part = body[start : start + slice_bytes]
                self._limit.take(part.nbytes)
                _send_all(connection.sock, part)
        except (BrokenPipeError, ConnectionResetError):
            return True
        return False

    def _open(self, lane: int | None) -> _OpenConnection:
        """Connect for a lane, trying each address in turn. Raises LinkBrokenError if all fail.

        A run may have standby syncers at other addresses. `destination` is shared by all of this
        process's connections, and says where the active syncer is believed to be.
        """
        addresses = self.endpoint.addresses
        destination = self.endpoint.destination
        first = destination.index
        last_failure = ""
        num_wrong_servers = 0
        for attempt in range(len(addresses)):
            index = (first + attempt) % len(addresses)
            try:
                connection = _connect(self.endpoint, addresses[index], lane)
            except _BROKEN as error:
                last_failure = f"{addresses[index]}: {describe_failure(error)}"
                if isinstance(error, ssl.SSLCertVerificationError):
                    num_wrong_servers += 1
                continue
            keep_from_children(connection.sock)  # forked processes mustn't keep it open
            connection.sock.settimeout(self.endpoint.stall_s)
            ask_for_bbr(connection.sock)
            set_tcp_option(connection.sock, "TCP_NOTSENT_LOWAT", UNSENT_BYTES)
            self._by_lane[lane] = _OpenConnection(connection, connection.sock, index)
            destination.bulk_made(index)  # has no effect while a control connection is up
            if destination.index == index:
                return self._by_lane[lane]
            self._close(lane)  # the control connection is at another address, so this is a standby
            last_failure = (
                f"{addresses[index]}: the syncer is now at {addresses[destination.index]}"
            )
        # Retrying is pointless only if every address has a server with the wrong certificate.
        raise LinkBrokenError(last_failure, retryable=num_wrong_servers < len(addresses))


def _connect(endpoint: Endpoint, address: Address, lane: int | None) -> http.client.HTTPConnection:
    """Connect to one address. With TLS, the handshake tells the syncer which lane this is for."""
    sock = open_socket(address, endpoint.connect_s)
    if endpoint.tls is not None:
        tls = endpoint.tls if lane is None else lane_context(endpoint.ca_pem, lane)
        sock = tls.wrap_socket(sock, server_hostname=address.host)  # closes it on an error
    connection = http.client.HTTPConnection(address.host, address.port)
    connection.sock = sock
    connection.auto_open = False  # or it would reconnect by itself, without TLS
    return connection


def _send_all(sock: socket.socket, part: memoryview) -> None:
    """Like `sendall`, but the timeout restarts whenever some bytes are sent."""
    max_bytes = TLS_SEND_BYTES if isinstance(sock, ssl.SSLSocket) else part.nbytes
    sent = 0
    while sent < part.nbytes:
        sent += sock.send(part[sent : sent + max_bytes])


def _read(response: http.client.HTTPResponse, request: Request) -> bytes:
    """Read the body of a response. Raises HTTPException if it is too large or incomplete."""
    max_bytes = max(request.max_bytes, REFUSAL_BYTES)
    if (response.length or 0) > max_bytes:
        raise http.client.HTTPException(f"the answer is too large: {response.length} bytes")
    if request.allocate is not None and response.status == 200 and response.length:
        body = b""
        num_read = response.readinto(request.allocate(response.length))
    else:
        body = response.read(max_bytes)
        num_read = len(body)
    if response.length:  # it counts down as the body is read
        raise http.client.HTTPException(f"the answer broke off after {num_read} bytes")
    return body


def refusal_in(status: int, body: bytes) -> RefusedError:
    """Turn an error response into a RefusedError that carries the syncer's reason."""
    code, sentence = "", ""
    with suppress(ValueError, AttributeError):
        document = json.loads(body or b"{}")
        code, sentence = str(document.get("code", "")), str(document.get("sentence", ""))
    reason = http.client.responses.get(status, "refused")
    return RefusedError(status, code, sentence or f"the syncer answered: {reason}")
