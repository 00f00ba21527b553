"""Finds the IP address at which the other processes of a site can reach this process.

gloo would resolve the machine's host name, which on Debian and Ubuntu often gives 127.0.1.1. But
all processes have already reached torch's store on the first node, so `ranks.py` uses the address
on that route, which is known to work.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import psutil

from atoll.common.protocol.addresses import is_loopback

GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"
LOOPBACK = "127.0.0.1"
ANY_PORT = 9


def address_towards(host: str) -> str:
    """This machine's address on its route to a host. Loopback if it has no such route."""
    try:
        found = socket.getaddrinfo(host or LOOPBACK, ANY_PORT, type=socket.SOCK_DGRAM)
    except OSError:
        return LOOPBACK
    for family, kind, _, _, target in found:
        try:
            with socket.socket(family, kind) as probe:
                probe.connect(target)  # with UDP, this sends nothing
                return str(probe.getsockname()[0])
        except OSError:
            continue
    return LOOPBACK


def reachable_address(own: str, all_addresses: Sequence[str]) -> str:
    """Correct `own`, this machine's address on its route to the first node. On the first node
    itself that may be a loopback address. Then use the route to one of the other nodes instead.
    """
    remote = [address for address in all_addresses if not is_loopback(address)]
    return address_towards(remote[0]) if remote and is_loopback(own) else own


@contextmanager
def gloo_at(address: str) -> Iterator[None]:
    """Make new gloo groups use the interface with this address, unless the user has chosen one."""
    interface = None if is_loopback(address) else _interface_with(address)
    if interface is None or GLOO_INTERFACE in os.environ:
        yield
        return
    os.environ[GLOO_INTERFACE] = interface
    try:
        yield
    finally:
        del os.environ[GLOO_INTERFACE]


def _interface_with(address: str) -> str | None:
    for name, entries in psutil.net_if_addrs().items():
        if any(entry.address == address for entry in entries):
            return str(name)
    return None
