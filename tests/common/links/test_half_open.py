"""A transfer on a half-open connection ends when the control connection is back."""

from __future__ import annotations

import socket
import threading
from contextlib import closing
from dataclasses import replace
from queue import SimpleQueue

from atoll.common.links import LinkBrokenError
from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.control_link import ControlLink
from atoll.common.links.endpoint import STALL_S, endpoint_of
from atoll.common.links.rate_limit import RateLimit
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_to
from atoll.common.protocol.passes import new_secret


def test_request_on_a_half_open_connection_fails_when_control_is_back() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        address = Address("127.0.0.1", silent.getsockname()[1])
        bulk = BulkConnection(
            endpoint_of(invite_to("run", (address,), "", new_secret())), RateLimit()
        )
        broke: list[LinkBrokenError] = []

        def ask() -> None:
            try:
                bulk.ask(Request("GET", "/nothing"))
            except LinkBrokenError as error:
                broke.append(error)

        asking = threading.Thread(target=ask)
        asking.start()
        with closing(silent.accept()[0]) as connection:
            assert connection.recv(1 << 16), "the request is under way, and nobody answers"
            bulk.reconnect()
            asking.join(STALL_S / 2)
            assert not asking.is_alive() and broke


def test_handshake_that_never_ends_names_both_causes() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        invite = invite_to("run", (Address(*silent.getsockname()),), "", new_secret())
        told = SimpleQueue[object]()
        link = ControlLink(replace(endpoint_of(invite), connect_s=0.5), told.put)
        link.connect()
        assert "frozen, or large packets are being dropped" in str(told.get(timeout=STALL_S))
        link.close(STALL_S)
