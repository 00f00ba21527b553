"""Connections for tiles: strangers, bad requests, slow clients, and the limits of a pass."""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from select import select
from typing import Any

import pytest
import torch

from atoll.common import machine
from atoll.common.protocol.constants import PROTOCOL, PROTOCOL_HEADER
from atoll.common.protocol.passes import Role, issue
from atoll.common.protocol.tls import (
    client_context,
    make_certificate,
    server_context,
    write_credentials,
)
from atoll.syncer import allowance
from atoll.syncer.api import accept, new_connections
from atoll.syncer.merger import server
from atoll.syncer.service import SyncerService
from syncer.client import (
    LANE,
    ROOT,
    SECRET,
    Client,
    Http,
    Merger,
    announce,
    begun,
    is_closed,
    layout_of,
    place,
    serving,
    settings_of,
    until,
)

FILE = f"{LANE}{ROOT}/f/00/00000000-0001-000001.all.0000"
"""The first tile of version 0."""
HEALTH = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.fixture
def service(tmp_path: Path) -> Iterator[SyncerService]:
    with serving(tmp_path, settings_of(), new=True) as running:
        yield running


@pytest.fixture
def client(service: SyncerService) -> Iterator[Client]:
    """An honest learner, whose work is still merged after each test."""
    with closing(begun(service.address.port)) as made:
        yield made
        made.http.close()
        Merger(made).round()


@pytest.fixture
def stack(client: Client) -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def stranger(stack: ExitStack, port: int, said: bytes = b"") -> socket.socket:
    connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), 20.0))
    connection.sendall(f"GET {FILE} HTTP/1.1\r\nHost: x\r\n".encode() + said)
    return connection


def test_wrong_headers_and_paths_are_refused(client: Client) -> None:
    expired = issue(SECRET, "late", ends=int(time.time()) - 1).authorization
    for method, path, headers, status in (
        ("GET", FILE, {}, 200),
        ("GET", FILE, {"Authorization": ""}, 401),
        ("GET", FILE, {"Authorization": "Bearer \xff"}, 401),
        ("GET", f"{LANE}/nowhere", {"Authorization": ""}, 401),
        ("GET", FILE, {"Authorization": expired}, 403),
        ("GET", FILE, {"Atoll-Protocol": "6"}, 426),
        ("GET", FILE.replace(ROOT, f"{ROOT}-2"), {}, 404),
        ("PUT", FILE, {}, 404),
        ("DELETE", FILE, {}, 404),
        ("GET", f"{LANE}{ROOT}/settings", {}, 404),
    ):
        assert client.http.ask(method, path, None, headers).status == status, (path, headers)


def test_tile_with_another_codec_or_no_header_is_refused(client: Client) -> None:
    pseudo_gradient = client.cut(None, 0, 0, 0)
    (good,) = files = client.files(pseudo_gradient, torch.ones(128))
    for header in (b"TILEint4", b"TILEfp32", b"TILE\xff\xff\xff\xff", b"12345678"):
        reply = client.http.put_tile(place(pseudo_gradient), 0, header + good[8:])
        assert (reply.status, reply.code) == (422, "malformed")
    assert client.http.commit(place(pseudo_gradient), files, pseudo_gradient).plain["missing"] == [
        0
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "headers",
    [b"no colon", b"Content-Length: 1\r\nContent-Length: 2", b"Content-Length: -1", b"A\0: b"],
)
def test_request_that_is_not_http_is_closed(
    client: Client, stack: ExitStack, headers: bytes
) -> None:
    assert is_closed(stranger(stack, client.port, headers + b"\r\n\r\n"))


