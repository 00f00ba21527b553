"""The syncer of one run as a service: its threads, and how it starts and stops.

    control thread   the core, the timer, and all connections
    log thread       writes the run's log, which also tells standbys that this syncer is alive
    workers          hashing, decoding, merging, snapshots

Start: take over the run, read its log, then listen. Stop: stop listening, say goodbye, let the
workers finish, write a snapshot, close the log. Without TLS it only accepts local connections.
"""

from __future__ import annotations

import logging
import ssl
import threading
import time
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from atoll.access.addresses import Address, refuse_plain_listener
from atoll.access.passes import Secret
from atoll.blobs.disk import Disk
from atoll.blobs.folder import FolderBlobs
from atoll.blobs.interface import Blobs
from atoll.blobs.places import check_store
from atoll.links.relay import Relay
from atoll.run_log import Fenced, documents
from atoll.run_log.entries import LaidOut
from atoll.run_log.moving import moved_to
from atoll.run_log.reader import Recovered, blobs_of, read_run_in
from atoll.run_log.writer import Writer, begin_run, take_over
from atoll.syncer import Refusal, SyncerError
from atoll.syncer.accept import listen
from atoll.syncer.context import Context, Counts, make_workers
from atoll.syncer.control_thread import ControlThread
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.log_thread import LogThread
from atoll.syncer.open_run import check_initial_file
from atoll.syncer.recovery import RunSetup, layout_refusal, new_run, recover
from atoll.syncer.revocations import revocations_in
from atoll.syncer.running import Running
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.status import kept_status
from atoll.syncer.upload_memory import UploadMemory
from atoll.tensors import Layout

log = logging.getLogger("atoll.syncer")


@dataclass(frozen=True)
class SyncerOptions:
    """How to start a syncer, apart from the run's settings. The run is stored in `root`.

    `new`: start a new run. `after_entry`: take over only if the log still ends with this entry (0:
    unconditionally). `tapes`: a folder for a recording of all decisions. `run_file`: its text, for
    learners. `layout`: the model's layout; by default the first learner sends it. `letters`:
    learners can reach the store, but not this machine.
    """

    root: Path | str
    secret: Secret
    new: bool = False
    after_entry: int = 0
    tls: ssl.SSLContext | None = None
    tapes: Path | None = None
    disk: Disk | None = None
    run_file: str = ""
    layout: Layout | None = None
    letters: bool = False


@dataclass
class _Clock:
    """A monotonic clock that continues from the time of the restored core."""

    base_s: float = 0.0
    born_s: float = field(default_factory=time.monotonic)

    def now_s(self) -> float:
        return self.base_s + time.monotonic() - self.born_s

    def set_base(self, base_s: float) -> None:
        self.base_s = max(self.base_s, base_s)


