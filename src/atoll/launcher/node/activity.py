"""Tells a command that hangs from one that is saving, uploading or printing results.

Linux counts the bytes that each process has written, and that each TCP connection has sent. If none
of these counts changes, the command isn't producing anything, however busy it looks.

This errs on the side of waiting: a logger's heartbeats count too, and so do those between nodes.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

# From the kernel's linux/inet_diag.h and linux/tcp.h.
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, DUMP, INET_DIAG_INFO = 4, 20, 0x301, 2
REQUEST = struct.Struct("=IHH8x BBBxI48x")
HEADER, ATTRIBUTE = struct.Struct("=IH10x"), struct.Struct("=HH")
CONNECTION, BYTES_ACKED = struct.Struct("=4xHH60xI"), struct.Struct("=120xQ")


class _Connection(NamedTuple):
    port: int
    peer_port: int
    inode: int
    sent_bytes: int


def family_of(pid: int) -> list[psutil.Process]:
    """A process and all that it has started, even in sessions of their own."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    return []


class OutputWatch:
    """Follows the output of a process and its children."""

    def __init__(self, pid: int, now_s: float) -> None:
        self._pid, self.checked_s = pid, now_s
        self._active_s = now_s
        self._count: int | None = None

    def idle_s(self, now_s: float) -> float:
        """For how long no call of this has found new output. Always 0 if we can't tell."""
        before, self._count = self._count, _bytes_put_out(self._pid)
        self.checked_s = now_s
        if self._count is None or self._count != before:
            self._active_s = now_s
        return now_s - self._active_s


def _bytes_put_out(pid: int) -> int | None:
    """None if this system doesn't count them."""
    if not Path("/proc/self/io").exists():
        return None
    written_bytes, files = 0, set[str]()
    for process in family_of(pid):
        with suppress(psutil.Error, OSError):  # it may have exited meanwhile
            counts = process.io_counters()
            written_bytes += counts.write_chars + counts.write_bytes  # the second includes mmap
            files.update(str(link.readlink()) for link in Path(f"/proc/{process.pid}/fd").iterdir())
    try:
        own = [found for found in _connections() if f"socket:[{found.inode}]" in files]
    except OSError:
        return None
    # A launcher and its workers talk to each other even while they hang.
    ends = {(connection.port, connection.peer_port) for connection in own}
    outward = [found for found in own if (found.peer_port, found.port) not in ends]
    return written_bytes + sum(connection.sent_bytes for connection in outward)


def _connections() -> Iterator[_Connection]:
    """All TCP connections. A process's own counts leave out what it has sent with `send`."""
    for family in (socket.AF_INET, socket.AF_INET6):
        wanted, all_states = 1 << (INET_DIAG_INFO - 1), 2**32 - 1
        head = (REQUEST.size, SOCK_DIAG_BY_FAMILY, DUMP)
        request = REQUEST.pack(*head, family, socket.IPPROTO_TCP, wanted, all_states)
        for body in _kernels_answers(request):
            port, peer_port, inode = CONNECTION.unpack_from(body)
            at = CONNECTION.size
            while at < len(body):
                size, kind = ATTRIBUTE.unpack_from(body, at)
                if kind == INET_DIAG_INFO and size >= ATTRIBUTE.size + BYTES_ACKED.size:
                    (sent_bytes,) = BYTES_ACKED.unpack_from(body, at + ATTRIBUTE.size)
                    yield _Connection(port, peer_port, inode, sent_bytes)
                at += _padded(size)


def _kernels_answers(request: bytes) -> Iterator[bytes]:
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
    return (size + 3) // 4 * 4
