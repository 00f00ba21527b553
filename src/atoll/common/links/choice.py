"""Chooses how a learner reaches the syncer: over the network, or through a store such as a bucket.

This is a module of its own because `transport.py` can't import its subclasses.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.common.links.endpoint import Endpoint
from atoll.common.links.over_network import NetworkTransport
from atoll.common.links.over_store import StoreTransport
from atoll.common.links.transport import Transport


def transport_for(
    endpoint: Endpoint, tell: Callable[[object], None] = lambda _: None, max_up_mbit_s: float = 0.0
) -> Transport:
    """The transport for this endpoint. See `Transport` for the arguments."""
    if endpoint.store:
        return StoreTransport(endpoint, tell, max_up_mbit_s)
    return NetworkTransport(endpoint, tell, max_up_mbit_s)
