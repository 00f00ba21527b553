"""Puts the syncer's API together from the other modules in this folder, and starts and stops it.

The same endpoints are served over HTTP and, if learners can only reach the run's store, through
files in that store (the *mailbox*). Tensors are served by the *mergers*, the workers that hold and
merge them. Everything here runs on the *control thread*, which has the syncer's event loop, except
for the constructor.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

from aiohttp import web

from atoll.common.protocol.constants import ROOT
from atoll.syncer.api.accept import Connections
from atoll.syncer.api.authorize import guard, route
from atoll.syncer.api.commits import CommitHandler
from atoll.syncer.api.control_socket import ControlSocket
from atoll.syncer.api.handlers import Handlers
from atoll.syncer.api.http_limits import IDLE_S, MeteredHandler, RequestLog
from atoll.syncer.api.mailbox import SyncerMailbox
from atoll.syncer.api.reception import Reception
from atoll.syncer.api.tile_gate import TileGate
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.monitor import SyncerMonitor
from atoll.syncer.options import SyncerOptions

log = logging.getLogger("atoll.syncer")

GOODBYE_S = 2.0
"""How long open requests may take to finish when the service stops."""
RUN_PATH = f"{ROOT}/{{run}}"
"""The route pattern with which a run's endpoints begin. aiohttp matches `{run}`."""


class ApiServer:
    """Serves the run that `driver` holds, with the status and history from `monitor`.

    Call `open_http`, and `open_mailbox` if learners need it. To stop, call `stop_accepting`, and
    then `close_connections`.
    """

    def __init__(
        self, driver: SyncerDriver, monitor: SyncerMonitor, options: SyncerOptions
    ) -> None:
        self._context = driver.context
        self._options = options
        self._connections = Connections()
        self._unauthenticated = self._connections.new
        """The connections that have yet to show valid credentials, and are limited until then."""
        self._reception = Reception(driver)
        """Checks learners' control messages, and passes them to the driver."""
        self._handlers = Handlers(self._reception, monitor.board, monitor.history, options.secret)
        self._commands = [
            *self._handlers.commands(RUN_PATH),
            *CommitHandler(self._reception).commands(RUN_PATH),
        ]
        """The endpoints that can be called both over HTTP and through the mailbox."""
        self.tile_gate = TileGate(self._reception, options.secret, self._unauthenticated)
        """Decides for the mergers whether to serve a request for a tile (a chunk of a tensor)."""
        self._runner: web.AppRunner | None = None
        self._mailbox: SyncerMailbox | None = None

    @property
    def was_opened(self) -> bool:
        """Whether `open_http` has created the HTTP server, which then has to be closed."""
        return self._runner is not None

    async def open_http(
        self, listener: socket.socket, hand_over: Callable[[socket.socket, int, int], None]
    ) -> None:
        """Accept connections on `listener`. Those that carry tensors go to a merger instead of
        aiohttp, through `hand_over(socket, connection number, lane)`. The lane selects the merger.
        """
        self._runner = web.AppRunner(self._app(), handle_signals=False, shutdown_timeout=GOODBYE_S)
        await self._runner.setup()
        assert self._runner.server is not None, "a runner that is set up has a server"
        log_options: dict[str, Any] = {"access_log": None, "logger": RequestLog(log)}
        # Each connection gets aiohttp's handler, with limits on what a stranger may send.
        make_protocol = partial(
            MeteredHandler,
            self._runner.server,
            loop=self._context.control.loop,
            keepalive_timeout=IDLE_S,
            auto_decompress=False,  # a small compressed body could expand without limit
            **log_options,
        )
        self._connections.open(listener, self._options.tls, make_protocol, hand_over)

    def _app(self) -> web.Application:
        """All routes, behind the middleware that authenticates each request."""
        is_local = self._options.tls is None  # without TLS, the syncer only listens on loopback
        authorize: Any = guard(self._options.secret, self._context, self._unauthenticated, is_local)
        app = web.Application(middlewares=[authorize])
        app.add_routes(ControlSocket(self._reception).routes(RUN_PATH))
        app.add_routes([*self._handlers.routes(), *map(route, self._commands)])
        app.router.add_route("*", "/{anything:.*}", _not_found)
        return app

    def open_mailbox(self, on_fatal: Callable[[Exception], None]) -> None:
        """Start polling the store for requests. `on_fatal` gets the error if that crashes."""
        secret = self._options.secret
        self._mailbox = SyncerMailbox(self._reception, secret, self._commands, on_fatal)
        self._mailbox.open()

    async def stop_accepting(self) -> None:
        """Stop listening, and close the mailbox. Open connections are still served."""
        await self._connections.close()
        if self._mailbox is not None:
            await self._mailbox.close()

    async def close_connections(self) -> None:
        """Disconnect the learners, and give open requests `GOODBYE_S` to finish."""
        assert self._runner is not None, "the server was opened"
        self._reception.close_all("the syncer is stopping")
        await self._runner.cleanup()
        await self._connections.break_off()


async def _not_found(_: web.Request) -> web.StreamResponse:
    raise web.HTTPNotFound
