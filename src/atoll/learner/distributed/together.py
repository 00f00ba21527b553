"""Keeps the processes of one learner in step, so that all do the same cuts and installs together.

A *cut* copies a fragment of the model for upload, and an *install* writes a merged version of it.
The driver, a thread in the first process that talks to the syncer, orders these operations.

At each boundary (between two optimizer steps), every process sends a `RankStatus` that says how
many operations it is ready to do, and reads the statuses from the previous boundary. If an
operation was ready in every process then, they all do it now. Because the statuses are one step
old, no process waits longer than it already does for the training loop's collectives.

The run's progress and the decision to stop come from the same statuses, so all processes agree on
them too.

When no steps are being taken, the processes keep crossing boundaries, in one of two ways:

    wait, idle_until   each process tests a condition, which has to give the same answer in all
    cross_until        only the first process tests it, and tells the others with `RankStatus.stop`.
                       Joining, leaving and the final install use this: they depend on the driver

A `Channel` holds the driver's news, such as the run's progress, or why the learner has stopped
(`over`). The driver only exists in the first process, so its news travels with the statuses:

    driver -> `_local_channel` -> `_own_status` -> all processes -> `_apply_statuses` -> `channel`
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import msgspec
import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from atoll.common.links import LinkError
from atoll.core import events as ev
from atoll.core.messages import RunProgress
from atoll.core.reasons import Reason
from atoll.core.workload.lease_reader import lacks_leases
from atoll.learner.channel import BoundaryDone, Channel, StepReport
from atoll.learner.device_scalars import Scalar, finite_metrics
from atoll.learner.distributed.lifeline import Lifeline
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.rank_status import CRASHED, ENDED, FAILED, RUNNING, RankStatus
from atoll.learner.distributed.ranks import EVERY_PROCESS, Ranks
from atoll.learner.distributed.tasks import Operation
from atoll.learner.driver import LearnerDriver
from atoll.learner.errors import LearnerOverError

MIN_PATIENCE_S = 5.0
"""When leaving, wait at least this long for the other processes to end their loops."""
PAUSE_S = 0.01
"""The pause between boundaries when no steps are being taken."""
HASTY_STOP_S = 0.1
"""How long to wait for a background thread if the other processes may be gone."""
_PROGRESS = msgspec.json.Decoder(RunProgress)


class Together:
    """Coordinates a learner that has several processes. It has the same methods as `OneProcess`.

    Each process has an instance, but only the first process has a `driver`.
    """

    can_leave_alone = False
    """After Ctrl-C or an error, the others may be gone, so the remaining work can't be sent."""
    steps_ahead = 2
    """How many steps the loop finishes after the driver has heard that it has to stop. That is one
    more than with a single process, because the statuses are one step old.
    """

    def __init__(
        self, ranks: Ranks, operations: Operations, channel: Channel, driver: LearnerDriver | None
    ):
        self.ranks = ranks
        """Gathers the statuses of all processes, in the background."""
        self.operations = operations
        """This process's pending cuts and installs."""
        self.driver = driver
        self._local_channel = channel
        """In the first process, the driver's channel. In every process, it records crashed
        threads.
        """
        self.channel = Channel()
        """The channel that the learner reads. It is filled from the statuses, so it is the same in
        every process."""
        self.tokens = 0
        """Tokens that all processes have trained on, as of the previous boundary."""
        self.leaves_within_s = math.inf
        """How long leaving may take. Infinite until a process gets a signal, or ends its loop."""
        self.now_s = 0.0
        """The first process's clock, so that all processes agree on deadlines."""
        self._lifeline = Lifeline(ranks)
        self._num_done = 0
        """How many operations have been carried out, in total."""
        self._num_steps = 0
        """How many steps this process's optimizer has taken."""
        self._out_of_step_error = ""
        """The error message, once the processes were seen at different optimizer steps."""
        self._raise_at_step = 0
        """The step after which every process raises that error."""
        self._statuses: list[RankStatus] = []
        """Every process's status at the previous boundary. Empty until the second boundary."""

    def count_steps_of(self, optimizer: Optimizer) -> RemovableHandle:
        """Count the optimizer's steps, to notice when processes are out of step."""

        @torch.compiler.disable  # type: ignore[untyped-decorator]
        def stepped(*_: object) -> None:
            self._num_steps += 1

        return optimizer.register_step_post_hook(stepped)

    # ------------------------------------------------------------ in the training thread

    @property
    def must_stop(self) -> bool:
        """Whether the run has told the loop to stop, as of the last boundary."""
        return self.channel.progress.must_stop

    def lacks_leases(self, report: StepReport) -> bool:
        """Whether the loop has to wait for more samples. The first process decides, because the
        others may not read the loader.
        """
        return bool(self._statuses) and self._statuses[0].lacks_leases

    def tell_driver(self, event: object) -> None:
        """Send an event to the driver, if it runs in this process."""
        if self.driver is not None:
            self.driver.tell(event)

    def must_leave(self, was_told: bool) -> bool:
        """Whether the loop has to end. `was_told` says that this process was told to leave. It is
        ignored in favor of the gathered statuses, so that all loops end after the same step.
        """
        return self.leaves_within_s < math.inf

    def cross_boundary(
        self, report: StepReport, *, is_closing: bool = False, stop: bool = False
    ) -> None:
        """Cross a boundary: do the operations that were ready in all processes at the previous
        boundary, and send this process's status.

        This only waits for processes that haven't yet reached the previous boundary. `is_closing`
        says that this process's loop has ended, and `stop` ends `cross_until` in all processes.
        """
        self._raise_if_out_of_step()
        statuses = self._statuses = self.ranks.finish_gather()
        done: Sequence[Operation] = ()
        if statuses:
            self._apply_statuses(statuses)
            # Both counts are totals since the start, so their difference is what is new.
            num_ready_everywhere = min(status.num_ready for status in statuses)
            if num_ready_everywhere > self._num_done:
                done = self.operations.carry_out(num_ready_everywhere - self._num_done)
                self._num_done = num_ready_everywhere
        # Take the status first, so that it can't yet contain the syncer's answer to this report.
        status = self._own_status(report, is_closing, stop)
        if self.driver is not None:
            of_site = report._replace(tokens=self.tokens, metrics=self._site_metrics(report))
            self.driver.tell(BoundaryDone(of_site, done))
        self.ranks.start_gather(status)

    def cross_until(
        self, report: StepReport, should_stop: Callable[[LearnerDriver], bool], *, is_closing: bool
    ) -> None:
        """Do operations, without training, until `should_stop` is true in the first process."""
        while True:
            stop = self.driver is not None and should_stop(self.driver)
            self.cross_boundary(report, is_closing=is_closing, stop=stop)
            if self.channel.crash is not None:  # a thread has crashed, in some process
                return
            # Compare `is_closing` to ignore a `stop` that was meant for an earlier call of this
            # method, before the first process's loop ended.
            first = self._statuses[0] if self._statuses else None
            if first is not None and first.stop and first.is_closing == is_closing:
                return
            time.sleep(PAUSE_S)

    def wait(self, report: StepReport, condition: Callable[[], bool], limit_s: float) -> None:
        """Do operations, without training, until `condition()` is true, the run is over, or the
        time runs out. All processes return together.
        """
        self.cross_boundary(report)
        until_s = self.now_s + limit_s
        while not condition() and self.now_s < until_s and self.channel.over is None:
            time.sleep(PAUSE_S)
            self.cross_boundary(report)

    def idle_until(self, report: StepReport, is_over: Callable[[], bool]) -> None:
        """Do operations, without training, until `is_over()` is true or the run is over."""
        self.wait(report, is_over, math.inf)

    def wait_until_joined(self, limit_s: float) -> str:
        """Install versions until every fragment is present. Returns the reason on failure.

        `limit_s` limits the time without progress, not the total time. This also starts the
        `Lifeline`, which notices dead processes.
        """

        def should_stop(driver: LearnerDriver) -> bool:
            last_progress_at_s = driver.last_join_progress_at_s()
            is_stalled = time.monotonic() > last_progress_at_s + limit_s
            return driver.channel.joined or driver.channel.over is not None or is_stalled

        self._lifeline.start()
        self.cross_until(StepReport(), should_stop, is_closing=False)
        return self.channel.why_not_joined()

    def leave(self, report: StepReport, leave: ev.LeaveAsked) -> None:
        """Send the remaining work once every process has ended its loop.

        `leave` is the request for the driver. It gets the shortest time limit of any process.
        """
        limit_s = leave.limit_s
        until_s = math.inf  # until the driver has been asked to leave

        def should_stop(driver: LearnerDriver) -> bool:
            """Ask the driver to leave once all loops have ended, and then wait for it."""
            nonlocal until_s
            are_all_closing = bool(self._statuses) and all(
                status.is_closing for status in self._statuses
            )
            if are_all_closing and math.isinf(until_s):
                left_s = min(limit_s, self.leaves_within_s)
                until_s = time.monotonic() + left_s
                driver.tell(replace(leave, limit_s=left_s))
            is_over = driver.channel.over is not None and self.operations.is_idle
            return is_over or time.monotonic() > until_s

        # While the run continues, another process may never end its loop, so don't wait long for
        # it. After the run's end, every loop has ended. A late process is then saving, and gets
        # time.
        if self.channel.over is None:
            self.ranks.patience_s = max(limit_s, MIN_PATIENCE_S)  # the timeout of a gather
        report = report._replace(leaves_within_s=min(limit_s, report.leaves_within_s))
        self.cross_until(report, should_stop, is_closing=True)

    def install_final(self, report: StepReport) -> None:
        """Install the final model in every process."""
        if self.driver is not None:
            self.driver.order_final_model()
        self.cross_until(report, lambda _: self.operations.is_idle, is_closing=False)
        self.say_goodbye()  # the run is over, so a restart would gain nothing

    def say_goodbye(self) -> None:
        """Tell the other processes that this process's exit is no crash. They may still be
        saving.
        """
        self._lifeline.close(says_goodbye=True)

    def stop(self, limit_s: float, waits_for_operations: bool) -> None:
        """Stop the threads. Only with `waits_for_operations` may they finish their current work."""
        self._lifeline.close(says_goodbye=False)
        if self.driver is not None:
            self.driver.wait_until_ended(limit_s)
        self.operations.stop(limit_s if waits_for_operations else HASTY_STOP_S)

    def _apply_statuses(self, statuses: Sequence[RankStatus]) -> None:
        """Update `channel` and the totals from the statuses of all processes."""
        channel, first = self.channel, statuses[0]
        # All processes have to be at the same step. Otherwise their parameters differ.
        num_steps = [status.num_steps for status in statuses if not status.is_closing]
        if len(set(num_steps)) > 1 and not self._out_of_step_error:
            self._out_of_step_error = (
                f"this site's processes are out of step (optimizer steps taken: {num_steps}): "
                f"{EVERY_PROCESS}"
            )
            # The process that is furthest ahead only sees these statuses after its next step.
            self._raise_at_step = max(num_steps) + 1
        self._raise_if_out_of_step()
        self.tokens = sum(status.tokens for status in statuses)
        self.leaves_within_s = min(status.leaves_within_s for status in statuses)
        self.now_s = first.now_s
        channel.joined, channel.incarnation = first.joined, first.incarnation
        channel.progress = _PROGRESS.decode(first.json.rstrip(b"\0"))  # padded to a fixed size
        for rank, status in enumerate(statuses):
            if status.end == CRASHED:
                channel.crash = channel.crash or LinkError(f"in process {rank}: {status.text}")
        # `text` is why the syncer is unreachable while running, and later why the learner ended.
        if first.end == RUNNING:
            channel.trouble = first.text
        elif first.end != CRASHED:
            channel.over = Reason(first.code, first.text)
            channel.failed = first.end == FAILED

    def _site_metrics(self, report: StepReport) -> Mapping[str, Scalar]:
        """In the first process: its own metrics, or those of the first process that has a loss. In
        a pipeline, that is the last stage.
        """
        if "loss" in report.metrics:
            return report.metrics
        others = (status.json.rstrip(b"\0") for status in self._statuses[1:])
        found = next(filter(None, others), None)
        return report.metrics if found is None else msgspec.json.decode(found)

    def _raise_if_out_of_step(self) -> None:
        """Raise after the same step in every process, so that none of them hangs."""
        if self._out_of_step_error and self._num_steps >= self._raise_at_step:
            raise LearnerOverError(self._out_of_step_error)

    def _own_status(self, report: StepReport, is_closing: bool, stop: bool) -> RankStatus:
        """What this process tells the others. `_apply_statuses` reads it at the next boundary."""
        num_ready = self._num_done + len(self.operations.ready)
        own = self._local_channel
        crash, over, progress = own.crash, own.over, own.progress
        end, code, text = RUNNING, "", own.trouble
        if crash is not None:
            end, text = CRASHED, f"{type(crash).__name__}: {crash}"
        elif over is not None:
            end = FAILED if own.failed else ENDED
            code, text = over.code, over.sentence
        return RankStatus(
            num_ready=num_ready,
            num_steps=self._num_steps,
            tokens=report.tokens,
            leaves_within_s=report.leaves_within_s,
            is_closing=is_closing,
            stop=stop,
            joined=own.joined,
            lacks_leases=lacks_leases(progress.leases, report.lease, report.ahead),
            now_s=time.monotonic(),
            incarnation=own.incarnation,
            json=msgspec.json.encode(progress) if self.ranks.is_first else _metrics_of(report),
            end=end,
            code=code,
            text=text,
        )


def _metrics_of(report: StepReport) -> bytes:
    """A process's finite metrics as JSON; empty unless they include a loss."""
    if "loss" not in report.metrics:
        return b""
    return msgspec.json.encode(finite_metrics(report.metrics))
