"""The state of a run that `atoll up` has started, as the terminal displays it.

`Launch.run` (`up.py`) keeps updating one `Progress` object and yields it after every poll.
`cli/display.py` draws it. Most of the numbers come from the status of the syncer, which is the
run's coordinator. Sites are the machines that train.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from atoll.common.observe.status import HealthStatus, Status
from atoll.core.states import AWAY


@dataclass(frozen=True, slots=True)
class Incident:
    """One message for the user, such as "box has crashed, and is restarting"."""

    at_s: float
    """When it happened, in seconds. The clock starts with `atoll up`, and is reset to 0 when
    `atoll up` begins to start the syncer.
    """
    name: str
    """The subject of the message: a site, "syncer", "run", or empty."""
    what: str
    """The rest of the message."""
    output: str = ""
    """Lines to show below the message, such as a traceback."""


@dataclass(slots=True)
class Progress:
    """The state of a run, for display."""

    doing: str = ""
    """The current startup stage. It is shown until the syncer answers."""
    status: Status = field(default_factory=Status)
    """The syncer's latest status. Empty until the syncer answers."""
    last_lines: dict[str, str] = field(default_factory=dict)
    """The latest line of output of each site that is still starting."""
    parts: dict[str, str] = field(default_factory=dict)
    """By site name: the state that its machine reports, such as "queued". The text is empty once
    the site has joined, because `status` then describes it.
    """
    running: int = 0
    """The number of sites that are running."""
    loss: float = math.nan
    """The held-out loss of the merged model, when last measured. Only the demo sets it."""
    incidents: list[Incident] = field(default_factory=list)
    """All messages so far, oldest first."""

    @property
    def phase(self) -> str:
        """The run's phase, such as "training" or "ended"."""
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
        """The mean of a metric that sites report under one of these names, such as their loss.

        Sites that are away don't count. None if no site reports the metric.
        """
        sites = self.status.get("learners", {}).values()
        metrics = [site.get("figures", {}) for site in sites if site.get("state") != AWAY]
        values = [by_name[name] for by_name in metrics for name in names if name in by_name]
        return sum(values) / len(values) if values else None

    @property
    def share(self) -> float:
        """The fraction of the run that is done, from 0 to 1."""
        return float(self.health.get("progress", 0.0))
