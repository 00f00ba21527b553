"""A learner's control connection to the syncer: a WebSocket for small JSON messages (*frames*).

One thread connects and receives, and another sends, so the learner's driver (the thread that runs
its state machine, or *core*) never blocks on a stalled syncer. Each frame carries the learner's
whole state and supersedes the earlier frames. That is why only the newest frame is sent, and why
frames can be dropped while there is no connection.

The link reconnects only when the core asks it to. Attempts back off exponentially, with jitter so
that learners don't all reconnect at once. If there are several addresses, they are tried in turn,
with a longer pause after each full cycle.
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress

from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException
from websockets.sync.client import ClientConnection, connect

from atoll.common.links import describe_failure
from atoll.common.links.bulk_connection import refusal_in
from atoll.common.links.endpoint import Endpoint
from atoll.common.links.forks import keep_from_children
from atoll.common.links.proxy import open_socket
from atoll.common.links.tcp import ask_for_bbr, break_off, set_tcp_option
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.constants import CONTROL, SYNCER_FRAME_BYTES
from atoll.core import events as ev
from atoll.core.backoff import next_pause_s
from atoll.core.troubles import SMALL_MTU
from atoll.threads import new_thread

FIRST_PAUSE_S = 0.2
"""The pause between cycles through the addresses grows from this to `LONGEST_PAUSE_S`."""
LONGEST_PAUSE_S = 5.0
NEXT_ADDRESS_PAUSE_S = 0.02
"""Pause before trying the next address."""
PING_S = 10.0
"""If a ping isn't answered for this long, the connection is closed. This timeout is divided by the
number of addresses, because a standby may have taken over at another address."""
MIN_GAP_S = 0.005
"""Minimum time between two frames, so that very short steps don't flood the syncer."""
MUTE = (
    "it accepts connections, but then nothing arrives. Either the syncer is frozen, or large "
    f"packets are being dropped, usually by {SMALL_MTU}"
)
"""The reason that is reported if a connection opens, but nothing arrives on it."""

_websocket_log = logging.getLogger("atoll.learner.websocket")
_websocket_log.setLevel(logging.CRITICAL)
"""We log lost connections ourselves. At DEBUG, websockets would log our token with the headers."""


