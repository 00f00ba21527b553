"""Runs the syncer as a process: handles signals, restarts the service, and picks the exit code.

`SyncerProcess` wraps `SyncerService`. It starts a new service after a *merger* (a worker that does
the tensor arithmetic) has died, or after `atoll rollback` has reset the run. It can also act as a
*standby*, which waits and takes over the run when the active syncer goes silent.

Only one syncer can write each entry of the run's log, so a syncer takes over by writing the next
entry. The previous syncer is then *fenced*: its next write raises `Fenced`. To avoid fencing a
healthy syncer, a restart or a standby names the last entry that it saw (`after_entry`). If the log
has grown since, somebody else is serving the run, and the new service raises `Fenced` instead.

The methods that serve are nested, and each handles one more kind of trouble:

    `_serve_once`           runs one service until it stops
    `serve`                 starts another after a lost merger or a rollback
    `serve_when_possible`   tries again while the disk is full

A standby runs `stand_by` instead of `serve_when_possible`. It calls `serve` whenever the active
syncer is gone.

SIGTERM and SIGINT stop the syncer cleanly. It also exits when the run is over and all learners have
left. If it is started again after that, it serves the model until it is stopped. This keeps a
supervisor from restarting it in a loop. The exit codes are:

    0  stopped as asked, or the run has ended         1  it couldn't continue
    2  a user error; the message says what to do      3  another syncer has taken over the run

A standby never exits with 3. It goes back to waiting.
"""

from __future__ import annotations

import logging
import os
import resource
import signal
import sys
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace

from atoll.common.protocol.addresses import refuse_plain_listener
from atoll.common.protocol.passes import run_id
from atoll.common.protocol.site import report, tell_supervisor
from atoll.common.store import BucketFailed, DiskFailed, DiskFull, StoreError
from atoll.common.store.log import Fenced
from atoll.common.store.log.identity import check_run
from atoll.common.store.log.reader import blobs_of
from atoll.core.outcomes import Refused
from atoll.errors import is_temporary
from atoll.syncer import SyncerError
from atoll.syncer.announce import announce_ready, announce_standby
from atoll.syncer.api.accept import listen
from atoll.syncer.merger import MergerLost
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.standby import EXIT, POLL_S, TAKE_OVER, OwnerWatch, StandbyDecision
from atoll.threads import exit_on_crash, new_thread

STOPPED, FAILED, MISTAKE, FENCED = 0, 1, 2, 3
"""The exit codes in the table above. `MISTAKE` is the user error."""
MAX_MERGER_LOSSES = 5
"""Give up after the mergers have died this many times in a row without completing a merge."""
LAST_EVALUATION_S = 600.0
"""How long to wait after the run for the sites to report their loss on the final model."""

log = logging.getLogger("atoll.syncer")


