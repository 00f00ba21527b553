"""Connections of strangers don't harm a run, and neither do broken ones of learners."""

from __future__ import annotations

import asyncio
import json
import resource
import signal
import socket
import time
from contextlib import ExitStack
from http.client import HTTPException
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp import web

import forked
from atoll.common.links import RefusedError
from atoll.common.links.bulk_connection import BulkConnection, Request
from atoll.common.links.endpoint import endpoint_of
from atoll.common.links.rate_limit import RateLimit
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.constants import PROTOCOL, PROTOCOL_HEADER
from atoll.common.protocol.invite import invite_to
from atoll.syncer.api import accept, new_connections
from atoll.syncer.api.http_limits import RequestLog
from atoll.syncer.api.new_connections import NewConnections
from syncer.client import (
    ROOT,
    RUN,
    SECRET,
    Client,
    Http,
    authorization,
    begun,
    is_closed,
    serving,
    settings_of,
    until,
)
from syncer.processes import Process, syncer
from syncer.processes import running as running_process


@pytest.mark.slow
@pytest.mark.parametrize("said", [b"GET /a", b"GET /healthz HTTP/1.1\r\nHost: x\r\nX-Slow: "])
def test_incomplete_request_is_closed_but_learners_stay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: bytes
) -> None:
    monkeypatch.setattr(accept, "SHOW_PASS_S", 3.0)
    with serving(tmp_path, settings_of(), new=True) as service, ExitStack() as stack:
        port = service.address.port
        client = Client(port)
        client.bring_layout()
        client.hello()
        connection = client.http._connections["http/1.1"]
        stranger = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        stranger.sendall(said)
        assert is_closed(stranger)
        assert client.socket.ping().wait(20.0), "it came before, and had shown the secret"
        assert client.http.status() and client.http._connections["http/1.1"] is connection
        client.close()


@pytest.mark.slow
def test_new_connections_per_address_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(new_connections, "MAX_NEW", 3)
    with serving(tmp_path, settings_of(), new=True) as service, ExitStack() as stack:
        port = service.address.port

        def stranger() -> socket.socket:
            return stack.enter_context(socket.create_connection(("127.0.0.1", port)))

        silent = [stranger() for _ in range(3)]
        assert is_closed(stranger()), "the fourth"
        for each in silent:
            each.close()
        http = Http(port)
        until(lambda: answers(http), "that there is room again")
        http.close()


def test_strangers_leave_enough_descriptors_for_the_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (40, 40))
    new = NewConnections()
    held = [host for _ in range(20) for host in "abcd" if new.try_add(Mock(), host)]
    assert len(held) == 20 and held.count("d") == 5
    assert new.try_add(Mock(), "a site's")


@pytest.fixture
def connections(monkeypatch: pytest.MonkeyPatch) -> NewConnections:
    """Those of a process with plenty of file descriptors."""
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1 << 20, 1 << 20))
    return NewConnections()


def flood(connections: NewConnections, hosts: list[str]) -> int:
    """Open 300 connections from one address after the other. Returns how many were accepted."""
    return sum(connections.try_add(Mock(), host) for host in hosts for _ in range(300))


def show_pass(connections: NewConnections, host: str) -> None:
    protocol = Mock()
    assert connections.try_add(protocol, host)
    connections.admit(protocol)


@pytest.mark.slow
def test_many_addresses_do_not_multiply_the_connections_of_strangers(
    connections: NewConnections,
) -> None:
    hosts = [f"stranger {number}" for number in range(100)]
    assert (
        flood(connections, hosts)
        <= new_connections.MAX_NEW_FOR_STRANGERS + 100 * new_connections.FEW_NEW
    )


@pytest.mark.slow
def test_addresses_with_a_pass_share_a_limit_too(connections: NewConnections) -> None:
    hosts = [f"guest {number}" for number in range(100)]
    for host in hosts:
        show_pass(connections, host)
    assert (
        flood(connections, hosts) <= new_connections.MAX_NEW_IN_ALL + 100 * new_connections.FEW_NEW
    )


@pytest.mark.slow
@pytest.mark.extended
def test_new_site_gets_in_during_a_flood_and_then_has_room(connections: NewConnections) -> None:
    flood(connections, [f"stranger {number}" for number in range(500)])
    assert connections.try_add(Mock(), "site"), "it first checks that the port is open"
    show_pass(connections, "site")
    assert flood(connections, ["site"]) > new_connections.FEW_NEW
    assert flood(connections, ["another stranger"]) == new_connections.MIN_NEW_PER_STRANGER


