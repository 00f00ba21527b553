"""A running syncer: its HTTP server, what it does regularly, and how it stops.

If a worker is busy when the syncer stops, its result is either saved in the log, or never
announced.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import ssl
import time
from functools import partial
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from atoll.access.addresses import Address
from atoll.access.passes import Secret
from atoll.core.syncer_state import TRAINING
from atoll.dashboard.history import History
from atoll.syncer import Refusal
from atoll.syncer.accept import IDLE_S, Connections, MeteredHandler, listen
from atoll.syncer.authorize import guard
from atoll.syncer.control_socket import ControlSocket
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.health import DEGRADED, STOPPED
from atoll.syncer.pages import Pages
from atoll.syncer.recovery import RunSetup
from atoll.syncer.status import status_of
from atoll.syncer.transfers import FragmentHandlers
from atoll.wire.protocol import ROOT

log = logging.getLogger("atoll.syncer")

GOODBYE_S = 2.0
SWEEP_S = 1.0
SAID_AGAIN_S = 60.0
SAID_ONCE_S = 600.0
LASTS_S = 10.0
"""Shorter problems are shown on the page, but not logged."""


class RequestLog(logging.LoggerAdapter[logging.Logger]):
    """Limits what aiohttp logs about failed requests, because anybody can send bad ones: each kind
    once a minute, and in one line if it isn't valid HTTP. Our own bugs keep their traceback.
    """

    def __init__(self, logger: logging.Logger) -> None:
        super().__init__(logger)
        self._again_s: dict[type, float] = {}

    def log(self, level: int, msg: object, *args: object, **more: Any) -> None:
        """Log this, unless the same kind was logged within the last minute."""
        error, now_s = more.get("exc_info"), time.monotonic()
        if self._again_s.get(type(error), 0.0) > now_s or not self.isEnabledFor(level):
            return
        self._again_s[type(error)] = now_s + SAID_AGAIN_S
        if isinstance(error, HttpProcessingError | ConnectionError):
            level, more["exc_info"] = logging.INFO, None
            msg, args = f"{msg}: malformed or incomplete (%s)", (*args, type(error).__name__)
        super().log(level, msg, *args, **more)


class Running:
    """Everything that runs while the service is up."""

    def __init__(self, driver: SyncerDriver, setup: RunSetup) -> None:
        self.driver = driver
        self.control = driver.context.control
        self._setup = setup
        self._history = History(driver.context.log.blobs)
        driver.context.counts.cost_before = self._history.past.status.get("cost", 0.0)
        driver.wall_times = self._history.past.status.get("wall_times", {})
        self._connections = Connections()
        self._runner: web.AppRunner | None = None
        self._said = ""
        """The last problem that was logged."""
        self._again_s: dict[str, float] = {}
        """When to log the same problem again."""

    def serve(self, secret: Secret, tls: ssl.SSLContext | None) -> Address:
        """Start accepting connections."""
        service = self.driver.context.settings.service
        listener = listen(service.host, service.port)
        beginning = self._begin(listener, secret, tls)
        asyncio.run_coroutine_threadsafe(beginning, self.control.loop).result()
        return Address(service.host, listener.getsockname()[1])

    async def _begin(
        self, listener: socket.socket, secret: Secret, tls: ssl.SSLContext | None
    ) -> None:
        root, context = f"{ROOT}/{{run}}", self.driver.context
        checks: Any = guard(secret, context, self._connections, is_local=tls is None)
        app = web.Application(middlewares=[checks])
        app.add_routes(ControlSocket(self.driver).routes(root))
        app.add_routes(Pages(self.driver, self._setup, self._history).routes(root))
        app.add_routes(FragmentHandlers(self.driver).routes(root))
        app.router.add_route("*", "/{anything:.*}", _nothing_here)
        self._runner = web.AppRunner(app, handle_signals=False, shutdown_timeout=GOODBYE_S)
        await self._runner.setup()
        assert self._runner.server is not None, "a runner that is set up has a server"
        logs: dict[str, Any] = {"access_log": None, "logger": RequestLog(log)}
        handler = partial(
            MeteredHandler,
            self._runner.server,
            loop=self.control.loop,
            keepalive_timeout=IDLE_S,
            auto_decompress=False,  # a small body could grow without limit
            **logs,
        )
        self._connections.open(listener, tls, handler)
        self._sweeping = asyncio.create_task(self._sweep())

    async def _sweep(self) -> None:
        """Every second: drop uploads that have stalled, and update the history and log."""
        context = self.driver.context
        idle_s = context.settings.service.upload_idle_s
        while True:
            await asyncio.sleep(min(SWEEP_S, idle_s / 2))
            try:
                status = await self.control.answer(status_of, self.driver)
            except Refusal:
                return  # the service is stopping
            self._history.look(status)
            self._say(status["health"])
            if status["phase"] == TRAINING and (why := self.driver.over_limit()):
                self.control.ask(self.driver.stop_asked, why)
            if self._history.is_to_keep:
                await context.work(self._history.keep)
            for place in context.memory.forget_idle(time.monotonic() - idle_s):
                log.info("dropped the upload of %s, fragment %d: it had stalled", *place)

    def _say(self, health: dict[str, Any]) -> None:
        """Log a problem if it persists, and again when it ends."""
        state, why = health["state"], health["why"]
        wrong = state in (DEGRADED, STOPPED)
        text = f"{state}: {why}".replace("\n", "\n  ") if wrong else ""
        kind = re.sub(r"\d+", "", text)  # some count the seconds
        if kind == self._said or (wrong and health["for_s"] < LASTS_S):
            return
        self._said = kind
        now_s = time.monotonic()
        if self._again_s.get(kind, 0.0) <= now_s:  # a bad link may come and go
            self._again_s[kind] = now_s + SAID_ONCE_S
            log.log(logging.WARNING if wrong else logging.INFO, "the run is %s", text or state)

    def stop(self, snapshot: bool, has_ended: bool) -> None:
        """Stop everything, in reverse order of startup."""
        context = self.driver.context
        if self._runner is not None:
            ending = self._end(self._runner, snapshot)
            asyncio.run_coroutine_threadsafe(ending, self.control.loop).result()
        context.workers.finish()
        context.log.finish()
        if snapshot:
            self._history.keep()
            self.control.ask(self.driver.snapshots.last, self.driver.run).result()()
            context.log.close(has_ended)
        self.control.stop()
        if self.driver.run is not None:  # in this thread, since the control thread may have failed
            self.driver.run.close()

    async def _end(self, runner: web.AppRunner, snapshot: bool) -> None:
        self._sweeping.cancel()
        await asyncio.wait([self._sweeping])
        await self._connections.close()
        if snapshot:  # open pages show it, too
            self._history.look(status_of(self.driver))
        self.driver.close_all("the syncer is stopping")
        await runner.cleanup()


async def _nothing_here(_: web.Request) -> web.StreamResponse:
    raise web.HTTPNotFound