def test_requests_that_arrive_together_are_all_answered(client: Client, stack: ExitStack) -> None:
    headers = (
        f"Authorization: {issue(SECRET).authorization}\r\n{PROTOCOL_HEADER}: {PROTOCOL}\r\n\r\n"
    )
    both = f"{headers}GET {FILE} HTTP/1.1\r\nHost: x\r\n{headers}"
    connection, answers = stranger(stack, client.port, both.encode()), b""
    while answers.count(b"HTTP/1.1 200 OK") < 2:
        more = connection.recv(4096)
        assert more, answers
        answers += more


@pytest.mark.parametrize("is_endless", [False, True])
def test_stranger_that_never_ends_its_request_is_closed(
    client: Client, stack: ExitStack, monkeypatch: pytest.MonkeyPatch, is_endless: bool
) -> None:
    monkeypatch.setattr(server, "HEAD_S", 600.0 if is_endless else 0.3)
    slow, more = stranger(stack, client.port), b"x" * (1000 if is_endless else 1)
    with suppress(OSError):
        until(lambda: select([slow], [], [], 0)[0] or slow.sendall(more), "that it is closed")
    assert is_closed(slow)
    monkeypatch.undo()


def test_oldest_stranger_makes_room_but_learners_stay(
    client: Client, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_NEW", 2)
    monkeypatch.setattr(server, "HEAD_S", 600.0)
    strangers = [stranger(stack, client.port) for _ in range(5)]
    until(lambda: len(select(strangers, [], [], 0)[0]) == 3, "that three are closed")
    assert client.http.ask("GET", FILE).status == 200


@pytest.mark.parametrize("name", ["", "guest"])
def test_refused_connections_count_against_their_address(
    client: Client, stack: ExitStack, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Otherwise a stranger, or a guest over its limit, could make any number of handshakes."""
    with monkeypatch.context() as patch:
        patch.setattr(new_connections, "MAX_NEW", 3)
        patch.setattr(accept, "SHOW_PASS_S", 600.0)
        patch.setattr(allowance, "LONGEST_WAIT_S", -1.0)
        http = stack.enter_context(closing(Http(client.port, name="guest")))
        headers = {} if name else {"Authorization": ""}
        for _ in range(3):
            assert http.ask("GET", FILE, None, headers).status == (429 if name else 401)
        with pytest.raises(ConnectionError):
            http.ask("GET", FILE, None, headers)


def test_oldest_connection_of_a_guest_makes_room(
    client: Client, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(allowance, "MAX_CONNECTIONS", 3)
    other, oldest, *newer = (Http(client.port, name=name) for name in "yxxxx")
    for each in (other, oldest, *newer):
        stack.callback(each.close)
        assert each.ask("GET", FILE).status == 200
    with pytest.raises(ConnectionError):
        oldest.ask("GET", FILE)
    assert all(each.ask("GET", FILE).status == 200 for each in (other, *newer))


def test_sender_that_stalls_is_closed_and_counted(
    service: SyncerService, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    pseudo_gradient = client.cut(None, 0, 0, 0)
    (file,) = client.files(pseudo_gradient, torch.ones(128))
    before = service.counts.bytes_in
    with monkeypatch.context() as patch:
        patch.setattr("atoll.syncer.merger.client.STALL_S", 1.0)
        with announce(client.port, f"PUT {LANE}{place(pseudo_gradient)}/0", len(file)) as slow:
            slow.sendall(file[:100])
            assert is_closed(slow)
    assert service.counts.bytes_in == before + 100


def test_guest_that_stops_reading_holds_few_files_and_delays_only_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "GUEST_DOWNLOADS", 1)
    with serving(tmp_path, settings_of(P=1), new=True) as service, ExitStack() as stack:
        client = begun(service.address.port, layout=layout_of(P=1, rows=1 << 18))
        stack.callback(client.close)
        silent = stack.enter_context(announce(client.port, f"GET {FILE}", 0, "x"))
        assert b" 200 " in silent.recv(100)
        monkeypatch.setattr(server, "HEAD_S", 2.0)
        for name, status in (("x", 503), ("y", 200), ("*", 200)):
            with closing(Http(client.port, name=name)) as http:
                assert http.ask("GET", FILE).status == status


def test_tls_hello_may_arrive_in_pieces(tmp_path: Path) -> None:
    made, files = make_certificate("run", ["127.0.0.1"]), (tmp_path / "pem", tmp_path / "key")
    write_credentials(made, *files)
    options = {"new": True, "tls": server_context(*files)}
    with serving(tmp_path, settings_of(), **options) as service:
        service.driver.lay_out_now(layout_of()).result()
        # Only the syncer itself has this page.
        for word, status in ((LANE[1:], b" 401 "), ("", b" 200 ")):
            incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            tls = client_context(made.certificate_pem, word).wrap_bio(incoming, outgoing)
            with socket.create_connection(("127.0.0.1", service.address.port), 20.0) as plain:
                plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with suppress(ssl.SSLWantReadError):
                    tls.do_handshake()
                hello = outgoing.read()
                middle = hello.index(word.encode() or hello[100:]) + 5
                for piece in (hello[:1], hello[1:4], hello[4:middle], hello[middle:]):
                    plain.sendall(piece)
                    time.sleep(0.05)
                steps: list[Callable[[], Any]] = [
                    tls.do_handshake,
                    partial(tls.write, HEALTH),
                    tls.read,
                ]
                while steps:
                    try:
                        answer = steps[0]()
                        del steps[0]
                    except ssl.SSLWantReadError:
                        plain.sendall(outgoing.read())
                        assert incoming.write(plain.recv(1 << 16))
                assert status in answer


@pytest.mark.slow
def test_limits_and_revocations_hold_across_merger_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "num_cores", lambda: 2)
    layout = layout_of(P=8, rows=128, tile_numel=256)  # each fragment is in one lane
    num_bytes = layout.tiles[0][0].file_bytes("bf16")
    # Room for ten uploads, of which a guest may use a quarter.
    settings = replace(settings_of(P=8, memory_bytes=10 * 8 * num_bytes), tile_numel=256)
    with serving(tmp_path, settings, new=True) as service, ExitStack() as stack:
        service.driver.lay_out_now(layout).result()
        for each in service.driver.mergers.mergers:
            each.call("ping").result()
        client = stack.enter_context(closing(begun(service.address.port, layout=layout)))
        guest = Client(client.port, "x", layout=layout, pass_=issue(SECRET, "x"))
        path = (
            f"{ROOT}/pseudo-gradients/x.{stack.enter_context(closing(guest)).hello().incarnation}.1"
        )
        guest.http.name, uploads = "x", service.driver.uploads
        first, second = (
            [p for p in range(8) if guest.http.lane_of(p, 0) == lane] for lane in (0, 1)
        )
        wrong = guest.http.ask("PUT", f"{LANE}{path}/{second[0]}/0", bytes(num_bytes))
        assert (wrong.status, wrong.code, uploads.used_bytes) == (421, "lane", 0)

        puts = (f"PUT {LANE}{path}/{first[0]}/0", f"PUT /atoll-tiles-1{path}/{second[0]}/0")
        slow = [stack.enter_context(announce(client.port, put, num_bytes, "x")) for put in puts]
        until(lambda: uploads.sizes()["arriving"] == 2, "an upload at each merger")
        for fragment in (first[1], second[1]):
            assert guest.http.put_tile(f"{path}/{fragment}", 0, bytes(num_bytes)).code == "share"

        assert guest.http.ask("GET", FILE).status == 200
        with closing(Http(client.port, role=Role.OPERATOR)) as operator:
            assert operator.ask("POST", f"{ROOT}/revoke?name=x").status == 202
        assert all(map(is_closed, slow)) and uploads.used_bytes == 0
        assert guest.http.ask("GET", FILE).status == 403, "on the connection that was open"
        published = Merger(client).round()
        assert client.download(published.fragment).digest == published.digest
