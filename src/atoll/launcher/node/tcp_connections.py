"""Lists this machine's TCP connections, with the bytes that each has sent. Linux only.

`activity.py` uses these counts to notice uploads. psutil doesn't report them, so this module asks
the kernel through the binary *netlink* interface, as the tool `ss` does (see `man 7 sock_diag`).
The kernel answers one request with a reply for each connection:

    HEADER | CONNECTION | ATTRIBUTE, its value | ATTRIBUTE, its value | ...

One of the attributes holds the structure `tcp_info`, which has the count (`BYTES_ACKED`).
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple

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


class TcpConnection(NamedTuple):
    """One end of a TCP connection. The ports are in network byte order, and are only compared."""

    port: int
    peer_port: int
    inode: int
    sent_bytes: int


def tcp_connections() -> Iterator[TcpConnection]:
    """All TCP connections of all processes, over IPv4 and IPv6."""
    wanted_attributes = 1 << (INET_DIAG_INFO - 1)  # a bit mask
    for family in (socket.AF_INET, socket.AF_INET6):
        header = (REQUEST.size, SOCK_DIAG_BY_FAMILY, DUMP)
        query = (family, socket.IPPROTO_TCP, wanted_attributes, ALL_TCP_STATES)
        for body in _ask_kernel(REQUEST.pack(*header, *query)):
            port, peer_port, inode = CONNECTION.unpack_from(body)
            sent_bytes = _sent_bytes_in(body)
            if sent_bytes is not None:
                yield TcpConnection(port, peer_port, inode, sent_bytes)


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
    """Send a sock_diag request, and yield the body of each reply."""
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
