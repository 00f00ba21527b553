"""`LearnerFacts`: what a learner can say about itself and its run, without waiting for anything.

It is the base class of `LearnerRuntime` (`runtime.py`), which adds everything that acts. The
answers come from three places:

    `Membership`   what was fixed when the learner joined, such as the run's settings
    `Channel`      the latest news from the syncer, which a background thread keeps up to date
    `Counters`     the loop's own steps

A learner is one site, which may train with several processes. Each process has its own instance.
"""

from __future__ import annotations

from atoll.core.messages import RunProgress
from atoll.core.scaling import scaled_learning_rate
from atoll.learner.counters import Counters, ProgressEstimate
from atoll.learner.distributed.one_process import OneProcess
from atoll.learner.distributed.together import Together
from atoll.learner.driver import ALONE
from atoll.learner.membership import Membership
from atoll.learner.run_terms import RunTerms


class LearnerFacts:
    """Read-only facts about a learner. The public `Learner` passes many of them on to the user."""

    def __init__(self, processes: OneProcess | Together, membership: Membership):
        self._processes = processes
        """Sends and installs fragments (parts of the model) between two steps: `OneProcess` at a
        site with one process, and `Together` at a site with several.
        """
        self._channel = processes.channel
        self._membership = membership
        self._counters = Counters()
        self._progress_estimate = ProgressEstimate()
        self.name = membership.name
        """The learner's name in the run."""
        self.data_group = membership.data_group
        """Which part of the site's data this process trains on."""

    @property
    def terms(self) -> RunTerms:
        """The run's settings."""
        return self._membership.terms

    @property
    def run_progress(self) -> RunProgress:
        """The latest state of the run, as heard from the syncer. Between two steps, it is the same
        in all of the site's processes.
        """
        return self._channel.progress

    @property
    def progress(self) -> float:
        """The run's progress from 0 to 1: `run_progress`, extrapolated by this learner's latest
        steps. The estimate remembers its last value, and only falls below it after a rollback, or
        if the run was made longer.
        """
        return self._progress_estimate.update(self.run_progress, self.num_steps)

    @property
    def run_steps(self) -> int:
        """The run's length in steps, over all learners; 0 if its budget is in tokens."""
        run = self.run_progress
        return run.budget if run.in_steps else 0

    @property
    def unmerged_share(self) -> float:
        """This learner's work that isn't merged yet, as a share of the run's length."""
        run = self.run_progress
        last_merged_or_dropped_step = run.settled  # averaged over the fragments
        num_unmerged_steps = max(0, self.num_steps - last_merged_or_dropped_step)
        return num_unmerged_steps * run.step_share

    def scaled(self, rate: float, beta1: float = 0.9) -> tuple[float, float]:
        """The learning rate and Adam's beta1 to use instead of these, as the syncer has ordered.

        The rate is first capped at the syncer's current limit, and then multiplied by its factor.
        That multiplication never raises the rate above the site's own, fixed `rate_ceiling`.
        """
        scaling = self.run_progress.scaling
        capped_rate = min(rate, scaling.learning_rate_limit)
        scaled_rate = scaled_learning_rate(
            capped_rate, factor=scaling.rate_factor, ceiling=self._membership.rate_ceiling
        )
        return scaled_rate, beta1**scaling.momentum_power

    @property
    def num_steps(self) -> int:
        """How many steps this process has taken since it joined."""
        return self._counters.step

    @property
    def version(self) -> int:
        """The sum of the installed fragments' versions. Each merge gives a fragment a new one."""
        return sum(self._processes.operations.versions)

    @property
    def loss(self) -> float | None:
        """The most recent loss, or None if there is none yet."""
        loss = self._counters.metrics.get("loss")
        return None if loss is None else float(loss)

    @property
    def incarnation(self) -> int:
        """A number that is unique in the run, and increases whenever this learner rejoins."""
        return self._channel.incarnation

    @property
    def run_seed(self) -> int:
        """A seed that is the same at all sites."""
        return self._membership.seed(use="data")

    @property
    def data_seed(self) -> int:
        """A seed for shuffling your data. It differs between learners and changes on restart."""
        # Unlike `seed`, `own_seed` also changes when a new run continues an earlier one.
        return self._membership.own_seed(use=f"{self.name}/{self.incarnation}")

    def seed_of_seat(self, seat: int) -> int:
        """Like `data_seed`, but it stays the same when the seat's site is restarted or replaced."""
        if self.terms.is_guest:  # it has no seat
            return self.data_seed
        return self._membership.own_seed(use=f"seat {seat}")

    # The learner is *over* once its `step()` returns False. The run may go on without it.

    @property
    def has_ended(self) -> bool:
        """Whether the run itself is over, rather than only this learner's part in it."""
        return self._channel.has_run_ended

    @property
    def why_over(self) -> str:
        """Why `step()` returned False. Empty if it hasn't yet, or if a signal was the cause."""
        return self._channel.why_over

    @property
    def is_alone(self) -> bool:
        """Whether `step()` returned False because the syncer was unreachable for too long."""
        stop_reason = self._channel.over  # None while the learner is running
        return stop_reason is not None and stop_reason.code == ALONE
