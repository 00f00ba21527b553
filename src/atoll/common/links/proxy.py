"""Connects through the HTTP proxy that `HTTPS_PROXY` names, as curl and pip do.

On a cluster, that variable is often set for downloads, while the syncer is on the inner network and
missing from `NO_PROXY`. So if the proxy can't reach the syncer, we try without it.

`python -m atoll.common.links.proxy HOST PORT` makes the same connection for ssh (`ProxyUseFdpass`).
"""

from __future__ import annotations

import base64
import socket
import sys
from urllib.parse import unquote, urlsplit

from atoll.common.protocol.addresses import Address, is_loopback

MAX_ANSWER_BYTES = 1 << 14
SSH_CONNECT_S = 5.0


def proxy_for(host: str) -> str | None:
    """The URL of the proxy for this host, if the environment has one. It may contain a password."""
    from urllib import request  # deferred: it takes longer to import than all of this package

    proxies = request.getproxies_environment()
    if is_loopback(host) or request.proxy_bypass_environment(host, proxies):  # type: ignore[attr-defined]
        return None
    return proxies.get("https")


def open_socket(address: Address, timeout_s: float) -> socket.socket:
    """A TCP connection to this address, whose calls time out after `timeout_s`. Raises OSError."""
    proxy = proxy_for(address.host)
    if proxy is None:
        return _connect(address, timeout_s)
    try:
        return _connect_through(proxy, address, timeout_s)
    except (OSError, ValueError) as proxy_error:
        try:
            return _connect(address, timeout_s)
        except OSError as error:
            raise ConnectionError(
                f"through HTTPS_PROXY: {proxy_error}; without it: {error.strerror or error}"
            ) from error


def _connect(address: Address, timeout_s: float) -> socket.socket:
    sock = socket.create_connection((address.host, address.port), timeout_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    return sock


def _connect_through(proxy: str, address: Address, timeout_s: float) -> socket.socket:
    """Open a tunnel to `address` with the proxy's CONNECT method."""
    try:
        url = urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        host, port = url.hostname, url.port or 80
    except ValueError:  # its message may quote the password
        host = None
    if not host or url.scheme != "http":
        raise ValueError("write it as http://HOST:PORT")
    lines = [f"CONNECT {address} HTTP/1.1", f"Host: {address}"]
    if url.username is not None:
        login = f"{unquote(url.username)}:{unquote(url.password or '')}"
        lines.append(f"Proxy-Authorization: Basic {base64.b64encode(login.encode()).decode()}")
    sock = _connect(Address(host, port), timeout_s)
    try:
        sock.sendall("\r\n".join([*lines, "", ""]).encode())
        status = _status_in_answer(sock)
        if not status.startswith("200"):
            raise ConnectionError(f"the proxy answered {status!r}")
    except OSError:
        sock.close()
        raise
    return sock


def _status_in_answer(sock: socket.socket) -> str:
    """Read the proxy's answer to CONNECT, and return its status, such as "200 OK".

    This reads byte by byte, because the tunnel's data may follow at once: an SSH server sends
    first.
    """
    answer = b""
    while not answer.endswith(b"\r\n\r\n"):
        byte = sock.recv(1)
        if not byte or len(answer) > MAX_ANSWER_BYTES:
            raise ConnectionError("the proxy's answer broke off")
        answer += byte
    first_line = answer.decode("latin-1").splitlines()[0]
    return first_line.partition(" ")[2]


def _connect_for_ssh(host: str, port: str) -> None:
    """Connect, and pass the socket to ssh through stdout."""
    try:
        sock = open_socket(Address(host, int(port)), SSH_CONNECT_S)
    except OSError as error:
        sys.exit(f"can't reach {host}:{port} ({error})")
    sock.setblocking(True)
    socket.send_fds(socket.socket(fileno=sys.stdout.fileno()), [b"\0"], [sock.fileno()])


if __name__ == "__main__":
    _connect_for_ssh(*sys.argv[1:])
