"""Tells the supervisor how far a training loop has got, and how it has ended.

The *supervisor* is `atoll run`, which started this process and decides whether to restart it. It
doesn't restart a training that has finished, or one that keeps failing at the same step.
"""

from __future__ import annotations

import re
import sys

from atoll.common.protocol import site
from atoll.core.outcomes import Crashed, PartDone, Preempted, position_of
from atoll.learner.channel import Channel
from atoll.learner.counters import Counters
from atoll.learner.leave_signal import LeaveSignal
from atoll.learner.membership import Membership

TRAINED_STEPS = 10
"""Steps after which the supervisor is told that training works. A site that crashes earlier will
probably do so at every start (`launcher/node/restarts.py`).
"""
PEER_IS_GONE = re.compile(r"^Dist\w*Error|gloo|NCCL")
"""Matches the errors that a site's other processes raise when one process has been killed."""


class SupervisorReports:
    """Call `stepped` after each step, and `loop_ended` when the learner closes."""

    def __init__(
        self, membership: Membership, channel: Channel, counters: Counters, notice: LeaveSignal
    ):
        self._membership, self._channel = membership, channel
        self._counters, self._notice = counters, notice
        self._has_trained = False
        """Whether the supervisor has been told that training works."""
        self.is_exiting = False
        """Set this if the exit handler closes the learner, because the script didn't."""

    def stepped(self) -> None:
        """Report the first step, and later that training works."""
        if self._counters.step == 1:
            site.tell_supervisor("stepped")
        if not self._has_trained and self._counters.step >= TRAINED_STEPS:
            # It isn't this site's fault if nothing is merged because the syncer is away.
            is_work_settled = bool(self._channel.progress.settled)  # some is merged or dropped
            self._has_trained = is_work_settled or bool(self._channel.trouble)
            if self._has_trained:
                site.tell_supervisor("trained")

    def loop_ended(self, is_done: bool, progress: float) -> None:
        """Report how the loop ended, and where. `is_done` is false if the loop has failed or was
        cut short. `progress` is the run's, from 0 to 1.
        """
        error = sys.exception() or getattr(sys, "last_value", None)
        run_step = round(progress * self._channel.progress.budget)
        position = position_of(self._membership.plan, self._counters.step, run_step)
        if self._notice.is_given:
            site.report(Preempted())
        elif self._channel.why_over:
            return  # Atoll has stopped the loop, so it neither finished nor crashed by itself
        elif is_done:
            # A script may catch an error and then exit. So the loop has only certainly finished if
            # the script itself called `close`.
            is_certain = error is None and not self.is_exiting
            site.report(self.part_done(is_certain, position))
        elif not PEER_IS_GONE.search(repr(error)):
            # Only report this process's own crash, and not one that another's death has caused.
            site.report(Crashed(position))

    def part_done(self, is_certain: bool = True, position: str = "") -> PartDone:
        """Return the outcome to report when the loop has reached its own end.

        Under `atoll up`, or if the run file gives no length, the run ends when its sites' loops do.
        """
        ends_run = site.is_under_up() or not self._membership.terms.has_length
        return PartDone(self._counters.step, is_certain, ends_run, position)
