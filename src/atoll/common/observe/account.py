"""What each site has contributed to a run and what it has cost, to judge if the run was worth it.

The syncer puts an `Account` into the run's status. The terminal's summary and the dashboard show
it, along with how long the fastest site would have taken alone.

That time is an estimate: all merged work, at the speed of that site's own steps. It ignores pauses
that a trainer announces, such as for evaluation, and that a larger batch may use a GPU better.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

Number = Annotated[float, msgspec.Meta(ge=-1e15, le=1e15)]
"""An account may come from any machine, and a larger time would have no date."""


class SiteAccount(msgspec.Struct, frozen=True):
    """One site's contribution and cost. `work` is what has been merged, in the unit of the run's
    length, and `work_per_s` is the site's speed.
    """

    work: Number = 0.0
    work_per_s: Number = 0.0
    cost: Number = 0.0
    price_per_hour: Number = 0.0


class Account(msgspec.Struct, frozen=True):
    """A run's work and cost up to the time `at`, including the time before any move of its syncer.

    Times are in seconds since 1970.
    """

    at: Number = 0.0
    training_since: Number | None = None
    cost: Number = 0.0
    price_per_hour: Number = 0.0
    sites: dict[str, SiteAccount] = {}

    @property
    def took_s(self) -> float:
        """For how long the run has trained."""
        return 0.0 if self.training_since is None else max(0.0, self.at - self.training_since)

    @property
    def work(self) -> float:
        """The merged work of all sites together."""
        return sum(site.work for site in self.sites.values())

    def continued_at(self, at: float) -> Account:
        """This account for a run that resumes at the time `at`. Downtime isn't counted."""
        sites = {name: replace(site, price_per_hour=0.0) for name, site in self.sites.items()}
        return Account(at, at - self.took_s, self.cost, 0.0, sites)

    def share_of(self, name: str) -> float:
        """A site's share of the merged work, from 0 to 1."""
        return self.sites.get(name, SiteAccount()).work / (self.work or 1)

    def comparison(self, shown_time: Callable[[float], str]) -> str:
        """A sentence on how long the fastest site would have taken alone, and at what cost.

        Empty if there is nothing to compare. `shown_time` formats a number of seconds.
        """
        timed = {name: site for name, site in self.sites.items() if site.work_per_s}
        if len(timed) < 2 or not self.work:
            return ""
        name = max(timed, key=lambda name: timed[name].work_per_s)
        alone_s = self.work / timed[name].work_per_s
        text = f"{name} alone would have taken about {shown_time(alone_s)}"
        if price := timed[name].price_per_hour:
            text += f", and cost {price * alone_s / 3600:.2f}"
        return f"{text} (estimated from its time per sample)"


def account_in(status: Mapping[str, Any]) -> Account:
    """The account in a status; empty if the status has none."""
    return msgspec.convert(status.get("account", {}), Account)
