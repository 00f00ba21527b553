"""Finds sites whose recent training has mostly not been merged into the model.

It isn't enough that a site's work is merged now and then: over a slow link, one fragment may get
through while 98% of the site's training is dropped. So the syncer compares the site's merged tokens
with its trained tokens, over a window of its last rounds.

An example with a sync interval of 24 steps: of a site's last 192 steps, 48 may still be in flight.
The site is *behind* if less than half of the other 144 are in the model.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from atoll.common.observe.status import LearnerStatus
from atoll.core.reasons import Reason
from atoll.core.states import AWAY
from atoll.core.troubles import UNMERGED

NEW_INTERVALS, UNMERGED_S = 2, 15.0
"""Work may be in flight for this many sync intervals, or for this many seconds. The seconds must
exceed the setting `silence_s`, because a learner whose link is down counts as live for that long.
"""
WINDOW_INTERVALS, WINDOW_S = 8, 60.0
"""The share is measured over this many sync intervals, or this long if that is longer."""
LOW_SHARE, ENOUGH_SHARE = 0.5, 0.6
"""A site is behind once its share falls below `LOW_SHARE`, and until it reaches `ENOUGH_SHARE`.
With a single threshold, the verdict would flap.
"""
MAX_READINGS = 100
"""The most readings to keep for one site's window. The status may be computed far more often."""


class _Reading(NamedTuple):
    """A site's counters at the time `at_s`. `in_model` is how many of its `tokens` were merged."""

    at_s: float
    step: int
    tokens: int
    in_model: int


class MergedShares:
    """Tracks the merged share of each site's training. Call `behind` with every new status."""

    def __init__(self) -> None:
        self._sync_interval = 1
        self._readings: dict[tuple[str, int], deque[_Reading]] = {}
        """The readings by learner and incarnation, since a learner's counts restart when it
        rejoins.
        """
        self._behind: dict[str, Reason] = {}

    def behind(
        self, now_s: float, learners: Mapping[str, LearnerStatus], sync_interval: int
    ) -> dict[str, Reason]:
        """The sites that are behind, each with its share. `sync_interval` is in steps."""
        self._sync_interval = sync_interval
        before, self._readings = self._readings, {}
        was_behind, self._behind = self._behind, {}
        for name, learner in learners.items():
            if learner["state"] == AWAY or not learner["step"]:
                continue
            key = (name, learner["incarnation"])
            readings = self._readings[key] = before.get(key, deque())
            now = _Reading(now_s, learner["step"], learner["tokens"], learner["in_model"])
            self._add(readings, now)
            then = readings[0]
            if self._is_below(ENOUGH_SHARE if name in was_behind else LOW_SHARE, then, now):
                share = (now.in_model - then.in_model) / (now.tokens - then.tokens)
                self._behind[name] = Reason(UNMERGED, f"{share:.0%}")
        return self._behind

    def _add(self, readings: deque[_Reading], now: _Reading) -> None:
        """Add a reading unless the last one is very recent, and drop readings before the window."""
        if not readings or self._windows_between(readings[-1], now) >= 1 / MAX_READINGS:
            readings.append(now)
        while len(readings) > 1 and self._windows_between(readings[1], now) >= 1:
            readings.popleft()

    def _windows_between(self, then: _Reading, now: _Reading) -> float:
        """The distance between two readings, in windows: by steps or by time, whichever is less."""
        by_steps = (now.step - then.step) / (WINDOW_INTERVALS * self._sync_interval)
        return min(by_steps, (now.at_s - then.at_s) / WINDOW_S)

    def _is_below(self, share: float, then: _Reading, now: _Reading) -> bool:
        """Whether less than `share` of the tokens that are no longer in flight were merged."""
        num_steps, num_in_flight = now.step - then.step, NEW_INTERVALS * self._sync_interval
        if num_steps <= num_in_flight or now.at_s < then.at_s + UNMERGED_S:
            return False
        due_tokens = (now.tokens - then.tokens) * (num_steps - num_in_flight) / num_steps
        return now.in_model - then.in_model < share * due_tokens
