"""Records the dashboard's events for the run as a whole: syncer restarts, and changes of health.

The health is one word, such as "healthy", "degraded" or "stopped" (`observe/health.py`). Two
changes get no event, because they would only be noise: a brief stop of merging, and a run that is
degraded only by lost learners, which have events of their own (`learner_events.py`).
"""

from __future__ import annotations

from atoll.common.observe.dashboard.past import Event, Past
from atoll.common.observe.status import Status
from atoll.core.states import AWAY

BRIEF_STOP_S = 5.0
"""If merging resumes within this time, no event is recorded for the stop."""


class RunEvents:
    """Adds the run's events to `past`."""

    def __init__(self, past: Past) -> None:
        self.past = past
        self._health_state = past.status.get("health", {}).get("state", "")
        """The run's health, as of its last event."""

    def note_restart(self, now: float) -> None:
        """Add an event for a new syncer. `past.at` must still be the old syncer's last time."""
        self._add(now, "restarted", f"the syncer restarted after {now - self.past.at:.0f} s")

    def note_health(self, now: float, status: Status) -> None:
        """Add an event if the run's health has changed, unless it would only be noise."""
        health = status["health"]
        state = health["state"]
        text = f"{state}: {health['why']}" if health["why"] else state
        if state == "degraded" and self._are_only_lost_learners_in_trouble(status):
            if self._health_state != "stopped":
                return
            state, text = "healthy", "merging again"  # the end of a stop is still worth an event
        if state == "stopped" and health["for_s"] < BRIEF_STOP_S:
            return  # for example, all learners take a long step together
        if state != self._health_state:
            self._health_state = state
            self._add(now, state, text)

    def _are_only_lost_learners_in_trouble(self, status: Status) -> bool:
        # Right after a syncer restart, all learners are away, but may not be in `past.lost` yet.
        away = [name for name, learner in status["learners"].items() if learner["state"] == AWAY]
        lost = {*self.past.lost, *away}
        return bool(lost) and all(name in lost for name in status["troubles"])

    def _add(self, now: float, kind: str, text: str) -> None:
        self.past.events.append(Event(now, kind, learner="", text=text))
