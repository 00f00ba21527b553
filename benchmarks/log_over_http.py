"""What it costs the syncer to send a log to many learners over HTTP.

    python benchmarks/log_over_http.py [--learners 64 512] [--seconds 10]

It compares three ways, over TLS on the loopback interface. The learners are in another process:

    socket   a WebSocket per learner, for entries and reports
    stream   an endless response with the log, and a PUT for each report
    ask      a GET for each entry, which waits until there is one, and a PUT for each report

There are ten entries of 1,300 bytes per second. Each learner sends a report of 300 bytes per
second. Times are CPU times of the server. `noticed_s` is how long it takes the server to notice
that all learners were killed.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import ssl
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
from _common import machine
from aiohttp import web

from atoll.common.protocol.tls import (
    client_context,
    make_certificate,
    server_context,
    write_credentials,
)

ENTRY, REPORT = b"e" * 1300, b"r" * 300
ENTRIES_S = 10.0
REPORT_S = 1.0
WAYS = ("socket", "stream", "ask")


class Server:
    """The log, and three ways to read it."""

    def __init__(self, num_learners: int) -> None:
        self.entries: list[bytes] = []
        self.news = asyncio.Condition()
        self.reports = 0
        self.num_learners = num_learners
        self.num_here = 0
        self.all_are_here = asyncio.Event()
        self.all_are_gone = asyncio.Event()

    def comes(self) -> None:
        self.num_here += 1
        if self.num_here == self.num_learners:
            self.all_are_here.set()

    def goes(self) -> None:
        self.num_here -= 1
        if not self.num_here:
            self.all_are_gone.set()

    def app(self) -> web.Application:
        app = web.Application()
        app.add_routes(
            [
                web.get("/socket", self.socket),
                web.get("/stream", self.stream),
                web.get("/entry", self.entry),
                web.put("/report", self.report),
            ]
        )
        return app

    async def write(self, seconds: float) -> None:
        """Add entries to the log."""
        for _ in range(int(seconds * ENTRIES_S)):
            async with self.news:
                self.entries.append(ENTRY)
                self.news.notify_all()
            await asyncio.sleep(1 / ENTRIES_S)

    async def _next(self, at: int) -> list[bytes]:
        async with self.news:
            await self.news.wait_for(lambda: len(self.entries) > at)
            return self.entries[at:]

    async def socket(self, request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse(compress=False)
        await socket.prepare(request)
        self.comes()
        sending = asyncio.create_task(self._send(socket, int(request.query["after"])))
        try:
            async for _ in socket:
                self.reports += 1
        finally:
            self.goes()
            sending.cancel()
        return socket

    async def _send(self, socket: web.WebSocketResponse, at: int) -> None:
        while True:
            for entry in await self._next(at):
                await socket.send_bytes(entry)
                at += 1

    async def stream(self, request: web.Request) -> web.StreamResponse:
        response, at = web.StreamResponse(), int(request.query["after"])
        await response.prepare(request)
        self.comes()
        with suppress(ConnectionError):
            while True:
                found = await self._next(at)
                at += len(found)
                await response.write(b"".join(found))
        self.goes()
        return response

    async def entry(self, request: web.Request) -> web.Response:
        at = int(request.query["after"])
        if not at:
            self.comes()
        found = await self._next(at)
        return web.Response(body=b"".join(found))

    async def report(self, request: web.Request) -> web.Response:
        await request.read()
        self.reports += 1
        return web.Response(status=201)


# ---------------------------------------------------------------- the learners' process


class Learner:
    """Reads the log in one of the ways, and sends reports."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self.session = session
        self.url = url
        self.at = 0

    def _hear(self, body: bytes) -> None:
        assert len(body) % len(ENTRY) == 0, "entries are never split"
        self.at += len(body) // len(ENTRY)

    async def socket(self) -> None:
        async with self.session.ws_connect(f"{self.url}/socket?after={self.at}") as socket:
            reporting = asyncio.create_task(self._every(lambda: socket.send_bytes(REPORT)))
            try:
                async for message in socket:
                    self._hear(message.data)
            finally:
                reporting.cancel()

    async def stream(self) -> None:
        reporting = asyncio.create_task(self._every(self._put))
        try:
            async with self.session.get(f"{self.url}/stream?after={self.at}") as answer:
                left = b""
                async for chunk in answer.content.iter_any():
                    left += chunk
                    whole = len(left) - len(left) % len(ENTRY)
                    self._hear(left[:whole])
                    left = left[whole:]
        finally:
            reporting.cancel()

    async def ask(self) -> None:
        reporting = asyncio.create_task(self._every(self._put))
        try:
            while True:
                async with self.session.get(f"{self.url}/entry?after={self.at}") as answer:
                    self._hear(await answer.read())
        finally:
            reporting.cancel()

    async def _put(self) -> None:
        async with self.session.put(f"{self.url}/report", data=REPORT):
            pass

    async def _every(self, report: Callable[[], Awaitable[Any]]) -> None:
        while True:
            await asyncio.sleep(REPORT_S)
            await report()


