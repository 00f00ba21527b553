"""What a learner's training thread and its driver tell each other.

The *driver* (`driver.py`) is the background thread that talks to the syncer. At each *boundary*,
the moment between two optimizer steps, the training thread puts a `BoundaryDone` in the driver's
inbox. The driver answers by replacing fields of the `Channel`, which the training thread reads at
its next step. So neither thread waits for the other while the loop trains.

The driver also asks for *operations* (`distributed/`), which the training thread carries out at a
boundary: to copy a fragment of the model for upload, or to install a merged version.
"""

from __future__ import annotations

import math
import queue
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.core.messages import RunProgress
from atoll.core.reasons import ENDED, Reason
from atoll.core.received import NOTHING, Received
from atoll.learner.device_scalars import Scalar
from atoll.learner.distributed.tasks import Operation
from atoll.learner.errors import DriverDiedError


class StepReport(NamedTuple):
    """What a loop reports between two steps. `metrics`, such as the loss, are for display."""

    step: int = 0
    tokens: int = 0
    """The total since joining, like `step`."""
    step_s: float = 0.0
    """The average duration of a step."""
    leaves_within_s: float = math.inf
    """How long sending the remaining work may take. Infinite until the loop is told to leave."""
    metrics: Mapping[str, Scalar] = {}
    steps_ahead: int = 1
    """How many more steps the loop takes before it can carry out a new operation."""
    lease: int = 0
    """The number of the lease that the loop is reading. A lease is a range of samples that the
    syncer has assigned to this site (`data.py`).
    """
    ahead: int = 0
    """How many further leases the loop wants to hold."""
    received: Received = NOTHING
    """Counts and checksums of the model's inputs."""


class BoundaryDone(NamedTuple):
    """The training thread's message after a boundary: its report, and the operations it did."""

    report: StepReport
    done: Sequence[Operation]
    """The fragments that were copied for upload, or replaced by a merged version."""


@dataclass(slots=True)
class Channel:
    """What the training thread and the driver share, besides operations. It needs no lock, because
    queues are atomic, and the other fields are only ever replaced.
    """

    inbox: queue.SimpleQueue[object] = field(default_factory=queue.SimpleQueue)
    """The driver's input: events, boundaries and transfer results."""
    wake: threading.Event = field(default_factory=threading.Event)
    """The driver sets this when there may be something to do. `step()` never waits for it, but
    `join`, `close` and a loop that is waiting for data do."""
    progress: RunProgress = field(default_factory=RunProgress)
    """The latest state of the run, as heard from the syncer."""
    joined: bool = False
    """Whether the learner is admitted, and its model has every fragment."""
    incarnation: int = 0
    """A number that increases whenever the learner rejoins; 0 until it is first admitted."""
    over: Reason | None = None
    """Why the learner stopped. None while it is running."""
    failed: bool = False
    """Whether `over` is an error, rather than a normal end."""
    crash: BaseException | None = None
    """The exception that crashed the driver."""
    trouble: str = ""
    """Why the syncer can't be reached or joined right now. Empty if all is well."""
    signs_of_life: int = 0
    """The training thread counts its forward passes here, to show that it doesn't hang."""
    other_signs: list[Callable[[], int]] = field(default_factory=list)
    """Functions that return other counters of activity, such as the samples that a DataLoader's
    worker has skipped.
    """

    @property
    def why_over(self) -> str:
        """`over` as a sentence; empty while the learner is running."""
        return "" if self.over is None else str(self.over)

    @property
    def has_run_ended(self) -> bool:
        """Whether the learner has stopped because the run itself has ended."""
        return self.over is not None and self.over.code == ENDED

    def end(self, reason: Reason, failed: bool) -> None:
        """Record that the learner has stopped."""
        self.failed = failed  # first, because the training thread reads it once it sees `over`
        self.over = reason
        self.wake.set()

    def die(self, cause: BaseException) -> None:
        """Record that the driver crashed. The training thread raises the error at its next step."""
        self.crash = cause
        self.wake.set()

    def why_not_joined(self) -> str:
        """Why joining failed; empty if it didn't, or if the run was already over."""
        if self.joined or (self.over is not None and not self.failed):
            return ""
        if self.crash is not None:
            return f"{type(self.crash).__name__}: {self.crash}"
        late = "the run's parameters didn't arrive in time"
        return str(self.over or self.trouble or late)

    def raise_if_crashed(self) -> None:
        """Raise DriverDiedError if `die` was called."""
        if self.crash is not None:
            raise DriverDiedError(
                "one of Atoll's threads crashed, so no more work can be merged: "
                f"{type(self.crash).__name__}: {self.crash}"
            ) from self.crash
