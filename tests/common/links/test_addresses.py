"""Invites with several addresses: connections find the one with a running syncer."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

import pytest

from atoll.common.links import LinkBrokenError
from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.control_link import ControlLink
from atoll.common.links.endpoint import Destination, Endpoint, endpoint_of
from atoll.common.links.rate_limit import RateLimit
from atoll.common.protocol.addresses import Address
from atoll.core import events as ev
from atoll.learner.first_contact import FirstContact
from learner.scripted_syncer import ScriptedSyncer

LIMIT_S = 20.0


@pytest.fixture
def two(new_syncer: Callable[..., ScriptedSyncer]) -> tuple[ScriptedSyncer, ScriptedSyncer]:
    first, second = new_syncer(), new_syncer()
    second.secret = first.secret
    return first, second


@pytest.fixture
def endpoint(two: tuple[ScriptedSyncer, ScriptedSyncer]) -> Endpoint:
    addresses = tuple(Address("127.0.0.1", syncer.port) for syncer in two)
    return endpoint_of(replace(two[0].invite, addresses=addresses))


@pytest.fixture
def bulk(endpoint: Endpoint) -> Iterator[BulkConnection]:
    made = BulkConnection(endpoint, RateLimit())
    yield made
    made.close()


def ask(bulk: BulkConnection) -> None:
    bulk.ask(Request("GET", bulk.endpoint.path("settings")))


def asked(syncers: tuple[ScriptedSyncer, ScriptedSyncer], *counts: int) -> bool:
    """How many requests each syncer has answered."""
    for syncer, count in zip(syncers, counts, strict=True):
        syncer.wait(lambda syncer=syncer, count=count: len(syncer.asked) == count)  # type: ignore[misc]
    return True


def test_the_first_address_is_tried_first(
    two: tuple[ScriptedSyncer, ScriptedSyncer], bulk: BulkConnection
) -> None:
    ask(bulk)
    assert asked(two, 1, 0)


def test_transfers_use_the_address_that_accepts_connections(
    two: tuple[ScriptedSyncer, ScriptedSyncer], bulk: BulkConnection
) -> None:
    ask(bulk)
    two[0].close()
    ask(bulk)
    ask(bulk)
    assert asked(two, 1, 2)


def test_all_addresses_are_tried_before_joining(
    two: tuple[ScriptedSyncer, ScriptedSyncer], endpoint: Endpoint
) -> None:
    two[0].close()
    first_contact = FirstContact(endpoint, time.monotonic() + LIMIT_S)
    assert first_contact.terms().protocol == two[1].protocol
    first_contact.close()


def test_transfers_follow_the_control_connection_to_the_next_address(
    two: tuple[ScriptedSyncer, ScriptedSyncer], endpoint: Endpoint, bulk: BulkConnection
) -> None:
    heard: list[object] = []
    link = ControlLink(endpoint, heard.append)

    def opened() -> int:
        return len([1 for each in heard if isinstance(each, ev.LinkUp)])

    def connect(times: int) -> None:
        seen = len(heard)
        link.connect()
        end_s = time.monotonic() + LIMIT_S
        while opened() < times:
            assert time.monotonic() < end_s, heard
            if any(isinstance(each, ev.LinkDown) for each in heard[seen:]):
                seen = len(heard)
                link.connect()
            time.sleep(0.01)

    connect(1)
    assert len(two[0].controls) == 1
    ask(bulk)
    two[0].close()
    connect(2)
    assert len(two[1].controls) == 1 and endpoint.destination.index == 1
    lost = next(each for each in heard if isinstance(each, ev.LinkDown))
    assert lost.why == f"{endpoint.addresses[0]}: the connection was lost"
    ask(bulk)
    assert asked(two, 1, 1)
    link.close(1.0)


def test_transfer_at_a_frozen_syncer_moves_to_the_new_address(
    two: tuple[ScriptedSyncer, ScriptedSyncer], endpoint: Endpoint, bulk: BulkConnection
) -> None:
    """A frozen process still accepts connections, because the kernel does that."""
    frozen = socket.create_server(("127.0.0.1", 0))
    addresses = (Address("127.0.0.1", frozen.getsockname()[1]), endpoint.addresses[1])
    bulk.endpoint = replace(endpoint, addresses=addresses, destination=Destination())
    done = threading.Event()

    def task() -> None:
        with suppress(LinkBrokenError):
            ask(bulk)
        ask(bulk)  # as a transfer does: it is tried again
        done.set()

    thread = threading.Thread(target=task, daemon=True)
    thread.start()
    reached, _ = frozen.accept()
    bulk.endpoint.destination.control_made(1)
    bulk.reconnect()
    assert done.wait(LIMIT_S), "it hung at the frozen one"
    two[1].wait(lambda: len(two[1].asked) >= 1)
    for each in (reached, frozen):
        each.close()


def test_error_without_any_syncer_names_an_address(
    two: tuple[ScriptedSyncer, ScriptedSyncer], bulk: BulkConnection
) -> None:
    for syncer in two:
        syncer.close()
    with pytest.raises(LinkBrokenError, match=r"127\.0\.0\.1"):
        ask(bulk)


def test_broken_transfer_does_not_change_the_address_of_control() -> None:
    where = Destination()
    where.failed(0, 2)
    assert where.index == 1
    where.failed(0, 2)
    assert where.index == 1, "somebody else has left there before"
    where.control_made(0)
    where.failed(0, 2)
    where.bulk_made(1)
    assert where.index == 0
    where.control_lost(0, 2)
    assert where.index == 1
