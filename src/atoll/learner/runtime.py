"""`LearnerRuntime`: the part of a learner that runs in the training loop's thread.

Users see it through `Learner` (`learner.py`), whose docstrings describe the members that both
classes have. Atoll's own code, such as `Site` and the loaders, uses the runtime directly. Facts
about the run, such as `progress` and `terms`, come from its base class (`learner_facts.py`).

The loop calls `step()` after each optimizer step. That moment between two steps is a *boundary*.
There, `step()` copies the fragments (parts of the model) that are due for a merge, installs merged
ones, and reports to the *driver* (`driver.py`), the thread that talks to the syncer. It never waits
for the network, the syncer, another learner or the GPU, until this site has no samples left to
train on. The driver shares its state through a `Channel`.

A site may train with several processes, which each have a runtime. `processes` does the copying and
installing, at the same boundary in all of them. The *supervisor* is `atoll run`, if that has
started the script. The module `site` sends messages to it.

Several things can be over, and they usually happen in this order:

    channel.progress.must_stop   this site has trained on all of its data. It may still get more
    channel.progress.is_over     the run has ended, but its final model may still be on its way
    channel.over                 the driver has stopped, for this reason (`why_over`). `has_ended`:
                                 because the run has ended. `channel.failed`: because of an error
    is_closed                    the learner is leaving the run, or has left it

`processes.must_stop` is `channel.progress.must_stop` as of the last boundary.

A loop can end in four ways, which all lead to `close`:

    the run is over           `step` installs the final model, and returns False
    a signal, as SIGTERM      `step` returns False, and `close` sends the remaining work
    the loop ends by itself   `close` sends the remaining work
    an exception              `exit_block` or `_close_at_exit` leaves. `_send_limit_after` decides
                              whether the remaining work is safe to send
"""

from __future__ import annotations

import atexit
import logging
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NoReturn, Protocol

from torch.optim import Optimizer

from atoll.common.links import forks
from atoll.common.protocol import site
from atoll.common.protocol.limits import MAX_METRICS, metric_name
from atoll.core import events as ev
from atoll.core.job import Assignment
from atoll.core.learner.state import NON_FINITE
from atoll.core.outcomes import Crashed, PartDone, SentHome, outcome_of
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.received import Received
from atoll.core.workload.order import EpochOrder
from atoll.learner.change_printer import ChangePrinter
from atoll.learner.data import SharedSamples
from atoll.learner.device_scalars import Scalar, one_number
from atoll.learner.distributed.one_process import OneProcess
from atoll.learner.distributed.together import Together
from atoll.learner.errors import DriverDiedError, LearnerOverError, TrainingOver
from atoll.learner.learner_facts import LearnerFacts
from atoll.learner.leave_signal import LeaveSignal
from atoll.learner.leaving import GOODBYE_S, Leaving
from atoll.learner.membership import Membership
from atoll.learner.spot_checks import SpotChecks
from atoll.learner.step_reporter import StepReporter
from atoll.learner.supervisor_reports import SupervisorReports

PRINT_CHANGES_EVERY = 16
"""Steps between two checks for changes to print, such as a new learning-rate factor."""
OTHER_SIZE = (
    "the run shares %d items, but this data has %d: this site reads all of it, in its own order. "
    "To divide it among the sites, set dataset_items or num_streams in [run] to that number"
)
NO_LEASES = (
    "%s has trained all samples that it was given, and waits for the syncer to give it more: %s"
)
OTHER_DATA = "the run has begun to hand out another dataset meanwhile: restart this site's command"
log = logging.getLogger("atoll.learner")


class Removable(Protocol):
    """A hook's handle, or anything else that can be undone."""

    def remove(self) -> None:
        """Remove the hook."""


