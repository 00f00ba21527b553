"""Reaching a syncer through `HTTPS_PROXY`."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing

import pytest

from atoll.common.links.proxy import open_socket, proxy_for
from atoll.common.protocol.addresses import Address
from common.links.http_proxy import HttpProxy, http_proxy


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[HttpProxy]:
    for name in ("https_proxy", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with http_proxy() as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url)
        yield proxy


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


def test_server_that_speaks_first_is_heard(proxy: HttpProxy, server: socket.socket) -> None:
    address = Address("far.invalid", server.getsockname()[1])
    with closing(open_socket(address, 30)) as ours, server.accept()[0] as theirs:
        theirs.sendall(b"hello")
        assert ours.recv(5) == b"hello"
    assert proxy.targets == [str(address)]


def test_this_machine_and_no_proxy_are_left_out(
    proxy: HttpProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NO_PROXY", "other,.cluster")
    found = [proxy_for(host) for host in ("127.0.0.1", "head.cluster", "far")]
    assert found == [None, None, proxy.url]


def test_syncer_on_the_inner_network_is_reached_although_the_proxy_refuses(
    proxy: HttpProxy, server: socket.socket
) -> None:
    inner = Address("0.0.0.0", server.getsockname()[1])  # this machine, but not by its name
    open_socket(inner, 30).close()
    assert proxy.targets == [str(inner)]


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("http://ann:wrong@127.0.0.1:{port}", "the proxy answered '407 "),
        ("socks5://ann:wrong@127.0.0.1:{port}", "write it as http://HOST:PORT"),
        ("http://ann:wrong/@127.0.0.1:{port}", "write it as http://HOST:PORT"),
    ],
)
def test_failure_names_both_ways_and_not_the_password(
    proxy: HttpProxy, monkeypatch: pytest.MonkeyPatch, url: str, says: str
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", url.format(port=proxy.port))
    with pytest.raises(OSError, match=r"through HTTPS_PROXY.*; without it: ") as error:
        open_socket(Address("0.0.0.0", 9), 30)
    assert says in str(error.value) and "wrong" not in str(error.value)
