"""Starts and stops the syncer for one run. `main.py` runs this service, and restarts it if needed.

The run's files are in a *store* (a folder or a bucket). They include its *log*, the durable record
of all merges and decisions, which only one syncer at a time may write. `start` creates these parts:

    1. the log's writer   `acquire_run` takes over the run, and reads its log
    2. `Context`          the threads (`threads.py`), and the other objects that all parts share
    3. `SyncerDriver`     connects the state machine that makes all decisions to the other parts
    4. `SyncerMonitor`    the cost, the status, and the checks that run every second
    5. `ApiServer`        serves the learners and the dashboard

The *mergers* do the tensor work. The driver starts them (`_start_mergers`) once it knows how the
model is split into fragments: from the log or, in a new run, from the first learner.

Decisions and requests are handled on the *control thread*, an asyncio loop. Slow work goes to the
*workers*, which are thread pools. A *standby* is a second syncer that takes over if this one dies.
With `options.uses_mailbox`, learners can't reach this machine, and send files through the store.

`stop` closes the learners' connections, lets the workers finish, writes a snapshot, and closes the
log. If a merge is in progress at that moment, it is either saved in the log or never announced.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import threading
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from atoll.common.observe.status import load_status
from atoll.common.protocol.addresses import Address, refuse_plain_listener
from atoll.common.protocol.passes import run_id
from atoll.common.store.log import Fenced, OtherRun
from atoll.common.store.log.reader import Recovered
from atoll.common.store.places import is_bucket
from atoll.core.reasons import ENDED
from atoll.syncer import Refusal, SyncerError
from atoll.syncer.api.accept import listen
from atoll.syncer.api.server import ApiServer
from atoll.syncer.capacity import scratch_folder, spare_memory_bytes, usable_cores
from atoll.syncer.context import Context, Counts
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.log_thread import LogThread
from atoll.syncer.merger import MergerFailed, MergerLost
from atoll.syncer.merger.pool import MergerPool, PoolOptions
from atoll.syncer.monitor import SyncerMonitor
from atoll.syncer.notes import Notes
from atoll.syncer.options import SyncerOptions
from atoll.syncer.recovery import recover
from atoll.syncer.revocations import revocations_in
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.takeover import acquire_run
from atoll.syncer.threads import ControlThread, Workers
from atoll.tensors import Layout

log = logging.getLogger("atoll.syncer")


class SyncerService:
    """One syncer, from startup to shutdown. Call `start()`, then `wait()` for the service to end.
    Always call `stop()` afterwards.
    """

    # `start` sets these.
    address: Address
    driver: SyncerDriver
    monitor: SyncerMonitor
    _api: ApiServer

    def __init__(self, settings: SyncerSettings, options: SyncerOptions) -> None:
        self.settings = settings
        self.options = options
        self.counts = Counts()
        self.error: Exception | None = None
        """The first error that stopped the service, from any thread."""
        self._should_stop = threading.Event()
        self._is_running = False
        self._mergers: MergerPool | None = None

    def start(self) -> Address:
        """Take over the run and listen. Raises SyncerError, StoreError, AccessError or OSError."""
        assert not self._is_running, "a service is started once"
        config = self.settings.service  # the run file's [service] table
        options = self.options
        if options.tls is None:
            refuse_plain_listener(config.host)  # without TLS, only loopback is allowed
        # If the port is taken, fail before displacing the syncer that has it.
        listen(config.host, config.port).close()
        if config.ray:
            _connect_to_ray(config.ray, options.uses_mailbox)
        self._open_run()
        self._is_running = True
        try:
            listener = listen(config.host, config.port)
            self._on_control_thread(self._serve(listener))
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
        except Refusal:  # the service is stopping after an error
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
            # `Fenced` means that another writer has taken over the log: here, `atoll rollback`.
            if isinstance(error, Fenced) and error.by_rollback:
                log.info("the run is being rolled back; merges will resume afterwards")
            elif isinstance(error, Fenced | MergerFailed | MergerLost | OtherRun | SyncerError):
                log.error("%s", error)  # these explain themselves, and need no traceback
            else:
                log.error("the syncer can't continue", exc_info=error)
        self._should_stop.set()

    def _on_control_thread(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine on the event loop that makes the decisions, and wait for it."""
        asyncio.run_coroutine_threadsafe(work, self.driver.context.control.loop).result()

    # ------------------------------------------------------------ starting

    def _open_run(self) -> None:
        """Take over the run, start the threads, and restore the run's state from its log."""
        options = self.options
        blobs, recovered, writer = acquire_run(self.settings, options)  # `blobs` is the store
        control, workers = ControlThread(on_fatal=self._fail), Workers(on_fatal=self._fail)
        context = Context(
            settings=self.settings,
            log=LogThread(
                writer,
                blobs,
                run_id(options.secret),
                ask=control.ask,  # runs a function on the control thread
                stopping=workers.stopping,
                on_fatal=self._fail,
            ),
            workers=workers,
            counts=self.counts,
            notes=Notes(count_refusal=self.counts.refuse),  # a rate-limited logger
            revocations=revocations_in(recovered),  # the invites that are no longer valid
            control=control,
            tapes=options.tapes,  # the folder in which to record decisions, if any
            in_bucket=options.uses_mailbox,
        )
        # Start this first: the log's entries show standby syncers that we are alive. Restoring a
        # large run is slow, and a standby would take over meanwhile.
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
        """Create the other parts. `recovered` is what the log contains; None for a new run."""
        run, usage, snapshot = None, None, None
        if recovered is not None:
            run = recover(context, recovered)
            usage = recovered.usage  # the money and time that the run has used
            snapshot = recovered.snapshot
        phase_times = load_status(context.log.blobs).get("times", {})
        self.driver = SyncerDriver(context, phase_times, snapshot, self._start_mergers)
        earlier_account = self.options.earlier  # work and cost if the run continues from a copy
        self.monitor = SyncerMonitor(self.driver, usage, earlier_account, on_fatal=self._fail)
        self.driver.on_phase = self.monitor.board.save  # save the status whenever the phase changes
        self._api = ApiServer(self.driver, self.monitor, self.options)
        context.control.start()
        if run is not None:
            self.driver.resume_now(run).result()

    def _start_mergers(self, layout: Layout) -> MergerPool:
        """Start the mergers. Their processes load in the background, while learners connect."""
        options = self.options
        store = f"{options.root}/{self.settings.name}"
        self._mergers = MergerPool(
            layout,
            PoolOptions(
                blobs=self.driver.context.log.blobs,
                store=store if is_bucket(store) else str(Path(store).absolute()),
                scratch=options.scratch or scratch_folder(self.driver.context.log.blobs),
                uplink=self.settings.uplink,  # how the learners' uploads are compressed
                num_learners=self.settings.protocol.M,  # how many the run expects
                num_cores=usable_cores(self.settings),
                spare_bytes=spare_memory_bytes(self.settings, layout),
                tls=options.tls,
                on_ray=bool(self.settings.service.ray),
                gate=self._api.tile_gate,  # decides which requests a merger may serve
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
        """On the control thread: start the API and the periodic tasks."""
        await self._api.open_http(listener, self._hand_over)
        self.monitor.start()
        if self.options.uses_mailbox:
            self._api.open_mailbox(self._fail)

    # ------------------------------------------------------------ stopping

    def _shut_down(self, is_clean: bool, has_ended: bool) -> None:
        """Stop everything, in reverse order of startup. Only a clean stop saves the state: after an
        error, it may be wrong.
        """
        context = self.driver.context
        if self._api.was_opened:
            self._on_control_thread(self._stop_serving(is_clean))
        context.workers.finish()
        self._stop_mergers()
        context.log.finish()  # only ends its thread: the log stays open for the last snapshot
        if is_clean:
            self.monitor.history.save()  # for the dashboard's charts
            context.control.ask(self.driver.snapshots.write_last).result()
            context.log.close(has_ended)
        context.control.stop()
        if self.driver.run is not None:  # in this thread, since the control thread may have failed
            self.driver.run.close()

    async def _stop_serving(self, is_clean: bool) -> None:
        """On the control thread: end the periodic tasks, and close all connections."""
        await self.monitor.stop()
        await self._api.stop_accepting()
        if is_clean:
            self.monitor.record_last_status()
        self.driver.is_stopping = True
        await self._api.close_connections()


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
