"""What a run has cost: its traffic, and its machines by the hour.

Some machines are paid for all the time, others while their learner is in the run. The total is
saved in the run's log. The time in which no syncer ran is charged at the last known price.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from atoll.core.reasons import ENDED
from atoll.store.log.entries import Usage
from atoll.syncer.settings import ServiceSettings

HOUR_S = 3600.0


class Bill:
    """Use it on the control thread."""

    def __init__(self, service: ServiceSettings) -> None:
        self._service = service
        self.per_hour = service.price_per_hour
        self._so_far = 0.0
        """Everything but the traffic of this process."""
        self._at_s = time.monotonic()

    def resume(self, usage: Usage) -> None:
        """Continue from what an earlier syncer has saved."""
        down_s = max(0.0, time.time() - usage.at)
        self._so_far = usage.cost + usage.price_per_hour * down_s / HOUR_S
        self.per_hour, self._at_s = usage.price_per_hour, time.monotonic()

    def look(self, phase: str, learners: Iterable[str]) -> None:
        """Charge the time since the last call, and note who costs money from now on."""
        now_s, service = time.monotonic(), self._service
        self._so_far += self.per_hour * (now_s - self._at_s) / HOUR_S
        sites = sum(service.site_prices.get(name, 0.0) for name in learners)
        self.per_hour, self._at_s = 0.0 if phase == ENDED else service.price_per_hour + sites, now_s

    def total(self, traffic_bytes: int) -> float:
        """The cost so far, given the traffic of this process."""
        return self._so_far + self._service.price_per_gb * traffic_bytes / 1e9
