"""Tracks how far a site has read in its leases. It runs at the site, for `learner/data.py`.

All sites know the same endless, shuffled order of the samples. A *lease* is a range of positions in
that order, which the syncer has given to one site (`leases.py`). With lease 7 on positions 32 to 47
and lease 9 on 80 to 95, two draws of 12 samples give 32 to 43, and then 44 to 47 and 80 to 87.

Nothing here waits: if there are too few leases, a draw returns fewer positions than were asked for.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from atoll.core.arithmetic import total
from atoll.core.messages import Granted


def num_unread(leases: Sequence[Granted], lease: int) -> int:
    """How many of a site's `leases` come after the one with this number."""
    return total(len(each.numbers[max(0, lease + 1 - each.lease) :]) for each in leases)


def lacks_leases(leases: Sequence[Granted], lease: int, num_ahead: int) -> bool:
    """Whether a site that reads `lease` has to wait for more. It asks to hold `num_ahead` further
    leases, of which one may be on its way.
    """
    return num_unread(leases, lease) < num_ahead - 1


@dataclass(slots=True)
class LeaseReader:
    """Reads leases in the order of their numbers, which are unique in a run."""

    lease: int = 0
    """The number of the lease that was begun last; 0 before the first."""
    rest: range = range(0)
    """The positions of that lease that haven't been drawn."""

    def draw(self, leases: Sequence[Granted], num_samples: int) -> list[int]:
        """The positions of up to `num_samples` further samples from the site's current `leases`.

        If the begun lease is no longer among them, as after the site has rejoined, its rest is
        skipped.
        """
        if not any(self.lease in granted.numbers for granted in leases):
            self.rest = range(0)
        positions: list[int] = []
        while len(positions) < num_samples and (rest := self.rest or self.draw_lease(leases)):
            num_missing = num_samples - len(positions)
            positions += rest[:num_missing]
            self.rest = rest[num_missing:]
        return positions

    def draw_lease(self, leases: Sequence[Granted]) -> range:
        """All positions of the next lease that hasn't been begun; empty if there is none."""
        for granted in leases:
            if granted.numbers[-1] > self.lease:
                self.lease = max(granted.lease, self.lease + 1)
                return granted.places_of(self.lease)
        return range(0)