class ControlLink:
    """Implements `transport.Control` over the network.

    The link's threads call `tell` with each event: `LinkUp`, `LinkDown`, a received frame, a
    `RefusedError`, or the exception that has crashed a thread.
    """

    def __init__(self, endpoint: Endpoint, tell: Callable[[object], None]):
        self.endpoint = endpoint
        self._tell = tell
        self._connect_wanted = threading.Event()
        self._closing = threading.Event()
        self._unsent_frame: deque[str] = deque(maxlen=1)
        """The frame that waits to be sent. A deque lets two threads share it without a lock."""
        self._has_frame = threading.Event()
        self._connection: ClientConnection | None = None
        """The open connection, if any. Only the receiving thread sets it."""
        self._awaiting_first_frame_since_s = math.inf
        """When the current connection was made. Infinite until then, and after its first frame."""
        self._threads: list[threading.Thread] = []

    # ------------------------------------------------------------ called by the driver

    def connect(self) -> None:
        """Connect, unless connected or connecting."""
        self._connect_wanted.set()
        if not self._threads:
            for task in (self._receive, self._send):
                thread = new_thread("control", task, on_crash=self._tell)
                self._threads.append(thread)
                thread.start()

    def send(self, frame: str) -> None:
        """Send a frame soon. It replaces an earlier one that is still waiting."""
        self._unsent_frame.append(frame)
        self._has_frame.set()

    def close(self, limit_s: float) -> None:
        """Send any pending frame and disconnect. Each thread gets `limit_s` to exit."""
        self._closing.set()
        # Wake both threads, so that they notice.
        self._connect_wanted.set()
        self._has_frame.set()
        for thread in reversed(self._threads):  # the sender first: it closes the connection
            thread.join(limit_s)
        connection = self._connection
        if connection is not None:
            _drop(connection)  # wakes any thread still using it

    # ------------------------------------------------------------ the link's own threads

    def _receive(self) -> None:
        """The receiving thread: whenever `connect` is called, connect and receive until the link is
        lost.
        """
        addresses = self.endpoint.addresses
        destination = self.endpoint.destination  # the address in use; shared with the transfers
        pause_s = 0.0  # before the next cycle through the addresses
        num_failed = 0  # attempts since the last connection
        while True:
            self._connect_wanted.wait()
            is_new_cycle = num_failed % len(addresses) == 0
            wait_s = pause_s if is_new_cycle else NEXT_ADDRESS_PAUSE_S
            jitter = random.uniform(0.5, 1.5)
            if self._closing.wait(wait_s * jitter):
                return
            self._connect_wanted.clear()
            if is_new_cycle:
                pause_s = next_pause_s(pause_s, FIRST_PAUSE_S, LONGEST_PAUSE_S)
            num_failed += 1  # until this attempt succeeds
            index = destination.index  # `control_lost` moves it on to the next address
            self._awaiting_first_frame_since_s = math.inf
            try:
                with self._open(addresses[index]) as connection:
                    pause_s, num_failed = FIRST_PAUSE_S, 0
                    destination.control_made(index)
                    self._receive_frames(connection)
            except (OSError, WebSocketException, EOFError) as error:
                self._report_failure(error, index)

    def _report_failure(self, error: Exception, index: int) -> None:
        """Tell the driver why the connection to the address with this index has failed."""
        addresses = self.endpoint.addresses
        if isinstance(error, InvalidStatus) and error.response.status_code == 403:
            # The syncer is here, but refuses our credentials. Another address wouldn't help.
            self._tell(refusal_in(403, bytes(error.response.body or b"")))
            return
        self.endpoint.destination.control_lost(index, len(addresses))
        # The syncer is *mute* if TCP connects, but the handshake or the first frame never arrives.
        ping_s = PING_S / len(addresses)
        got_no_frame = time.monotonic() > self._awaiting_first_frame_since_s + ping_s
        # Only the text of the library's error says which step has timed out.
        got_no_handshake = isinstance(error, TimeoutError) and "handshake" in str(error)
        is_mute = got_no_frame or got_no_handshake
        why = MUTE if is_mute else _reason(error)
        self._tell(ev.LinkDown(f"{addresses[index]}: {why}", is_mute))

    def _receive_frames(self, connection: ClientConnection) -> None:
        """Pass incoming frames to `tell` until the connection is lost."""
        keep_from_children(connection.socket)  # a forked process mustn't keep the socket open
        ask_for_bbr(connection.socket)  # a congestion control that copes with packet loss
        # Have Linux close the connection if our data goes unacknowledged for 1.5 * PING_S. Pings
        # alone aren't enough: a ping stuck behind unsent data never starts its timeout. And the
        # kernel would keep backing off between retransmissions, long after the link is back.
        set_tcp_option(connection.socket, "TCP_USER_TIMEOUT", int(1.5 * PING_S * 1000))  # in ms
        self._connection = connection
        self._awaiting_first_frame_since_s = time.monotonic()
        try:
            self._tell(ev.LinkUp())
            while True:
                self._tell(connection.recv())
                self._awaiting_first_frame_since_s = math.inf
        finally:
            self._connection = None
            _drop(connection)

    def _open(self, address: Address) -> AbstractContextManager[ClientConnection]:
        scheme = "ws" if self.endpoint.tls is None else "wss"
        ping_s = PING_S / len(self.endpoint.addresses)
        sock = open_socket(address, self.endpoint.connect_s)
        sock.settimeout(None)  # websockets has its own timers
        return connect(
            f"{scheme}://{address}{self.endpoint.path(CONTROL)}",
            ssl=self.endpoint.tls,
            additional_headers=self.endpoint.headers(),
            sock=sock,
            compression="deflate",
            open_timeout=self.endpoint.connect_s,
            ping_interval=ping_s / 2,
            ping_timeout=ping_s,
            close_timeout=1.0,
            max_size=SYNCER_FRAME_BYTES,
            logger=_websocket_log,
        )

    def _send(self) -> None:
        """The sending thread: send the newest frame whenever there is one, until the link is
        closed.
        """
        is_last = False
        while not is_last:
            self._has_frame.wait()
            self._has_frame.clear()
            is_last = self._closing.is_set()  # checked first, so that the last frame is still sent
            connection = self._connection
            with suppress(IndexError, ConnectionClosed, OSError):  # no frame, or no connection
                frame = self._unsent_frame.pop()
                if connection is not None:
                    connection.send(frame)
            self._closing.wait(MIN_GAP_S)
        if connection is not None:
            with suppress(WebSocketException, OSError):
                connection.close()


def _drop(connection: ClientConnection) -> None:
    """Close a connection immediately, without the WebSocket's closing handshake."""
    break_off(connection.socket)
    with suppress(OSError):
        connection.socket.close()


def _reason(error: Exception) -> str:
    """Describe why a connection was lost or couldn't be made."""
    if isinstance(error, InvalidStatus):
        body = (error.response.body or b"").decode(errors="replace")[:500]
        return f"refused with {error.response.status_code} {body}".strip()
    if isinstance(error, ConnectionClosed):
        return (error.rcvd and error.rcvd.reason) or "the connection was lost"
    return describe_failure(error)
