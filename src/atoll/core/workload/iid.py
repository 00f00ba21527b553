"""Detects non-IID data from the sites' training, without seeing the data.

That two datasets differ proves nothing, because two shards of one corpus are IID. So the syncer
watches each trusted site for a while after it joins (`iid_watch.py`), and looks for two signs: its
updates oppose the other sites', or its loss is far above theirs. These numbers are from a
classifier at two sites (`studies/own_data`):

                                       random shards   four labels each
    equal speeds: cosine of updates    +0.2 to +0.5    -0.1 to -0.2       a and b undo each other
    b is slower: losses at a, b        0.5 and 0.5     0.3 and 3.7        the model only suits a

A sign has to be too large for chance. Watching ends early in the run, because a model that has seen
two shards many times shows the same signs. In doubt, data counts as IID. Once a sign is found, the
decision is final, and `shares.py` acts on it.

`Signs` collects the evidence for that decision. `RecentLosses` plays no part in it: it shows how
well the model fits a site's data throughout the run, for `share_weights.py` and `share_status.py`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import pairwise

MIN_COSINES, MAX_COSINES = 16, 96
"""Only a site's first merges with others are judged: with 8 fragments, rounds 2 to 12."""
OPPOSED_COSINE = -0.02
"""Updates oppose each other below this mean cosine. With IID data it starts high and falls to 0."""
LAG_STEPS = 3
"""A slow site installs only a few fragments per step, so its model is about this many steps old."""
MARGINS = {4: 0.4, 16: 0.1}
"""Two tests of a site's losses, as {number of losses: margin}.

The mean of the last 4 losses may exceed the best site's loss by 0.4 * (1 + that loss), and the mean
of the last 16 by 0.1 * (1 + that loss). So a large gap shows quickly, and a small gap eventually.
"""
MIN_LOSSES = min(MARGINS)
"""With fewer losses than this, a site's mean loss is unknown."""
NUM_AVERAGED_LOSSES = 8
"""How many of a site's latest losses its mean loss includes."""
NUM_KEPT_LOSSES = max(MARGINS) + LAG_STEPS
"""How many losses `Signs` keeps."""
NUM_RECENT_LOSSES = 32
"""How many losses `RecentLosses` keeps."""
WATCHED_SHARE = 0.2
"""A site's losses are judged for this fraction of the run, but at least until `Signs` is full."""
MIN_STANDARD_ERRORS = 4.0
"""A sign has to exceed its standard error this many times, since it is tested again and again."""


@dataclass(slots=True)
class Signs:
    """The evidence about one site's data: its cosines and its losses."""

    merged_work_at_join: int = 0
    """How much of the run's length was merged when the site first joined."""
    cosines: list[float] = field(default_factory=list)
    """For each merge, the cosine between this site's update and the other sites' updates."""
    num_losses: int = 0
    """How many losses the site has reported in all."""
    losses: list[float] = field(default_factory=list)
    """The site's latest losses."""
    lowest_losses: list[float] = field(default_factory=list)
    """For each entry of `losses`, the lowest loss of any site at that time; infinite if unknown."""

    @property
    def loss(self) -> float:
        """The site's recent mean loss; infinite until it has reported `MIN_LOSSES`."""
        if self.num_losses < MIN_LOSSES:
            return math.inf
        return mean_of(self.losses[-NUM_AVERAGED_LOSSES:])

    def add_loss(self, loss: float, lowest: float) -> None:
        """Add a loss. A repeated value is ignored: it means that the loop reported no new loss."""
        if loss not in self.losses[-1:]:
            self.num_losses += 1
            self.losses = [*self.losses, loss][-NUM_KEPT_LOSSES:]
            self.lowest_losses = [*self.lowest_losses, lowest][-NUM_KEPT_LOSSES:]

    def try_add_cosine(self, cosine: float) -> bool:
        """Add a merge's cosine. Returns False instead if the site's merges are no longer judged."""
        if len(self.cosines) >= MAX_COSINES:
            return False
        self.cosines.append(cosine)
        return True

    def opposes_others(self) -> bool:
        """Whether the cosines show that this site's updates oppose the other sites'."""
        limit = min(OPPOSED_COSINE, -_chance_limit(noise_of(self.cosines), len(self.cosines)))
        return len(self.cosines) >= MIN_COSINES and mean_of(self.cosines) < limit

    def is_far_above(self, best: Signs, merged: int, length: int) -> bool:
        """Whether this site's loss is far above that of `best`, the site with the lowest loss.

        `merged` is how much of the run's `length` is in the model.
        """
        if (
            self.num_losses > NUM_KEPT_LOSSES
            and merged > self.merged_work_at_join + WATCHED_SHARE * length
        ):
            return False  # the site is no longer watched
        # A slow site may lag, so compare each loss with the lowest loss `LAG_STEPS` reports ago.
        # The first reports have no earlier value, and use the first.
        lagged = self.lowest_losses[:1] * LAG_STEPS + self.lowest_losses
        pairs = zip(self.losses, lagged, strict=False)
        gaps = [own - lowest for own, lowest in pairs if lowest < math.inf]
        noise = max(noise_of(self.losses), noise_of(best.losses))
        for count, margin in MARGINS.items():
            allowed = margin * (1 + abs(best.loss)) + _chance_limit(noise, count)
            if len(gaps) >= count and mean_of(gaps[-count:]) > allowed:
                return True
        return False


@dataclass(slots=True)
class RecentLosses:
    """One site's latest losses. Unlike `Signs`, this is updated for the whole run."""

    losses: list[float] = field(default_factory=list)

    def add(self, loss: float) -> None:
        """Note a reported loss, unless it repeats the last."""
        if loss not in self.losses[-1:]:
            self.losses = [*self.losses, loss][-NUM_RECENT_LOSSES:]

    @property
    def recent(self) -> float:
        """The site's recent mean loss; 0 until it has reported `MIN_LOSSES`."""
        if len(self.losses) < MIN_LOSSES:
            return 0.0
        return mean_of(self.losses[-NUM_AVERAGED_LOSSES:])


def _chance_limit(noise: float, count: int) -> float:
    """How far chance may move the mean of `count` values whose standard deviation is `noise`.

    With a noise of 0.1 and 16 values, the standard error is 0.025, and the limit is 0.1.
    """
    return MIN_STANDARD_ERRORS * noise / math.sqrt(count)


def mean_of(values: list[float]) -> float:
    """The mean of reported values, however large they are."""
    return math.fsum(value / len(values) for value in values)  # divided first, against overflow


def noise_of(values: list[float]) -> float:
    """The standard deviation around a trend, estimated from the changes between neighbours."""
    changes = [abs(new - old) for old, new in pairwise(values)]
    # For normal noise, the standard deviation is sqrt(pi) / 2 times the mean absolute change.
    return 0.886 * mean_of(changes) if changes else math.inf
