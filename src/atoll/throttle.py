"""The one way to keep a problem that repeats from flooding a log."""

from __future__ import annotations

import time
from collections.abc import Hashable

MAX_KEYS = 100
"""Keys may come from strangers. Beyond this many at a time, new ones aren't let through either."""


class Throttle:
    """Lets each key through at most once in `period_s`. Only one thread may use it."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._again_s: dict[Hashable, float] = {}

    def allows(self, key: Hashable = None) -> bool:
        """Whether to log this now. If so, the key's next period begins."""
        now_s = time.monotonic()
        self._again_s = {known: at_s for known, at_s in self._again_s.items() if at_s > now_s}
        if key in self._again_s or len(self._again_s) >= MAX_KEYS:
            return False
        self._again_s[key] = now_s + self._period_s
        return True

    def forget(self, key: Hashable) -> None:
        """The problem is over, so its next appearance is news."""
        self._again_s.pop(key, None)
