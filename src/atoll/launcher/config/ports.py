"""Picks a free TCP port on this machine, for a syncer or a tunnel."""

from __future__ import annotations

import secrets
import socket
from contextlib import suppress

from atoll.core.settings import SettingsError

LOOPBACK = "127.0.0.1"
PORTS = range(20_000, 32_000)


def free_port(wanted: int = 0) -> int:
    """Return a free port on this machine: `wanted` if it is free, or else a random port.

    Only one of `PORTS` can be wanted. Otherwise a machine could ask for a tunnel at a port to which
    the user's other programs connect.

    Some seconds pass before the caller listens on the port. To keep a random port free until then,
    it is below 32768, where the system doesn't pick ports for outgoing connections, and it is
    reserved against other calls of this function for a minute.
    """
    if wanted in PORTS:
        with suppress(OSError), socket.create_server((LOOPBACK, wanted)):
            return wanted
    for _ in range(100):
        port = secrets.choice(PORTS)
        with suppress(OSError):
            _reserve(port)
            return port
    raise SettingsError("can't find a free port: set port in [service]")


def _reserve(port: int) -> None:
    """Reserve a port by leaving a closed connection on it, which lingers for a minute (TIME_WAIT).

    Raises OSError if the port is already reserved or in use. Servers can still listen on a reserved
    port, because they set SO_REUSEADDR.
    """
    with socket.socket() as listener:
        listener.bind((LOOPBACK, port))
        # Set this after `bind`, which would otherwise ignore a reservation. It is needed because
        # Linux only lets a server reuse the port if both sockets have the option.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.listen()
        with socket.create_connection((LOOPBACK, port)):
            listener.accept()[0].close()  # the end that closes first is remembered
