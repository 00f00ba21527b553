"""Serves tiles over HTTP, on connections that the syncer has accepted and handed over.

Each connection has a thread with a blocking socket, which costs a third of what an event loop does
per byte. The server decides nothing: it reads a request's head, and asks the syncer (`GateCalls`).
Until a connection has shown a pass, it gets `HEAD_S` in all, and `HEAD_BYTES` of memory.
"""

from __future__ import annotations

import json
import logging
import socket
import ssl
import threading
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus

from atoll.merger import MergerFailed, MergerLost
from atoll.merger.merger import Merger
from atoll.merger.orders import (
    Denied,
    GateCalls,
    OnLost,
    Permit,
    Receive,
    SendFile,
    SendFolded,
    TileRequest,
)
from atoll.protocol.constants import LEARNER_HEADER
from atoll.store import DiskFailed, StoreError
from atoll.store.interface import Body
from atoll.tensors.raw_bytes import byte_view
from atoll.threads import new_thread

HEAD_S = 10.0
STALL_S = 30.0
"""A connection on which nothing moves for this long is closed. Clients open another."""
PROGRESS_S = 10.0
"""How often a sender hears that its tile is still arriving. A tunnel or proxy may swallow a whole
tile at once and pass it on slowly, and the sender would then give up waiting for the answer."""
HEAD_BYTES = 4096
SLICE_BYTES = 1 << 18
"""The most to send in one call, which has to finish within `STALL_S`. Slow readers get less."""
MAX_NEW = 2048
"""Beyond this many connections without a pass, the oldest is closed. Each has a thread."""
GUEST_DOWNLOADS = 32
"""How many files may be in memory for the learners of one guest's invite."""
HEADERS = ("authorization", "atoll-protocol", LEARNER_HEADER.lower(), "content-length")

log = logging.getLogger("atoll.syncer")


@dataclass(eq=False)
class _Client:
    sock: socket.socket
    number: int
    lane: int
    until_s: float = field(default_factory=lambda: time.monotonic() + HEAD_S)
    """The deadline for the next request's head."""
    unread: bytes = b""
    circle: tuple[str, int] | None = None
    """The connections with which it shares a limit: those without a pass, or a guest's lane."""
    received: int = 0
    sent: int = 0
    """The bytes of this request's bodies. A transfer that breaks off costs money too."""
    progress_at_s: float = 0.0
    """When to tell the sender that its tile is still arriving (`PROGRESS_S`)."""

    def stop(self) -> None:
        """End the connection from another thread."""
        with suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_RDWR)  # TLS state stays with its thread

    def read_into(self, view: memoryview) -> None:
        filled = min(len(self.unread), len(view))
        view[:filled], self.unread = self.unread[:filled], self.unread[filled:]
        self.sock.settimeout(STALL_S)
        self.received += filled
        while filled < len(view):
            if not (count := self.sock.recv_into(view[filled:])):
                raise ConnectionError("the request broke off")
            filled += count
            self.received += count
            if time.monotonic() >= self.progress_at_s:
                self.progress_at_s = time.monotonic() + PROGRESS_S
                self.sock.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")

    def read_head(self) -> list[str]:
        while b"\r\n\r\n" not in self.unread:
            self.sock.settimeout(max(1e-3, self.until_s - time.monotonic()))
            more = self.sock.recv(HEAD_BYTES)
            if not more or len(self.unread) > HEAD_BYTES or time.monotonic() > self.until_s:
                raise ConnectionError("no request")
            self.unread += more
        head, _, self.unread = self.unread.partition(b"\r\n\r\n")
        return head.decode("latin-1").split("\r\n")

    def answer(self, status: int, body: Body = b"", headers: str = "") -> None:
        line = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n"
        head = f"{line}Content-Length: {len(body)}\r\n{headers}\r\n".encode()
        self.sock.settimeout(STALL_S)
        view, slice_bytes = memoryview(body), 1 << 14
        self.sock.sendall(head + view[:slice_bytes])
        self.sent = min(len(view), slice_bytes)
        while self.sent < len(view):
            began_s = time.monotonic()
            self.sent += self.sock.send(view[self.sent : self.sent + slice_bytes])
            is_quick = time.monotonic() < began_s + 1
            slice_bytes = min(SLICE_BYTES, 2 * slice_bytes) if is_quick else 1 << 14


