"""Accepts TCP connections on the syncer's port, and protects the syncer from floods of them.

Anybody can open a connection, so connections are limited in number and lifetime until they present
a *pass*, the access credential in an invite. Until then, a connection is called *new*.
A *stranger* is an address that has never presented a pass. The life of a connection:

    accepted    `try_add` counts it as new. It is closed at once if its address has too many.
    routed      If it carries tensors (`lanes.py`), it is *handed* to a merger, the worker that
                receives and serves them. Otherwise it goes to the HTTP server.
    admitted    It has shown a valid pass, and no longer counts: `admit` or `admit_handed`.
    timed out   Or it is still new `HEAD_S` after it was routed: `_close_if_new`.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import resource
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakSet

from aiohttp import web

from atoll.syncer.api.lanes import lane_of
from atoll.threads import log_crash, start_task
from atoll.throttle import Throttle

log = logging.getLogger("atoll.syncer")

HANDSHAKE_S = 10.0
"""How long to wait for a connection's first message, and then for its TLS handshake."""
HEAD_S = 10.0
"""How long a new connection may take to show a pass."""
MAX_NEW = 256
"""The limit on concurrent new connections per address. A whole site may share one address."""
MAX_NEW_IN_ALL = 16384
"""The limit on new connections from all addresses. Each may fill buffers of about 1 MB."""
MAX_NEW_FOR_STRANGERS = 256
"""Replaces `MAX_NEW_IN_ALL` for strangers. Each connection costs a TLS handshake on the thread that
makes the syncer's decisions, and this limit allows about 25 a second (256 per `HEAD_S`).
With more than 64 addresses, `MIN_NEW_PER_STRANGER` raises the limit.
"""
MIN_NEW_PER_STRANGER = 4
"""The smallest limit for one stranger. With 1, a test of the port would lock a new site out."""
FEW_NEW = 8
"""The limit per address once the overall limit is reached. It isn't 0, so that learners can still
connect during a flood.
"""
MAX_KNOWN_HOSTS = 4096
"""How many addresses with a pass are remembered. With IPv6, one guest may have any number."""
LOG_AGAIN_S = 60.0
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
    """Accepts connections, and limits how many new ones (without a pass yet) each address may have.

    New connections get half of the process's file descriptors, split evenly between addresses. Once
    that is used up, each address may still open a few. An address gets a much smaller share until
    it has shown its first pass.
    """

    def __init__(self) -> None:
        max_open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._max_new_in_all = min(MAX_NEW_IN_ALL, max_open_files // 2)
        self._new_connections: dict[web.RequestHandler, str] = {}
        """The new connections, each with the address that it comes from. A connection is identified
        by its aiohttp handler (`protocol`), even if it ends up with a merger.
        """
        self._num_new_by_host: Counter[str] = Counter()
        """How many new connections each address has."""
        self._known_hosts: dict[str, None] = {}
        """The addresses that have shown a pass, oldest first."""
        self._handed: dict[int, web.RequestHandler] = {}
        """The new connections that were handed to a merger, by connection number."""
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
        server: Callable[[], web.RequestHandler],
        hand_over: Callable[[socket.socket, int, int], None],
    ) -> None:
        """Start accepting. Call it on the event loop that serves the connections.

        `server()` creates the aiohttp handler for one connection. `hand_over(socket, number, lane)`
        gives a connection to a merger. `is_new` and `admit_handed` take that number.
        """
        self._hand_over = hand_over
        self._loop = asyncio.get_running_loop()
        self._listener = listener
        self._tls = tls
        self._make_protocol = server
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

    # ------------------------------------------------------------ accepting and routing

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
        protocol = self._make_protocol()
        if not self.try_add(protocol, host):
            if self._throttle.allows("refused"):
                log.warning(
                    "refusing a connection from %s: %d recent ones, from all addresses, showed no "
                    "pass. If this goes on, let only the run's sites reach this port",
                    host,
                    len(self._new_connections),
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
                self._handed[number] = protocol
                self._hand_over(connection, number, lane)
        except (OSError, ssl.SSLError, TimeoutError) as error:
            log.debug("a connection failed in its handshake: %s", error)
            connection.close()
        finally:  # even a failed connection counts until then (see `_stop_counting`)
            self._loop.call_later(HEAD_S, self._close_if_new, protocol, number)

    # ------------------------------------------------------------ counting new connections

    def try_add(self, protocol: web.RequestHandler, host: str) -> bool:
        """Count a connection as new. Returns False instead if its address has too many already."""
        if self._num_new_by_host[host] >= self._max_new_for(host):
            return False
        self._num_new_by_host[host] += 1
        self._new_connections[protocol] = host
        return True

    def _max_new_for(self, host: str) -> int:
        """How many new connections this address may have: its even share of an overall limit.

        Say that 8 addresses have new connections. A stranger among them may have 256 / 8 = 32. An
        address that has shown a pass gets a share of the much larger `_max_new_in_all`, up to
        `MAX_NEW`.
        """
        num_hosts = len({*self._num_new_by_host, host})
        limit = self._max_new_in_all
        if host not in self._known_hosts:
            for_strangers = max(MAX_NEW_FOR_STRANGERS, MIN_NEW_PER_STRANGER * num_hosts)
            limit = min(limit, for_strangers)
        share = limit // num_hosts
        # The total can reach the limit anyway, since earlier addresses got larger shares.
        if len(self._new_connections) >= limit:
            share = min(share, FEW_NEW)
        return max(1, min(MAX_NEW, share))

    def _close_if_new(self, protocol: web.RequestHandler, number: int) -> None:
        """Close a connection that hasn't shown a pass in time. Mergers close their own
        connections.
        """
        self._handed.pop(number, None)
        if protocol in self._new_connections:
            self._stop_counting(protocol)
            protocol.force_close()

    def is_new(self, number: int) -> bool:
        """Whether a connection that was handed to a merger has yet to show a pass."""
        return number in self._handed

    def admit_handed(self, number: int) -> None:
        """Record that a connection that was handed to a merger has shown a pass. See `admit`."""
        protocol = self._handed.pop(number, None)
        if protocol is not None:
            self.admit(protocol)

    def admit(self, protocol: web.RequestHandler) -> None:
        """Record that a connection has shown a pass. Its address is then no longer a stranger."""
        host = self._new_connections.get(protocol)
        if host is None:
            return
        self._stop_counting(protocol)
        self._known_hosts[host] = None
        if len(self._known_hosts) > MAX_KNOWN_HOSTS:
            oldest = next(iter(self._known_hosts))
            del self._known_hosts[oldest]

    def _stop_counting(self, protocol: web.RequestHandler) -> None:
        """Stop counting a connection as new.

        A connection that never shows a pass is counted for the full `HEAD_S`, even if it closes
        earlier. That limits the rate of TLS handshakes per address.
        """
        host = self._new_connections.pop(protocol)
        self._num_new_by_host[host] -= 1
        if self._num_new_by_host[host] == 0:
            del self._num_new_by_host[host]
