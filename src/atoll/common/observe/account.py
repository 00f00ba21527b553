"""Whether a run is worth it: each site's share and cost, and the time of the fastest site alone.

That time is an estimate: all merged work, at the speed of the site's own steps. It leaves out the
pauses that a trainer announces, and that a larger batch may use a GPU better.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace


class SiteAccount(msgspec.Struct, frozen=True):
    """`work` is what has been merged, in the unit of the run's length."""

    work: float = 0.0
    work_per_s: float = 0.0
    cost: float = 0.0
    price_per_hour: float = 0.0


class Account(msgspec.Struct, frozen=True):
    """A run up to the time `at`, also from before its syncer has moved. Times count from 1970."""

    at: float = 0.0
    training_since: float | None = None
    cost: float = 0.0
    price_per_hour: float = 0.0
    sites: dict[str, SiteAccount] = {}

    @property
    def took_s(self) -> float:
        """For how long the run has trained."""
        return 0.0 if self.training_since is None else max(0.0, self.at - self.training_since)

    @property
    def work(self) -> float:
        """That of all sites."""
        return sum(site.work for site in self.sites.values())

    def continued_at(self, at: float) -> Account:
        """For a run that goes on at this time. It was down meanwhile, and has cost nothing."""
        sites = {name: replace(site, price_per_hour=0.0) for name, site in self.sites.items()}
        return Account(at, at - self.took_s, self.cost, 0.0, sites)

    def share_of(self, name: str) -> float:
        """A site's part of the training that is in the model."""
        return self.sites.get(name, SiteAccount()).work / (self.work or 1)

    def comparison(self, shown_time: Callable[[float], str]) -> str:
        """The run beside its fastest site alone; empty if there is nothing to compare."""
        timed = {name: site for name, site in self.sites.items() if site.work_per_s}
        if len(timed) < 2 or not self.work:
            return ""
        name = max(timed, key=lambda name: timed[name].work_per_s)
        alone_s = self.work / timed[name].work_per_s
        text = f"{name} alone would have taken about {shown_time(alone_s)}"
        if price := timed[name].price_per_hour:
            text += f", and cost {price * alone_s / 3600:.2f}"
        return f"{text} (an estimate, if a step's time follows its samples)"


def account_in(status: Mapping[str, Any]) -> Account:
    """The account in a status; empty if the status has none."""
    return msgspec.convert(status.get("account", {}), Account)
