"""A learner with one process: carries out the driver's jobs between two steps.

    while training    cross    copy and install what the driver has ordered, and report it
    while joining     joined   the same without steps, until every fragment has arrived
    while leaving     leave    the same, until the remaining work is sent

`together.py` has the same methods for several processes. `Learner` never asks which one it has.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping

from torch import Tensor

from atoll.core import events as ev
from atoll.learner.driver import Crossed, LearnerDriver, StepReport
from atoll.learner.model_access import CarriedOut, InstallJob, ModelAccess, Received

NAP_S = 0.5
NOTHING_DONE = CarriedOut()
APART_S = 5.0
"""How long a leaving learner waits for a syncer that can't be reached."""

log = logging.getLogger("atoll.learner")


class OneProcess:
    """The training thread calls everything here."""

    can_leave_alone = True
    """It can send its remaining work after Ctrl-C, because it needs no other process for that."""

    def __init__(self, name: str, model: ModelAccess, driver: LearnerDriver) -> None:
        self.driver = driver
        self.mailbox = driver.mailbox
        self.held = model.held
        """The installed version of each fragment."""
        self._name, self._model = name, model

    def all_tokens(self, own: int) -> int:
        """The learner's tokens, given those of this process."""
        return own

    def must_leave(self, was_told: bool) -> bool:
        """Whether the loop has to end, given whether this process was told to leave."""
        return was_told

    def cross(self, report: StepReport) -> None:
        """Between two steps: copy and install."""
        mailbox, done = self.mailbox, NOTHING_DONE
        if mailbox.jobs:
            done = self._model.carry_out(mailbox.take())
            mailbox.jobs.extendleft(reversed(done.left))
        mailbox.inbox.put(Crossed(report, done))

    def wait(self, report: StepReport, is_there: Callable[[], bool], limit_s: float) -> None:
        """Wait until `is_there()` is true, the run is over, or the time runs out."""
        until_s = time.monotonic() + limit_s
        while not is_there() and self.mailbox.over is None and time.monotonic() < until_s:
            self.mailbox.wake.wait(NAP_S)
            self.mailbox.wake.clear()

    def joined(self, limit_s: float) -> str:
        """Install versions until every fragment is present. Returns the reason on failure.

        `limit_s` is how long it may go without progress: a large model takes a long time on a slow
        link.
        """
        mailbox = self.mailbox
        while not (mailbox.joined or mailbox.over or mailbox.cause):
            if (left_s := self.driver.moved_s() + limit_s - time.monotonic()) <= 0:
                break
            self._cross_on_news(StepReport(), left_s)
        return mailbox.why_not_joined()

    def take_last(self, report: StepReport) -> None:
        """The run has ended: install the final model."""
        newest = self.driver.newest.items()
        self._model.carry_out(
            [InstallJob(at, last, Received("set", last.values)) for at, last in newest]
        )

    def versions(self) -> Mapping[int, Tensor]:
        """The values of each fragment's installed version."""
        return {at: held.values for at, held in self._model.held.items()}

    def leave(self, report: StepReport, leave: ev.LeaveAsked) -> None:
        """Send the remaining work. Don't wait long if the syncer can't be reached."""
        mailbox, limit_s = self.mailbox, leave.limit_s
        if limit_s <= 0:
            return
        self.cross(report)
        self.driver.tell(leave)
        if mailbox.over is None:
            text = "%s is leaving; %.0f s to send its remaining work. Ctrl-C skips that"
            log.info(text, self._name, limit_s)
        until_s = time.monotonic() + limit_s + NAP_S
        apart_until_s = math.inf
        while mailbox.over is None and mailbox.cause is None:
            now_s = time.monotonic()
            if not mailbox.trouble:
                apart_until_s = math.inf
            elif apart_until_s == math.inf:
                apart_until_s = now_s + APART_S
                text = "%s: can't send its remaining work (%s); waiting %.1f s for the syncer"
                log.warning(text, self._name, mailbox.trouble, min(limit_s, APART_S))
            left_s = min(until_s, apart_until_s) - now_s
            if left_s <= 0:
                return
            self._cross_on_news(report, left_s)

    def stop(self, limit_s: float, is_in_order: bool) -> None:
        """Stop the threads."""
        self.driver.join(limit_s)

    def _cross_on_news(self, report: StepReport, left_s: float) -> None:
        self.mailbox.wake.wait(min(left_s, NAP_S))
        self.mailbox.wake.clear()
        if self.mailbox.jobs:
            self.cross(report)
