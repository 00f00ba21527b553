"""The one way in for a learner's messages, from a WebSocket or from the mailbox."""

from __future__ import annotations

import time

from atoll.core.messages import Standing
from atoll.protocol.frames import decode
from atoll.syncer.allowance import BYTE_S, CHEAP_S, COSTLY_S, Budget
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.link import Link

PENALTY = 10
"""A message is charged this many times the CPU time that it took to decode."""


async def hear(driver: SyncerDriver, link: Link, frame: str, budget: Budget) -> None:
    """Pass a learner's message to the driver, and charge for it. Raises WireError."""
    began_s = time.thread_time()
    standing = decode(frame, Standing)
    took_s = time.thread_time() - began_s
    driver.context.control.ask(driver.heard, link, standing)
    # Incarnation 0 means a request to join, which is more work for the syncer.
    price_s = CHEAP_S if standing.incarnation else COSTLY_S
    num_bytes = len(frame.encode()) if link.pass_.is_guest else 0
    await budget.spend(max(price_s, PENALTY * took_s, BYTE_S * num_bytes))
