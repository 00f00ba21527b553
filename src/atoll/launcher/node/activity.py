"""Tells a command that hangs from one that is saving, uploading or printing results.

Linux counts the bytes that each process has written, and that each TCP connection has sent. If none
of these counts changes, the command isn't producing anything, however much CPU time it uses. The
supervisor reports that, so that `watchdog.py` can stop a command that hangs after the run's end.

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

# The netlink protocol that lists sockets, from the kernel's linux/inet_diag.h and linux/tcp.h.
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, DUMP, INET_DIAG_INFO = 4, 20, 0x301, 2
REQUEST = struct.Struct("=IHH8x BBBxI48x")
"""A netlink header, followed by `inet_diag_req_v2`."""
HEADER, ATTRIBUTE = struct.Struct("=IH10x"), struct.Struct("=HH")
"""A netlink message begins with its size and kind. So does each attribute inside it."""
CONNECTION, BYTES_ACKED = struct.Struct("=4xHH60xI"), struct.Struct("=120xQ")
"""The two ports and the inode in `inet_diag_msg`, and `tcpi_bytes_acked` in `tcp_info`."""


class _Connection(NamedTuple):
    port: int
    peer_port: int
    inode: int
    sent_bytes: int


def family_of(pid: int) -> list[psutil.Process]:
    """A process and all its descendants, even those in sessions of their own."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    return []


class OutputWatch:
    """Tracks when a process or one of its descendants last produced output."""

    def __init__(self, pid: int, now_s: float) -> None:
        self._pid, self.checked_s = pid, now_s
        self._active_s = now_s
        self._num_bytes: int | None = None

    def idle_s(self, now_s: float) -> float:
        """Count the output again, and return for how long the count hasn't changed.

        Always 0 on a system that doesn't count output, such as macOS.
        """
        before, self._num_bytes = self._num_bytes, _output_bytes(self._pid)
        self.checked_s = now_s
        if self._num_bytes is None or self._num_bytes != before:
            self._active_s = now_s
        return now_s - self._active_s


def _output_bytes(pid: int) -> int | None:
    """The bytes that a process and its descendants have written or sent; None if unknown."""
    if not Path("/proc/self/io").exists():
        return None
    written_bytes, files = 0, set[str]()
    for process in family_of(pid):
        with suppress(psutil.Error, OSError):  # it may have exited meanwhile
            counts = process.io_counters()
            written_bytes += counts.write_chars + counts.write_bytes  # write_bytes includes mmap
            files.update(str(link.readlink()) for link in Path(f"/proc/{process.pid}/fd").iterdir())
    try:
        own = [each for each in _connections() if f"socket:[{each.inode}]" in files]
    except OSError:
        return None
    # A launcher such as torchrun talks to its workers even while they hang. So leave out the
    # connections that have both ends in this family of processes.
    ends = {(connection.port, connection.peer_port) for connection in own}
    outward = [each for each in own if (each.peer_port, each.port) not in ends]
    return written_bytes + sum(connection.sent_bytes for connection in outward)


def _connections() -> Iterator[_Connection]:
    """All TCP connections. They are needed because `/proc/PID/io` doesn't count `send` calls."""
    for family in (socket.AF_INET, socket.AF_INET6):
        wanted, all_states = 1 << (INET_DIAG_INFO - 1), 2**32 - 1
        head = (REQUEST.size, SOCK_DIAG_BY_FAMILY, DUMP)
        request = REQUEST.pack(*head, family, socket.IPPROTO_TCP, wanted, all_states)
        for body in _ask_kernel(request):
            port, peer_port, inode = CONNECTION.unpack_from(body)
            offset = CONNECTION.size
            while offset < len(body):
                size, kind = ATTRIBUTE.unpack_from(body, offset)
                if kind == INET_DIAG_INFO and size >= ATTRIBUTE.size + BYTES_ACKED.size:
                    (sent_bytes,) = BYTES_ACKED.unpack_from(body, offset + ATTRIBUTE.size)
                    yield _Connection(port, peer_port, inode, sent_bytes)
                offset += _padded(size)


def _ask_kernel(request: bytes) -> Iterator[bytes]:
    """Send a sock_diag request, as the tool `ss` does, and yield the body of each reply."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)
        while True:
            packet = kernel.recv(1 << 16)
            while packet:
                size, kind = HEADER.unpack_from(packet)
                if kind != SOCK_DIAG_BY_FAMILY:  # the end of the list
                    return
                yield packet[HEADER.size : size]
                packet = packet[_padded(size) :]


def _padded(size: int) -> int:
    """Round a size up to a multiple of four bytes, the alignment of netlink."""
    return (size + 3) // 4 * 4
