"""Finds out whether a new connection carries tensors, without consuming any of its bytes.

Tensors travel as *tiles* (chunks of a fragment) on separate connections, in numbered *lanes*. Each
lane belongs to one *merger*, a worker of the syncer. A connection names its lane in its first
message, which has to stay unread so that the merger can handle the connection from the start.
"""

from __future__ import annotations

import asyncio
import re
import socket

from atoll.common.protocol.constants import LANE
from atoll.core.backoff import next_pause_s

PEEK_BYTES = 2048
"""How far into a connection to look for a lane's name."""
TLS_HANDSHAKE = 22
"""The first byte of a TLS connection."""
_LANE_NAME = LANE.format(lane="([0-9])").encode()
_LANE_IN_TLS = re.compile(b"\x0d" + _LANE_NAME)
"""Finds a lane's name in a TLS ClientHello, where a byte with the name's length precedes it."""
_LANE_IN_HTTP = re.compile(b"\\A[A-Z]+ /" + _LANE_NAME + b"/")
"""Without TLS, the lane's name is the first part of the first request's path."""


async def lane_of(connection: socket.socket) -> int | None:
    """Peek at a connection's first message, and return its lane. None if it isn't for tiles."""
    loop = asyncio.get_running_loop()
    has_bytes = asyncio.Event()
    pause_s = 0.0
    loop.add_reader(connection.fileno(), has_bytes.set)
    try:
        await has_bytes.wait()
    finally:
        loop.remove_reader(connection.fileno())
    while arrived := connection.recv(PEEK_BYTES, socket.MSG_PEEK):
        if arrived[0] == TLS_HANDSHAKE:  # a 5-byte header, which ends with the record's length
            found = _LANE_IN_TLS.search(arrived)
            is_complete = len(arrived) >= 5 + int.from_bytes(arrived[3:5])
        else:
            found = _LANE_IN_HTTP.search(arrived)
            is_complete = b"\n" in arrived  # the end of the request line
        if found:
            return int(found[1])
        if is_complete or len(arrived) == PEEK_BYTES:
            return None
        pause_s = next_pause_s(pause_s, first_s=0.01)
        await asyncio.sleep(pause_s)  # the socket stays readable, so it can't wake us
    raise ConnectionError("it was closed at once")
