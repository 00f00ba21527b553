"""Socket helpers that the bulk connections and the control connection share."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress


def break_off(sock: socket.socket) -> None:
    """Shut down a connection that another thread is using, with or without TLS."""
    with suppress(OSError):
        # Not `sock.shutdown`: with TLS, that first drops state that the other thread needs.
        socket.socket.shutdown(sock, socket.SHUT_RDWR)


_UNNAMED_OPTIONS = {"TCP_NOTSENT_LOWAT": 25} if sys.platform == "linux" else {}
"""What the kernel has, but conda's Python has no constant for."""


def set_tcp_option(sock: socket.socket, name: str, value: int | bytes) -> None:
    """Set a TCP option by name. Does nothing if the system doesn't have it, or doesn't allow it."""
    if number := getattr(socket, name, _UNNAMED_OPTIONS.get(name)):
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, number, value)


def ask_for_bbr(sock: socket.socket) -> None:
    """Use BBR congestion control if the kernel has it: it tolerates lost packets."""
    set_tcp_option(sock, "TCP_CONGESTION", b"bbr")