def test_only_the_newest_addresses_with_a_pass_are_remembered(
    connections: NewConnections, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(new_connections, "MAX_KNOWN_HOSTS", 1)
    show_pass(connections, "old")
    show_pass(connections, "new")
    assert flood(connections, ["new"]) == new_connections.MAX_NEW
    assert flood(connections, ["old"]) == new_connections.FEW_NEW


def test_waiting_out_the_deadline_does_not_count_as_a_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(new_connections, "MAX_NEW_FOR_STRANGERS", 1)
    monkeypatch.setattr(new_connections, "MIN_NEW_PER_STRANGER", 1)
    monkeypatch.setattr(accept, "SHOW_PASS_S", 0.01)
    with serving(tmp_path, settings_of(), new=True) as service:
        address = ("127.0.0.1", service.address.port)
        with socket.create_connection(address) as stranger:
            stranger.sendall(b"GET /healthz HTTP/1.1\r\n")
            assert is_closed(stranger)
        monkeypatch.setattr(accept, "HANDSHAKE_S", 600.0)  # so that only the limit closes one
        with socket.create_connection(address), socket.create_connection(address) as second:
            assert is_closed(second)
    assert "refusing a connection from 127.0.0.1" in caplog.text


def test_connection_during_the_stop_is_closed() -> None:
    async def stop_at_once() -> None:
        connections = accept.Connections()
        listener = accept.listen("127.0.0.1", 0)
        connections.open(listener, None, web.Server(lambda _: None), print)
        with socket.create_connection(listener.getsockname()) as client:
            connections._accept()  # as the loop does just before it closes
            await connections.close()
            assert client.recv(1) == b""

    asyncio.run(stop_at_once())


def test_one_turn_of_the_loop_takes_many_waiting_connections() -> None:
    async def one_turn() -> None:
        connections = accept.Connections()
        listener = accept.listen("127.0.0.1", 0)
        connections.open(listener, None, web.Server(lambda _: None), print)
        with ExitStack() as stack:
            for _ in range(10):
                stack.enter_context(socket.create_connection(listener.getsockname()))
            connections._accept()
            with pytest.raises(BlockingIOError):
                listener.accept()
            await connections.close()

    asyncio.run(one_turn())


def answers(http: Http) -> bool:
    try:
        return http.ask("GET", "/healthz").status == 200
    except (OSError, HTTPException):
        return False


def test_closed_idle_connection_is_reopened_silently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("atoll.syncer.api.server.IDLE_S", 0.3)
    with serving(tmp_path, settings_of(), new=True) as service:
        address = Address("127.0.0.1", service.address.port)
        bulk = BulkConnection(endpoint_of(invite_to(RUN, (address,), "", SECRET)), RateLimit())
        ask = Request("GET", bulk.endpoint.path("settings"))
        assert "protocol" in json.loads(bulk.ask(ask))
        first = bulk.sock
        assert first is not None
        until(lambda: first.recv(1, socket.MSG_PEEK) == b"", "the end of the idle connection")
        body = memoryview(json.dumps({}).encode() * 1000)
        assert "protocol" in json.loads(bulk.ask(ask))
        second = bulk.sock
        assert second is not None and second is not first
        until(lambda: second.recv(1, socket.MSG_PEEK) == b"", "the end of the next one")
        with pytest.raises(RefusedError, match="layout"):  # so the body went out again, whole
            bulk.ask(Request("PUT", bulk.endpoint.path("layout"), body))
        bulk.close()


def test_many_bad_requests_cause_few_log_lines(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(tmp_path, settings_of(), new=True) as service, caplog.at_level("INFO"):
        caplog.clear()
        for _ in range(5):
            with socket.create_connection(("127.0.0.1", service.address.port)) as stranger:
                stranger.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nA: " + b"\x01" * 7000 + b"\r\n\r\n")
                assert b" 400 " in stranger.recv(1000)
        assert "from 127.0.0.1" in caplog.text
        assert len(caplog.text) < 300


def test_client_that_disconnects_early_causes_no_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    said = RequestLog(accept.log)
    with caplog.at_level("INFO"):
        said.error("Error handling request", exc_info=ConnectionResetError())
        said.error("Error handling request", exc_info=KeyError())
    broke_off, ours = caplog.records
    assert (broke_off.levelname, broke_off.exc_info) == ("INFO", None)
    assert ours.levelname == "ERROR" and ours.exc_info


@pytest.mark.parametrize("path", ["/healthz", "/", "/api/status"])
def test_connection_without_a_pass_is_closed_after_the_response(tmp_path: Path, path: str) -> None:
    with serving(tmp_path, settings_of(), new=True) as service, ExitStack() as stack:
        address = ("127.0.0.1", service.address.port)
        stranger = stack.enter_context(socket.create_connection(address, timeout=5.0))
        stranger.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        while stranger.recv(1000):
            pass


def test_incomplete_commit_is_refused_without_a_traceback(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        head = f"POST {ROOT}/pseudo-gradients/a.1.1/0/commit HTTP/1.1\r\nHost: x\r\n"
        head += f"Authorization: {authorization()}\r\n"
        head += f"{PROTOCOL_HEADER}: {PROTOCOL}\r\n"
        with socket.create_connection(("127.0.0.1", service.address.port)) as broken:
            broken.sendall(f"{head}Content-Length: 100\r\n\r\n{{".encode())
        until(lambda: service.counts.refused.get("broken_off"), "the refusal")
        client.close()
    assert "Traceback" not in caplog.text


def test_learner_that_gave_up_on_a_frozen_syncer_causes_no_error(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        begun(service.address.port).close()
        service.driver.context.control.loop.call_soon_threadsafe(time.sleep, 0.5)
        head = f"GET {ROOT}/control HTTP/1.1\r\nHost: here\r\nConnection: Upgrade\r\n"
        head += "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        head += f"Sec-WebSocket-Key: {'a' * 22}==\r\n{PROTOCOL_HEADER}: {PROTOCOL}\r\n"
        head += f"Authorization: {authorization()}\r\n\r\n"
        for _ in range(5):
            with socket.create_connection(("127.0.0.1", service.address.port)) as gone:
                gone.sendall(head.encode())
        http = Http(service.address.port)
        assert http.status()
        time.sleep(0.2)
        http.close()
    assert "Traceback" not in caplog.text


def test_text_of_a_learner_cannot_forge_log_lines(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(tmp_path, settings_of(), new=True) as service, caplog.at_level("INFO"):
        client = begun(service.address.port)
        client.say(leaving="é\nERROR all is lost\x1b[2J")
        http = Http(service.address.port)
        (note,) = until(lambda: [n for n in http.status()["notes"] if "all is" in n], "the note")
        assert "é\\nERROR all is lost\\x1b[2J" in note
        assert note in caplog.text
        http.close()
        client.close()


def descriptors(process: Process) -> tuple[int, int]:
    return resource.prlimit(process.popen.pid, resource.RLIMIT_NOFILE)


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs Linux")
@pytest.mark.slow
def test_syncer_raises_its_limit_for_descriptors(tmp_path: Path) -> None:
    few = (
        "import os, resource, sys; hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]; "
        "resource.setrlimit(resource.RLIMIT_NOFILE, (64, hard)); "
        "os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"
    )
    command = ["-c", few, *syncer(tmp_path, settings_of(), "--new")]
    with running_process(command) as process:
        process.ready()
        soft, hard = descriptors(process)
        assert soft == hard > 64
        process.popen.send_signal(signal.SIGTERM)
        assert process.code() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "way", [[], pytest.param(["--letters"], marks=pytest.mark.extended)], ids=["network", "letters"]
)
def test_syncer_keeps_merging_despite_random_requests(way: list[str]) -> None:
    program = Path(__file__).parents[1] / "fuzz_live.py"
    done = forked.run([str(program), "--inputs", "2000", "--seed", "1", *way], 200.0)
    assert done.returncode == 0, done.stdout + done.stderr


CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
UPGRADE = (
    b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "path", "start", "endless"),
    [
        ("", "POST /x", CHUNKED, b"1\r\na\r\n"),
        ("guest", f"PUT {ROOT}/layout", CHUNKED, b"1\r\na\r\n"),
        ("guest", f"GET {ROOT}/control", UPGRADE + b"\x01\x80\0\0\0\0", b"\x00\x80\0\0\0\0"),
    ],
    ids=["a stranger's chunks", "a guest's chunks", "a guest's empty frames"],
)
def test_endless_input_is_not_parsed(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    path: str,
    start: bytes,
    endless: bytes,
) -> None:
    monkeypatch.setattr("atoll.syncer.api.server.GOODBYE_S", 0.2)  # the flood's request never ends
    parsed, parse = [], web.RequestHandler.data_received
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        monkeypatch.setattr(
            web.RequestHandler, "data_received", lambda *a: parsed.append(len(a[1])) or parse(*a)
        )
        head = f"{path} HTTP/1.1\r\nHost: x\r\n{PROTOCOL_HEADER}: {PROTOCOL}\r\n"
        head += f"Authorization: {authorization(name=name)}\r\n" if name else ""
        with socket.create_connection(("127.0.0.1", service.address.port), 0.7) as flood:
            flood.sendall(head.encode() + start)
            with pytest.raises(OSError, match=r"timed out|reset|pipe"):
                flood.sendall(endless * (10 << 20))
        assert sum(parsed) < (2 << 20 if "control" in path else 64 << 10)
        client.leave()
