"""Builds the `StepReport` that a training loop sends between two steps.

The report goes to the driver (`driver.py`), the thread that talks to the syncer, and to the site's
other processes.
"""

from __future__ import annotations

import math

from atoll.core.received import Received
from atoll.learner.channel import StepReport
from atoll.learner.counters import Counters
from atoll.learner.data import SharedSamples
from atoll.learner.distributed.one_process import OneProcess
from atoll.learner.distributed.together import Together
from atoll.learner.leave_signal import LeaveSignal
from atoll.learner.membership import Membership


class StepReporter:
    """Collects the loop's state. `LearnerRuntime` keeps the public attributes up to date."""

    def __init__(
        self,
        processes: OneProcess | Together,
        membership: Membership,
        counters: Counters,
        notice: LeaveSignal,
    ):
        self._processes, self._membership = processes, membership
        self._counters, self._notice = counters, notice
        self.leased: SharedSamples | None = None
        """The samples that the syncer leases to this site; None unless the loop reads leases."""
        self.received = Received()
        """Counts and checksums of the model's inputs."""
        self.is_out_of_data = False
        """Whether the loop has trained on all of its data, and the run has no more for it."""

    def report(self) -> StepReport:
        """The loop's current state."""
        counters = self._counters
        return StepReport(
            step=counters.step,
            tokens=counters.tokens if self._membership.data_group.counts_tokens else 0,
            step_s=counters.step_s,
            leaves_within_s=self.send_limit_s() if self._notice.is_given else math.inf,
            metrics=counters.metrics,
            steps_ahead=0 if self.is_out_of_data else self._processes.steps_ahead,
            lease=self.leased.reader.lease if self.leased else 0,
            ahead=self.leased.num_ahead if self.leased else 0,
            received=self.received._replace(
                skipped=counters.skipped,
                leased_samples=self.leased.step_samples if self.leased else 0,
            ),
        )

    def send_limit_s(self) -> float:
        """How long sending the remaining work may take. That work is up to one round's worth (a
        round merges every fragment once), and may have to wait for the previous round's.
        """
        steps_per_round = self._processes.channel.progress.sync_interval
        return self._membership.leave_s + 2 * steps_per_round * self._counters.step_s
