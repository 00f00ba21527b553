"""Rate-limits guests: their number of connections, and how much of the syncer's time they use.

A *guest* is an untrusted learner. One event loop serves everybody, so each request or message from
a guest has a price in seconds, several times what it costs the syncer, and a guest may spend one
second per second. Suppose a guest requests the metrics (0.1 s each) over 30 connections. It gets 20
answers immediately, and then ten a second, however many connections it opens. An honest learner
spends far less, and never waits.

Everything here runs on the control thread.
"""

from __future__ import annotations

import asyncio
import time
from typing import Protocol

from atoll.common.protocol.passes import Pass
from atoll.syncer import Refusal

MAX_CONNECTIONS = 32
"""How many connections a learner may have to the syncer, and again in each lane (group of tile
connections). A learner needs seven, and seven more after a link failure.
"""
MANY_LEARNERS = 1024
"""How many learners to assume for an invite that has a name pattern and no limit."""
BURST_S = 2.0
"""How many seconds a guest may spend at once before it has to wait."""
LONGEST_WAIT_S = 5.0
"""Requests that would wait longer are refused, so that they don't pile up."""
CHEAP_S = 0.004
"""The price of a message, or of a tile. With tiles of 4 MB, that allows 8 Gbit/s."""
PRICE_PER_BYTE_S = 5e-7
"""The price per byte of a message, which is also recorded on disk. It exceeds `CHEAP_S` for
messages of more than 8 kB.
"""
COSTLY_S = 0.1
"""The price of everything else, such as the status, or a new connection."""


class Caller(Protocol):
    """A network connection, or a process that sends its requests through a bucket."""

    def is_closing(self) -> bool:
        """Whether the connection has ended."""

    def abort(self) -> None:
        """End the connection."""


class TimeAccount:
    """A budget of the syncer's time that refills continuously, like a token bucket."""

    def __init__(self, num_learners: int = 1) -> None:
        self._num_learners = num_learners
        self._paid_at_s = 0.0
        """When everything spent so far will be paid off."""

    @property
    def wait_s(self) -> float:
        """How long the next request has to wait."""
        return max(0.0, self._paid_at_s - BURST_S - time.monotonic())

    async def spend(self, price_s: float) -> None:
        """Charge a price, then wait until the debt is down to `BURST_S`."""
        self._paid_at_s = max(self._paid_at_s, time.monotonic()) + price_s / self._num_learners
        await asyncio.sleep(self.wait_s)


class Allowance:
    """The time and connections that all users of one invite share."""

    def __init__(self, pass_: Pass) -> None:
        num_learners = pass_.learners or (MANY_LEARNERS if "*" in pass_.name else 1)
        self.requests = TimeAccount(num_learners)
        self.messages = TimeAccount(num_learners)
        """The budget for control messages. It is separate from `requests`, so that a busy `atoll
        watch` can't delay its site's heartbeats.
        """
        self.max_connections = MAX_CONNECTIONS * num_learners
        self._connections: list[Caller] = []

    async def wait_for_budget(self, connection: Caller | None, price_s: float) -> None:
        """Wait until it is this request's turn. Raises Refusal if that would take too long."""
        if self.requests.wait_s > LONGEST_WAIT_S:
            raise Refusal(429, "rate", "too many requests with this invite: try again", 5)
        if connection is not None and connection not in self._connections:
            self._connections = [known for known in self._connections if not known.is_closing()]
            self._connections.append(connection)
            if len(self._connections) > self.max_connections:
                # Close the oldest. After a link failure, dead connections would lock the learner
                # out.
                self._connections.pop(0).abort()
            price_s = max(price_s, COSTLY_S)  # for the TLS handshake
        await self.requests.spend(price_s)
