"""The facts about a learner that stay fixed while it is in a run, and the seeds that they give."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from atoll.core.plans import Plan
from atoll.learner.data import DataGroup
from atoll.learner.run_terms import RunTerms


@dataclass(frozen=True, slots=True)
class Membership:
    """Who a learner is in its run, and what it has agreed to when it joined."""

    name: str
    """The learner's name in the run."""
    run: str
    """The run's name."""
    terms: RunTerms
    """The run's settings."""
    leave_s: float
    """How long sending the remaining work may take, on top of the time that a slow link needs."""
    data_group: DataGroup
    """Which part of the learner's data this process trains on."""
    plan: Plan | None
    """The site's job with its assignment; None if the site has stated no job."""
    rate_ceiling: float
    """The highest learning rate to which the run may raise the loop's; infinite if unlimited."""

    def seed(self, use: str) -> int:
        """Return a seed that is the same at every site. Each `use` gets a different one."""
        text = f"{self.terms.seed}/{self.run}/{use}"
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "big")

    def own_seed(self, use: str) -> int:
        """Like `seed`, but different in a run that continues an earlier one, so that a site doesn't
        repeat the random numbers that it drew there.
        """
        earlier_progress = self.terms.done_before  # 0 if there is no earlier run
        return self.seed(f"{use}/{earlier_progress}" if earlier_progress else use)
