"""Chooses the transport that a run's invite asks for."""

from __future__ import annotations

from collections.abc import Callable

from atoll.links.endpoint import Endpoint
from atoll.links.over_network import NetworkWay
from atoll.links.over_store import StoreWay
from atoll.links.way import Way


def way_to(
    endpoint: Endpoint, tell: Callable[[object], None] = lambda _: None, max_up_mbit_s: float = 0.0
) -> Way:
    """The transport for this endpoint. See `Way` for the arguments."""
    return (StoreWay if endpoint.store else NetworkWay)(endpoint, tell, max_up_mbit_s)
