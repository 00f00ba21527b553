"""Accepts TCP connections on the syncer's port, and routes each to the HTTP server or to a merger.

Anybody can open a connection, so a connection counts as *new* until it presents a *pass*, the
access credential in an invite. `NewConnections` limits their number, and this module their
lifetime. The life of a connection:

    accepted    It is counted as new, or closed at once if its address has too many.
    routed      A connection for tensors names a *lane* in its first message (`lanes.py`). It is
                *handed* to that lane's merger, the worker that receives and serves the tensors.
                Any other connection goes to the HTTP server.
    admitted    A request has shown a valid pass (`authorize.py`, `tile_gate.py`).
    timed out   Or it is still new `SHOW_PASS_S` after it was routed, and is closed.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakSet

from aiohttp import web

from atoll.syncer.api.lanes import lane_of
from atoll.syncer.api.new_connections import NewConnections
from atoll.threads import log_crash, start_task
from atoll.throttle import Throttle

log = logging.getLogger("atoll.syncer")

HANDSHAKE_S = 10.0
"""How long to wait for a connection's first message, and then for its TLS handshake."""
SHOW_PASS_S = 10.0
"""How long a new connection may take to show a pass."""
LOG_AGAIN_S = 60.0
"""How long to wait before a warning is repeated."""
ACCEPT_RETRY_S = 0.1
"""How long to wait when the process has no file descriptors left."""
BACKLOG = 512
ACCEPTS_PER_TURN = 32
"""How many waiting connections to take in one turn of the event loop. With only one, a busy loop
falls behind a flood, and learners wait in the backlog behind connections that will be refused."""


def listen(host: str, port: int) -> socket.socket:
    """Open a listening socket. If the address isn't available, raises an OSError with advice."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM)
        address = found[0][4][:2]  # the first result's IP address and port
        listener = socket.create_server(address, family=family, backlog=BACKLOG)
    except OSError as error:
        why = str(error.strerror).partition(" (while")[0]  # Python appends the address
        is_taken = error.errno == errno.EADDRINUSE
        if_ours = "If this run's syncer is already running, there is nothing to do. Otherwise stop"
        fix = f"{if_ours} the other process, or use" if is_taken else "Use"
        raise OSError(
            f"can't listen on {host} port {port}: {why}. {fix} another address: set it in "
            "[service] before the run starts, or with --host and --port afterwards"
        ) from error
    listener.setblocking(False)
    return listener


class Connections:
    """The listening socket, and the connections that it has accepted."""

    def __init__(self) -> None:
        self.new = NewConnections()
        """The connections that have yet to show a pass. It knows each by its aiohttp handler."""
        self._connection_numbers = count(1)
        self._handshakes: set[asyncio.Task[None]] = set()
        """The tasks that wait for a connection's first bytes, or for its TLS handshake."""
        self._http_sockets = WeakSet[socket.socket]()
        """The connections that the HTTP server has, for `break_off`."""
        self._is_closed = False
        self._throttle = Throttle(LOG_AGAIN_S)

    def open(
        self,
        listener: socket.socket,
        tls: ssl.SSLContext | None,
        make_protocol: Callable[[], web.RequestHandler],
        hand_over: Callable[[socket.socket, int, int], None],
    ) -> None:
        """Start accepting. Call it on the event loop that serves the connections.

        `make_protocol()` creates the aiohttp handler for one connection. `hand_over(socket, number,
        lane)` gives a connection to a merger. The number identifies it in `NewConnections`.
        """
        self._hand_over = hand_over
        self._loop = asyncio.get_running_loop()
        self._listener = listener
        self._tls = tls
        self._make_protocol = make_protocol
        self._watch_listener()

    async def close(self) -> None:
        """Stop accepting, and cancel any handshakes in progress."""
        self._is_closed = True
        self._loop.remove_reader(self._listener)
        self._listener.close()
        for task in self._handshakes:
            task.cancel()
        if self._handshakes:
            await asyncio.wait(self._handshakes)

    async def break_off(self) -> None:
        """Force the remaining connections to close. TLS waits for a close notification that idle
        clients never send, so they would stay open after the loop has ended.
        """
        for connection in list(self._http_sockets):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        await asyncio.sleep(0.01)  # for the loop to close them

    def _watch_listener(self) -> None:
        """Wait for connections. We avoid `sock_accept`: cancelling it can lose a connection."""
        if not self._is_closed:
            self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            try:
                connection, address = self._listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return  # nobody is waiting, or the client has already disconnected
            except OSError as error:
                if self._throttle.allows():
                    log.warning("can't accept connections right now: %s", error)
                self._loop.remove_reader(self._listener)
                self._loop.call_later(ACCEPT_RETRY_S, self._watch_listener)
                return
            self._serve_or_close(connection, str(address[0]))

    def _serve_or_close(self, connection: socket.socket, host: str) -> None:
        protocol = self._make_protocol()  # identifies the connection, even if a merger gets it
        if not self.new.try_add(protocol, host):
            if self._throttle.allows("refused"):
                log.warning(
                    "refusing a connection from %s: %d recent ones, from all addresses, showed no "
                    "pass. If this goes on, let only the run's sites reach this port",
                    host,
                    self.new.total,
                )
            connection.close()
            return
        task = start_task(self._serve(connection, protocol), on_crash=log_crash)
        self._handshakes.add(task)
        task.add_done_callback(partial(self._on_handshake_done, connection))

    def _on_handshake_done(self, connection: socket.socket, task: asyncio.Task[None]) -> None:
        self._handshakes.discard(task)
        if task.cancelled():  # possibly before the task even started
            connection.close()

    async def _serve(self, connection: socket.socket, protocol: web.RequestHandler) -> None:
        """Hand a connection to a merger if it carries tensors, or else to the HTTP server."""
        number = next(self._connection_numbers)
        handshake: dict[str, Any] = {}
        if self._tls is not None:
            handshake = {"ssl": self._tls, "ssl_handshake_timeout": HANDSHAKE_S}
        try:
            connection.setblocking(False)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(HANDSHAKE_S):
                lane = await lane_of(connection)
            if lane is None:
                self._http_sockets.add(connection)
                await self._loop.connect_accepted_socket(lambda: protocol, connection, **handshake)
            else:
                self.new.add_handed(protocol, number)
                self._hand_over(connection, number, lane)
        except (OSError, ssl.SSLError, TimeoutError) as error:
            log.debug("a connection failed in its handshake: %s", error)
            connection.close()
        finally:
            # A failed connection also stays counted this long, which limits the handshake rate.
            self._loop.call_later(SHOW_PASS_S, self.new.close_if_new, protocol, number)
