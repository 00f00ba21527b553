"""A run's history for the dashboard: metrics over time, what each learner was doing, and events.

The syncer adds its status about once a second, outside its control thread. `History` turns each
status into a point for the charts (`points.py`), and compares it with the previous status to find
events, such as a site that has joined or was lost (`learner_events.py`). It collects the results in
a `Past` (`past.py`). A *learner* is a site's training process.

The history's size is bounded: the last few minutes are kept in full, and older points are thinned
out. The history is saved next to the run's log, so a restarted syncer can add to it, and a finished
run's dashboard needs no syncer.
"""

from __future__ import annotations

import logging
import time

import msgspec

from atoll.common.observe.dashboard.learner_events import FINISHED, LearnerEvents, learners_to_show
from atoll.common.observe.dashboard.past import TICK_S, Event, Past, Point, load_history
from atoll.common.observe.dashboard.points import MAX_CURVES, MAX_POINTS, PointMaker, thinned
from atoll.common.observe.status import Status, is_at_rest
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import documents
from atoll.core.states import AWAY

SAVE_EVERY_S = 10.0
BRIEF_STOP_S = 5.0
"""If merging resumes within this time, no event is recorded for the stop."""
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
        self._expected: set[str] = set()
        """The sites that will report when they have evaluated the final model."""
        self._health_state = self.past.status.get("health", {}).get("state", "")
        """The run's health, as of its last event."""
        self._learner_events = LearnerEvents(self.past)
        self._point_maker = PointMaker(self.past)

    def expect(self, site: str) -> None:
        """Note that this site will evaluate the final model, and report that through `finish`.

        The result goes into the site's own curve, and at most `MAX_CURVES` sites have one.
        """
        if len(self._expected) < MAX_CURVES:
            self._expected.add(site)

    def finish(self, site: str, held_out: float | None) -> None:
        """Note that a site is done. `held_out` is the final model's loss on its data, if any."""
        self._expected.discard(site)
        last = self.past.points[-1] if self.past.points else Point(0.0)
        if held_out is not None and site in last.sites:
            training_loss, _ = last.sites[site]
            sites = last.sites | {site: (training_loss, held_out)}
            self.past.points.append(last._replace(at=self.past.at + TICK_S, sites=sites))

    @property
    def expects_more(self) -> bool:
        """Whether a site that saw the run end may still be evaluating the final model."""
        learners = self.past.status.get("learners", {})
        return any(learners.get(site, {}).get("state") == FINISHED for site in [*self._expected])

    def since(self, at: float) -> Past:
        """The current status, and everything that happened after `at`."""
        past = self.past
        points = [point for point in past.points if point.at > at]
        events = [event for event in past.events if event.at > at]
        changes = [change for change in past.changes if change.at > at]
        return msgspec.structs.replace(past, points=points, events=events, changes=changes)

    def add(self, status: Status) -> None:
        """Add a new status."""
        past = self.past
        now = round(max(self._clock_offset_s + time.monotonic(), past.at + TICK_S), 3)
        # A run is *at rest* once it has ended or is suspended. Only its first such status gets a
        # point, so that the charts end there.
        was_at_rest = is_at_rest(past.status)
        stays_at_rest = was_at_rest and is_at_rest(status)
        if was_at_rest and not stays_at_rest:
            self._learner_events.forget_learners()  # the run continues, initially without learners
        status = status | {"learners": learners_to_show(past.status, status)}
        # The epoch counts the starts of the syncer.
        is_new_syncer = status["epoch"] != past.status.get("epoch", status["epoch"])
        if is_new_syncer:
            text = f"the syncer restarted after {now - past.at:.0f} s"
            self._add_run_event(now, "restarted", text)
        has_begun = "tally" in status  # this key appears once the first learner has joined
        if has_begun and not stays_at_rest:
            self._learner_events.compare(now, status["learners"], is_new_syncer)
            past.points.append(self._point_maker.next_point(now, status, self.held_out))
        elif past.points and past.points[-1].held_out != self.held_out:  # measured after the end
            past.points.append(past.points[-1]._replace(at=now, held_out=self.held_out))
        self._note_health(now, status)
        if len(past.points) > MAX_POINTS:
            past.points = thinned(past.points)
        del past.events[:-MAX_EVENTS], past.changes[:-MAX_CHANGES]
        past.at, past.status = now, status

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

    def _add_run_event(self, now: float, kind: str, text: str) -> None:
        self.past.events.append(Event(now, kind, "", text))

    def _note_health(self, now: float, status: Status) -> None:
        """Add an event if the run's health has changed, unless it would only be noise."""
        health = status["health"]
        state = health["state"]
        text = f"{state}: {health['why']}" if health["why"] else state
        # Right after a syncer restart, all learners are away, but may not be in `past.lost` yet.
        away = [name for name, learner in status["learners"].items() if learner["state"] == AWAY]
        lost = {*self.past.lost, *away}
        if state == "degraded" and lost and all(name in lost for name in status["troubles"]):
            # Only lost learners are in trouble, and they already have their own events. Add one
            # only if merging has resumed.
            if self._health_state != "stopped":
                return
            state, text = "healthy", "merging again"
        if state == "stopped" and health["for_s"] < BRIEF_STOP_S:
            return  # for example, all learners take a long step together
        if state != self._health_state:
            self._health_state = state
            self._add_run_event(now, state, text)
