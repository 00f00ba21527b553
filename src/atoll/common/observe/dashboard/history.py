"""A run's history for the dashboard: metrics over time, what each learner was doing, and events.

The syncer calls `History.add` with the run's status about once a second. The results are collected
in a `Past` (`past.py`), which is the data that the browser gets. Its `status` is the latest status,
and every `at` is a time in seconds since 1970. Four helpers add to it:

    PointMaker      a point for the charts, from each status
    LearnerEvents   each learner's (training process's) activity, and events such as "joined"
    RunEvents       restarts of the syncer, and changes of the run's health
    FinalLosses     the sites' evaluations of the final model, which arrive separately

The history's size is bounded: the last few minutes are kept in full, and older points are thinned
out. The history is saved next to the run's log, so a restarted syncer can add to it, and a finished
run's dashboard needs no syncer.
"""

from __future__ import annotations

import logging
import time

import msgspec

from atoll.common.observe.dashboard.final_losses import FinalLosses
from atoll.common.observe.dashboard.learner_events import LearnerEvents, learners_to_show
from atoll.common.observe.dashboard.past import TICK_S, Past, load_history
from atoll.common.observe.dashboard.points import MAX_POINTS, PointMaker, thinned
from atoll.common.observe.dashboard.run_events import RunEvents
from atoll.common.observe.status import Status, is_at_rest
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import documents

SAVE_EVERY_S = 10.0
MAX_EVENTS = 1000
MAX_CHANGES = 5000
"""The history keeps this many of the latest changes in the learners' activities."""

log = logging.getLogger("atoll.syncer")


class History:
    """Builds a run's history. Call `add` with every status, and `since` to answer the dashboard.

    The wall clock is read once, at the start. After that, times follow the monotonic clock, so they
    never jump, even if somebody sets the machine's clock.
    """

    def __init__(self, blobs: Blobs) -> None:
        self.past = load_history(blobs)
        self._blobs = blobs
        self._clock_offset_s = max(time.time(), self.past.at) - time.monotonic()
        """Add this to the monotonic clock to get seconds since 1970."""
        self._saved_at = self.past.at
        self.held_out = self.past.points[-1].held_out if self.past.points else None
        """The merged model's latest held-out loss. The syncer sets it when one is reported."""
        self.final_losses = FinalLosses(self.past)
        self._run_events = RunEvents(self.past)
        self._learner_events = LearnerEvents(self.past)
        self._point_maker = PointMaker(self.past)

    def since(self, at: float) -> Past:
        """The current status, and everything that happened after `at`."""
        past = self.past
        points = [point for point in past.points if point.at > at]
        events = [event for event in past.events if event.at > at]
        changes = [change for change in past.changes if change.at > at]
        return msgspec.structs.replace(past, points=points, events=events, changes=changes)

    def add(self, status: Status) -> None:
        """Add a new status. The helpers compare it with `past.status`, so that is updated last."""
        past = self.past
        now = self._next_time()
        was_at_rest = is_at_rest(past.status)  # the run had ended, or was suspended
        has_resumed = was_at_rest and not is_at_rest(status)
        stays_at_rest = was_at_rest and is_at_rest(status)
        if has_resumed:
            self._learner_events.forget_learners()  # they all have to join again
        status = status | {"learners": learners_to_show(past.status, status)}
        # The epoch counts the starts of the syncer.
        previous_epoch = past.status.get("epoch", status["epoch"])
        is_new_syncer = status["epoch"] != previous_epoch
        if is_new_syncer:
            self._run_events.note_restart(now)
        # The charts begin when a learner has joined, and stop with the first status after the end.
        has_any_joined = "tally" in status  # the run's counters are missing until then
        if has_any_joined and not stays_at_rest:
            self._learner_events.compare(now, status["learners"], is_new_syncer)
            past.points.append(self._point_maker.next_point(now, status, self.held_out))
        else:
            self._add_late_held_out_loss(now)
        self._run_events.note_health(now, status)
        self._limit_size()
        past.at, past.status = now, status

    def _next_time(self) -> float:
        """The current time, in seconds since 1970. It is always later than the last status's."""
        now = self._clock_offset_s + time.monotonic()
        earliest = self.past.at + TICK_S  # with equal times, `since` would skip the newer entries
        return round(max(now, earliest), 3)

    def _add_late_held_out_loss(self, now: float) -> None:
        """If a held-out loss was reported after the last point, repeat that point with the loss."""
        points = self.past.points
        if points and points[-1].held_out != self.held_out:
            points.append(points[-1]._replace(at=now, held_out=self.held_out))

    def _limit_size(self) -> None:
        past = self.past
        if len(past.points) > MAX_POINTS:
            past.points = thinned(past.points)
        del past.events[:-MAX_EVENTS], past.changes[:-MAX_CHANGES]

    @property
    def needs_saving(self) -> bool:
        """Whether it is time to save the history."""
        return self.past.at >= self._saved_at + SAVE_EVERY_S

    def save(self) -> None:
        """Save the history next to the run's log. Failures are ignored: the run doesn't need it."""
        self._saved_at = self.past.at
        try:
            documents.save(self._blobs, documents.HISTORY, msgspec.json.encode(self.past))
        except StoreError as error:
            log.debug("can't save the history for the dashboard: %s", error)
