"""Exits a process when another process of its site has died, so that the site can be restarted.

With NCCL, the surviving processes wait in their next collective until a watchdog fires, which takes
up to 30 minutes. Nothing can interrupt that wait. So each process keeps an idle TCP connection to
the first process, and a thread exits the process if that connection breaks. gloo's connections
can't be used for this: they don't break when a machine is switched off.

The operating system answers the TCP keepalive probes, so a process that is only slow, busy or
stopped never counts as dead (docs/decisions/islands.md).
"""

from __future__ import annotations

import logging
import os
import selectors
import socket
import threading
from contextlib import ExitStack, suppress
from multiprocessing.util import Finalize

from atoll.common.links import forks
from atoll.learner.distributed.ranks import Ranks
from atoll.learner.errors import JoinError
from atoll.threads import log_crash, new_thread

CONNECT_S = 10.0
KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4}
"""A machine counts as dead after 30 s of silence."""
GRACE_S = 10.0
"""How long the training thread gets to fail by itself, and to show its own error."""
GOODBYE = b"."
"""A process sends this before an orderly exit, so that the others don't take it for a crash."""

log = logging.getLogger("atoll.learner")


class Lifeline:
    """One process's connections: the first process has one to each of the other processes."""

    def __init__(self, ranks: Ranks):
        self._ranks = ranks
        self._peers: dict[socket.socket, int] = {}
        """The rank at the other end of each connection."""
        self._is_closed = threading.Event()
        self._thread = new_thread("lifeline", self._watch, on_crash=log_crash)

    def start(self) -> None:
        """Connect, and begin to watch. All processes call this together."""
        try:
            self._connect()
        except JoinError as error:
            self.close(says_goodbye=True)
            if self._ranks.is_first:
                log.warning("if a process dies, the others may hang for a long time: %s", error)
            return
        self._thread.start()
        # A forked process of `multiprocessing` ends without `atexit`, so its learner isn't closed.
        Finalize(None, self.close, args=(True,), exitpriority=0)

    def close(self, says_goodbye: bool) -> None:
        """Stop watching. Without `says_goodbye`, the other processes treat this process as dead."""
        if self._is_closed.is_set():
            return
        self._is_closed.set()
        self._disconnect(GOODBYE if says_goodbye else b"")
        if self._thread.is_alive():
            self._thread.join()
        for connection in self._peers:
            connection.close()

    def _disconnect(self, message: bytes) -> None:
        for connection in self._peers:
            with suppress(OSError):
                connection.sendall(message)
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # this also wakes `_watch`

    # ------------------------------------------------------------ connecting

    def _connect(self) -> None:
        """Connect all processes to the first. If any of them fails, all raise JoinError."""
        ranks = self._ranks
        with ExitStack() as stack:
            # Every process runs each line: `agreed` raises everywhere if its function fails
            # anywhere, and `exchange` gathers a value from each rank. Only rank 0 has a `server`.
            server = ranks.agreed(lambda: self._listen(stack) if ranks.is_first else None)
            host, port = ranks.exchange(server.getsockname()[:2] if server else None)[0]
            own_end = ranks.agreed(lambda: None if server else self._connect_to_first(host, port))
            # Rank 0 recognises each process by the address and port that it has connected from.
            expected = {tuple(end): rank for rank, end in enumerate(ranks.exchange(own_end)) if end}
            ranks.agreed(lambda: self._accept_peers(server, expected) if server else None)

    def _listen(self, stack: ExitStack) -> socket.socket:
        address = self._ranks.address
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            server = socket.create_server((address, 0), family=family, backlog=self._ranks.size)
        except OSError as error:
            raise JoinError(f"can't listen at {address}: {error}") from error
        server.settimeout(CONNECT_S)
        return stack.enter_context(server)

    def _connect_to_first(self, host: str, port: int) -> tuple[object, ...]:
        """Connect to the first process. Returns the local address and port of the connection."""
        try:
            connection = socket.create_connection((host, port), CONNECT_S)
        except OSError as error:
            raise JoinError(f"can't connect to {host}:{port}: {error}") from error
        self._add_peer(connection, 0)
        return tuple(connection.getsockname()[:2])

    def _accept_peers(self, server: socket.socket, expected: dict[tuple[object, ...], int]) -> None:
        """Accept the other processes' connections. `expected` maps their addresses to their
        ranks.
        """
        while len(self._peers) < len(expected):
            try:
                connection, address = server.accept()
            except OSError as error:
                raise JoinError(f"not all processes have connected: {error}") from error
            if address[:2] in expected:
                self._add_peer(connection, expected[address[:2]])
            else:  # an unrelated client could otherwise kill the site by disconnecting
                connection.close()

    def _add_peer(self, connection: socket.socket, rank: int) -> None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in KEEPALIVE.items():
            if hasattr(socket, option):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        forks.keep_from_children(connection)
        self._peers[connection] = rank

    # ------------------------------------------------------------ watching, in a thread

    def _watch(self) -> None:
        dead = self._wait_for_dead_peer()
        if dead is None or self._is_closed.is_set():
            return
        self._disconnect(b"")  # in the first process, this notifies all the others
        if not self._is_closed.wait(GRACE_S):
            text = "process %d has lost process %d, and is stuck: exiting, so the site can restart"
            log.error(text, self._ranks.rank, dead)
            os._exit(1)

    def _wait_for_dead_peer(self) -> int | None:
        """Block until a connection breaks, and return its rank. None if all peers say goodbye."""
        with selectors.DefaultSelector() as selector:
            for connection, rank in self._peers.items():
                selector.register(connection, selectors.EVENT_READ, (connection, rank))
            while selector.get_map():
                for key, _ in selector.select():
                    connection, rank = key.data
                    if _read_message(connection) != GOODBYE:
                        return int(rank)
                    selector.unregister(connection)
        return None


def _read_message(connection: socket.socket) -> bytes:
    try:
        return connection.recv(len(GOODBYE))
    except OSError:
        return b""
