"""Detects packet loss on the way to the syncer. Works only on Linux.

If a link drops large packets, or every other packet, the learner only sees that no answers arrive,
which looks like a slow syncer. The kernel's retransmission counters tell the two apart.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.core.causes import LOSSY, UNSENT

_INFO_BYTES = 160
"""The part of `struct tcp_info` (linux/tcp.h) that is read here."""
UNHEARD_S = 20.0
"""If packets are in flight and none has been acknowledged for this long, they aren't getting
through. If the whole link were down, the control connection would have noticed within 15 s. This
has to stay below `STALL_S` (30 s), after which both ends close the connection.
"""
LOSSY_SHARE = 0.1
"""A link is lossy if more than this share of packets had to be retransmitted. On the internet, the
share is usually below 1%."""
MIN_PACKETS = 100
RECENT_PACKETS = 5000
"""After this many packets, the weight of earlier ones is halved."""


class Counted(NamedTuple):
    """The kernel's counters for one connection."""

    waiting: int
    """Packets that were sent, but not acknowledged yet."""
    unheard_ms: int
    """Time since the last acknowledgement."""
    again: int
    """How many of the `sent` packets were retransmissions."""
    sent: int


@dataclass(slots=True)
class Packets:
    """Tracks the counters of all bulk connections. Call `look` every few seconds while the control
    connection is up. If it is lost, start over with a new `Packets`.
    """

    _known: dict[socket.socket, Counted] = field(default_factory=dict)
    _waits_since_s: dict[socket.socket, float] = field(default_factory=dict)
    """For each connection, the time since which every check has found packets in flight. The time
    since the last acknowledgement isn't enough, because idle connections get no acknowledgements
    either.
    """
    _again: float = 0.0
    _sent: float = 0.0

    def look(self, connections: Iterable[socket.socket], now_s: float) -> dict[str, bool]:
        """Whether the link is `UNSENT` (stuck) or `LOSSY`. A key is left out if we can't tell."""
        now = {each: found for each in connections if (found := counted(each))}
        for each, found in now.items():
            before = self._known.get(each, Counted(0, 0, 0, 0))
            self._again += found.again - before.again
            self._sent += found.sent - before.sent
        self._known, before_s = now, self._waits_since_s
        self._waits_since_s = {
            each: before_s.get(each, now_s) for each, found in now.items() if found.waiting
        }
        for each, since_s in self._waits_since_s.items():
            if min(now_s - since_s, now[each].unheard_ms / 1000) >= UNHEARD_S:
                return {UNSENT: True}  # the driver clears this when an upload succeeds
        if self._sent < MIN_PACKETS:
            return {}
        if self._sent > RECENT_PACKETS:
            self._again, self._sent = self._again / 2, self._sent / 2
        return {LOSSY: self._again > LOSSY_SHARE * self._sent}


def counted(connection: socket.socket) -> Counted | None:
    """Read a connection's counters. None if it is closed, or the system doesn't provide them."""
    if sys.platform != "linux":
        return None
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    except OSError:
        return None
    if len(info) < _INFO_BYTES:
        return None  # an old kernel
    waiting, unheard_ms, again, sent = (
        struct.unpack_from("=I", info, at)[0] for at in (24, 56, 100, 156)
    )
    return Counted(waiting, unheard_ms, again, sent)
