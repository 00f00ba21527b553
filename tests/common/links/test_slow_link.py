"""A slow link isn't a broken one, as long as bytes keep moving."""

from __future__ import annotations

import socket
import ssl
import threading
import time
from contextlib import closing
from pathlib import Path

import pytest

from atoll.common.links import LinkBrokenError
from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.endpoint import Endpoint
from atoll.common.links.rate_limit import RateLimit
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.passes import issue, new_secret
from atoll.common.protocol.tls import (
    client_context,
    make_certificate,
    server_context,
    write_credentials,
)

STALL_S = 1.5
SIP_BYTES = 16 << 10
BYTES_PER_S = 600_000
BODY = bytes(2 << 20)
"""Large enough that even half of it takes longer than `STALL_S`, beyond the kernel's buffers."""


def sip(listener: socket.socket, tls: ssl.SSLContext | None, num_bytes: int) -> None:
    """Read this much of a request slowly, and answer it if it is complete."""
    raw, _ = listener.accept()
    with closing(tls.wrap_socket(raw, server_side=True) if tls else raw) as connection:
        head = b""
        while b"\r\n\r\n" not in head:
            head += connection.recv(1)
        taken = 0
        while taken < num_bytes:
            num_taken = len(connection.recv(SIP_BYTES))
            taken += num_taken
            time.sleep(num_taken / BYTES_PER_S)
        if num_bytes == len(BODY):
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ndone")
        else:
            time.sleep(3 * STALL_S)


def listening() -> socket.socket:
    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
    listener.bind(("127.0.0.1", 0))
    listener.listen()
    return listener


def ask(listener: socket.socket, contexts: tuple[ssl.SSLContext, ...], num_bytes: int) -> bytes:
    ours, theirs = contexts or (None, None)
    address = Address("127.0.0.1", listener.getsockname()[1])
    endpoint = Endpoint("reef", "", (address,), "", issue(new_secret()), tls=ours, stall_s=STALL_S)
    threading.Thread(target=sip, args=(listener, theirs, num_bytes), daemon=True).start()
    bulk = BulkConnection(endpoint, RateLimit())
    try:
        return bulk.ask(Request("PUT", "/reef", BODY))
    finally:
        bulk.close()


@pytest.fixture(params=["clear", "tls"])
def contexts(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[ssl.SSLContext, ...]:
    if request.param == "clear":
        return ()
    made = make_certificate("reef", ["127.0.0.1"])
    write_credentials(made, tmp_path / "pem", tmp_path / "key")
    ours = client_context(made.certificate_pem)
    return ours, server_context(tmp_path / "pem", tmp_path / "key")


@pytest.mark.slow
def test_slow_transfer_is_not_given_up(contexts: tuple[ssl.SSLContext, ...]) -> None:
    with closing(listening()) as listener:
        assert ask(listener, contexts, len(BODY)) == b"done"


@pytest.mark.slow
def test_stalled_transfer_is_given_up(contexts: tuple[ssl.SSLContext, ...]) -> None:
    with closing(listening()) as listener, pytest.raises(LinkBrokenError, match="timed out"):
        ask(listener, contexts, len(BODY) // 16)
