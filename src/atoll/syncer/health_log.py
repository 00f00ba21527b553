"""Logs a run's problems for the user, without repeating itself.

The service passes in the run's *health* every second. It has a `state`, a sentence that says `why`,
and how many seconds the state has lasted (`for_s`).
"""

from __future__ import annotations

import logging
import re

from atoll.common.observe.health import DEGRADED, STOPPED
from atoll.common.observe.status import HealthStatus
from atoll.throttle import Throttle

log = logging.getLogger("atoll.syncer")

LOG_AGAIN_S = 600.0
"""A problem that comes and goes is logged at most this often."""
MIN_PROBLEM_S = 10.0
"""Problems that clear up sooner than this are shown on the dashboard, but not logged."""


class HealthLog:
    """Remembers which problems have been logged."""

    def __init__(self) -> None:
        self._last_problem = ""
        """The last problem that persisted, without its digits; empty while all is well."""
        self._throttle = Throttle(LOG_AGAIN_S)

    def update(self, health: HealthStatus) -> None:
        """Log a problem if it persists, and again when it ends."""
        state, why = health["state"], health["why"]
        is_wrong = state in (DEGRADED, STOPPED)
        text = f"{state}: {why}".replace("\n", "\n  ") if is_wrong else ""
        kind = re.sub(r"\d+", "", text)  # the same problem, even if its numbers change
        if kind == self._last_problem or (is_wrong and health["for_s"] < MIN_PROBLEM_S):
            return
        self._last_problem = kind
        if self._throttle.allows(kind):  # a bad link may come and go
            log.log(logging.WARNING if is_wrong else logging.INFO, "the run is %s", text or state)
