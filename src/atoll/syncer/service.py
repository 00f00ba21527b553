"""The syncer service for one run: how it starts, what it does every second, and how it stops.

`SyncerService` creates and wires up the threads, the driver, the mergers and the HTTP server.
`main.py` runs it, and starts a new service if this one ends with a recoverable error. The run's
files are in a *store* (a folder or a bucket), which the code accesses as `Blobs`. They include its
*log*, the durable record of all merges and decisions.

To start, it takes over the run, reads the log, and then listens. Without TLS it only accepts local
connections. To stop, it stops listening, closes the learners' connections, lets the workers finish,
writes a snapshot, and closes the log. If a merge is in progress at that moment, it is either saved
in the log or never announced.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
import time
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from aiohttp import web

from atoll.common.observe.account import Account, account_in
from atoll.common.observe.dashboard.history import History
from atoll.common.observe.status import load_status
from atoll.common.protocol.addresses import Address, refuse_plain_listener
from atoll.common.protocol.constants import ROOT
from atoll.common.protocol.passes import Secret, run_id
from atoll.common.protocol.tls import ServerContext
from atoll.common.store.disk import Disk
from atoll.common.store.log import Fenced, OtherRun
from atoll.common.store.log.reader import Recovered
from atoll.common.store.places import is_bucket
from atoll.core.reasons import ENDED
from atoll.core.states import INITIAL, TRAINING
from atoll.syncer import Refusal, SyncerError
from atoll.syncer.api.accept import Connections, listen
from atoll.syncer.api.authorize import guard, route
from atoll.syncer.api.commits import CommitHandler
from atoll.syncer.api.control_socket import ControlSocket
from atoll.syncer.api.handlers import Handlers
from atoll.syncer.api.http_limits import IDLE_S, MeteredHandler, RequestLog
from atoll.syncer.api.mailbox import SyncerMailbox
from atoll.syncer.api.reception import Reception
from atoll.syncer.api.tile_gate import TileGate
from atoll.syncer.bill import Bill
from atoll.syncer.context import Context, Counts
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.health_log import HealthLog
from atoll.syncer.log_thread import LogThread
from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.pool import MergerPool, PoolOptions
from atoll.syncer.notes import Notes
from atoll.syncer.recovery import recover
from atoll.syncer.revocations import revocations_in
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.status import StatusBoard
from atoll.syncer.takeover import acquire_run
from atoll.syncer.threads import ControlThread, Workers
from atoll.tensors import Layout
from atoll.threads import log_crash, start_task

log = logging.getLogger("atoll.syncer")

GOODBYE_S = 2.0
"""How long open requests may take to finish when the service stops."""
SWEEP_S = 1.0
"""How often the limits are checked, and the status is recorded."""


@dataclass(frozen=True)
class SyncerOptions:
    """How to start a syncer, apart from the run's settings. The run is stored in `root`."""

    root: Path | str
    secret: Secret
    """The run's secret, with which the credentials in learners' invites are checked."""
    new: bool = False
    """Start a new run, instead of continuing one."""
    after_entry: int = 0
    """Take over only if the log still ends with this entry. If it has grown, another syncer is
    alive, and `start` raises `Fenced`. With 0, take over in any case.
    """
    tls: ServerContext | None = None
    tapes: Path | None = None
    """A folder in which to record all decisions, for `atoll verify`."""
    disk: Disk | None = None
    """Replaces the file system calls, for tests."""
    uses_mailbox: bool = False
    """Whether learners can reach only the store, not this machine. They then send their messages as
    files, called *letters* (`api/mailbox.py`).
    """
    scratch: Path | None = None
    """A folder on a local disk, for the mergers' state if memory is short."""
    placement: str = ""
    """Set by `atoll up`, to say where it started this syncer. The syncer refuses to start if
    `documents.PLACEMENT` in the store names another placement.
    """
    earlier: Account = field(default_factory=Account)
    """The work and cost of the run before its log was lost, if it continues from a copy."""


