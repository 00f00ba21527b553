"""A merger's HTTP server, through which learners upload and download tiles (chunks of a fragment).

It doesn't listen on a port: the syncer accepts connections and hands them over. Each connection has
a thread with a blocking socket, which costs a third of what an event loop does per byte.

The server decides nothing: it reads a request's head, and asks the syncer (`GateCalls`). Until a
connection has shown a *pass*, the access credential in an invite, it gets `HEAD_S` seconds in all,
and `HEAD_BYTES` of memory.
"""

from __future__ import annotations

import json
import logging
import socket
import ssl
import threading
import time
from collections import defaultdict
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import NamedTuple

import h11

from atoll.common.protocol.constants import LEARNER_HEADER
from atoll.common.store import DiskFailed, StoreError
from atoll.common.store.interface import Body
from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.merger import Merger
from atoll.syncer.merger.orders import (
    Denied,
    GateCalls,
    Permit,
    Receive,
    SendFile,
    SendFolded,
    TileRequest,
)
from atoll.tensors.raw_bytes import byte_view
from atoll.threads import OnCrash, new_thread

HEAD_S = 10.0
STALL_S = 30.0
"""A connection without traffic for this long is closed. Clients reconnect when they need to."""
PROGRESS_S = 10.0
"""How often to send `100 Continue` while a tile is still arriving. A tunnel or proxy may buffer a
whole tile at once and forward it slowly, and the sender would then time out waiting for the
response.
"""
HEAD_BYTES = 4096
FIRST_SLICE_BYTES, SLICE_BYTES = 1 << 14, 1 << 18
"""How much to send in one call, which has to finish within `STALL_S`. Quick readers get more."""
MAX_NEW = 2048
"""Beyond this many connections without a pass, the oldest is closed. Each has a thread."""
GUEST_DOWNLOADS = 32
"""How many files may be in memory for the learners of one guest's invite."""
HEADERS = ("authorization", "atoll-protocol", LEARNER_HEADER.lower(), "content-length")

log = logging.getLogger("atoll.syncer")


class _Group(NamedTuple):
    """Connections that share a limit: the connections of one guest (untrusted learner) in one
    lane.
    """

    guest: str
    lane: int


STRANGERS = _Group("", 0)
"""The connections that haven't shown a pass yet."""


@dataclass(eq=False)
class _Client:
    """One connection, with blocking methods to read requests and write responses."""

    sock: socket.socket
    number: int
    """The syncer's number for this connection."""
    lane: int
    """Which share of the model's tiles this connection carries (`Layout.num_lanes`)."""
    until_s: float = field(default_factory=lambda: time.monotonic() + HEAD_S)
    """The deadline for the next request's head."""
    unread: bytes = b""
    """Bytes that arrived together with a request's head, and belong to what follows it."""
    group: _Group | None = None
    """The group whose limit applies. None for a trusted learner, whose connections have no
    limit.
    """
    received: int = 0
    sent: int = 0
    """The body bytes of the current request and response. Aborted transfers cost money too."""
    progress_at_s: float = 0.0
    """When to tell the sender that its tile is still arriving (`PROGRESS_S`)."""

    def stop(self) -> None:
        """End the connection from another thread."""
        with suppress(OSError):
            # Bypass `SSLSocket.shutdown`, which would clear TLS state that its thread is using.
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)

    def read_into(self, view: memoryview) -> None:
        """Fill `view` from the request's body."""
        filled = min(len(self.unread), len(view))
        view[:filled], self.unread = self.unread[:filled], self.unread[filled:]
        self.sock.settimeout(STALL_S)
        self.received += filled
        while filled < len(view):
            count = self.sock.recv_into(view[filled:])
            if not count:
                raise ConnectionError("the request broke off")
            filled += count
            self.received += count
            if time.monotonic() >= self.progress_at_s:
                self.progress_at_s = time.monotonic() + PROGRESS_S
                self.sock.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")

    def read_head(self) -> h11.Request:
        """Read a request up to its body. h11 only sees the head, because it would copy the body."""
        parser = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES)
        if self.unread:  # to h11, empty data would mean that the connection has ended
            parser.receive_data(self.unread)
        while (event := parser.next_event()) is h11.NEED_DATA:
            left_s = self.until_s - time.monotonic()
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
        self.sent = min(len(view), slice_bytes)
        while self.sent < len(view):
            began_s = time.monotonic()
            self.sent += self.sock.send(view[self.sent : self.sent + slice_bytes])
            is_quick = time.monotonic() < began_s + 1
            slice_bytes = min(SLICE_BYTES, 2 * slice_bytes) if is_quick else FIRST_SLICE_BYTES


