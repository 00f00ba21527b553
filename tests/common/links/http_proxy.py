"""An HTTP proxy with a password. It alone can reach hosts called `*.invalid`: they are this one."""

from __future__ import annotations

import base64
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

AUTHORIZATION = f"Basic {base64.b64encode(b'ann:p@ss').decode()}"


class HttpProxy(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.port = self.server_address[1]
        self.url = f"http://ann:p%40ss@127.0.0.1:{self.port}"
        self.targets: list[str] = []


class _Handler(BaseHTTPRequestHandler):
    server: HttpProxy

    def do_CONNECT(self) -> None:
        self.server.targets.append(self.path)
        host, _, port = self.path.rpartition(":")
        if self.headers["Proxy-Authorization"] != AUTHORIZATION:
            return self.send_error(407)
        if not host.endswith(".invalid"):
            return self.send_error(403)
        with suppress(OSError), socket.create_connection(("127.0.0.1", int(port))) as far:
            self.send_response(200)
            self.end_headers()
            other_end = {far: self.connection, self.connection: far}
            while True:
                for source in select.select(list(other_end), [], [])[0]:
                    if not (data := source.recv(1 << 16)):
                        return None
                    other_end[source].sendall(data)
        return None

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def http_proxy() -> Iterator[HttpProxy]:
    with HttpProxy() as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