@dataclass
class SyncerProcess:
    """A syncer process. It serves the run, possibly after waiting as a standby."""

    settings: SyncerSettings
    options: SyncerOptions
    speaks_json: bool = False
    """Print JSON on standard output, instead of text on standard error."""
    takeover_after_s: float = 0.0
    """For a standby: take over when the other syncer has been silent for this long. 0 means
    that this process isn't a standby.
    """
    watches_stdin: bool = False
    """Stop when standard input is closed."""
    linger_s: float = 5.0
    """How long to keep serving after the run has ended and all learners have left."""
    _stopping: threading.Event = field(default_factory=threading.Event)
    """Set by `stop`. The process then starts no further service."""
    _service: SyncerService | None = None
    """The running service, if any. The main thread sets it, and `stop` reads it from any thread."""

    def run(self) -> int:
        """Run a syncer until it is told to stop. Raises errors that the user has to fix."""
        _raise_descriptor_limit()
        self.stop_on_signals()
        if self.watches_stdin:
            new_thread("parent", self.watch_stdin, on_crash=exit_on_crash).start()
        try:
            if self.takeover_after_s:  # this process is a standby
                return self.stand_by()
            return self.serve_when_possible()
        except Fenced as error:
            print(error, file=sys.stderr)
            return FENCED
        except (StoreError, OSError, ValueError) as error:
            if not is_temporary(error):
                raise
            log.error("can't start the syncer: %s", error)
            return FAILED
        finally:
            tell_supervisor("left")  # only has an effect under a supervisor, as in `atoll up`

    def stop(self) -> None:
        """Stop the service, or stop waiting to start it. Call it from any thread."""
        self._stopping.set()
        service = self._service  # read once, because the main thread may reset it
        if service is not None:
            service.ask_to_stop()

    def stop_on_signals(self) -> None:
        """Stop on SIGTERM and SIGINT, even if they arrive while the service is starting."""

        def on_signal(*_: object) -> None:
            # Stop from another thread: the interrupted main thread may hold a lock that `stop`
            # needs.
            new_thread("signal", self.stop, on_crash=exit_on_crash).start()

        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, on_signal)

    def watch_stdin(self) -> None:
        """Stop when standard input is closed, which means that the parent has died."""
        while os.read(sys.stdin.fileno(), 4096):
            pass
        log.warning("the parent process has ended: stopping")
        self.stop()

    # ------------------------------------------------------------ serving

    def serve_when_possible(self) -> int:
        """Serve the run. If the disk is full, wait until there is space."""
        has_logged = False
        while True:
            try:
                return self.serve(self.options)
            except DiskFull as error:
                if self.options.new:
                    raise  # no learner depends on this run yet, so report the error instead
                if not has_logged:
                    log.error("%s", error)
                has_logged = True
            if self._stopping.wait(POLL_S):
                return STOPPED

    def serve(self, options: SyncerOptions) -> int:
        """Run the service until it ends, and return the exit code. Raises if it can't start.

        `options` is for the first service. Later ones use `self.options`, which `_serve_once` has
        changed to continue the run.
        """
        service = self._serve_once(options)
        num_losses_in_a_row = 0
        while isinstance(service.error, MergerLost):
            if self._stopping.is_set():
                return STOPPED
            has_merged = bool(service.counts.merges)
            num_losses_in_a_row = 0 if has_merged else num_losses_in_a_row + 1
            if num_losses_in_a_row >= MAX_MERGER_LOSSES:
                log.error("mergers keep dying before their first merge: see the errors above")
                return FAILED
            log.warning("starting again with new mergers; nothing is lost")
            # If a standby has taken over since our last entry, this raises `Fenced`.
            our_last_entry = service.driver.context.log.last_entry.entry
            service = self._serve_once(replace(self.options, after_entry=our_last_entry))
        if isinstance(service.error, Fenced):
            if not service.error.by_rollback:
                return FENCED
            # `atoll rollback` fences the syncer by writing to the log, but doesn't serve the run.
            del service  # free the old merger's memory before the next service starts
            return self._resume_after_rollback()
        if service.error is None:
            return STOPPED
        if is_temporary(service.error):
            return FAILED
        report(Refused(str(service.error)))  # to the supervisor, so that `atoll up` can show why
        return MISTAKE

    def _serve_once(self, options: SyncerOptions) -> SyncerService:
        """Start a service, and return it when it has stopped."""
        service = self._service = SyncerService(self.settings, options)
        if self._stopping.is_set():
            service.ask_to_stop()
        port = service.start().port
        # Any later service continues this run, at the same address.
        self.options = replace(self.options, new=False)
        self.settings = self.settings.with_table("service", port=port)
        announce_ready(service, self.speaks_json)
        tell_supervisor("joined")  # for a syncer, this event means that it is serving
        self._wait_for_end(service)
        service.stop()
        self._service = None  # a standby may wait for days, and shouldn't keep a merger's state
        return service

    def _resume_after_rollback(self) -> int:
        """Take the run back once `atoll rollback` is done. If a standby takes it first, wait until
        that syncer stops.
        """
        # The watch polls the run's log, and says when its current writer is gone.
        watch = OwnerWatch(blobs_of(self.options.root, self.settings.name))
        while (decision := watch.poll()).action != TAKE_OVER:
            if decision.action == EXIT or self._stopping.wait(POLL_S):
                return STOPPED
        return self.serve(replace(self.options, after_entry=decision.entry))

    # ------------------------------------------------------------ when a service should stop

    def _wait_for_end(self, service: SyncerService) -> None:
        """Wait until the service has to stop, or until the run is over and its learners are gone.

        Here and below, `service.wait(seconds)` sleeps, and returns True as soon as the service has
        been asked to stop or has failed.
        """
        if service.has_ended and not service.num_learners():
            # This syncer was started after the run's end, such as to export the model.
            log.info(
                "the run is over; this syncer will keep serving the model until you stop it. To "
                "train longer, raise the budget in the run file first"
            )
            while service.has_ended:  # a site whose config trains for longer reopens the run
                if service.wait(POLL_S):
                    return
        while not service.has_ended:
            must_stop = service.wait(POLL_S)
            if must_stop and not service.has_ended:  # the run may have ended during the wait
                return
        self._wait_for_sites_to_finish(service)
        # After a lost merger, `serve` starts a new service: learners may need the last versions.
        if not isinstance(service.error, MergerLost):
            self.stop()

    def _wait_for_sites_to_finish(self, service: SyncerService) -> None:
        """After the run's end, wait until the learners have left and reported their final loss."""
        log.info("the run is over; this syncer will exit when all sites have left")
        while service.num_learners():  # a disconnected learner counts until it is timed out
            if service.wait(POLL_S):
                break
        service.wait(self.linger_s)  # so that an open dashboard can show the end
        until_s = time.monotonic() + LAST_EVALUATION_S
        while service.monitor.history.final_losses.is_waiting and time.monotonic() < until_s:
            if service.wait(self.linger_s):
                break

    # ------------------------------------------------------------ standing by

    def stand_by(self) -> int:
        """Wait, and take over when the active syncer is gone. Returns the exit code."""
        self._check_address()
        blobs = blobs_of(self.options.root, self.settings.name)
        with suppress(BucketFailed, DiskFailed):  # a takeover checks it again
            # Fail now if the store holds another run of the same name.
            check_run(blobs, run_id(self.options.secret))
        watch = OwnerWatch(blobs, self.takeover_after_s)
        last_announced = ""
        while not self._stopping.is_set():
            decision = watch.poll()
            if decision.why != last_announced:
                last_announced = decision.why
                announce_standby(self.settings.name, decision, self.speaks_json)
            if decision.action == EXIT:
                return STOPPED
            if decision.action == TAKE_OVER:
                code = self._take_over(decision)
                if code is not None:
                    return code
                print("this syncer is back on standby", file=sys.stderr)
            self._stopping.wait(POLL_S)
        return STOPPED

    def _take_over(self, decision: StandbyDecision) -> int | None:
        """Take over and serve. Returns the exit code, or None to go back on standby: if the
        takeover fails, or another syncer takes over later.
        """
        try:
            code = self.serve(replace(self.options, after_entry=decision.entry))
        except (Fenced, DiskFull, DiskFailed, BucketFailed) as error:
            log.warning("%s", error)
            return None
        return None if code == FENCED else code

    def _check_address(self) -> None:
        """Check up front that this standby can listen, rather than failing during a takeover."""
        host, port = self.settings.service.host, self.settings.service.port
        if self.options.tls is None:
            refuse_plain_listener(host)
        try:
            listen(host, port).close()
        except OSError as error:
            text = (
                "A standby needs its own address, listed in the invite alongside the first syncer's"
            )
            raise SyncerError(f"{error}. {text}") from error


def _raise_descriptor_limit() -> None:
    """Raise the limit on open files, because every connection needs one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError) as error:  # some systems reject their own hard limit
        log.info("can't raise the limit on open files from %d to %d: %s", soft, hard, error)
