"""Collects the final model's held-out loss from each site, for the dashboard's charts.

Sites evaluate the final model after the run has ended, when the syncer would normally exit. So a
site first announces its evaluation (`expect`), and the syncer keeps running while `is_waiting`,
until the site has reported (`report`) or a time limit has passed.
"""

from __future__ import annotations

from atoll.common.observe.dashboard.learner_events import FINISHED
from atoll.common.observe.dashboard.past import TICK_S, Past, Point
from atoll.common.observe.dashboard.points import MAX_CURVES


class FinalLosses:
    """Adds the sites' final losses to `past`, and tracks which sites have yet to report."""

    def __init__(self, past: Past) -> None:
        self.past = past
        self._expected: set[str] = set()

    def expect(self, site: str) -> None:
        """Note that this site will evaluate the final model."""
        if len(self._expected) < MAX_CURVES:  # no more sites than this have a curve of their own
            self._expected.add(site)

    def report(self, site: str, held_out: float | None) -> None:
        """Note that a site is done. `held_out` is the final model's loss on its data, if any."""
        self._expected.discard(site)
        last = self.past.points[-1] if self.past.points else Point(0.0)
        if held_out is not None and site in last.sites:
            training_loss, _ = last.sites[site]
            sites = last.sites | {site: (training_loss, held_out)}
            self.past.points.append(last._replace(at=self.past.at + TICK_S, sites=sites))

    @property
    def is_waiting(self) -> bool:
        """Whether a site that saw the run end may still be evaluating the final model."""
        learners = self.past.status.get("learners", {})
        expected = [*self._expected]  # a copy, because another thread may change the set
        return any(learners.get(site, {}).get("state") == FINISHED for site in expected)
