"""`LearnerRuntime`: the part of a learner that runs in the training loop's thread.

Users see it through `Learner` (`learner.py`), whose docstrings describe the members that both
classes have. Atoll's own code, such as `Site` and the data loaders, uses the runtime directly.

The loop calls `step()` after each optimizer step. That moment between two steps is a *boundary*.
There, `step()` copies the fragments (parts of the model) that are due for a merge, installs merged
ones, and reports to the driver (`driver.py`), the thread that talks to the syncer. It never waits
for the network, the syncer, another learner or the GPU, until this site has no more data to train
on.

The driver shares its state through a `Channel`. The *supervisor* (`atoll run`) decides whether to
restart this process, from what `site.tell_supervisor` and `site.report` tell it. *Version 0* is the
run's initial model. A *lease* is a range of samples that the syncer has assigned to this site.

Several things can be over, and they usually happen in this order:

    channel.progress.must_stop   this site has trained on all of its data. It may still get more
    channel.progress.is_over     the run has ended, but its final model may still be on its way
    channel.over                 the driver has stopped, for this reason (`why_over`). `has_ended`:
                                 because the run has ended. `channel.failed`: because of an error
    is_closed                    the learner is leaving the run, or has left it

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
import re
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
from atoll.core.messages import RunProgress
from atoll.core.outcomes import (
    Crashed,
    PartDone,
    Preempted,
    RunEnded,
    SentHome,
    outcome_of,
    position_of,
)
from atoll.core.plans import Plan
from atoll.core.reasons import ENDED, Reason
from atoll.core.received import Received
from atoll.core.scaling import scaled_learning_rate
from atoll.core.workload.changes import HEADING, SiteChanges, lines_of
from atoll.core.workload.order import EpochOrder
from atoll.learner.channel import StepReport
from atoll.learner.counters import Counters, ProgressEstimate
from atoll.learner.data import (
    FIRST_LEASE_S,
    SharedSamples,
)
from atoll.learner.device_scalars import Scalar, one_number
from atoll.learner.distributed.one_process import OneProcess
from atoll.learner.distributed.together import Together
from atoll.learner.driver import ALONE
from atoll.learner.errors import DriverDiedError, LearnerOverError, TrainingOver
from atoll.learner.leave_signal import LeaveSignal
from atoll.learner.membership import Membership
from atoll.learner.run_terms import RunTerms
from atoll.learner.spot_checks import SpotChecks

TRAINED_STEPS = 10
"""Steps after which the supervisor is told that training works. A site that crashes earlier will
probably do so at every start (`launcher/node/restarts.py`).
"""
PRINT_CHANGES_EVERY = 16
"""Steps between two checks for changes to print, such as a new learning-rate factor."""
INITIAL_MODEL_POLL_S = 0.5
INITIAL_MODEL_OUTAGE_S = 300.0
"""A loop that has ended stops waiting for version 0 if the syncer is away for this long."""
GOODBYE_S = 5.0
"""How long saying goodbye and closing the connections may take."""
NOT_TRAINED = (
    "%s: its weights were replaced after the last step, as with an EMA or a checkpoint. That isn't "
    "training, so the work since its last merges isn't sent"
)

PEER_IS_GONE = re.compile(r"^Dist\w*Error|gloo|NCCL")
"""Matches the errors that a site's other processes raise when one process has been killed."""
OTHER_SIZE = (
    "the run shares %d items, but this data has %d: this site reads all of it, in its own order. "
    "To divide it among the sites, set dataset_items or num_streams in [run] to that number"
)
log = logging.getLogger("atoll.learner")


class Removable(Protocol):
    """A hook's handle, or anything else that can be undone."""

    def remove(self) -> None:
        """Remove the hook."""