class SyncerService:
    """Call `start()`, then `wait()` until it is over, and always `stop()`."""

    def __init__(self, settings: SyncerSettings, options: SyncerOptions) -> None:
        self.settings = settings
        self.options = options
        self.counts = Counts()
        self.error: Exception | None = None
        self.ended = threading.Event()
        """The run has ended. The service continues until it is stopped."""
        self._over = threading.Event()
        self._address: Address | None = None
        self._running: Running | None = None
        self._relay: Relay | None = None

    @property
    def address(self) -> Address:
        """Where it listens."""
        assert self._address is not None, "the service is not started"
        return self._address

    def start(self) -> Address:
        """Take over the run and listen. Raises SyncerError, StoreError, AccessError or OSError."""
        assert self._running is None, "a service is started once"
        service = self.settings.service
        if self.options.tls is None:
            refuse_plain_listener(service.host)
        listen(service.host, service.port).close()  # before taking over from a syncer on this port
        if self.options.new:  # otherwise the log may have these weights already
            check_initial_file(service.initial_file)
        self._running = self._prepare()
        try:
            self._address = self._running.serve(self.options.secret, self.options.tls)
            if self.options.letters:
                store, run = self._running.driver.context.log.blobs, self.settings.run.run
                self._relay = Relay(store, run, self.options.secret, self._address)
                self._relay.start()
        except BaseException:
            self.stop()
            raise
        return self._address

    def num_learners(self) -> int:
        """Learners that take part or are away; 0 when the service stops."""
        running = self._running
        try:
            return running.control.ask(running.driver.num_learners).result() if running else 0
        except Refusal:
            return 0

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the service is over. False if the time runs out first. See `error`."""
        return self._over.wait(timeout_s)

    def ask_to_stop(self) -> None:
        """Make `wait` return. Safe in a signal handler."""
        self._over.set()

    def stop(self) -> None:
        """Stop everything, after a last snapshot. May be called twice."""
        relay, self._relay = self._relay, None
        if relay is not None:
            relay.stop()
        running, self._running = self._running, None
        if running is not None:
            running.stop(snapshot=self.error is None, has_ended=self.ended.is_set())
        self._over.set()

    # ------------------------------------------------------------ inside

    def _prepare(self) -> Running:
        """Take over the run, read it, and prepare everything else."""
        clock, service, options = _Clock(), self.settings.service, self.options
        if options.layout is not None and (wrong := layout_refusal(self.settings, options.layout)):
            raise SyncerError(wrong)
        blobs, recovered, writer = self._own_run()
        workers = make_workers(service.merge_threads)
        control = ControlThread(clock.now_s, self._fail)
        log_thread = LogThread(writer, blobs, control.ask, workers.stopping, self._fail)
        log_thread.start()  # now: a standby wouldn't wait until a large run is read
        try:
            setup = RunSetup(self.settings, clock.now_s, options.tapes)
            found = recovered and recover(setup, blobs, recovered, clock.set_base)
        except BaseException:
            workers.finish()
            log_thread.finish()
            control.stop()
            raise
        context = Context(
            settings=self.settings,
            log=log_thread,
            memory=UploadMemory(service.memory_bytes),
            workers=workers,
            counts=self.counts,
            revocations=revocations_in(recovered),
            control=control,
            on_fatal=self._fail,
            on_ended=self.ended.set,
            run_file=options.run_file,
            in_bucket=options.letters,
        )
        if documents.kept(blobs, documents.RUN_FILE).decode() != options.run_file:
            documents.keep(blobs, documents.RUN_FILE, options.run_file.encode())
        times = kept_status(blobs).get("times", {})
        driver = SyncerDriver(context, times, recovered.snapshot if recovered else None)
        control.start(driver.next_deadline_s, driver.tick)
        if found:
            control.ask(driver.begin, *found).result()
        elif options.layout is not None:
            fresh = new_run(setup, options.layout, writer.epoch)
            fact = LaidOut(options.layout.to_dict())
            log_thread.write([fact], partial(driver.begin, fresh)).result()
        return Running(driver, setup)

    def _own_run(self) -> tuple[Blobs, Recovered | None, Writer]:
        """Start the run or take it over. A former owner notices when it next writes to the log."""
        options, run = self.options, self.settings.run.run
        if options.new:
            blobs = blobs_of(options.root, run, options.disk)
            check_store(blobs)
            writer = begin_run(blobs, run, self.settings.numbers())
            return blobs, None, writer
        blobs, recovered = read_run_in(options.root, run, options.disk)
        gone = moved_to(recovered)
        if gone and gone != f"{options.root}/{run}":
            raise SyncerError(f"this run was moved to {gone}: start its syncer from there")
        if 0 < options.after_entry < recovered.end.number:
            raise Fenced("its syncer came back while this standby was taking over")
        writer = take_over(blobs, recovered)
        if isinstance(blobs, FolderBlobs):
            blobs.remove_leftovers()
        return blobs, recovered, writer

    def _fail(self, error: Exception) -> None:
        """Stop the service after an error. Call it from any thread."""
        if self.error is None:
            self.error = error
            if isinstance(error, Fenced) and error.by_rollback:
                log.info("the run is being rolled back; merges will resume afterwards")
            elif isinstance(error, Fenced | SyncerError):
                log.error("%s", error)
            else:
                log.error("the syncer can't continue", exc_info=error)
        self._over.set()