def learners(way: str, port: int, ca_pem: str, count: int) -> None:
    """The learners' process, which runs until it is killed."""
    asyncio.run(_learn(way, f"https://127.0.0.1:{port}", ca_pem, count))


async def _learn(way: str, url: str, ca_pem: str, count: int) -> None:
    connector = aiohttp.TCPConnector(limit=0, ssl=client_context(ca_pem))
    never = aiohttp.ClientTimeout()
    async with aiohttp.ClientSession(connector=connector, timeout=never) as session:
        each = [Learner(session, url) for _ in range(count)]
        await asyncio.gather(*(getattr(learner, way)() for learner in each))


# ---------------------------------------------------------------- measuring


async def measure(
    way: str, count: int, seconds: float, tls: ssl.SSLContext, ca: str
) -> dict[str, Any]:
    """The server's CPU time per entry, including the reports that arrive meanwhile."""
    server = Server(count)
    runner = web.AppRunner(server.app(), access_log=None)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls)
    await site.start()
    port = runner.addresses[0][1]
    arguments = (way, port, ca, count)
    process = multiprocessing.get_context("spawn").Process(target=learners, args=arguments)
    process.start()
    await server.all_are_here.wait()
    began_s, reports = time.process_time(), server.reports
    await server.write(seconds * 0.8)
    await asyncio.sleep(0.5)
    used_s, reports = time.process_time() - began_s, server.reports - reports
    num_entries, killed_s = len(server.entries), time.monotonic()
    process.kill()
    process.join()
    writing = asyncio.create_task(server.write(30.0))  # a broken stream is noticed on writing
    if way != "ask":  # here a learner isn't connected all the time
        await asyncio.wait_for(server.all_are_gone.wait(), 30.0)
    noticed_s = time.monotonic() - killed_s
    writing.cancel()
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(runner.cleanup(), 5.0)
    return {
        "way": way,
        "learners": count,
        "entries": num_entries,
        "reports": reports,
        "processor_ms_for_each_entry": 1e3 * used_s / num_entries,
        "noticed_s": noticed_s if way != "ask" else None,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--learners", type=int, nargs="+", default=[64, 512])
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--turns", type=int, default=2)
    arguments = parser.parse_args()
    made = make_certificate("benchmark", ["127.0.0.1"])
    with tempfile.TemporaryDirectory() as folder:
        certificate, key = Path(folder) / "server.pem", Path(folder) / "server.key"
        write_credentials(made, certificate, key)
        tls = server_context(certificate, key)
        rows = []
        for count in arguments.learners:
            for _ in range(arguments.turns):
                for way in WAYS:
                    row = asyncio.run(
                        measure(way, count, arguments.seconds, tls, made.certificate_pem)
                    )
                    rows.append(row)
                    print(row, flush=True)
    print(machine())


if __name__ == "__main__":
    main()