class LearnerRuntime(LearnerFacts):
    """Counts the steps, exchanges fragments between steps, and leaves the run in an orderly way."""

    def __init__(
        self,
        processes: OneProcess | Together,
        membership: Membership,
        optimizers: Sequence[Optimizer],
        spot_checks: SpotChecks,
        hooks: Sequence[Removable],
    ):
        super().__init__(processes, membership)
        self.optimizers = optimizers
        """The optimizers that take the steps, without the wrappers of libraries."""
        self.hooks = list(hooks)
        """Hooks on the model and its optimizer, removed when the learner closes."""
        self.notice = LeaveSignal()
        """`notice.is_given` says whether a signal has told this process to leave."""
        self.is_closed = False
        self.is_in_with_block = False
        """Whether the script uses a `with` block, and so can continue after its loop."""
        self.has_read_assignment = False
        """Whether the script has read `Learner.assignment`. If not, its loop can't follow it."""

        counters, notice = self._counters, self.notice  # the base class counts steps and tokens
        self._spot_checks = spot_checks
        """Checks that the model which Atoll merges is the model that the loop trains."""
        self._reporter = StepReporter(processes, membership, counters, notice)
        """Builds the report that each boundary sends to the driver."""
        self._supervisor = SupervisorReports(membership, self._channel, counters, notice)
        self._leaving = Leaving(self.name, processes, self._reporter, counters, notice, spot_checks)
        self._change_printer = ChangePrinter(membership)

        self._refused_metrics: set[str] = set()
        """The metrics that `show` has already warned about."""
        self._num_forks_at_join = forks.num_forks
        self._has_final_model = False
        """Whether `should_continue` has installed the run's final model, or is doing so."""
        self._is_busy = False
        """True inside a `busy` block."""
        self._is_in_boundary = False
        """True during a boundary, when a version may be only partly installed."""

    @property
    def _is_forked_child(self) -> bool:
        """Whether this is a fork of the process that joined, such as a DataLoader's worker."""
        return forks.num_forks != self._num_forks_at_join

    @property
    def _has_driver(self) -> bool:
        """Whether the driver runs in this process. Of a site's processes, only the first has it."""
        return self._processes.driver is not None

    # ------------------------------------------------------------ the loop

    def step(self, *, tokens: Scalar, loss: Scalar | None = None, applied: bool = True) -> bool:
        """Count a step and handle the boundary after it. Returns whether to continue.

        `applied` is False if the optimizer skipped its update, as a GradScaler may make it do.
        """
        self._channel.raise_if_crashed()
        if self.is_closed:
            raise LearnerOverError("this learner is closed: join again")
        if self._is_forked_child:
            raise LearnerOverError("this process was forked: call step() in the one that joined")
        self._counters.skipped = 0 if applied else self._counters.skipped + 1  # steps in a row
        if applied:
            self._counters.count_step()
            self._supervisor.stepped()
            self._counters.record_tokens_and_metrics(tokens, loss)
            self._spot_checks.stepped()
            if self._counters.step % PRINT_CHANGES_EVERY == 1 and self._has_driver:
                self._change_printer.print_new(self._channel.progress, self._reporter.received)
        if self._reporter.leased is not None:
            self._reporter.leased.stepped()
        self._is_in_boundary = True
        report = self._reporter.report()
        self._processes.cross_boundary(report)  # copies and installs fragments
        if self._processes.lacks_leases(report):
            self._wait_for_leases()
        if self._processes.must_stop:
            self._wait_while_out_of_data()
        self._is_in_boundary = False
        self._install_final_model_if_over()
        self._spot_checks.note_weights()  # for `were_weights_replaced`
        return self.should_continue()

    def show(self, **metrics: Scalar) -> None:
        """Queue metrics for the next report. Warns once about each that can't be shown."""
        for given, value in metrics.items():
            name, number = metric_name(given), one_number(value)
            why = ""
            if number is None:
                why = "it isn't a single number"
            elif not self._counters.has_room_for(name):
                why = f"the limit of {MAX_METRICS} has been reached"
            else:
                self._counters.queue_metric(name, number)
                if self._has_final_model:  # no step follows, so give it to `atoll run`
                    site.tell_supervisor("shown", f"{name}={float(number)}")
            if why and name not in self._refused_metrics:
                self._refused_metrics.add(name)
                log.warning("%s: can't show the metric %r: %s", self.name, name, why)

    def should_continue(self) -> bool:
        """Return whether the loop should continue. Raises if the learner has failed, and installs
        the final model if the run has ended.
        """
        channel = self._channel
        is_driver_running = channel.crash is None and channel.over is None
        if is_driver_running:
            return not self.is_closed and not self._processes.must_leave(self.notice.is_given)
        self._handle_stopped_driver()
        return False

    def _handle_stopped_driver(self) -> None:
        """Raise if the driver has crashed or failed. Install the final model once if it's due."""
        channel = self._channel
        channel.raise_if_crashed()
        if channel.failed and channel.over is not None:
            self._raise_failure(channel.over)
        if self.has_ended and not (self._has_final_model or self.is_closed):
            self._has_final_model = True
            self._processes.install_final(self._reporter.report())
            channel.raise_if_crashed()

    def _raise_failure(self, why: Reason) -> NoReturn:
        """Tell `atoll run` whether a restart may help, and end the loop with an error."""
        outcome = outcome_of(why, failed=True, may_restart=why.code == NON_FINITE)
        if isinstance(outcome, SentHome) and site.is_supervised():
            # The run doesn't want this site now, as when it is suspended. Exit without a traceback.
            self.close(limit_s=0.0, why=outcome.why, is_done=False)
            site.go_home(why)  # exits the process
        site.report(outcome or Crashed())
        raise LearnerOverError(self.why_over, retryable=isinstance(outcome, Crashed))

    def _wait_for_leases(self) -> None:
        """Wait until this site has samples for its next steps, or the loop has to stop."""
        channel, report = self._channel, self._reporter.report()
        began_s, has_said_why = time.monotonic(), False

        def is_wait_over() -> bool:
            nonlocal has_said_why
            if channel.trouble and self._has_driver and not has_said_why:
                log.warning(NO_LEASES, self.name, channel.trouble)
                has_said_why = True
            run = channel.progress
            if run.must_stop or run.is_over or not run.lease_items:
                return True
            return not (self._processes.lacks_leases(report) and self.should_continue())

        self._processes.idle_until(report, is_wait_over)
        if not channel.progress.lease_items:
            raise LearnerOverError(OTHER_DATA, retryable=True)
        if self._counters.last_step_at_s:  # don't count the wait as part of a step
            self._counters.last_step_at_s += time.monotonic() - began_s

    def _wait_while_out_of_data(self) -> None:
        """This site has trained on all of its data. Keep sending its remaining work, until the run
        is over or assigns it more data.
        """
        channel = self._channel
        began_s = time.monotonic()
        self._counters.wait_for_device()
        self._reporter.is_out_of_data = True

        def is_wait_over() -> bool:
            return not channel.progress.must_stop or not self.should_continue()

        self._processes.idle_until(self._reporter.report(), is_wait_over)
        if not (channel.progress.must_stop or channel.progress.is_over):  # there is more data
            self._reporter.is_out_of_data = False
            if self._counters.last_step_at_s:  # don't count the wait as part of a step
                self._counters.last_step_at_s += time.monotonic() - began_s
            report = self._reporter.report()
            self._processes.cross_boundary(report)
            if self._processes.lacks_leases(report):  # its reserve has gone to the others
                self._wait_for_leases()

    def _install_final_model_if_over(self) -> None:
        """If the run is over, wait for its final model and install it, or raise. A loop that kept
        training meanwhile could reach its own end, and save an old model as the result.
        """
        is_over = self._channel.progress.is_over or self.has_ended
        if is_over and not self._has_final_model:
            # Wait until the loop has to end. The driver gives up if nothing arrives.
            report = self._reporter.report()
            self._processes.wait(report, lambda: not self.should_continue(), math.inf)
            self.should_continue()  # called because it installs the final model, or raises

    def refresh_with(self, refresh: Callable[[Sequence[str]], None]) -> None:
        """Set the callback that updates the tensors which Atoll merges, if they are only copies
        of the ones that the loop trains. See `Learner.refresh_with`.
        """
        self._processes.operations.model.refresh = refresh

    def note_inputs(self, received: Received) -> None:
        """Set the counts and checksums of the model's inputs, for the next reports."""
        self._reporter.received = received

    # ------------------------------------------------------------ data

    def shared_samples(
        self, num_samples: int, step_samples: int, num_prefetched: int
    ) -> SharedSamples:
        """Return the source of sample indices for a dataset of this size.

        A *lease* is a range of samples that the syncer assigns to this site. If the run leases out
        this dataset, ask for enough leases for the first steps and the loader's prefetching, and
        wait for them. Otherwise the indices come in this site's own order.
        """
        leased = self._reporter.leased
        if leased is not None and leased.num_samples == num_samples:
            return leased
        num_shared = self.terms.dataset_items  # 0 if the run file doesn't give a size
        if num_shared not in (0, num_samples):
            log.warning(OTHER_SIZE, num_shared, num_samples)
        elif self._channel.progress.lease_items:  # the size of a lease; 0 if there are no leases
            run_order = EpochOrder(num_samples, self.run_seed)
            samples = SharedSamples(self._channel, run_order, self._processes.ranks.size)
            self._reporter.leased = samples
            samples.reserve(step_samples, num_prefetched)
            self._processes.cross_boundary(self._reporter.report())  # which asks for the leases
            self._wait_for_leases()
            return samples
        return SharedSamples(self._channel, EpochOrder(num_samples, self.data_seed))

    @property
    def ignores_leases(self) -> bool:
        """True if the run leases samples to this site because of its plan, but the loop hasn't
        drawn any. The loop then isn't reading the loader that it gave to Atoll.
        """
        is_size_from_plan = not self.terms.dataset_items  # the run file gives no dataset size
        has_leases = self._channel.progress.lease_items and is_size_from_plan
        is_drawing = self._reporter.leased is not None and self._reporter.leased.is_used
        # With several processes, only rank 0 may be reading the loader, so only check there.
        return bool(has_leases) and not is_drawing and self._has_driver

    # ------------------------------------------------------------ pauses, and the rest of the API

    @contextmanager
    def busy(self, what: str) -> Iterator[None]:
        """Tell the syncer that the loop takes no steps during this block, and why."""
        began_s, last_step_at_s = time.monotonic(), self._counters.last_step_at_s
        self._processes.tell_driver(ev.Busy(what or "busy"))
        self._is_busy = True
        try:
            yield
        finally:
            self._is_busy = False
            if last_step_at_s:  # don't count the pause as part of a step
                self._counters.last_step_at_s = last_step_at_s + time.monotonic() - began_s
            self._processes.tell_driver(ev.BusyOver())

    @contextmanager
    def merged(self, what: str = "evaluation") -> Iterator[None]:
        """Swap the merged weights into the model during this block. See `Learner.merged`."""
        operations = self._processes.operations
        run = self._channel.progress
        # On slow links, a round takes more steps than usual. Until every fragment is merged once,
        # keep this site's own weights, rather than evaluate the initial model (version 0).
        usual_steps_per_round = self.terms.protocol.H
        is_slow = not run.has_begun or run.sync_interval > usual_steps_per_round
        is_untrained = min(operations.versions) == 0 and not run.is_over
        with self.busy(what):
            operations.settle()  # wait until the host's copy has the installed versions
            if is_slow and is_untrained:
                yield
            else:
                # The shard is that copy. The backup restores the model's own weights afterwards.
                with operations.backup.use_published(operations.shard):
                    yield

    def keep_alive(self) -> None:
        """Record a sign of life, so that a long pause isn't taken for a hang."""
        self._channel.signs_of_life += 1

    def keep_alive_by(self, count: Callable[[], int]) -> None:
        """Treat any change of `count()` as a call of `keep_alive`. The driver's thread calls it."""
        self._channel.other_signs.append(count)

    @property
    def misses_steps(self) -> bool:
        """Whether an unannounced pause has lasted long enough for the syncer to notice."""
        patience_s = self.terms.protocol.busy_after_steps * self._counters.step_s
        return not self._is_busy and time.monotonic() - self._counters.last_step_at_s >= patience_s

    def read_assignment(self) -> Assignment:
        """Return this site's assignment, and record that the script has asked for it."""
        self.has_read_assignment = True
        return (self._membership.plan or Plan()).assignment

    def exchange(self, plain: Any) -> list[Any]:
        """Gather a value from each of the site's processes. All call this at the same step."""
        return self._processes.ranks.exchange(plain)

    @property
    def were_weights_replaced(self) -> bool:
        """Whether the script has changed the weights since the last step, as by loading an EMA."""
        return self._spot_checks.were_weights_replaced()

    # ------------------------------------------------------------ joining and leaving

    def enter_run(self, limit_s: float) -> str:
        """Start the threads, and wait until the model has the run's weights. Returns why that
        failed, or "" on success.
        """
        # If a loop ends without `close`, leave before the interpreter stops the threads.
        atexit.register(self._close_at_exit)
        site.allow_for_leaving(self._leave_limit_s)  # the time that we get after a stop signal
        self._processes.operations.start()
        if self._processes.driver is not None:
            self._processes.driver.start()
        why = "interrupted"
        try:
            why = self._processes.wait_until_joined(limit_s)
        finally:
            if why:
                self.close(limit_s=0.0, why="it couldn't join", is_done=False)
        if not why and self.why_over:  # the run had already ended
            self._processes.install_final(self._reporter.report())
        return why

    def _leave_limit_s(self) -> float:
        """How long leaving may take after a signal, with one step to spare."""
        steps_s = (self._processes.steps_ahead + 1) * self._counters.step_s
        return steps_s + self._reporter.send_limit_s() + GOODBYE_S

    def close(
        self,
        limit_s: float | None = None,
        why: str = "the loop is over",
        *,
        is_done: bool = True,
    ) -> None:
        """Send any remaining work and leave the run.

        `limit_s` is how long sending may take: None for as long as the link needs, and 0 to send
        nothing. Pass `is_done=False` if the run should expect this learner to come back.
        """
        if self.is_closed or self._is_forked_child:
            return
        if is_done and limit_s is None:  # a normal end, with time to wait
            try:
                self._leaving.await_initial_model()
                self._install_final_model_if_over()
            except BaseException:
                self.close(limit_s=0.0, why=why, is_done=False)
                raise
        self.is_closed = True
        self._supervisor.loop_ended(is_done, self.progress)
        for hook in self.hooks:
            hook.remove()
        atexit.unregister(self._close_at_exit)
        self._leaving.leave(limit_s, why, is_done)

    def part_done(self) -> PartDone:
        """The outcome to report to `atoll run` if the loop has reached its own end."""
        return self._supervisor.part_done()

    def _send_limit_after(self, error: BaseException | None) -> float | None:
        """The `limit_s` for `close` after `error` ended the loop.

        Returns 0 (send nothing more) if the remaining work may be corrupted or this learner's other
        processes may be gone. Ctrl-C by itself doesn't corrupt the work.
        """
        failed = error is not None and not isinstance(error, KeyboardInterrupt)
        can_send = not failed and not self._is_in_boundary and self._processes.can_leave_alone
        return None if can_send else 0.0

    def _close_at_exit(self) -> None:
        """The exit handler, for a script that ends without calling `close`."""
        self._supervisor.is_exiting = True
        error = getattr(sys, "last_value", None)  # the uncaught exception, if there was one
        self.close(self._send_limit_after(error), "the process is exiting", is_done=error is None)

    def exit_block(self, error: BaseException | None) -> bool:
        """Close at the end of the script's `with` block. Returns whether to suppress `error`."""
        if error is None or isinstance(error, TrainingOver):
            self.close()
            return error is not None
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        if is_clean_exit or isinstance(error, KeyboardInterrupt):
            self._processes.say_goodbye()  # tells the site's other processes that this one exits
        with suppress(DriverDiedError):  # the loop's own exception matters more
            why = f"its loop raised {type(error).__name__}"
            self.close(self._send_limit_after(error), why, is_done=False)
        return False
