"""Limits the connections that haven't authenticated yet, to protect the syncer from floods.

A connection is *new* until it presents a *pass*, the access credential in an invite. A *stranger*
is an address that has never presented a pass.

New connections get half of the process's file descriptors, split evenly between addresses. Once
that is used up, each address may still open a few. Strangers share a much smaller limit.

`accept.py` calls `try_add` for each connection, and `close_if_new` when its time is up. In between,
the code that checks passes may call `admit`, or `admit_handed` for a connection that was *handed*
to a merger (a worker that receives and serves tensors).
"""

from __future__ import annotations

import resource
from collections import Counter

from aiohttp import web

MAX_NEW = 256
"""The limit on concurrent new connections per address. A whole site may share one address."""
MAX_NEW_IN_ALL = 16384
"""The limit on new connections from all addresses. Each may fill buffers of about 1 MB."""
MAX_NEW_FOR_STRANGERS = 256
"""Replaces `MAX_NEW_IN_ALL` for strangers. Each connection costs a TLS handshake on the thread that
makes the syncer's decisions, and this allows about 25 a second (256 per `accept.SHOW_PASS_S`).
With more than 64 addresses, `MIN_NEW_PER_STRANGER` raises the limit.
"""
MIN_NEW_PER_STRANGER = 4
"""The smallest limit for one stranger. With 1, a test of the port would lock a new site out."""
FEW_NEW = 8
"""The limit per address once the overall limit is reached. It isn't 0, so that learners can still
connect during a flood.
"""
MAX_KNOWN_HOSTS = 4096
"""How many addresses with a pass are remembered. With IPv6, one guest may have any number."""


class NewConnections:
    """Counts the new connections of each address. Use it on the control thread."""

    def __init__(self) -> None:
        max_open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._max_new_in_all = min(MAX_NEW_IN_ALL, max_open_files // 2)
        self._hosts: dict[web.RequestHandler, str] = {}
        """The address that each new connection comes from. A connection is identified by
        its aiohttp handler (`protocol`), even if it ends up with a merger.
        """
        self._num_new_by_host: Counter[str] = Counter()
        self._known_hosts: dict[str, None] = {}
        """The addresses that have shown a pass, oldest first."""
        self._handed: dict[int, web.RequestHandler] = {}
        """The new connections that were handed to a merger, by connection number."""

    @property
    def total(self) -> int:
        """How many new connections there are, from all addresses."""
        return len(self._hosts)

    def try_add(self, protocol: web.RequestHandler, host: str) -> bool:
        """Count a connection as new. Returns False instead if its address has too many already."""
        if self._num_new_by_host[host] >= self._max_new_for(host):
            return False
        self._num_new_by_host[host] += 1
        self._hosts[protocol] = host
        return True

    def _max_new_for(self, host: str) -> int:
        """How many new connections this address may have: its even share of an overall limit.

        Say that 8 addresses have new connections. A stranger among them may have 256 / 8 = 32. An
        address that has shown a pass gets a share of the much larger `_max_new_in_all`, up to
        `MAX_NEW`.
        """
        num_hosts = len({*self._num_new_by_host, host})
        limit = self._max_new_in_all
        if host not in self._known_hosts:
            for_strangers = max(MAX_NEW_FOR_STRANGERS, MIN_NEW_PER_STRANGER * num_hosts)
            limit = min(limit, for_strangers)
        share = limit // num_hosts
        # The total can reach the limit anyway, since earlier addresses got larger shares.
        if self.total >= limit:
            share = min(share, FEW_NEW)
        return max(1, min(MAX_NEW, share))

    def close_if_new(self, protocol: web.RequestHandler, number: int) -> None:
        """Close a connection that hasn't shown a pass in time. For a handed connection, this only
        ends the counting: mergers close their own connections.
        """
        self._handed.pop(number, None)
        if protocol in self._hosts:
            self._stop_counting(protocol)
            protocol.force_close()

    def add_handed(self, protocol: web.RequestHandler, number: int) -> None:
        """Record that a new connection goes to a merger, which only knows it by its number."""
        self._handed[number] = protocol

    def is_new(self, number: int) -> bool:
        """Whether a connection that was handed to a merger has yet to show a pass."""
        return number in self._handed

    def admit_handed(self, number: int) -> None:
        """Record that a connection that was handed to a merger has shown a pass. See `admit`."""
        protocol = self._handed.pop(number, None)
        if protocol is not None:
            self.admit(protocol)

    def admit(self, protocol: web.RequestHandler) -> None:
        """Record that a connection has shown a pass. Its address is then no longer a stranger."""
        host = self._hosts.get(protocol)
        if host is None:
            return
        self._stop_counting(protocol)
        self._known_hosts[host] = None
        if len(self._known_hosts) > MAX_KNOWN_HOSTS:
            oldest = next(iter(self._known_hosts))
            del self._known_hosts[oldest]

    def _stop_counting(self, protocol: web.RequestHandler) -> None:
        """Stop counting a connection as new.

        A connection that never shows a pass is counted for the full `accept.SHOW_PASS_S`, even if
        it closes earlier. That limits the rate of TLS handshakes per address.
        """
        host = self._hosts.pop(protocol)
        self._num_new_by_host[host] -= 1
        if self._num_new_by_host[host] == 0:
            del self._num_new_by_host[host]
