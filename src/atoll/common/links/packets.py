"""Detects packet loss between a learner and the syncer. Works only on Linux.

If a link drops large packets, or every other packet, the learner only sees that no answers arrive,
which looks like a slow syncer. The kernel's retransmission counters tell the two apart.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.core.troubles import LOSSY, UNSENT

_INFO_BYTES = 220
"""The part of `struct tcp_info` (linux/tcp.h) that is read here."""
_LEAST_INFO_BYTES = 160
"""The shortest usable `tcp_info`. Before Linux 4.19, it lacks the count of duplicate packets."""
STUCK_S = 20.0
"""If a transfer hasn't moved for this long, its packets aren't getting through. If the whole link
were down, the control connection would have noticed within 15 s. This has to stay below `STALL_S`
(30 s), after which both ends close the connection.
"""
LOSSY_SHARE = 0.1
"""A link is lossy if more than this share of packets had to be retransmitted. On the internet, the
share is usually below 1%."""
MIN_PACKETS = 100
"""With fewer packets than this, the share of retransmissions isn't judged."""
RECENT_PACKETS = 5000
"""After this many packets, the weight of earlier ones is halved."""


class Counted(NamedTuple):
    """The kernel's counters for one connection."""

    waiting: int
    """Packets that were sent, but not acknowledged yet."""
    moved: int
    """Bytes that were acknowledged or received in order. Counting acknowledgements would mislead:
    the last packet of a transfer is small, so it gets through even if all others don't.
    """
    again: int
    """How many of the `sent` packets were retransmissions of a lost packet."""
    sent: int


_UNUSED = Counted(waiting=0, moved=0, again=0, sent=0)
"""The counters of a new connection."""


class _Known(NamedTuple):
    """What `Packets` remembers about one connection."""

    last: Counted
    """The counters at the last poll."""
    added: Counted
    """The counters up to which packets have been added to the totals, or left out of them."""
    since_s: float
    """When the connection last made progress or was idle."""


@dataclass(slots=True)
class Packets:
    """Tracks the kernel's counters for all connections that carry uploads or downloads.

    Call `poll` every few seconds while the control connection is up. If the control connection is
    lost, start over with a new `Packets`.
    """

    cannot_fetch: bool = False
    """Whether a download got stuck. The learner's driver clears this when a download succeeds."""
    _known: dict[socket.socket, _Known] = field(default_factory=dict)
    _again: float = 0.0
    """How many of the `_sent` packets were retransmissions."""
    _sent: float = 0.0
    """How many packets all connections have sent recently (see `RECENT_PACKETS`)."""

    def poll(self, connections: Mapping[socket.socket, bool], now_s: float) -> dict[str, bool]:
        """Whether the link is stuck (key `UNSENT`) or loses many packets (key `LOSSY`).

        A key is left out if we can't tell. `connections` maps each socket to whether it is
        downloading.
        """
        before, self._known = self._known, {}  # this forgets closed connections
        is_stuck = False
        for sock, is_fetching in connections.items():
            found = counted(sock)
            if found is None:
                continue
            known = before.get(sock) or _Known(last=_UNUSED, added=_UNUSED, since_s=now_s)
            is_busy = found.waiting > 0 or is_fetching
            if not is_busy:
                # The connection is idle, so everything that it has sent has arrived.
                self._add_to_totals(known.added, found)
                known = known._replace(added=found, since_s=now_s)
            elif found.moved != known.last.moved:
                # The transfer is moving, but it may have got stuck since the last poll. Then its
                # newest retransmissions would look like a lossy link, so count up to that poll.
                self._add_to_totals(known.added, known.last)
                known = known._replace(added=known.last, since_s=now_s)
            elif now_s - known.since_s >= STUCK_S:
                # The transfer is stuck. Leave its retransmissions out of the totals for good.
                known = known._replace(added=found)
                is_stuck = True
                self.cannot_fetch |= is_fetching
            self._known[sock] = known._replace(last=found)
        if is_stuck:
            return {UNSENT: True}  # the driver clears this when transfers succeed again
        if self._sent < MIN_PACKETS:
            return {}
        if self._sent > RECENT_PACKETS:
            self._again, self._sent = self._again / 2, self._sent / 2
        return {LOSSY: self._again > LOSSY_SHARE * self._sent}

    def _add_to_totals(self, start: Counted, end: Counted) -> None:
        """Add the packets that a connection has sent between two readings of its counters."""
        self._again += end.again - start.again
        self._sent += end.sent - start.sent


def counted(connection: socket.socket) -> Counted | None:
    """Read a connection's counters. None if it is closed, or the system doesn't provide them."""
    if sys.platform != "linux":
        return None
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    except OSError:
        return None
    if len(info) < _LEAST_INFO_BYTES:
        return None  # an old kernel
    info = info.ljust(_INFO_BYTES, b"\0")
    (waiting,) = struct.unpack_from("=I", info, 24)  # tcpi_unacked
    (resent,) = struct.unpack_from("=I", info, 100)  # tcpi_total_retrans
    acked, received = struct.unpack_from("=QQ", info, 120)  # tcpi_bytes_acked, _bytes_received
    (sent,) = struct.unpack_from("=I", info, 156)  # tcpi_data_segs_out
    (arrived_twice,) = struct.unpack_from("=I", info, 216)  # tcpi_dsack_dups
    # The kernel also resends a packet if a busy peer is slow to acknowledge it. That is no loss.
    again = max(0, resent - arrived_twice)
    return Counted(waiting=waiting, moved=acked + received, again=again, sent=sent)