class TileServer:
    """Serves one merger's connections."""

    def __init__(
        self, merger: Merger, gate: GateCalls, tls: ssl.SSLContext | None, on_bug: OnCrash
    ) -> None:
        self._merger = merger
        self._gate = gate
        self._tls = tls
        self._on_bug = on_bug
        self._lock = threading.Lock()
        self._threads: dict[_Client, threading.Thread] = {}
        self._groups: dict[_Group, dict[_Client, None]] = {}
        """The connections in each group, oldest first."""
        self._downloads = defaultdict[str, threading.Semaphore](
            lambda: threading.Semaphore(GUEST_DOWNLOADS)
        )
        """Limits the concurrent downloads of each guest's invite."""

    def serve(self, sock: socket.socket, number: int, lane: int) -> None:
        """Serve a connection in a new thread."""
        client = _Client(sock, number, lane)
        thread = new_thread("serve", lambda: self._run(client), on_crash=self._on_bug)
        self._move_to_group(client, STRANGERS, MAX_NEW)
        with self._lock:
            self._threads[client] = thread
        try:
            thread.start()
        except RuntimeError:  # the system has no more threads
            self._close_client(client)

    def close(self) -> None:
        """End all connections."""
        with self._lock:
            threads = dict(self._threads)
        for client in threads:
            client.stop()
        for thread in threads.values():
            thread.join(HEAD_S)

    def _move_to_group(self, client: _Client, group: _Group | None, limit: int) -> None:
        """Move a client to another group. If that is full, close its oldest connection: after a
        link failure, dead connections would otherwise lock a learner out.
        """
        if client.group == group:
            return
        with self._lock:
            if client.group is not None:
                self._groups[client.group].pop(client, None)
            client.group = group
            if group is not None:
                members = self._groups.setdefault(group, {})
                members[client] = None
                if len(members) > limit:
                    oldest = next(iter(members))
                    del members[oldest]
                    oldest.stop()

    def _close_client(self, client: _Client) -> None:
        self._move_to_group(client, None, 0)
        with self._lock:
            del self._threads[client]
        client.sock.close()

    def _run(self, client: _Client) -> None:
        try:
            client.sock.settimeout(HEAD_S)
            if self._tls is not None:
                client.sock = self._tls.wrap_socket(
                    client.sock, server_side=True, do_handshake_on_connect=False
                )
                client.sock.do_handshake()
            while self._handle(client):
                client.until_s = time.monotonic() + STALL_S
        except (OSError, h11.RemoteProtocolError, MergerLost, CancelledError) as error:
            log.debug("a connection for tiles has ended: %s", error)
        finally:
            self._close_client(client)

    def _handle(self, client: _Client) -> bool:
        """Handle one request. Returns whether the connection can be used for another."""
        request = self._request_of(client)
        permit = self._gate.admit(request).result()
        if permit.has_pass:
            group = _Group(permit.guest, client.lane) if permit.guest else None
            self._move_to_group(client, group, permit.max_connections)
        action = permit.action
        if isinstance(action, Denied):
            self._refuse(client, action, permit)
            return False

        client.received = client.sent = 0
        client.progress_at_s = time.monotonic() + PROGRESS_S
        upload = action.upload if isinstance(action, Receive) else None
        try:
            if isinstance(action, Receive):
                denied = self._receive(client, action)
            else:
                denied = self._send(client, action, permit)
        finally:
            learner = request.headers.get(LEARNER_HEADER.lower(), "")
            self._gate.done(learner, upload.number if upload else 0, client.received, client.sent)
        if denied is not None:
            self._refuse(client, denied, permit)
            return False
        if isinstance(action, Receive):
            client.answer(204)
        return True

    def _request_of(self, client: _Client) -> TileRequest:
        """Read the head of a client's next request, with the headers that the syncer needs."""
        head = client.read_head()
        headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        return TileRequest(
            connection=client.number,
            merger=self._merger.number,
            method=head.method.decode(),
            path=head.target.decode("latin-1"),
            headers={name: headers[name] for name in HEADERS if name in headers},
        )

    def _refuse(self, client: _Client, denied: Denied, permit: Permit) -> None:
        body = json.dumps({"code": denied.code, "sentence": denied.sentence}).encode()
        headers = "Content-Type: application/json\r\nConnection: close\r\n"
        if denied.retry_s:
            headers += f"Retry-After: {denied.retry_s}\r\n"
        client.answer(denied.status, body, headers)
        self._linger(client, permit)

    def _linger(self, client: _Client, permit: Permit) -> None:
        """Read what the client still sends. Closing at once could reset the connection before the
        client has read why it was refused.
        """
        until_s = time.monotonic() + (HEAD_S if permit.has_pass else 0.1)
        # Use the plain socket's methods, since discarded bytes needn't be decrypted.
        socket.socket.shutdown(client.sock, socket.SHUT_WR)
        while (left_s := until_s - time.monotonic()) > 0:
            client.sock.settimeout(left_s)
            if not socket.socket.recv(client.sock, 1 << 16):
                return

    def _receive(self, client: _Client, order: Receive) -> Denied | None:
        """Receive a tile, or discard it if it isn't needed. Returns a refusal, or None on
        success.
        """
        if order.upload is None or self._merger.has(order.upload, order.tile):
            sink = memoryview(bytearray(1 << 16))
            for start in range(0, order.num_bytes, len(sink)):
                client.read_into(sink[: order.num_bytes - start])
            return None
        with self._merger.receiving(order.upload, order.tile, order.num_bytes, client.stop) as raw:
            client.read_into(byte_view(raw))
        try:
            self._merger.keep(order.upload, order.tile, raw, is_protected=self._tls is not None)
        except ValueError as error:
            return Denied(422, "malformed", str(error))
        except MergerFailed as error:
            return Denied(507, "disk", str(error), retry_s=5)
        return None

    def _send(self, client: _Client, order: SendFile | SendFolded, permit: Permit) -> Denied | None:
        """Send a file or a computed tile. Returns a refusal, or None on success."""
        if permit.guest and not self._downloads[permit.guest].acquire(timeout=HEAD_S):
            return Denied(503, "busy", "too many downloads with this invite: try again", retry_s=1)
        try:
            if isinstance(order, SendFile):
                body = self._merger.file(order.name)
            else:
                body = self._merger.folded(order).body
            if body is None:
                return Denied(410, "gone", "the store has no such file")
            client.answer(200, body, "Content-Type: application/octet-stream\r\n")
            return None
        # Such as a bad sector: the reader can restore it from the parity file.
        except DiskFailed as error:
            log.warning("%s", error)
            return Denied(410, "gone", "the store can't read this file")
        except (StoreError, MergerFailed) as error:
            return Denied(503, "store", str(error), retry_s=5)
        finally:
            if permit.guest:
                self._downloads[permit.guest].release()
