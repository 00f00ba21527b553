"""Whether the sites' data is IID, judged without seeing the data. `shares.py` acts on it.

Data is IID if the run hands it out (leases, streams), or if its fingerprints are the same.
Different fingerprints prove nothing: two shards of one corpus are IID. So the syncer watches each
trusted site after it joins, and decides that the data is non-IID if it sees one of two signs. With
the classifier of `studies/own_data` at two sites, they look like this:

                                    random shards   four labels each
    equal speeds: cosine of work    +0.2 to +0.5    -0.1 to -0.2       a and b undo each other
    b is slower: losses at a, b     0.5 and 0.5     0.3 and 3.7        the model only suits a

A sign has to be too large for chance, and a slow site is allowed to lag: its loss is compared with
the lowest one a few of its steps *ago*. The watch soon ends, because a model that has seen two
shards many times treats them as non-IID too. The decision is final. In doubt, data is IID.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import pairwise

MIN_COSINES, MAX_COSINES = 16, 96
"""Only a site's first merges with others are judged: with P = 8, from two to twelve rounds."""
OPPOSED = -0.02
"""The mean cosine below which work is opposed. With IID data it starts high, and falls to 0."""
LAG_STEPS = 3
"""A slow site installs only a few fragments per step, so its model is about this many steps old."""
MARGINS = {4: 0.4, 16: 0.1}
"""How far the mean of so many losses may be above the lowest site's, times (1 + that site's loss).
A few losses show a large gap quickly, and more show a small one."""
KEPT = max(MARGINS) + LAG_STEPS
RECENT = 32
"""How many losses `RecentLosses` keeps."""
WATCHED_SHARE = 0.2
"""A site's first `KEPT` losses are judged, and later ones for this share of the run."""
SURE = 4.0
"""A sign has to exceed its standard error this many times, since it is tested again and again."""


@dataclass(slots=True)
class Signs:
    """What the syncer has seen of one site's training."""

    joined_at: int = 0
    """How much of the budget was spent when the site first joined."""
    cosines: list[float] = field(default_factory=list)
    """Between its work and that of the others."""
    num_losses: int = 0
    losses: list[float] = field(default_factory=list)
    """Its latest losses. `lowest` has the lowest site's loss at the time of each."""
    lowest: list[float] = field(default_factory=list)

    @property
    def loss(self) -> float:
        """Its recent mean loss; infinite until there are a few."""
        return mean_of(self.losses[-8:]) if self.num_losses >= min(MARGINS) else math.inf

    def add_loss(self, loss: float, lowest: float) -> None:
        """Note a reported loss. A loop that doesn't report one in every step repeats the last."""
        if loss not in self.losses[-1:]:
            self.num_losses += 1
            self.losses = [*self.losses, loss][-KEPT:]
            self.lowest = [*self.lowest, lowest][-KEPT:]

    def opposes(self, cosine: float) -> bool:
        """Note a merge. Returns whether this site's work opposes that of the others."""
        if len(self.cosines) >= MAX_COSINES:
            return False
        self.cosines.append(cosine)
        limit = min(OPPOSED, -SURE * noise_of(self.cosines) / math.sqrt(len(self.cosines)))
        return len(self.cosines) >= MIN_COSINES and mean_of(self.cosines) < limit

    def is_far_above(self, lowest: Signs, spent: int, length: int) -> bool:
        """Whether this site's loss is far above that of the site with the lowest."""
        if self.num_losses > KEPT and spent > self.joined_at + WATCHED_SHARE * length:
            return False
        # Compare each loss with the lowest of `LAG_STEPS` earlier, or else with the first.
        before = self.lowest[:1] * LAG_STEPS + self.lowest
        gaps = [own - low for own, low in zip(self.losses, before, strict=False) if low < math.inf]
        noise = max(noise_of(self.losses), noise_of(lowest.losses))
        for count, margin in MARGINS.items():
            allowed = margin * (1 + abs(lowest.loss)) + SURE * noise / math.sqrt(count)
            if len(gaps) >= count and mean_of(gaps[-count:]) > allowed:
                return True
        return False


@dataclass(slots=True)
class RecentLosses:
    """One site's latest losses. Unlike `Signs`, these are kept up for the whole run."""

    losses: list[float] = field(default_factory=list)

    def add(self, loss: float) -> None:
        """Note a reported loss, unless it repeats the last."""
        if loss not in self.losses[-1:]:
            self.losses = [*self.losses, loss][-RECENT:]

    @property
    def recent(self) -> float:
        """The mean of the last few; 0 until there are some."""
        return mean_of(self.losses[-8:]) if len(self.losses) >= min(MARGINS) else 0.0


def mean_of(values: list[float]) -> float:
    """The mean of reported figures, however large they are."""
    return math.fsum(value / len(values) for value in values)  # divided first, against overflow


def noise_of(values: list[float]) -> float:
    """The standard deviation around a trend, estimated from the changes between neighbours."""
    changes = [abs(new - old) for old, new in pairwise(values)]
    # The factor is for a normal distribution.
    return 0.886 * mean_of(changes) if changes else math.inf