class LearnerRuntime:
    """Counts the steps, exchanges fragments between steps, and leaves the run in an orderly way."""

    def __init__(
        self,
        processes: OneProcess | Together,
        membership: Membership,
        optimizers: Sequence[Optimizer],
        spot_checks: SpotChecks,
        hooks: Sequence[Removable],
    ):
        self._model = processes.operations.model
        self._processes = processes
        """Does the work at a boundary, in the same way for one process or several."""
        self._channel = processes.channel
        """The driver's state. `cause` is the exception that has crashed it, which `check` raises.
        `trouble` says why the syncer can't be reached right now.
        """
        self._membership = membership
        self._spot_checks = spot_checks
        """Checks that the model which Atoll merges is the model that the loop trains."""
        self._counters = Counters()
        self._progress_estimate = ProgressEstimate()
        self._leased: SharedSamples | None = None
        """The source of this site's leased samples; None unless the loop reads leases
        (`data.py`).
        """
        self._refused_metrics: set[str] = set()
        """The metrics that `show` has already warned about."""
        self._num_forks_at_join = forks.num_forks
        self._has_final_model = False
        """Whether `should_continue` has installed the run's final model, or is doing so."""
        self._is_busy = False
        """True inside a `busy` block."""
        self._is_out_of_data = False
        """Whether the loop has trained on all of its data, and the run has no more for it."""
        self._is_exiting = False
        """True if the exit handler closes the learner, because the script didn't."""
        self._is_in_boundary = False
        """True during a boundary, when a version may be only partly installed."""
        self.name = membership.name
        """The learner's name in the run."""
        self.data_group = membership.data_group
        """Which part of the site's data this process trains on."""
        self.notice = LeaveSignal()
        """`notice.is_given` says whether a signal has told this process to leave."""
        self.is_closed = False
        """Whether the learner has left the run."""
        self.is_in_block = False
        """True if the script uses the learner in a `with` block, so it can continue after the
        loop.
        """
        self.hooks = list(hooks)
        """Hooks on the model and its optimizer, removed when the learner closes."""
        self.optimizers = optimizers
        """The optimizers that take the steps, without the wrappers of libraries."""
        self._has_trained = False
        """Whether the supervisor has been told that training works (`TRAINED_STEPS`)."""
        self._printed_changes: list[str] = []
        self.has_read_assignment = False
        """Whether the script has read `Learner.assignment`. If not, its loop can't be following
        it.
        """
        self.received = Received()
        """Counts and checksums of the model's inputs. A `Site` updates this at each step."""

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
        """Count a step and handle the boundary after it. Returns whether the loop should
        continue.
        """
        self._channel.check()
        if self.is_closed:
            raise LearnerOverError("this learner is closed: join again")
        if self._is_forked_child:
            raise LearnerOverError("this process was forked: call step() in the one that joined")
        self._counters.skipped = 0 if applied else self._counters.skipped + 1
        if applied:
            self._count_step(tokens, loss)
            self._spot_checks.stepped()
            if self._counters.step % PRINT_CHANGES_EVERY == 1:
                self._print_changes()
        self._is_in_boundary = True
        self._processes.cross(self._report())  # copies and installs fragments: see `OneProcess`
        if self._processes.must_stop:
            self._wait_while_out_of_data()
        self._is_in_boundary = False
        self._await_final_model()
        self._spot_checks.note_weights()
        return self.should_continue()

    def _print_changes(self) -> None:
        """Print how Atoll changes this training, such as its batch size and learning rate. Each
        line is printed when it is new. This uses stderr, because trainers often hide the log.
        """
        num_sites = self.terms.protocol.M
        changes = SiteChanges(
            self._membership.plan, self._channel.progress, num_sites, self.received
        )
        lines = lines_of({self.name: changes})
        new = [f"atoll:   {line}" for line in lines if line not in self._printed_changes]
        self._printed_changes = lines
        if new and self._has_driver:
            print(f"atoll: {HEADING}:", *new, sep="\n", file=sys.stderr, flush=True)

    def show(self, **metrics: Scalar) -> None:
        """Queue metrics for the next step's report. Warns once about each one that can't be
        shown.
        """
        for given, value in metrics.items():
            name, number = metric_name(given), one_number(value)
            why = ""
            if number is None:
                why = "it isn't a single number"
            elif not self._counters.has_room_for(name):
                why = f"the limit of {MAX_METRICS} has been reached"
            else:
                self._counters.queue_metric(name, number)
                if self._has_final_model:  # no step follows, so give it to the supervisor
                    site.tell_supervisor("shown", f"{name}={float(number)}")
            if why and name not in self._refused_metrics:
                self._refused_metrics.add(name)
                log.warning("%s: can't show the metric %r: %s", self.name, name, why)

    def should_continue(self) -> bool:
        """Return whether the loop should continue. Raises if the learner has failed, and installs
        the final model if the run has ended.
        """
        channel = self._channel
        is_driver_running = channel.cause is None and channel.over is None
        if is_driver_running:
            return not self.is_closed and not self._processes.must_leave(self.notice.is_given)
        channel.check()
        if channel.failed and channel.over is not None:
            self._raise_failure(channel.over)
        if self.has_ended and not (self._has_final_model or self.is_closed):
            self._has_final_model = True
            self._processes.install_final(self._report())
            channel.check()
        return False

    def _raise_failure(self, why: Reason) -> NoReturn:
        """Tell the supervisor whether a restart may help, and end the loop with an error."""
        outcome = outcome_of(why, failed=True, may_restart=why.code == NON_FINITE)
        if isinstance(outcome, SentHome) and site.is_supervised():
            # The run doesn't want this site now, as when it is suspended. Exit without a traceback.
            self.close(limit_s=0.0, why=outcome.why, is_done=False)
            site.go_home(why)
        site.report(outcome or Crashed())
        raise LearnerOverError(self.why_over, retryable=isinstance(outcome, Crashed))

    def _wait_while_out_of_data(self) -> None:
        """This site has trained on all of its data. Keep sending its remaining work, until the run
        is over or assigns it more data.
        """
        channel = self._channel
        began_s = time.monotonic()
        self._counters.wait_for_device()
        self._is_out_of_data = True

        def is_wait_over() -> bool:
            return not channel.progress.must_stop or not self.should_continue()

        self._processes.rest(self._report(), is_wait_over)  # like `cross`, but again and again
        if not (channel.progress.must_stop or channel.progress.is_over):  # there is more data
            self._is_out_of_data = False
            if self._counters.last_step_at_s:  # don't count the wait as part of a step
                self._counters.last_step_at_s += time.monotonic() - began_s
            self._processes.cross(self._report())

    def _await_initial_model(self) -> None:
        """If the loop has ended before version 0 is saved, wait: no work can be sent until then."""
        channel, processes = self._channel, self._processes
        if not channel.progress.has_begun:
            log.info("%s: waiting until the initial weights are saved (Ctrl-C to skip)", self.name)
        unreachable_s = 0.0  # counted in polls, so that all processes give up together
        while not (channel.progress.has_begun or channel.over or channel.cause):
            if processes.must_leave(self.notice.is_given) or unreachable_s > INITIAL_MODEL_OUTAGE_S:
                return
            processes.wait(self._report(), lambda: False, INITIAL_MODEL_POLL_S)
            unreachable_s = unreachable_s + INITIAL_MODEL_POLL_S if channel.trouble else 0.0

    def _await_final_model(self) -> None:
        """If the run is over, wait for its final model and install it, or raise. A loop that kept
        training meanwhile could reach its own end, and save an old model as the result.
        """
        is_over = self._channel.progress.is_over or self.has_ended
        if is_over and not self._has_final_model:
            self._wait_for(lambda: False, math.inf)  # the core gives up if nothing arrives
            self.should_continue()  # called because it installs the final model, or raises

    def refresh_with(self, refresh: Callable[[Sequence[str]], None]) -> None:
        """Set the callback that updates the merged tensors, if they are another framework's
        copies.
        """
        self._model.refresh = refresh

    def _report(self) -> StepReport:
        """The report for the driver and this learner's other processes."""
        counters = self._counters
        return StepReport(
            step=counters.step,
            tokens=counters.tokens if self.data_group.counts_tokens else 0,
            step_s=counters.step_s,
            leaves_within_s=self._send_limit_s() if self.notice.is_given else math.inf,
            metrics=counters.metrics,
            steps_ahead=0 if self._is_out_of_data else self._processes.steps_ahead,
            lease=self._leased.reader.lease if self._leased else 0,
            ahead=self._leased.num_ahead if self._leased else 0,
            received=self.received._replace(skipped=counters.skipped),
        )

    def _send_limit_s(self) -> float:
        """How long sending the remaining work may take. That work is up to one round's worth (a
        round merges every fragment once), and may have to wait for the previous round's.
        """
        steps_per_round = self._channel.progress.sync_interval
        return self._membership.leave_s + 2 * steps_per_round * self._counters.step_s

    def _leave_limit_s(self) -> float:
        """How long leaving may take after a signal. Step times vary, so this allows for one extra
        step.
        """
        steps_s = (self._processes.steps_ahead + 1) * self._counters.step_s
        return steps_s + self._send_limit_s() + GOODBYE_S

    def _count_step(self, tokens: Scalar, loss: Scalar | None) -> None:
        """Count a step and update the step time. Tell the supervisor how far the loop has got."""
        counters = self._counters
        is_first_step = not counters.last_step_at_s
        counters.count_step()
        if is_first_step:
            site.tell_supervisor("stepped")
        if not self._has_trained and counters.step >= TRAINED_STEPS:
            # It isn't this site's fault if nothing is merged because the syncer is away.
            is_work_settled = bool(self._channel.progress.settled)  # some is merged or dropped
            self._has_trained = is_work_settled or bool(self._channel.trouble)
            if self._has_trained:
                site.tell_supervisor("trained")
        counters.record_tokens_and_metrics(tokens, loss)

    # ------------------------------------------------------------ data

    def shared_samples(self, num_samples: int, reserve: int) -> SharedSamples:
        """Return the source of sample indices for a dataset of this size.

        If the run leases out this dataset, ask for enough leases to cover `reserve` samples, and
        wait up to `FIRST_LEASE_S` for them. Otherwise the indices come in this site's own order.
        """
        if self._leased is not None and self._leased.num_samples == num_samples:
            return self._leased
        run_order = EpochOrder(num_samples, self.run_seed)
        samples = SharedSamples(self._channel, run_order, EpochOrder(num_samples, self.data_seed))
        num_shared = self.terms.dataset_items  # 0 if the run file doesn't give a size
        if num_shared not in (0, num_samples):
            log.warning(OTHER_SIZE, num_shared, num_samples)
        elif self._channel.progress.lease_items:  # the size of a lease; 0 if there are no leases
            self._leased = samples
            samples.reserve(reserve)
            self._processes.cross(self._report())  # the report asks for the leases
            self._wait_for(samples.has_reserve, FIRST_LEASE_S)
        return samples

    @property
    def ignores_leases(self) -> bool:
        """True if the run leases samples to this site because of its plan, but the loop hasn't
        drawn any. The loop then isn't reading the loader that it gave to Atoll.
        """
        is_size_from_plan = not self.terms.dataset_items  # the run file gives no dataset size
        has_leases = self._channel.progress.lease_items and is_size_from_plan
        is_drawing = self._leased is not None and self._leased.is_used
        # With several processes, only rank 0 may be reading the loader, so only check there.
        return bool(has_leases) and not is_drawing and self._has_driver

    @property
    def repeated_items(self) -> int:
        """How many samples were repeated because no leased ones were available."""
        return self._leased.repeats if self._leased else 0

    def _wait_for(self, is_ready: Callable[[], bool], limit_s: float) -> None:
        """Wait between two steps until `is_ready()` is true, or the loop has to end."""
        self._processes.wait(
            self._report(), lambda: is_ready() or not self.should_continue(), limit_s
        )

    # ------------------------------------------------------------ evaluation and progress

    @contextmanager
    def busy(self, what: str) -> Iterator[None]:
        """Tell the syncer that the loop takes no steps during this block, and why."""
        began_s, last_step_at_s = time.monotonic(), self._counters.last_step_at_s
        self._tell_driver(ev.Busy(what or "busy"))
        self._is_busy = True
        try:
            yield
        finally:
            self._is_busy = False
            if last_step_at_s:  # don't count the pause as part of a step
                self._counters.last_step_at_s = last_step_at_s + time.monotonic() - began_s
            self._tell_driver(ev.BusyOver())

    @contextmanager
    def merged(self, what: str = "evaluation") -> Iterator[None]:
        """Swap the merged weights into the model during this block. See `Learner.merged`."""
        operations = self._processes.operations
        run = self._channel.progress
        # On slow links, a round takes more steps than usual. Until every fragment is merged once,
        # keep this site's own weights, rather than evaluate the untrained version 0.
        usual_steps_per_round = self.terms.protocol.H
        is_slow = not run.has_begun or run.sync_interval > usual_steps_per_round
        is_untrained = min(operations.versions) == 0 and not run.is_over
        with self.busy(what):
            operations.settle()  # wait until the host's copy has the installed versions
            if is_slow and is_untrained:
                yield
            else:
                with operations.backup.use_published(operations.shard):
                    yield

    def keep_alive(self) -> None:
        """Record a sign of life, so that a long pause isn't taken for a hang."""
        self._channel.signs_of_life += 1

    def keep_alive_by(self, count: Callable[[], int]) -> None:
        """Treat any change of `count()` as a call of `keep_alive`. The driver's thread calls it."""
        self._channel.other_signs.append(count)

    @property
    def num_steps(self) -> int:
        """How many steps this process has taken since it joined."""
        return self._counters.step

    @property
    def misses_steps(self) -> bool:
        """Whether an unannounced pause has lasted long enough for the syncer to notice."""
        patience_s = self.terms.protocol.busy_after_steps * self._counters.step_s
        return not self._is_busy and time.monotonic() - self._counters.last_step_at_s >= patience_s

    @property
    def progress(self) -> float:
        """The run's progress from 0 to 1, including this learner's latest steps. See
        `Learner.progress`.
        """
        return self._progress_estimate.update(self._channel.progress, self._counters.step)

    def read_assignment(self) -> Assignment:
        """Return this site's assignment, and record that the script has asked for it."""
        self.has_read_assignment = True
        return (self._membership.plan or Plan()).assignment

    def scaled(self, rate: float, beta1: float = 0.9) -> tuple[float, float]:
        """Apply the run's current scaling to a learning rate and to Adam's beta1."""
        scaling = self._channel.progress.scaling
        limited = min(rate, scaling.learning_rate_limit)
        scaled_rate = scaled_learning_rate(
            limited, scaling.rate_factor, self._membership.rate_ceiling
        )
        return scaled_rate, beta1**scaling.momentum_power

    @property
    def terms(self) -> RunTerms:
        """The run's settings."""
        return self._membership.terms

    @property
    def run_steps(self) -> int:
        """The run's length in steps, over all learners; 0 if its budget is in tokens."""
        run = self._channel.progress
        return run.budget if run.in_steps else 0

    @property
    def run_progress(self) -> RunProgress:
        """The latest state of the run, as heard from the syncer. Between two steps, it is the same
        in all of the site's processes.
        """
        return self._channel.progress

    def exchange(self, plain: Any) -> list[Any]:
        """Gather a value from each of the site's processes. All call this at the same step."""
        return self._processes.ranks.exchange(plain)

    @property
    def were_weights_replaced(self) -> bool:
        """Whether the script has changed the weights since the last step, such as by loading an
        EMA.
        """
        return self._spot_checks.were_weights_replaced()

    @property
    def unmerged_share(self) -> float:
        """This learner's work that isn't merged yet, as a share of the run's length."""
        run = self._channel.progress
        num_unmerged_steps = max(0, self._counters.step - run.settled)
        return num_unmerged_steps * run.step_share

    @property
    def has_ended(self) -> bool:
        """Whether the run itself is over, rather than only this learner's part in it."""
        return self._channel.over is not None and self._channel.over.code == ENDED

    @property
    def version(self) -> int:
        """The sum of the versions of the installed fragments."""
        return sum(self._processes.operations.versions)

    @property
    def loss(self) -> float | None:
        """The most recent loss, or None if there is none yet."""
        loss = self._counters.metrics.get("loss")
        return None if loss is None else float(loss)

    @property
    def why_over(self) -> str:
        """Why `step()` returned False. Empty if it hasn't yet, or if a signal was the cause."""
        over = self._channel.over
        return "" if over is None else str(over)

    @property
    def is_alone(self) -> bool:
        """Whether `step()` returned False because the syncer was unreachable for too long."""
        over = self._channel.over
        return over is not None and over.code == ALONE

    @property
    def incarnation(self) -> int:
        """A number that is unique in the run, and increases whenever this learner rejoins."""
        return self._channel.incarnation

    @property
    def run_seed(self) -> int:
        """A seed that is the same at all sites."""
        return self._membership.seed("data")

    @property
    def data_seed(self) -> int:
        """A seed for shuffling your data. It differs between learners and changes on restart."""
        return self._membership.own_seed(f"{self.name}/{self.incarnation}")

    # ------------------------------------------------------------ joining and leaving

    def enter_run(self, limit_s: float) -> str:
        """Start the threads, and wait until the model has the run's weights. Returns why that
        failed, or "" on success.
        """
        # If a loop ends without `close`, leave before the interpreter stops the threads.
        atexit.register(self._close_at_exit)
        site.allow_for_leaving(self._leave_limit_s)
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
            self._processes.install_final(self._report())
        return why

    def _tell_driver(self, event: object) -> None:
        """Send an event to the driver, if it runs in this process."""
        if self._processes.driver is not None:
            self._processes.driver.tell(event)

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
                self._await_initial_model()
                self._await_final_model()
            except BaseException:
                self.close(limit_s=0.0, why=why, is_done=False)
                raise
        self.is_closed = True
        has_loop_ended = is_done and not (self.why_over or self.notice.is_given)
        self._report_end_of_loop(has_loop_ended)
        for hook in self.hooks:
            hook.remove()
        atexit.unregister(self._close_at_exit)
        self._leave(limit_s, why, is_done)

    def _leave(self, limit_s: float | None, why: str, is_done: bool) -> None:
        """Send the remaining work if there is time, then shut down. The arguments are `close`'s."""
        processes = self._processes
        # In an orderly leave, all of the site's processes come here, so they can act together.
        # With a `limit_s` of 0, this process may be the only one, as after an exception.
        is_orderly = limit_s is None or limit_s > 0
        if limit_s is None:
            limit_s = self._send_limit_s()
        if self.notice.is_given:
            why, is_done = f"it received {self.notice.name}", False
            log.info("%s: %s", self.name, why)
        try:
            if is_orderly and not self.why_over and self.were_weights_replaced:
                log.warning(NOT_TRAINED, self.name)
                self._tell_driver(ev.LeaveAsked(why, limit_s=0.0, is_done=is_done))
                limit_s = 0.0
            if is_orderly:  # even if no time is left, because other processes are waiting
                self._counters.wait_for_device()
                processes.leave(self._report(), ev.LeaveAsked(why, limit_s, is_done))
            if is_done or is_orderly:
                processes.say_goodbye()  # or the other processes take this exit for a crash
        finally:  # even after Ctrl-C
            self._shut_down(why, is_done=is_done, is_in_order=limit_s > 0)
        if limit_s > 0:  # the work was meant to be sent, so raise if the driver has crashed
            self._channel.check()

    def _shut_down(self, why: str, *, is_done: bool, is_in_order: bool) -> None:
        """Stop the threads, release the model, and tell the supervisor. Without `is_in_order`, a
        site with several processes doesn't wait for the copies and installs that are in progress.
        """
        # If the driver is still running, make it leave now, even in the middle of an upload.
        self._tell_driver(ev.LeaveAsked(why, limit_s=0.0, is_done=is_done))
        self._processes.stop(GOODBYE_S, is_in_order=is_in_order)
        self._model.before_writing()  # a GPU copy may still be reading the parameters
        self._processes.operations.backup.release()
        if self.has_ended:
            # `atoll down` uses the model's copy if the syncer's disk is lost.
            self._processes.operations.saved.finish(keeps=site.is_under_up())
        self.notice.forget()  # restore the script's own signal handlers
        if self.has_ended:
            site.report(RunEnded())
        site.tell_supervisor("left")

    def _report_end_of_loop(self, has_loop_ended: bool) -> None:
        """Tell the supervisor how the loop ended, and where. It doesn't restart a training that has
        finished, or one that keeps failing at the same step.
        """
        error = sys.exception() or getattr(sys, "last_value", None)
        run = self._channel.progress
        run_step = round(self.progress * run.budget)
        position = position_of(self._membership.plan, self.num_steps, run_step)
        if has_loop_ended:
            # A script may catch an error and then exit. So the loop has only certainly finished if
            # the script itself called `close`.
            is_certain = error is None and not self._is_exiting
            site.report(self.part_done(is_certain, position))
        elif self.notice.is_given:
            site.report(Preempted())
        elif not (self.why_over or PEER_IS_GONE.search(repr(error))):
            # Only report this process's own crash, and not one that another's death has caused.
            site.report(Crashed(position))

    def part_done(self, is_certain: bool = True, position: str = "") -> PartDone:
        """Return the outcome to report to the supervisor when the loop has reached its own end.

        Under `atoll up`, or if the run file gives no length, the run ends when its sites' loops do.
        """
        ends_run = site.is_under_up() or not self.terms.has_length
        return PartDone(self.num_steps, is_certain, ends_run, position)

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
        self._is_exiting = True
        error = getattr(sys, "last_value", None)  # the uncaught exception, if there was one
        self.close(self._send_limit_after(error), "the process is exiting", is_done=error is None)

    def exit_block(self, error: BaseException | None) -> bool:
        """Close at the end of the script's `with` block. Returns whether to suppress `error`."""
        if error is None or isinstance(error, TrainingOver):
            self.close()
            return error is not None
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        if is_clean_exit or isinstance(error, KeyboardInterrupt):
            self._processes.say_goodbye()
        with suppress(DriverDiedError):  # the loop's own exception matters more
            why = f"its loop raised {type(error).__name__}"
            self.close(self._send_limit_after(error), why, is_done=False)
        return False
