"""Ends a trainer's epoch when the run's pass over the data does.

Whatever counts epochs then happens as often as on one machine: evaluations, checkpoints, early
stopping, and schedules. With 100 steps in an epoch, and two equal sites:

    the run's epoch   0.98   1.00   1.02
    a's step          49     50     51       step 50 is the last of its first epoch

An epoch ends after a whole step, and after whatever the loader has prefetched, so no batch is
dropped. It is never longer than the loader, so no site waits for the run. The last epoch isn't cut
short, because a loop that counts its epochs would end just before the run does.
"""

from __future__ import annotations

import math

from atoll.core.job import Assignment, Job
from atoll.learner import Learner

ROUNDING = 0.01


class Epochs:
    """The dealer calls `begin` and `ends_after`. The site calls `begin_batch` and `stepped`."""

    def __init__(self, learner: Learner, job: Job, assignment: Assignment) -> None:
        self._learner, self._accumulation = learner, assignment.accumulation
        steps = math.ceil(job.data.num_batches / assignment.accumulation)
        self._num_epochs = job.epochs or assignment.steps / max(1, steps)
        # With `--steps`, a loop may need more epochs than its script has.
        is_own = job.ends_itself or learner.terms.has_length or learner.terms.has_own_data
        self._may_follow = assignment.reading == "leased" and steps > 0 and not is_own
        self._end = 1
        """The epoch of the run at which the site's present one ends."""
        self._num_batches = self._length = 0
        self._has_stepped = False
        self._progress = learner.progress
        """As of the last step, so that all of a site's processes have the same."""

    @property
    def now(self) -> float | None:
        """How many passes the run has made. None if this site ends its own epochs."""
        run = self._learner.heard
        follows = self._may_follow and run.lease_items and not run.adds_up
        return self._progress * self._num_epochs if follows else None

    @property
    def is_last_batch(self) -> bool:
        """Whether the batch that was begun last ends an epoch early."""
        return 0 < self._length == self._num_batches

    def begin(self) -> None:
        """The loader draws the first batch of an epoch."""
        self._end = max(self._end + self._has_stepped, int(self.now or 0) + 1)
        self._num_batches = self._length = 0
        self._has_stepped = False

    def ends_after(self, num_drawn: int) -> bool:
        """Whether the loader should draw no more batches in this epoch."""
        may_end = num_drawn % self._accumulation == 0 and self._end < self._num_epochs - ROUNDING
        if may_end and (self.now or 0) >= self._end:
            self._length = num_drawn
        return self._length == num_drawn

    def begin_batch(self) -> None:
        """The trainer trains on the next batch."""
        self._num_batches += 1

    def stepped(self) -> None:
        """The trainer has taken a step."""
        self._has_stepped, self._progress = True, self._learner.progress
