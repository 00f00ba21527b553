"""A training loop's place in its leases (`workload/leases.py`).

Nothing here waits: if there are too few leases, it returns less than was asked for.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from atoll.core.messages import Granted


@dataclass(slots=True)
class LeaseReader:
    """Reads leases in the order of their numbers, which are unique in a run."""

    lease: int = 0
    """The lease that it has begun last. `num_drawn` of its rows are drawn."""
    num_drawn: int = 0

    def draw(self, leases: Sequence[Granted], num_samples: int) -> list[int]:
        """The places of the next rows in the run's order. A former life's lease isn't finished."""
        places: list[int] = []
        for granted in leases:
            if granted.lease > self.lease and len(places) < num_samples:
                self.lease, self.num_drawn = granted.lease, 0
            if granted.lease == self.lease:
                more = granted.places[self.num_drawn :][: num_samples - len(places)]
                places += more
                self.num_drawn += len(more)
        return places

    def draw_lease(self, leases: Sequence[Granted]) -> range:
        """The places of the whole next lease."""
        for granted in leases:
            if granted.lease > self.lease:
                self.lease, self.num_drawn = granted.lease, granted.num_samples
                return granted.places
        return range(0)
