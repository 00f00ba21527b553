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


class TcpCounters(NamedTuple):
    """The kernel's counters for one connection."""

    unacked: int
    """Packets that were sent, but not acknowledged yet."""
    moved_bytes: int
    """Bytes that were acknowledged or received in order. Counting acknowledgements would mislead:
    the last packet of a transfer is small, so it gets through even if all others don't.
    """
    lost: int
    """How many of the `sent` packets were retransmissions of a lost packet."""
    sent: int


_UNUSED = TcpCounters(unacked=0, moved_bytes=0, lost=0, sent=0)
"""The counters of a new connection."""


class _Progress(NamedTuple):
    """What `Packets` remembers about one connection."""

    last: TcpCounters
    """The counters at the last poll."""
    totaled: TcpCounters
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
    """Whether a download got stuck. `note_download_done` clears this."""
    _progress: dict[socket.socket, _Progress] = field(default_factory=dict)
    _num_lost: float = 0.0
    """How many of the `_num_sent` packets were retransmissions."""
    _num_sent: float = 0.0
    """How many packets all connections have sent recently (see `RECENT_PACKETS`)."""

    def poll(self, connections: Mapping[socket.socket, bool], now_s: float) -> dict[str, bool]:
        """Whether the link is stuck (key `UNSENT`) or loses many packets (key `LOSSY`).

        A key is left out if we can't tell. `connections` maps each socket to whether it is
        downloading.
        """
        before, self._progress = self._progress, {}  # this forgets closed connections
        is_stuck = False
        for sock, is_fetching in connections.items():
            counters = read_counters(sock)
            if counters is None:
                continue
            progress = before.get(sock) or _Progress(last=_UNUSED, totaled=_UNUSED, since_s=now_s)
            is_idle = counters.unacked == 0 and not is_fetching
            is_moving = counters.moved_bytes != progress.last.moved_bytes
            if is_idle:  # everything that it has sent has arrived
                progress = self._add_to_totals(progress, up_to=counters, now_s=now_s)
            elif is_moving:
                # It may have got stuck since the last poll. Then its newest retransmissions would
                # look like a lossy link, so count only up to that poll.
                progress = self._add_to_totals(progress, up_to=progress.last, now_s=now_s)
            elif now_s - progress.since_s >= STUCK_S:
                progress = progress._replace(totaled=counters)  # never count its retransmissions
                is_stuck = True
                self.cannot_fetch |= is_fetching
            self._progress[sock] = progress._replace(last=counters)
        if is_stuck:
            return {UNSENT: True}  # the driver clears this when transfers succeed again
        if self._num_sent < MIN_PACKETS:
            return {}
        if self._num_sent > RECENT_PACKETS:
            self._num_lost, self._num_sent = self._num_lost / 2, self._num_sent / 2
        return {LOSSY: self._num_lost > LOSSY_SHARE * self._num_sent}

    def note_download_done(self) -> None:
        """Record that a download has succeeded, so downloads aren't stuck any more."""
        self.cannot_fetch = False

    def _add_to_totals(self, progress: _Progress, up_to: TcpCounters, now_s: float) -> _Progress:
        """Count a healthy connection's packets up to this reading, and return its new progress."""
        self._num_lost += up_to.lost - progress.totaled.lost
        self._num_sent += up_to.sent - progress.totaled.sent
        return progress._replace(totaled=up_to, since_s=now_s)


def read_counters(connection: socket.socket) -> TcpCounters | None:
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
    (unacked,) = struct.unpack_from("=I", info, 24)  # tcpi_unacked
    (resent,) = struct.unpack_from("=I", info, 100)  # tcpi_total_retrans
    acked, received = struct.unpack_from("=QQ", info, 120)  # tcpi_bytes_acked, _bytes_received
    (sent,) = struct.unpack_from("=I", info, 156)  # tcpi_data_segs_out
    (arrived_twice,) = struct.unpack_from("=I", info, 216)  # tcpi_dsack_dups
    # The kernel also resends a packet if a busy peer is slow to acknowledge it. That is no loss.
    lost = max(0, resent - arrived_twice)
    return TcpCounters(unacked=unacked, moved_bytes=acked + received, lost=lost, sent=sent)
