"""The syncer's end of a control connection."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import cast

from aiohttp import web

from atoll.common.protocol.passes import issue
from atoll.common.protocol.tls import (
    client_context,
    make_certificate,
    server_context,
    write_credentials,
)
from atoll.syncer.api.control_socket import SocketLink
from syncer.client import RUN, SECRET


async def closed_tls_transport(folder: Path) -> asyncio.Transport:
    certificate, key = folder / "server.pem", folder / "server.key"
    credentials = make_certificate(RUN, ["127.0.0.1"])
    write_credentials(credentials, certificate, key)
    tls, client_tls = server_context(certificate, key), client_context(credentials.certificate_pem)
    server = await asyncio.start_server(lambda _, end: end.close(), "127.0.0.1", 0, ssl=tls)
    async with server:
        address = server.sockets[0].getsockname()
        _, writer = await asyncio.open_connection(*address, ssl=client_tls)
        writer.close()
        await writer.wait_closed()
    return cast(asyncio.Transport, writer.transport)


def test_link_can_be_given_up_after_its_connection_was_closed_twice(tmp_path: Path) -> None:
    """This used to raise AttributeError with Debian 12's Python."""
    transport = asyncio.run(closed_tls_transport(tmp_path))
    transport.close()
    link = SocketLink(web.WebSocketResponse(), transport, queue_bytes=4, pass_=issue(SECRET))
    link.write_failed(ConnectionResetError())
    link.send("more than the queue holds")
    assert link.why
