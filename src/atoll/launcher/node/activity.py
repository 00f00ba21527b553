"""Tells a command that hangs from one that is saving, uploading or printing results.

Linux counts the bytes that each process has written, and that each TCP connection has sent. If none
of these counts changes, the command isn't producing anything, however much CPU time it uses. The
supervisor reports that, so that `watchdog.py` can stop a command that hangs after the run's end.

The bytes written come from `/proc/PID/io`. That file doesn't count `send` calls, so it would miss
an upload. The second half of this module therefore asks the kernel for each connection's count,
through the binary *netlink* interface that the tool `ss` uses (see `man 7 sock_diag`).

This errs on the side of waiting: a logger's heartbeats count as output, and so does traffic between
the nodes of a site.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil


def family_of(pid: int) -> list[psutil.Process]:
    """A process and all its descendants, even those in sessions of their own."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    return []


class OutputWatch:
    """Tracks when a process or one of its descendants last produced output."""

    def __init__(self, pid: int, now_s: float) -> None:
        self._pid = pid
        self.checked_s = now_s
        """When `idle_s` last counted the output."""
        self._active_s = now_s
        """When the count was last seen to change."""
        self._num_bytes: int | None = None
        """The latest count; None before the first one, or if the system doesn't count."""

    def idle_s(self, now_s: float) -> float:
        """Count the output again, and return for how long the count hasn't changed.

        Always 0 on a system that doesn't count output, such as macOS.
        """
        before = self._num_bytes
        self._num_bytes = _output_bytes(self._pid)
        self.checked_s = now_s
        if self._num_bytes is None or self._num_bytes != before:
            self._active_s = now_s
        return now_s - self._active_s


def _output_bytes(pid: int) -> int | None:
    """The bytes that a process and its descendants have written or sent; None if unknown."""
    if not Path("/proc/self/io").exists():
        return None
    written_bytes = 0
    open_files: set[str] = set()  # a socket appears here as "socket:[INODE]"
    for process in family_of(pid):
        with suppress(psutil.Error, OSError):  # it may have exited meanwhile
            counts = process.io_counters()
            written_bytes += counts.write_chars + counts.write_bytes  # write_bytes includes mmap
            descriptors = Path(f"/proc/{process.pid}/fd").iterdir()
            open_files.update(str(link.readlink()) for link in descriptors)
    try:
        own = [each for each in _connections() if f"socket:[{each.inode}]" in open_files]
    except OSError:
        return None
    # A launcher such as torchrun talks to its workers even while they hang. So leave out the
    # connections that have both ends in this family of processes.
    ends = {(connection.port, connection.peer_port) for connection in own}
    outward = [each for each in own if (each.peer_port, each.port) not in ends]
    return written_bytes + sum(connection.sent_bytes for connection in outward)


# ---------------------------------------------------------------- asking the kernel

# The numbers and layouts are from the kernel's linux/netlink.h, linux/inet_diag.h and linux/tcp.h.
# In a layout, "60x" skips 60 bytes of fields that we don't need.
NETLINK_SOCK_DIAG = 4
"""The netlink protocol that lists sockets."""
SOCK_DIAG_BY_FAMILY = 20
"""The kind of our request, and of each reply that describes a socket."""
DUMP = 0x301
"""The flags NLM_F_REQUEST | NLM_F_DUMP, which ask for all matching sockets."""
INET_DIAG_INFO = 2
"""The kind of the attribute that holds a connection's `tcp_info`."""
ALL_TCP_STATES = 0xFFFFFFFF
MAX_PACKET_BYTES = 1 << 16

REQUEST = struct.Struct("=IHH8x BBBxI48x")
"""A header (size, kind, flags), then `inet_diag_req_v2` (family, protocol, attributes, states)."""
HEADER = struct.Struct("=IH10x")
"""The start of each reply: its size and kind. A `CONNECTION` and its attributes follow."""
CONNECTION = struct.Struct("=4xHH60xI")
"""`inet_diag_msg`: the local port, the peer's port, and the socket's inode."""
ATTRIBUTE = struct.Struct("=HH")
"""The start of each attribute: its size and kind."""
BYTES_ACKED = struct.Struct("=120xQ")
"""The field `tcpi_bytes_acked` of `tcp_info`: how many bytes the peer has received."""


class _Connection(NamedTuple):
    """One end of a TCP connection. The ports are in network byte order, and are only compared."""

    port: int
    peer_port: int
    inode: int
    sent_bytes: int


def _connections() -> Iterator[_Connection]:
    """All TCP connections of all processes, over IPv4 and IPv6."""
    wanted_attributes = 1 << (INET_DIAG_INFO - 1)  # a bit mask
    for family in (socket.AF_INET, socket.AF_INET6):
        header = (REQUEST.size, SOCK_DIAG_BY_FAMILY, DUMP)
        query = (family, socket.IPPROTO_TCP, wanted_attributes, ALL_TCP_STATES)
        for body in _ask_kernel(REQUEST.pack(*header, *query)):
            port, peer_port, inode = CONNECTION.unpack_from(body)
            sent_bytes = _sent_bytes_in(body)
            if sent_bytes is not None:
                yield _Connection(port, peer_port, inode, sent_bytes)


def _sent_bytes_in(body: bytes) -> int | None:
    """Search a reply's attributes for the bytes sent. None if the kernel hasn't included them."""
    offset = CONNECTION.size
    while offset < len(body):
        size, kind = ATTRIBUTE.unpack_from(body, offset)
        # An old kernel's `tcp_info` is too short to have the field.
        if kind == INET_DIAG_INFO and size >= ATTRIBUTE.size + BYTES_ACKED.size:
            return int(BYTES_ACKED.unpack_from(body, offset + ATTRIBUTE.size)[0])
        offset += _padded(size)
    return None


def _ask_kernel(request: bytes) -> Iterator[bytes]:
    """Send a sock_diag request, as the tool `ss` does, and yield the body of each reply."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)
        while True:
            packet = kernel.recv(MAX_PACKET_BYTES)
            while packet:  # a packet holds several replies
                size, kind = HEADER.unpack_from(packet)
                if kind != SOCK_DIAG_BY_FAMILY:  # the end of the list
                    return
                yield packet[HEADER.size : size]
                packet = packet[_padded(size) :]


def _padded(size: int) -> int:
    """Round a size up to a multiple of four bytes, the alignment of netlink."""
    return (size + 3) // 4 * 4
