"""Connects the training thread to the driver, for a learner that has a single process.

The driver (`learner/driver.py`) talks to the syncer in the background, and orders two kinds of
operation: a *cut* copies a fragment of the model for upload, and an *install* writes a merged
version of it. The training thread does each at the first *boundary* (between two optimizer steps)
after that operation has been prepared. `together.py` is the counterpart for several processes.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable

from atoll.core import events as ev
from atoll.core.workload.lease_reader import lacks_leases
from atoll.learner.channel import BoundaryDone, StepReport
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.ranks import Alone
from atoll.learner.driver import LearnerDriver

UNREACHABLE_S = 5.0
"""How long a leaving learner waits for a syncer that can't be reached."""
POLL_S = 0.5

log = logging.getLogger("atoll.learner")


class OneProcess:
    """Carries out the driver's operations in the training thread, for a learner with one process.

    While the loop trains, `cross_boundary` does the operations and reports to the driver.
    `wait_until_joined` does the same without steps until every fragment has arrived, and `leave`
    does so until the remaining work has been sent.

    `Together` offers the same methods for several processes, so the learner works with either. Some
    arguments are unused here, because only `Together` needs them.

    `channel` is the state that the driver shares with this thread.
    """

    ranks = Alone()
    can_leave_alone = True
    """A single process can send its remaining work after Ctrl-C, since it depends on no others."""
    steps_ahead = 1
    """How many steps the loop finishes after the driver has heard that it has to stop."""

    def __init__(self, operations: Operations, driver: LearnerDriver) -> None:
        self.operations, self.driver, self.channel = operations, driver, driver.channel
        self.must_stop = False
        """Whether the run has told the loop to stop, as of the last boundary."""

    def tell_driver(self, event: object) -> None:
        """Send an event to the driver."""
        self.driver.tell(event)

    def must_leave(self, was_told: bool) -> bool:
        """Whether the loop has to end. `was_told`: this process got a signal to leave."""
        return was_told

    def lacks_leases(self, report: StepReport) -> bool:
        """Whether the loop has to wait for more samples before its next step."""
        return lacks_leases(self.channel.progress.leases, report.lease, report.ahead)

    def cross_boundary(self, report: StepReport) -> None:
        """Cross a boundary: do the driver's operations, and report the step."""
        # Read this before reporting: the syncer's answer to the report assumes one more step.
        self.must_stop = self.channel.progress.must_stop
        num_ready = len(self.operations.ready)
        done = self.operations.carry_out(num_ready) if num_ready else ()
        self.channel.inbox.put(BoundaryDone(report, done))

    def wait(self, report: StepReport, condition: Callable[[], bool], limit_s: float) -> None:
        """Wait until `condition()` is true, the learner has stopped, or the time runs out.

        Unlike `idle_until`, this does no operations and sends no reports.
        """
        until_s = time.monotonic() + limit_s
        while not condition() and not self._has_stopped and time.monotonic() < until_s:
            self.channel.wake.wait(POLL_S)
            self.channel.wake.clear()

    def idle_until(self, report: StepReport, is_over: Callable[[], bool]) -> None:
        """Do the operations without training, until `is_over()`."""
        self.cross_boundary(report)
        while not is_over():
            self._wait_and_cross(report, POLL_S)

    def wait_until_joined(self, limit_s: float) -> str:
        """Install versions until every fragment is present. Returns the reason on failure.

        `limit_s` limits the time without progress, not the total time, because a large model takes
        a long time to download over a slow link.
        """
        while not (self.channel.joined or self._has_stopped or self._has_driver_crashed):
            last_progress_at_s = self.driver.last_join_progress_at_s()
            left_s = last_progress_at_s + limit_s - time.monotonic()
            if left_s <= 0:
                break
            self._wait_and_cross(StepReport(), left_s)
        return self.channel.why_not_joined()

    def install_final(self, report: StepReport) -> None:
        """The run has ended: install the final model."""
        self.driver.order_final_model()
        while not self.operations.is_idle and not self._has_driver_crashed:
            self._wait_and_cross(report, POLL_S)

    def leave(self, report: StepReport, leave: ev.LeaveAsked) -> None:
        """Send the remaining work. Don't wait long if the syncer can't be reached."""
        limit_s = leave.limit_s
        if limit_s <= 0:
            return
        self.cross_boundary(report)
        self.driver.tell(leave)
        if not self._has_stopped:
            text = "%s is leaving; sending its remaining work (up to %.0f s, Ctrl-C to skip)"
            log.info(text, self.driver.name, limit_s)
        until_s = time.monotonic() + limit_s + POLL_S
        give_up_at_s = math.inf  # an earlier deadline, which only runs during an outage
        while not (self._has_stopped or self._has_driver_crashed):
            now_s = time.monotonic()
            why_unreachable = self.channel.trouble
            if not why_unreachable:
                give_up_at_s = math.inf
            elif give_up_at_s == math.inf:
                give_up_at_s = now_s + UNREACHABLE_S
                text = "%s: can't send its remaining work (%s); waiting %.1f s for the syncer"
                log.warning(text, self.driver.name, why_unreachable, min(limit_s, UNREACHABLE_S))
            left_s = min(until_s, give_up_at_s) - now_s
            if left_s <= 0:
                return
            self._wait_and_cross(report, left_s)

    def say_goodbye(self) -> None:
        """Do nothing: there are no other processes to tell that this process is exiting."""

    def stop(self, limit_s: float, waits_for_operations: bool) -> None:
        """Stop the threads."""
        self.driver.wait_until_ended(limit_s)
        self.operations.stop(limit_s)

    @property
    def _has_stopped(self) -> bool:
        """Whether the learner has stopped for good: it has left or failed, or the run has ended."""
        return self.channel.over is not None

    @property
    def _has_driver_crashed(self) -> bool:
        return self.channel.crash is not None

    def _wait_and_cross(self, report: StepReport, left_s: float) -> None:
        """Wait briefly for the driver. Then cross a boundary, if any operations are ready."""
        self.channel.wake.wait(min(left_s, POLL_S))
        self.channel.wake.clear()
        if self.operations.ready:
            self.cross_boundary(report)
