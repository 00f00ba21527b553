"""Notices that a site's loss has risen by more than chance. `scaling.py` then backs off.

The mean of the last few losses is compared with a limit, which only falls. For example:

    the site's losses     limit
    3.0, its first        5.0     one loss says little, so add half of (1 + the loss)
    around 2.0 +- 0.1     2.5     the mean, a tenth of (1 + the mean), and twice the noise
    around 2.3            2.5     worse, but that may be the data
    around 2.6            2.5     it has risen
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from atoll.core.syncer.likeness import mean_of, noise_of

FEWEST, MOST = 4, 8
"""How many of the latest losses are judged."""
MARGIN, NOISES = 0.1, 2.0
NOISE_LOSSES = 32
"""The noise is estimated from more losses. From few, it would sometimes seem tiny."""


@dataclass(slots=True)
class LossWatch:
    """One site's latest losses, and the limit for their mean."""

    losses: list[float] = field(default_factory=list)
    limit: float = math.inf

    def add(self, loss: float) -> None:
        """Note a reported loss. A loop that doesn't report one in every step repeats the last."""
        if loss in self.losses[-1:]:
            return
        self.losses = [*self.losses, loss][-NOISE_LOSSES:]
        if self.limit == math.inf:
            self.limit = loss + 0.5 * (1 + abs(loss))
        if len(self.losses) >= MOST:
            mean = mean_of(self.losses[-MOST:])
            allowed = MARGIN * (1 + abs(mean)) + NOISES * noise_of(self.losses)
            self.limit = min(self.limit, mean + allowed)

    @property
    def recent(self) -> float:
        """The mean of the latest losses; 0 until there are a few."""
        return mean_of(self.losses[-MOST:]) if len(self.losses) >= FEWEST else 0.0

    @property
    def has_risen(self) -> bool:
        """Whether the latest losses are above the limit."""
        return len(self.losses) >= FEWEST and self.recent > self.limit
