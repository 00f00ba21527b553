"""A merger's HTTP server, through which learners upload and download tiles (chunks of a fragment).

It doesn't listen on a port: the syncer accepts connections and hands them over. Each connection has
a thread with a blocking socket, which costs a third of what an event loop does per byte.

The server decides nothing: it reads a request's head, and asks the syncer (`GateCalls`). Until a
connection has shown a *pass*, the access credential in an invite, it gets `HEAD_S` seconds in all,
and little memory. The pass then decides how many connections the client may have:

    client                        limit
    no pass yet (`STRANGERS`)     `MAX_NEW` for all of them together
    a guest (untrusted learner)   `Permit.max_connections` in each lane (share of the tiles)
    a trusted learner             none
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

import h11

from atoll.common.protocol.constants import LEARNER_HEADER
from atoll.common.store import DiskFailed, StoreError
from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.client import ClientGroup, TileClient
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
"""How long a new connection may take to send its first request's head. It also limits other short
waits, such as for a free download slot.
"""
MAX_NEW = 2048
"""Beyond this many connections without a pass, the oldest is closed. Each has a thread."""
GUEST_DOWNLOADS = 32
"""How many files may be in memory for the learners of one guest's invite."""
HEADERS = ("authorization", "atoll-protocol", LEARNER_HEADER.lower(), "content-length")
"""The request headers that are passed on to the syncer."""

log = logging.getLogger("atoll.syncer")


STRANGERS = ClientGroup("", 0)
"""The connections that haven't shown a pass yet."""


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
        self._threads: dict[TileClient, threading.Thread] = {}
        self._groups: dict[ClientGroup, dict[TileClient, None]] = {}
        """The connections in each group, oldest first."""
        self._downloads = defaultdict[str, threading.Semaphore](
            lambda: threading.Semaphore(GUEST_DOWNLOADS)
        )
        """Limits the concurrent downloads of each guest's invite."""

    def serve(self, sock: socket.socket, connection_id: int, lane: int) -> None:
        """Serve a connection in a new thread."""
        client = TileClient(sock, connection_id, lane, head_deadline_s=time.monotonic() + HEAD_S)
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

    def _move_to_group(self, client: TileClient, group: ClientGroup | None, limit: int) -> None:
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

    def _close_client(self, client: TileClient) -> None:
        self._move_to_group(client, None, limit=0)
        with self._lock:
            del self._threads[client]
        client.sock.close()

    def _run(self, client: TileClient) -> None:
        """A connection's thread: do the TLS handshake, and handle requests until it ends."""
        try:
            client.sock.settimeout(HEAD_S)
            if self._tls is not None:
                client.sock = self._tls.wrap_socket(
                    client.sock, server_side=True, do_handshake_on_connect=False
                )
                client.sock.do_handshake()
            while self._handle(client):
                client.expect_next_request()
        except (OSError, h11.RemoteProtocolError, MergerLost, CancelledError) as error:
            log.debug("a connection for tiles has ended: %s", error)
        finally:
            self._close_client(client)

    def _handle(self, client: TileClient) -> bool:
        """Handle one request. Returns whether the connection can be used for another."""
        request = self._request_of(client)
        permit = self._gate.admit(request).result()
        if permit.has_pass:
            group = ClientGroup(permit.guest, client.lane) if permit.guest else None
            self._move_to_group(client, group, permit.max_connections)
        action = permit.action
        if isinstance(action, Denied):
            self._refuse(client, action, permit)
            return False

        client.begin_transfer()
        upload = action.upload if isinstance(action, Receive) else None
        try:
            if isinstance(action, Receive):
                denied = self._receive(client, action)
            else:
                denied = self._send(client, action, permit)
        finally:
            learner = request.headers.get(LEARNER_HEADER.lower(), "")
            upload_number = upload.number if upload else 0
            self._gate.done(learner, upload_number, client.received_bytes, client.sent_bytes)
        if denied is not None:
            self._refuse(client, denied, permit)
            return False
        if isinstance(action, Receive):
            client.answer(204)
        return True

    def _request_of(self, client: TileClient) -> TileRequest:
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

    def _refuse(self, client: TileClient, denied: Denied, permit: Permit) -> None:
        body = json.dumps({"code": denied.code, "sentence": denied.sentence}).encode()
        headers = "Content-Type: application/json\r\nConnection: close\r\n"
        if denied.retry_s:
            headers += f"Retry-After: {denied.retry_s}\r\n"
        client.answer(denied.status, body, headers)
        self._linger(client, permit)

    def _linger(self, client: TileClient, permit: Permit) -> None:
        """Read what the client still sends. Closing at once could reset the connection before the
        client has read why it was refused.
        """
        linger_s = HEAD_S if permit.has_pass else 0.1  # a stranger mustn't hold a thread for long
        until_s = time.monotonic() + linger_s
        # Use the plain socket's methods, since discarded bytes needn't be decrypted.
        socket.socket.shutdown(client.sock, socket.SHUT_WR)
        while (left_s := until_s - time.monotonic()) > 0:
            client.sock.settimeout(left_s)
            if not socket.socket.recv(client.sock, 1 << 16):
                return

    def _receive(self, client: TileClient, order: Receive) -> Denied | None:
        """Receive a tile, or discard it if it isn't needed. Returns a refusal, or None on
        success.
        """
        uploads = self._merger.uploads
        if order.upload is None or uploads.has(order.upload, order.tile):
            sink = memoryview(bytearray(1 << 16))
            for start in range(0, order.num_bytes, len(sink)):
                client.read_into(sink[: order.num_bytes - start])
            return None
        with uploads.receiving(order.upload, order.tile, order.num_bytes, client.stop) as raw:
            client.read_into(byte_view(raw))
        try:
            uploads.keep(order.upload, order.tile, raw, is_protected=self._tls is not None)
        except ValueError as error:
            return Denied(422, "malformed", str(error))
        except MergerFailed as error:
            return Denied(507, "disk", str(error), retry_s=5)
        return None

    def _send(
        self, client: TileClient, order: SendFile | SendFolded, permit: Permit
    ) -> Denied | None:
        """Send a file or a computed tile. Returns a refusal, or None on success."""
        if permit.guest and not self._downloads[permit.guest].acquire(timeout=HEAD_S):
            return Denied(503, "busy", "too many downloads with this invite: try again", retry_s=1)
        try:
            if isinstance(order, SendFile):
                body = self._merger.read_file(order.name)
            else:
                body = self._merger.fold_for_download(order).body
            if body is None:
                return Denied(410, "gone", "the store has no such file")
            client.answer(200, body, "Content-Type: application/octet-stream\r\n")
            return None
        except DiskFailed as error:
            # Such as a bad sector. If it is "gone", the reader restores it from the parity file.
            log.warning("%s", error)
            return Denied(410, "gone", "the store can't read this file")
        except (StoreError, MergerFailed) as error:
            return Denied(503, "store", str(error), retry_s=5)
        finally:
            if permit.guest:
                self._downloads[permit.guest].release()
