"""Warns if a learner's training loss has risen sharply. `health.py` then calls the run degraded.

Each learner is only compared with itself, by the median of its latest losses. For example, its best
median was 2.0, and the losses typically differ from their median by 0.1 (the *noise*). The warning
then appears above 2.0 + `MIN_RISE` + `NOISE_FACTOR` * 0.1 = 2.8.
"""

from __future__ import annotations

from collections import defaultdict, deque
from statistics import median
from typing import NamedTuple

from atoll.common.observe.status import Status

RISE, MIN_RISE = 1.25, 0.5
"""Warn only if the training loss exceeds its best value by both this factor and this amount. The
amount matters in reinforcement learning, where the loss is always close to 0."""
NOISE_FACTOR = 3
"""In addition to `MIN_RISE`, the loss has to rise by this many times its noise. With small batches,
the best median so far may be a fluke, and random variation would look like a rise.
"""
NOISE_GROWTH = 3
"""The noise is capped at this many times the noise at the best loss. Otherwise a loss that keeps
growing would never cause a warning, because its noise grows with it.
"""
EXPLOSION = 100
"""Also warn if the loss exceeds this many times a learner's first loss (taken as at least 1). A
loss that diverges from the start never has a good median to compare with.
"""
LOSSES = 20
"""Compare the median of this many consecutive losses, because a single one is mostly noise."""


class _Level(NamedTuple):
    """The median of `LOSSES` consecutive losses, and their median distance from it."""

    loss: float
    noise: float


class LossWatch:
    """Tracks each learner's training loss. Call `warning` with every new status."""

    def __init__(self) -> None:
        self._latest: defaultdict[str, deque[float]] = defaultdict(lambda: deque(maxlen=LOSSES))
        """Each learner's latest losses."""
        self._first: dict[str, float] = {}
        """Each learner's first loss."""
        self._best: dict[str, _Level] = {}
        """Each learner's lowest level so far."""

    def warning(self, status: Status) -> str:
        """Record the losses in a status. Returns a warning with advice; empty if all is well."""
        rises = []
        for name, learner in status["learners"].items():
            self._record(name, learner.get("figures", {}).get("loss"))
            if rise := self._check_for_rise(name):
                rises.append(rise)
        if not rises:
            return ""
        more = f" (also rising at {len(rises) - 1} more)" if len(rises) > 1 else ""
        return (
            f"the training loss at {rises[0]}{more}: check each site's learning rate and data. "
            "`atoll rollback` restores an earlier model"
        )

    def _record(self, name: str, loss: float | None) -> None:
        # Until a learner takes its next step, every status repeats the same loss.
        if loss is not None and loss not in self._latest[name]:
            self._latest[name].append(loss)
            self._first.setdefault(name, loss)

    def _check_for_rise(self, name: str) -> str:
        """Update a learner's best level, and describe any rise of its loss; otherwise empty."""
        losses = self._latest[name]
        if len(losses) < LOSSES:
            return ""
        middle = median(losses)
        now = _Level(middle, noise=median([abs(loss - middle) for loss in losses]))
        best = self._best[name] = min(self._best.get(name, now), now)
        noise = min(now.noise, NOISE_GROWTH * best.noise)
        if now.loss > max(RISE * best.loss, best.loss + MIN_RISE + NOISE_FACTOR * noise):
            return f"{name} rose from {best.loss:.3g} to {now.loss:.3g}"
        first = self._first[name]
        if now.loss > EXPLOSION * max(1.0, abs(first)):
            return f"{name} rose from {first:.3g} to {now.loss:.3g}"
        return ""