class TileServer:
    """Serves one merger's connections."""

    def __init__(
        self, merger: Merger, gate: GateCalls, tls: ssl.SSLContext | None, on_bug: OnLost
    ) -> None:
        self._merger, self._gate, self._tls, self._on_bug = merger, gate, tls, on_bug
        self._lock = threading.Lock()
        self._threads: dict[_Client, threading.Thread] = {}
        self._circles: dict[tuple[str, int], dict[_Client, None]] = {}
        self._downloads = defaultdict[str, threading.Semaphore](
            lambda: threading.Semaphore(GUEST_DOWNLOADS)
        )

    def serve(self, sock: socket.socket, number: int, lane: int) -> None:
        """Serve a connection in a new thread."""
        client = _Client(sock, number, lane)
        thread = new_thread("serve", lambda: self._run(client), on_crash=self._on_bug)
        self._enter(client, ("", 0), MAX_NEW)
        with self._lock:
            self._threads[client] = thread
        try:
            thread.start()
        except RuntimeError:  # the system has no more threads
            self._leave(client)

    def close(self) -> None:
        """End all connections."""
        with self._lock:
            threads = dict(self._threads)
        for client in threads:
            client.stop()
        for thread in threads.values():
            thread.join(HEAD_S)

    def _enter(self, client: _Client, circle: tuple[str, int] | None, most: int) -> None:
        """Move a client to another circle. If that is full, close its oldest connection: after a
        link failure, dead connections would otherwise lock a learner out.
        """
        if client.circle == circle:
            return
        with self._lock:
            if client.circle is not None:
                self._circles[client.circle].pop(client, None)
            client.circle = circle
            if circle is not None:
                members = self._circles.setdefault(circle, {})
                members[client] = None
                if len(members) > most:
                    del members[oldest := next(iter(members))]
                    oldest.stop()

    def _leave(self, client: _Client) -> None:
        self._enter(client, None, 0)
        with self._lock:
            del self._threads[client]
        client.sock.close()

    def _run(self, client: _Client) -> None:
        try:
            client.sock.settimeout(HEAD_S)
            if self._tls is not None:
                client.sock = self._tls.wrap_socket(
                    client.sock, True, do_handshake_on_connect=False
                )
                client.sock.do_handshake()
            while self._handle(client):
                client.until_s = time.monotonic() + STALL_S
        except (OSError, MergerLost) as error:
            log.debug("a connection for tiles has ended: %s", error)
        finally:
            self._leave(client)

    def _handle(self, client: _Client) -> bool:
        """Handle one request. Returns whether the connection can be used for another."""
        first, *lines = client.read_head()
        method, path, *_ = (*first.split(" "), "")
        pairs = (line.partition(":") for line in lines)
        headers = {n.lower(): value.strip() for n, _, value in pairs if n.lower() in HEADERS}
        request = TileRequest(client.number, self._merger.number, method, path, headers)
        permit = self._gate.admit(request)
        if permit.has_pass:
            circle = (permit.guest, client.lane) if permit.guest else None
            self._enter(client, circle, permit.max_connections)
        learner, action = headers.get(LEARNER_HEADER.lower(), ""), permit.action
        denied = action if isinstance(action, Denied) else None
        client.received = client.sent = upload = 0
        client.progress_at_s = time.monotonic() + PROGRESS_S
        try:
            if isinstance(action, Receive):
                upload = action.upload.number if action.upload else 0
                denied = self._receive(client, action)
            elif not isinstance(action, Denied):
                denied = self._send(client, action, permit)
        finally:
            if not isinstance(action, Denied):
                self._gate.done(learner, upload, client.received, client.sent)
        if denied is not None:
            body = json.dumps({"code": denied.code, "sentence": denied.sentence}).encode()
            retry = f"Retry-After: {denied.retry_s}\r\n" if denied.retry_s else ""
            more = f"{retry}Content-Type: application/json\r\nConnection: close\r\n"
            client.answer(denied.status, body, more)
            self._linger(client, permit)
        elif isinstance(action, Receive):
            client.answer(204)
        return denied is None

    def _linger(self, client: _Client, permit: Permit) -> None:
        """Read what the client still sends. Closing at once could reset the connection before the
        client has read why it was refused.
        """
        until_s = time.monotonic() + (HEAD_S if permit.has_pass else 0.1)
        socket.socket.shutdown(client.sock, socket.SHUT_WR)
        while (left_s := until_s - time.monotonic()) > 0:
            client.sock.settimeout(left_s)
            if not socket.socket.recv(client.sock, 1 << 16):
                return

    def _receive(self, client: _Client, order: Receive) -> Denied | None:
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
            return Denied(507, "disk", str(error), 5)
        return None

    def _send(self, client: _Client, order: SendFile | SendFolded, permit: Permit) -> Denied | None:
        if permit.guest and not self._downloads[permit.guest].acquire(timeout=HEAD_S):
            return Denied(503, "busy", "too many downloads with this invite: try again", 1)
        try:
            if isinstance(order, SendFile):
                body = self._merger.file(order.name)
            else:
                body = self._merger.folded(order).body
            if body is None:
                return Denied(410, "gone", "the store has no such file")
            client.answer(200, body, "Content-Type: application/octet-stream\r\n")
            return None
        except DiskFailed as error:  # such as a bad sector, so let the reader try its spare
            log.warning("%s", error)
            return Denied(410, "gone", "the store can't read this file")
        except (StoreError, MergerFailed) as error:
            return Denied(503, "store", str(error), 5)
        finally:
            if permit.guest:
                self._downloads[permit.guest].release()
