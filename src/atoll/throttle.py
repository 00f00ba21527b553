"""Limits how often a repeating problem is logged.

The caller identifies each problem by a key, and only logs it if `Throttle.allows` returns True.
"""

from __future__ import annotations

import time
from collections.abc import Hashable

MAX_KEYS = 100
"""The most keys that are remembered at a time, since keys may come from untrusted clients. While
this many are blocked, new keys are blocked too.
"""


class Throttle:
    """Lets each key through at most once in `period_s`. Only one thread may use it."""

    def __init__(self, period_s: float) -> None:
        self._period_s = period_s
        self._blocked_until_s: dict[Hashable, float] = {}

    def allows(self, key: Hashable = None) -> bool:
        """Whether to log this problem now. If so, its key is blocked for the next `period_s`."""
        now_s = time.monotonic()
        self._blocked_until_s = {
            known: at_s for known, at_s in self._blocked_until_s.items() if at_s > now_s
        }
        if key in self._blocked_until_s or len(self._blocked_until_s) >= MAX_KEYS:
            return False
        self._blocked_until_s[key] = now_s + self._period_s
        return True

    def forget(self, key: Hashable) -> None:
        """Unblock a key whose problem is over, so that a recurrence is logged at once."""
        self._blocked_until_s.pop(key, None)
