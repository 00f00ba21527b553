"""Everything that a client needs to connect to a syncer: the addresses, and our credentials.

`find_invite` reads an invite, and `endpoint_of` turns it into an `Endpoint`. An invite may list
several addresses, for the syncer and its standbys. Only one of them is active at a time. All of a
learner's connections go to the same address: the last address that worked. A run may instead be
reached through a bucket or a shared folder, which is then the invite's `store`.

A learner has one *control* connection for messages, and *bulk* connections for *tiles*, the pieces
in which weights are sent. A *lane* is the group of tiles that one of the syncer's mergers handles.
A connection names its lane in the URL and in the TLS handshake, so that it reaches that merger.
"""

from __future__ import annotations

import logging
import ssl
import threading
import time
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from urllib.parse import quote

from atoll.common.links import LinkBrokenError
from atoll.common.protocol.constants import LANE, LEARNER_HEADER, PROTOCOL, PROTOCOL_HEADER, ROOT
from atoll.common.protocol.invite import INVITE, Invite, invite_in, read_invite
from atoll.common.protocol.tls import client_context
from atoll.common.store import StoreError
from atoll.common.store.places import address_of, is_bucket, store_at

log = logging.getLogger("atoll.learner")

CONNECT_S = 10.0
STALL_S = 30.0
"""A connection that hasn't sent or received a byte for this long is closed."""


class Destination:
    """Tracks which address a learner's connections use, as an index into `Endpoint.addresses`.

    While the control connection is up, all other connections use its address, even if a transfer to
    that address has just failed. Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.index = 0
        """The address to try first."""
        self._has_control = False

    def control_made(self, index: int) -> None:
        """Record that the control connection is up here. The address stays until `control_lost`."""
        with self._lock:
            self.index, self._has_control = index, True

    def control_lost(self, index: int, num_addresses: int) -> None:
        """Record that the control connection to this address was lost, or couldn't be made."""
        with self._lock:
            self._has_control = False
        self.failed(index, num_addresses)

    def bulk_made(self, index: int) -> None:
        """Record that a `BulkConnection` to this address succeeded."""
        with self._lock:
            if not self._has_control:
                self.index = index

    def failed(self, index: int, num_addresses: int) -> None:
        """Record that this address failed, so that the next address is tried first.

        Nothing changes if there is a control connection, or another thread has moved on already.
        """
        with self._lock:
            if self.index == index and not self._has_control:
                self.index = (index + 1) % num_addresses


@dataclass(frozen=True, kw_only=True)
class Endpoint(Invite):
    """An invite, plus this process's TLS context, timeouts and current choice of address."""

    tls: ssl.SSLContext | None
    connect_s: float = CONNECT_S
    stall_s: float = STALL_S
    learner: str = ""
    """The learner's name. Empty for other clients, such as `atoll watch`."""
    destination: Destination = field(default_factory=Destination, compare=False)

    def path(self, below: str, lane: int | None = None) -> str:
        """The full URL path for `below`, which is relative to this run. Tiles need a `lane`."""
        lane_prefix = "" if lane is None else f"/{LANE.format(lane=lane)}"
        return f"{lane_prefix}{ROOT}/{quote(self.run, safe='')}/{below}"

    def headers(self) -> dict[str, str]:
        """The headers that every request needs."""
        headers = {"Authorization": self.pass_.authorization, PROTOCOL_HEADER: str(PROTOCOL)}
        if self.learner:
            headers[LEARNER_HEADER] = self.learner
        return headers

    def __str__(self) -> str:
        return self.store or " or ".join(str(address) for address in self.addresses)


def find_invite(place: str | Path, wait_s: float = 0.0) -> Invite:
    """Read the invite from a file, the run's folder or its bucket.

    In a bucket, wait up to `wait_s` for the run to start. Raises AccessError or LinkError.
    """
    address = address_of(place)
    return invite_in_store(address, wait_s) if is_bucket(address) else read_invite(Path(place))


def invite_in_store(address: str, wait_s: float = 0.0) -> Invite:
    """Read the invite from a bucket or shared folder. Raises AccessError or LinkError."""
    try:
        store = store_at(address)
        body, until_s = store.get(INVITE), time.monotonic() + wait_s
        if body is None and wait_s > 0:
            log.warning("waiting up to %.0f s for a run to start in %s", wait_s, address)
        while body is None and time.monotonic() < until_s:
            time.sleep(store.poll_s)
            body = store.get(INVITE)
    except StoreError as error:
        raise LinkBrokenError(str(error)) from error
    if body is None:
        raise LinkBrokenError(
            f"no run has started in {address}: start its syncer, or check the name"
        )
    # Every site can write to the store, so its invite mustn't lead anywhere else.
    return replace(invite_in(body, Path(address)), addresses=(), store=address.rstrip("/"))


def endpoint_of(invite: Invite) -> Endpoint:
    """The endpoint that an invite describes."""
    return Endpoint(
        **vars(invite),
        tls=client_context(invite.ca_pem) if invite.has_tls else None,
        connect_s=CONNECT_S / max(1, len(invite.addresses)),  # trying all takes CONNECT_S
    )


@lru_cache
def lane_context(ca_pem: str, lane: int) -> ssl.SSLContext:
    """The TLS context for a connection that carries a lane's tiles (`constants.LANE`)."""
    return client_context(ca_pem, LANE.format(lane=lane))
