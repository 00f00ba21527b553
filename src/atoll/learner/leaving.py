"""Takes a learner out of its run, for `LearnerRuntime.close` (`runtime.py`).

    1. if the run's initial model isn't saved yet, wait for that    `await_initial_model`
    2. send the work that hasn't been merged yet, if there is time  `leave`
    3. stop the threads, and free the memory                        `_shut_down`

The *driver* (`driver.py`) is the thread that talks to the syncer, and sends the work. This thread
keeps copying the model's fragments for it meanwhile (`OneProcess.leave`, `Together.leave`).
The driver publishes its state in the *channel*. `processes` acts for all of the site's processes
together, whether there is one or several.
"""

from __future__ import annotations

import logging

from atoll.common.protocol import site
from atoll.core import events as ev
from atoll.core.outcomes import RunEnded
from atoll.learner.counters import Counters
from atoll.learner.distributed.one_process import OneProcess
from atoll.learner.distributed.together import Together
from atoll.learner.leave_signal import LeaveSignal
from atoll.learner.spot_checks import SpotChecks
from atoll.learner.step_reporter import StepReporter

INITIAL_MODEL_POLL_S = 0.5
INITIAL_MODEL_OUTAGE_S = 300.0
"""A loop that has ended stops waiting for the initial model after an outage this long."""
GOODBYE_S = 5.0
"""How long saying goodbye and closing the connections may take."""
WEIGHTS_REPLACED_WARNING = (
    "%s: its weights were replaced after the last step, as with an EMA or a checkpoint. That isn't "
    "training, so the work since its last merges isn't sent"
)
log = logging.getLogger("atoll.learner")


class Leaving:
    """The steps of leaving, in one of a site's processes. `name` is the learner's name."""

    def __init__(
        self,
        name: str,
        processes: OneProcess | Together,
        reporter: StepReporter,
        counters: Counters,
        leave_signal: LeaveSignal,
        spot_checks: SpotChecks,
    ):
        self._name, self._processes, self._channel = name, processes, processes.channel
        self._reporter, self._counters = reporter, counters
        self._spot_checks = spot_checks
        self._leave_signal = leave_signal
        """Whether this process has been told to leave, for example by SIGTERM."""

    def await_initial_model(self) -> None:
        """Wait until the run's initial model is saved, because no work can be sent until then.

        Gives up if the learner has stopped or must leave, or the syncer stays unreachable.
        """
        channel, processes = self._channel, self._processes
        if not self._is_initial_model_saved:
            log.info("%s: waiting until the initial weights are saved (Ctrl-C to skip)", self._name)
        unreachable_s = 0.0  # counted in polls, so that all processes give up together
        while not self._is_initial_model_saved:
            if channel.over or channel.crash:  # the learner has stopped, or its driver has crashed
                return
            must_leave = processes.must_leave(self._leave_signal.is_given)
            if must_leave or unreachable_s > INITIAL_MODEL_OUTAGE_S:
                return
            # Sleep for one poll. The condition is never true, because this loop does the checking.
            processes.wait(self._reporter.report(), lambda: False, INITIAL_MODEL_POLL_S)
            is_unreachable = bool(channel.trouble)
            unreachable_s = unreachable_s + INITIAL_MODEL_POLL_S if is_unreachable else 0.0

    @property
    def _is_initial_model_saved(self) -> bool:
        return self._channel.progress.has_begun

    def leave(self, limit_s: float | None, why: str, is_done: bool) -> None:
        """Send the remaining work if there is time, then shut down.

        `limit_s` is how long sending may take: None for as long as the link needs, and 0 to send
        nothing. `why` is for the logs. Without `is_done`, the run expects this learner back.
        """
        processes = self._processes
        # In an orderly leave, all of the site's processes come here, so they can act together.
        # With a `limit_s` of 0, this process may be the only one, as after an exception.
        is_orderly = limit_s is None or limit_s > 0
        if limit_s is None:
            limit_s = self._reporter.send_limit_s()
        if self._leave_signal.is_given:
            why, is_done = f"it received {self._leave_signal.name}", False
            log.info("%s: %s", self._name, why)
        try:
            has_stopped = bool(self._channel.why_over)
            if is_orderly and not has_stopped and self._spot_checks.were_weights_replaced():
                log.warning(WEIGHTS_REPLACED_WARNING, self._name)
                processes.tell_driver(ev.LeaveAsked(why, limit_s=0.0, is_done=is_done))
                limit_s = 0.0
            if is_orderly:  # even if no time is left, because other processes are waiting
                self._counters.wait_for_device()  # so that the last report is complete
                processes.leave(self._reporter.report(), ev.LeaveAsked(why, limit_s, is_done))
            if is_done or is_orderly:
                processes.say_goodbye()  # or the other processes take this exit for a crash
        finally:  # even after Ctrl-C
            self._shut_down(why, is_done=is_done, waits_for_operations=limit_s > 0)
        if limit_s > 0:  # the work was meant to be sent, so raise if the driver has crashed
            self._channel.raise_if_crashed()

    def _shut_down(self, why: str, *, is_done: bool, waits_for_operations: bool) -> None:
        """Stop the threads, release the model, and tell the supervisor (`atoll run`). Without
        `waits_for_operations`, a site with several processes abandons the copies and installs that
        are in progress.
        """
        operations = self._processes.operations
        # If the driver is still running, make it leave now, even in the middle of an upload.
        self._processes.tell_driver(ev.LeaveAsked(why, limit_s=0.0, is_done=is_done))
        self._processes.stop(GOODBYE_S, waits_for_operations=waits_for_operations)
        operations.model.before_writing()  # a GPU copy may still be reading the parameters
        operations.backup.release()
        if self._channel.has_run_ended:
            # `saved` is this site's copy of the model on disk. Keep it if `atoll up` has started
            # the site: `atoll down` uses it if the syncer's disk is lost.
            operations.saved.finish(keep_files=site.is_under_up())
        self._leave_signal.forget()  # restore the script's own signal handlers
        if self._channel.has_run_ended:
            site.report(RunEnded())
        site.tell_supervisor("left")
