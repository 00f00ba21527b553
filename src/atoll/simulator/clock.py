"""The simulator's virtual clock: a queue of scheduled actions that always run in the same order.

Actions for the same time run by priority (lowest first), then in the order in which they were
scheduled. This makes every simulation reproducible.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(slots=True)
class Clock:
    """A clock that jumps from one action to the next."""

    now_s: float = 0.0
    _heap: list[tuple[float, int, int, Callable[[], None]]] = field(default_factory=list)
    _sequence: int = 0

    def at(self, time_s: float, action: Callable[[], None], priority: int = 0) -> None:
        """Run `action` at `time_s`, or at the current time if `time_s` is in the past."""
        self._sequence += 1
        entry = (max(time_s, self.now_s), priority, self._sequence, action)
        heapq.heappush(self._heap, entry)

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Run `action` after a delay."""
        self.at(self.now_s + delay_s, action)

    def run_until(self, time_s: float) -> None:
        """Run everything up to and at `time_s`."""
        while self._heap and self._heap[0][0] <= time_s:
            self.run_one()
        self.now_s = max(self.now_s, time_s)

    def run_one(self) -> bool:
        """Run the next action. Returns False if there is none."""
        if not self._heap:
            return False
        at_s, _, _, action = heapq.heappop(self._heap)
        self.now_s = at_s
        action()
        return True
