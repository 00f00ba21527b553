"""Computes the points of the dashboard's charts: one `Point` from each status of a run.

A point has the losses and other metrics of the *learners* (the sites' training processes), and
running totals such as the bytes transferred. Two of those give the *goodput*: the time that the
learners have spent on steps that were merged, out of all their time since the run's first step.
That is `Point.merged_s / Point.asked_s`.

In a status, a learner's "figures" are the latest metrics that its training loop has reported.
"""

from __future__ import annotations

from collections.abc import Container
from statistics import median
from typing import NamedTuple

from atoll.common.observe.dashboard.learner_events import (
    FINISHED,
    newly_merged_tokens,
    seconds_per_token,
)
from atoll.common.observe.dashboard.past import Past, Point
from atoll.common.observe.held_out import HELD_OUT
from atoll.common.observe.status import Status
from atoll.core.states import AWAY, LIVE

MAX_POINTS = 2000
"""With more points than this, the older ones are thinned out."""
RECENT_POINTS = 600
"""This many of the newest points are never thinned out."""
LONGEST_GAP_S = 60.0
"""At most this much of a syncer's downtime counts against goodput. A longer gap probably means that
the run was paused on purpose."""
MAX_CURVES = 12
"""With more learners than this, the dashboard shows their median and range, not a curve for each.
"""


class _Totals(NamedTuple):
    """The counters in a status from which `Point` has running totals."""

    merged_tokens: int
    learners_merged: int
    """How many learners were in a merge, out of `learners_live`. Both are sums over all rounds."""
    learners_live: int
    bytes_in: int
    bytes_out: int


class PointMaker:
    """Turns each status into a point, and remembers what it needs to continue the totals."""

    def __init__(self, past: Past) -> None:
        self.past = past
        """The dashboard's history, which this class only reads."""
        self._totals: _Totals | None = None
        """The running totals in the previous status, to compute how much each has grown."""
        self._seconds_per_token = 0.0
        """A learner's seconds per token, averaged over the most recently merged tokens."""

    def next_point(self, now: float, status: Status, held_out: float | None) -> Point:
        """Compute the point for a new status. `past.status` must still be the previous one.

        `held_out` is the merged model's latest held-out loss.
        """
        last = self.past.points[-1] if self.past.points else Point(now)
        num_learners = len(status["learners"])
        metrics = _metrics_of_active_learners(status)
        losses = metrics.pop("loss", [])
        losses_by_site = {}  # for each site's curves: (training loss, held-out loss)
        if num_learners <= MAX_CURVES:
            for name, learner in status["learners"].items():
                reported = learner["figures"] if learner["state"] != AWAY else {}
                held_out_name = _name_of_held_out_loss(reported)
                losses_by_site[name] = (reported.get("loss"), reported.get(held_out_name))
                metrics.pop(held_out_name, None)  # it has a chart of its own
        other_medians = {name: median(values) for name, values in sorted(metrics.items())}
        added = self._advance_totals(status)
        self._seconds_per_token = (
            _mean_seconds_per_token(self.past.status, status) or self._seconds_per_token
        )
        elapsed_s = min(LONGEST_GAP_S, now - last.at)
        has_training_begun = bool(status["trained"])
        available_s = num_learners * elapsed_s if has_training_begun else 0.0
        return Point(
            at=now,
            trained=status["trained"],
            merged=status["merged"],
            loss=median(losses) if losses else None,
            lowest=min(losses, default=None),
            highest=max(losses, default=None),
            held_out=held_out,
            merged_s=last.merged_s + added.merged_tokens * self._seconds_per_token,
            asked_s=last.asked_s + available_s,
            learners_merged=last.learners_merged + added.learners_merged,
            learners_live=last.learners_live + added.learners_live,
            bytes_in=last.bytes_in + added.bytes_in,
            bytes_out=last.bytes_out + added.bytes_out,
            waited_s=status["tally"]["waited_s"],  # how long rounds waited for slow learners
            grace_s=status["tally"]["grace_s"],  # how long they were allowed to
            shown=other_medians,
            steps=status.get("merged_steps", 0),
            sites=losses_by_site,
        )

    def _advance_totals(self, status: Status) -> _Totals:
        """Remember the counters in a status, and return how much each has grown since the last."""
        totals = _Totals(
            merged_tokens=status["merged"],
            learners_merged=status["tally"]["learners_merged"],
            learners_live=status["tally"]["learners_live"],
            bytes_in=status["counts"]["bytes_in"],
            bytes_out=status["counts"]["bytes_out"],
        )
        # A new syncer counts bytes from 0, but restores the other counters from the log.
        before = self._totals or totals._replace(bytes_in=0, bytes_out=0)
        self._totals = totals
        return _Totals(*(max(0, new - old) for old, new in zip(before, totals, strict=True)))


def _name_of_held_out_loss(metric_names: Container[str]) -> str:
    """What this trainer calls its held-out loss, such as "eval_loss"; empty if it reports none."""
    return next((name for name in HELD_OUT if name in metric_names), "")


def _metrics_of_active_learners(status: Status) -> dict[str, list[float]]:
    """For each metric, its latest value at every live or finished learner that has trained."""
    metrics: dict[str, list[float]] = {}
    for learner in status["learners"].values():
        if learner["state"] in (LIVE, FINISHED) and learner["step"]:
            for name, value in learner["figures"].items():
                metrics.setdefault(name, []).append(value)
    return metrics


def _mean_seconds_per_token(before: Status, status: Status) -> float:
    """Seconds per token, averaged over the tokens merged between two statuses; 0 if none."""
    tokens, seconds = 0, 0.0
    for name, learner in status["learners"].items():
        previous = before.get("learners", {}).get(name, {})
        new_tokens = newly_merged_tokens(previous, learner)
        tokens += new_tokens
        seconds += new_tokens * seconds_per_token(learner)
    return seconds / max(1, tokens)


def thinned(points: list[Point]) -> list[Point]:
    """Keep the recent points, and up to half of the older ones, evenly spaced.

    Call this when there are more than `MAX_POINTS`.
    """
    old, recent = points[:-RECENT_POINTS], points[-RECENT_POINTS:]
    # At this distance, (MAX_POINTS - RECENT_POINTS) / 2 points span the time of the old ones.
    apart_s = (old[-1].at - old[0].at) * 2 / (MAX_POINTS - RECENT_POINTS)
    kept = old[:1]
    for point in old:
        if point.at >= kept[-1].at + apart_s:
            kept.append(point)
    return kept + recent
