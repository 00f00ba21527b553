"""What the terminal shows of a run that `atoll up` has started."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from atoll.common.observe.status import HealthStatus, Status
from atoll.core.states import AWAY


@dataclass(frozen=True, slots=True)
class Incident:
    """Something that happened to a process."""

    at_s: float
    name: str
    what: str
    output: str = ""
    """What it has printed, if that explains it."""


@dataclass(slots=True)
class Progress:
    """The state of a run, for display."""

    doing: str = ""
    """The current startup stage. It is shown until the syncer answers."""
    status: Status = field(default_factory=Status)
    last_lines: dict[str, str] = field(default_factory=dict)
    """The last line of each site that is starting."""
    parts: dict[str, str] = field(default_factory=dict)
    """What each site is doing, as far as its place knows. Empty for one that is in the run."""
    running: int = 0
    loss: float = math.nan
    """The held-out loss of the merged model, when last measured."""
    incidents: list[Incident] = field(default_factory=list)

    @property
    def phase(self) -> str:
        """The run's phase."""
        return str(self.status.get("phase", "starting"))

    @property
    def trained(self) -> int:
        """How many tokens all learners have trained on."""
        return int(self.status.get("trained", 0))

    @property
    def health(self) -> HealthStatus:
        """The run's health, from the syncer's status. Empty at the beginning."""
        return self.status.get("health", {})

    def sites_mean(self, *names: str) -> float | None:
        """The mean of a metric that sites report under one of these names, such as their loss."""
        sites = self.status.get("learners", {}).values()
        metrics = [site.get("figures", {}) for site in sites if site.get("state") != AWAY]
        values = [own[name] for own in metrics for name in names if name in own]
        return sum(values) / len(values) if values else None

    @property
    def share(self) -> float:
        """The share of the budget merged so far."""
        return float(self.health.get("progress", 0.0))
