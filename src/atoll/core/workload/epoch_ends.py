"""Ends a trainer's epoch when the sites together have read the dataset once more.

Whatever counts epochs then happens as often as on one machine: evaluations, checkpoints, early
stopping, and schedules. With 100 steps in an epoch, and two equal sites:

    the run's epoch   0.98   1.00   1.02
    a's step          49     50     51       step 50 is the last of its first epoch

An epoch ends after a whole step, and after whatever the loader has prefetched, so no batch is
dropped. An epoch is never longer than the loader, so no site waits for the run. The last epoch
isn't cut short, because a loop that counts its epochs would then end just before the run does.

This runs at each site, without torch. It only applies to sites that read *leases*: ranges of
samples that the syncer hands out (`dealing.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable

from atoll.core.job import Assignment, Job
from atoll.core.messages import RunProgress

ROUNDING = 0.01
"""An epoch that ends this close to the job's number of epochs is the last epoch."""


class Epochs:
    """Decides where one site's epochs end.

    The loader calls `begin`, and then `ends_after` for each batch that it draws. The trainer, which
    is behind by the prefetched batches, calls `begin_batch` and `stepped`.

    `run_progress` returns the syncer's latest message to this site.
    With `has_own_epochs`, no epoch is cut short. `progress` is the run's progress, from 0 to 1.
    """

    def __init__(
        self,
        job: Job,
        assignment: Assignment,
        run_progress: Callable[[], RunProgress],
        has_own_epochs: bool,
        progress: float,
    ) -> None:
        self._run_progress = run_progress
        self._accumulation = assignment.accumulation
        epoch_steps = math.ceil(job.data.num_batches / assignment.accumulation)
        self._num_epochs = job.epochs or assignment.steps / max(1, epoch_steps)
        """The epochs in the whole job. It may be a fraction."""
        keeps_own_epochs = job.ends_itself or has_own_epochs
        self._may_follow = (
            assignment.reading == "leased" and epoch_steps > 0 and not keeps_own_epochs
        )
        """Whether this site's epochs can follow the run's, as far as its own job says."""
        self._target_epochs = 1
        """The run's epoch count at which the site's current epoch ends."""
        self._num_begun = 0
        """How many batches of this epoch the trainer has begun."""
        self._cut_length = 0
        """The batches in this epoch if it is cut short; otherwise 0."""
        self._has_stepped = False
        """Whether the trainer has taken a step in this epoch."""
        self._progress = progress
        """The run's progress at the last step, which is the same in all of a site's processes."""

    @property
    def now(self) -> float | None:
        """How many epochs the run has trained. None if this site ends its own epochs."""
        run = self._run_progress()
        # If the run adds up the epochs of several datasets, its progress isn't this dataset's.
        has_leases = run.lease_items > 0
        follows = self._may_follow and has_leases and not run.adds_up
        return self._progress * self._num_epochs if follows else None

    @property
    def is_last_batch(self) -> bool:
        """Whether the batch that was begun last ends an epoch early."""
        return 0 < self._cut_length == self._num_begun

    def begin(self) -> None:
        """Call this before the loader draws the first batch of an epoch."""
        if self._has_stepped:  # otherwise the trainer has only peeked, and begins the same epoch
            self._target_epochs += 1
        # A slow site skips the epochs that the run has already finished.
        self._target_epochs = max(self._target_epochs, int(self.now or 0) + 1)
        self._num_begun = self._cut_length = 0
        self._has_stepped = False

    def ends_after(self, num_drawn: int) -> bool:
        """Whether the epoch ends after `num_drawn` batches."""
        completes_step = num_drawn % self._accumulation == 0
        is_last_epoch = self._target_epochs >= self._num_epochs - ROUNDING
        if completes_step and not is_last_epoch and (self.now or 0) >= self._target_epochs:
            self._cut_length = num_drawn
        return self._cut_length == num_drawn

    def begin_batch(self) -> None:
        """Call this when the trainer begins to train on a batch."""
        self._num_begun += 1

    def stepped(self, progress: float) -> None:
        """Call this after each step, with the run's progress from 0 to 1."""
        self._has_stepped, self._progress = True, progress
