"""Tracks how far a site has read in its leases. It runs at the site, for `learner/data.py`.

All sites know the same endless, shuffled order of the samples. A *lease* is a range of positions in
that order, which the syncer has given to one site (`leases.py`). With lease 7 on positions 32 to 47
and lease 9 on 80 to 95, two draws of 12 samples give 32 to 43, and then 44 to 47 and 80 to 87.

Nothing here waits: if there are too few leases, a draw returns fewer positions than were asked for.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from atoll.core.messages import Granted


@dataclass(slots=True)
class LeaseReader:
    """Reads leases in the order of their numbers, which are unique in a run."""

    lease: int = 0
    """The number of the lease that was begun last; 0 before the first."""
    num_drawn: int = 0
    """How many samples of that lease have been drawn."""

    def draw(self, leases: Sequence[Granted], num_samples: int) -> list[int]:
        """The positions of up to `num_samples` further samples from the site's current `leases`.

        If the begun lease is no longer among them, as after the site has rejoined, its rest is
        skipped.
        """
        positions: list[int] = []
        for granted in leases:
            if granted.lease > self.lease and len(positions) < num_samples:
                self.lease, self.num_drawn = granted.lease, 0
            if granted.lease == self.lease:
                more = granted.places[self.num_drawn :][: num_samples - len(positions)]
                positions += more
                self.num_drawn += len(more)
        return positions

    def draw_lease(self, leases: Sequence[Granted]) -> range:
        """All positions of the next lease that hasn't been begun; empty if there is none."""
        for granted in leases:
            if granted.lease > self.lease:
                self.lease, self.num_drawn = granted.lease, granted.num_samples
                return granted.places
        return range(0)
