"""Parses network addresses of the form `host:port`, and recognizes loopback addresses.

A syncer without TLS may only listen on a loopback address, which no other machine can reach. Host
names are never resolved, so `localhost` is the only name that counts as loopback.
"""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass

from atoll.common.protocol import AccessError

_ADDRESS = re.compile(
    r"^(?:\[(?P<six>[0-9a-fA-F:.]+)\]|(?P<host>[A-Za-z0-9._-]+)):(?P<port>[0-9]+)\Z"
)
_NAME = re.compile(r"^(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9])?\Z")

HIGHEST_PORT = 65_535


@dataclass(frozen=True)
class Address:
    """A host and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str) -> Address:
    """Parse `host:port` or `[ipv6]:port`. Raises AccessError."""
    match = _ADDRESS.match(text)
    if not match or not int(match["port"]):
        raise AccessError(
            f"address {text!r}: write host:port or [ipv6]:port, as in syncer.example.org:7777"
        )
    if int(match["port"]) > HIGHEST_PORT:
        raise AccessError(f"port {match['port']} is too high: the highest is {HIGHEST_PORT}")
    host = match["six"] or match["host"]
    as_ip_or_name(host)
    return Address(host, int(match["port"]))


def as_ip_or_name(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | str:
    """The host as an IP address if it is one, otherwise its name. Raises AccessError."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        if not _NAME.match(host):
            raise AccessError(
                f"{host!r} isn't an IP address or a host name: write it without a port or http://"
            ) from None
        return host


def is_loopback(host: str) -> bool:
    """Whether the host is reachable only from this machine."""
    parsed = as_ip_or_name(host)
    if isinstance(parsed, str):
        return parsed.lower() == "localhost"
    return parsed.is_loopback


def refuse_plain_listener(host: str) -> None:
    """Raise AccessError unless a syncer may listen on this host without TLS (loopback only)."""
    if not is_loopback(host):
        raise AccessError(
            f"won't listen on {host} without TLS: prepare the run with `atoll init "
            "--address HOST`, or use 127.0.0.1"
        )