class SyncerService:
    """One syncer, from startup to shutdown. Call `start()`, then `wait()` for the service to end.
    Always call `stop()` afterwards.
    """

    address: Address
    """The listening address. `start` sets this and the following attributes."""
    driver: SyncerDriver
    """Connects the state machine that makes all decisions to the network, mergers and log."""
    bill: Bill
    """Adds up the run's cost, and checks its limits on cost and time."""
    _board: StatusBoard
    """Builds the run's current status."""
    history: History
    """Earlier statuses, for the dashboard's charts."""
    _reception: Reception
    """Checks learners' control messages, and passes them to the driver."""
    _transfers: CommitHandler
    """Completes uploads, and begins downloads."""
    _tile_gate: TileGate
    """Decides for the mergers whether to serve a request for a tile (a chunk of a tensor)."""

    def __init__(self, settings: SyncerSettings, options: SyncerOptions) -> None:
        self.settings = settings
        self.options = options
        self.counts = Counts()
        self.error: Exception | None = None
        """The first error that stopped the service, from any thread."""
        self._should_stop = threading.Event()
        self._is_running = False
        self._connections = Connections()
        self._runner: web.AppRunner | None = None
        self._mailbox: SyncerMailbox | None = None
        self._mergers: MergerPool | None = None
        self._health_log = HealthLog()

    def start(self) -> Address:
        """Take over the run and listen. Raises SyncerError, StoreError, AccessError or OSError."""
        assert not self._is_running, "a service is started once"
        config, options = self.settings.service, self.options  # the [service] table
        if options.tls is None:
            refuse_plain_listener(config.host)
        # If the port is taken, fail before displacing the syncer that has it.
        listen(config.host, config.port).close()
        if config.ray:
            _connect_to_ray(config.ray, options.uses_mailbox)
        self._open_run()
        self._is_running = True
        try:
            listener = listen(config.host, config.port)
            loop = self.driver.context.control.loop
            asyncio.run_coroutine_threadsafe(self._serve(listener), loop).result()
            self.address = Address(config.host, listener.getsockname()[1])
        except BaseException:
            self.stop()
            raise
        return self.address

    @property
    def has_ended(self) -> bool:
        """Whether the run has ended. The service continues until it is stopped."""
        return self.driver.phase == ENDED

    def num_learners(self) -> int:
        """How many learners are in the run, including those away; 0 once the service stops."""
        if not self._is_running:
            return 0
        try:
            return self.driver.context.control.ask(self.driver.num_learners).result()
        except Refusal:
            return 0

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the service has been asked to stop, or has failed (see `error`). Returns True
        in both cases, and False on a timeout.
        """
        return self._should_stop.wait(timeout_s)

    def ask_to_stop(self) -> None:
        """Make `wait` return. Call it from any thread."""
        self._should_stop.set()

    def stop(self) -> None:
        """Stop everything, and write a final snapshot unless there was an error. Idempotent."""
        if self._is_running:
            self._is_running = False
            self._shut_down(is_clean=self.error is None, has_ended=self.has_ended)
        self._should_stop.set()

    def _fail(self, error: Exception) -> None:
        """Stop the service after an error. Call it from any thread."""
        if self.error is None:
            self.error = error
            if isinstance(error, Fenced) and error.by_rollback:
                log.info("the run is being rolled back; merges will resume afterwards")
            elif isinstance(error, Fenced | MergerFailed | MergerLost | OtherRun | SyncerError):
                log.error("%s", error)
            else:
                log.error("the syncer can't continue", exc_info=error)
        self._should_stop.set()

    # ------------------------------------------------------------ starting

    def _open_run(self) -> None:
        """Take over the run, start the threads, and restore the run's state from its log."""
        options = self.options
        blobs, recovered, writer = acquire_run(
            self.settings,
            root=options.root,
            secret=options.secret,
            disk=options.disk,
            new=options.new,
            after_entry=options.after_entry,
            placement=options.placement,
        )
        control, workers = ControlThread(self._fail), Workers(self._fail)
        context = Context(
            settings=self.settings,
            log=LogThread(
                writer, blobs, run_id(options.secret), control.ask, workers.stopping, self._fail
            ),
            workers=workers,
            counts=self.counts,
            notes=Notes(self.counts.refuse),
            revocations=revocations_in(recovered),
            control=control,
            tapes=options.tapes,
            in_bucket=options.uses_mailbox,
        )
        # Start this first. Reading a large run is slow, and a standby would take over meanwhile.
        context.log.start()
        try:
            self._restore(context, recovered)
        except BaseException:
            # A log thread left running would make this syncer look alive to the standbys.
            workers.finish()
            self._stop_mergers()
            context.log.finish()
            control.stop()
            raise

    def _restore(self, context: Context, recovered: Recovered | None) -> None:
        """Create the driver, with the run's state from its log."""
        options = self.options
        blobs = context.log.blobs
        run, usage, snapshot = None, None, None  # a new run has nothing to restore
        if recovered is not None:
            run = recover(context, recovered)
            usage = recovered.usage
            snapshot = recovered.snapshot
        self.history = History(blobs)
        phase_times = load_status(blobs).get("times", {})
        last_status = self.history.past.status  # as the previous syncer saved it for the dashboard
        self.driver = SyncerDriver(context, phase_times, snapshot, self._start_mergers)
        self.bill = Bill(self.driver, usage, account_in(last_status), options.earlier)
        self._board = StatusBoard(self.driver, self.bill, last_status.get("wall_times", {}))
        self.driver.on_phase = self._board.save
        self._reception = Reception(self.driver)
        self._transfers = CommitHandler(self._reception)
        self._tile_gate = TileGate(self._reception, options.secret, self._connections.new)
        context.control.start()
        if run is not None:
            self.driver.resume_now(run).result()

    def _start_mergers(self, layout: Layout) -> MergerPool:
        """Start the mergers. Merger processes get ready in the background, while learners
        connect.
        """
        options = self.options
        store = f"{options.root}/{self.settings.name}"
        self._mergers = MergerPool(
            layout,
            PoolOptions(
                blobs=self.driver.context.log.blobs,
                store=store if is_bucket(store) else str(Path(store).absolute()),
                scratch=options.scratch,
                uplink=self.settings.uplink,
                num_learners=self.settings.protocol.M,  # how many the run expects
                tls=options.tls,
                on_ray=bool(self.settings.service.ray),
                gate=self._tile_gate,
                on_lost=self._fail,
            ),
        )
        return self._mergers

    def _hand_over(self, connection: socket.socket, connection_id: int, lane: int) -> None:
        """Give a connection that carries tiles (chunks of tensors) to the merger that owns its
        lane (share of the tiles).
        """
        if self._mergers is None:  # they only start once the model's layout is known
            connection.close()
        else:
            self._mergers.hand_over(connection, connection_id, lane)

    def _stop_mergers(self) -> None:
        if self._mergers is not None:
            self._mergers.close()

    async def _serve(self, listener: socket.socket) -> None:
        """Start the HTTP server and the mailbox, on the control thread."""
        run_url = f"{ROOT}/{{run}}"  # a route pattern: aiohttp matches `{run}`
        context = self.driver.context
        tls = self.options.tls
        authorize: Any = guard(
            self.options.secret, context, self._connections.new, is_local=tls is None
        )
        app = web.Application(middlewares=[authorize])
        app.add_routes(ControlSocket(self._reception).routes(run_url))
        handlers = Handlers(self._reception, self._board, self.history, self.options.secret)
        # Commands are the endpoints that can be called both by HTTP and through the mailbox.
        commands = [*handlers.commands(run_url), *self._transfers.commands(run_url)]
        app.add_routes([*handlers.routes(), *map(route, commands)])
        app.router.add_route("*", "/{anything:.*}", _not_found)
        self._runner = web.AppRunner(app, handle_signals=False, shutdown_timeout=GOODBYE_S)
        await self._runner.setup()
        assert self._runner.server is not None, "a runner that is set up has a server"
        log_options: dict[str, Any] = {"access_log": None, "logger": RequestLog(log)}
        new_protocol = partial(
            MeteredHandler,
            self._runner.server,
            loop=context.control.loop,
            keepalive_timeout=IDLE_S,
            auto_decompress=False,  # a small compressed body could expand without limit
            **log_options,
        )
        self._connections.open(listener, tls, new_protocol, self._hand_over)
        # A crash while enforcing the limits stops the service. A crash while updating the dashboard
        # is only logged.
        self._enforcing = start_task(self._enforce_limits(), on_crash=self._fail)
        self._recording = start_task(self._record_status(), on_crash=log_crash)
        if self.options.uses_mailbox:
            self._mailbox = SyncerMailbox(
                self._reception, self.options.secret, commands, self._fail
            )
            self._mailbox.open()

    # ------------------------------------------------------------ running

    async def _enforce_limits(self) -> None:
        """Every second: check `max_cost` and `max_hours`, and drop uploads that have stalled."""
        driver = self.driver
        idle_s = self.settings.service.upload_idle_s
        while True:
            await asyncio.sleep(min(SWEEP_S, idle_s / 2))
            self.bill.charge()
            why = self.bill.over_limit()
            if why and driver.phase == TRAINING:
                driver.context.control.ask(driver.stop_run, why)
            elif why and driver.phase in ("starting", INITIAL):  # there is nothing to merge yet
                self._fail(SyncerError(f"no site has brought a model yet, and {why}"))
            for upload_key in driver.uploads.forget_idle(time.monotonic() - idle_s):
                log.info("dropped the upload of %s, fragment %d: it had stalled", *upload_key)

    async def _record_status(self) -> None:
        """Every second: add the status to the dashboard's history, and log changes of health."""
        context = self.driver.context
        while True:
            await asyncio.sleep(SWEEP_S)
            try:
                status = await context.control.answer(self._board.status)
            except Refusal:
                return  # the service is stopping
            self.history.add(status)
            self._health_log.update(status["health"])
            if self.history.needs_saving:
                await context.workers.work(self.history.save)

    # ------------------------------------------------------------ stopping

    def _shut_down(self, is_clean: bool, has_ended: bool) -> None:
        """Stop everything, in reverse order of startup. Only a clean stop saves the state: after an
        error, it may be wrong.
        """
        context = self.driver.context
        if self._runner is not None:
            ending = self._stop_serving(self._runner, is_clean)
            asyncio.run_coroutine_threadsafe(ending, context.control.loop).result()
        context.workers.finish()
        self._stop_mergers()
        context.log.finish()
        if is_clean:
            self.history.save()
            context.control.ask(self.driver.snapshots.write_last).result()
            context.log.close(has_ended)
        context.control.stop()
        if self.driver.run is not None:  # in this thread, since the control thread may have failed
            self.driver.run.close()

    async def _stop_serving(self, runner: web.AppRunner, is_clean: bool) -> None:
        """On the control thread: end the periodic tasks, and close all connections."""
        self._enforcing.cancel()
        self._recording.cancel()
        await asyncio.wait([self._enforcing, self._recording])
        await self._connections.close()
        if self._mailbox is not None:
            await self._mailbox.close()
        if is_clean:  # so that open dashboards show the last status
            self.history.add(self._board.status())
        self.driver.is_stopping = True
        self._reception.close_all("the syncer is stopping")
        await runner.cleanup()
        await self._connections.break_off()


def _connect_to_ray(address: str, uses_mailbox: bool) -> None:
    """Join a Ray cluster for the mergers. Learners can't connect to mergers there."""
    from atoll.syncer.merger.on_ray import connect

    if not uses_mailbox:
        raise SyncerError(
            "with [service] ray, tiles travel through a bucket or a shared folder: put the run "
            "there with `atoll init --at` or `atoll move`"
        )
    try:
        connect(address)
    except ValueError as error:
        raise SyncerError(str(error)) from error


async def _not_found(_: web.Request) -> web.StreamResponse:
    raise web.HTTPNotFound
