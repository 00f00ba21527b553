"""Sums up a run's status in one word with a reason: what `watch`, `up` and the dashboard show
first.

    starting      merging hasn't begun
    healthy       fragments are being merged, and nothing is wrong
    degraded      merging goes on, but something is wrong, such as a missing site or a rising loss
    stopped       nothing is being merged
    ending        the run is finishing
    finished, incomplete, suspended     how the run has ended

The syncer calls `Health.judge` about once a second. Little is remembered between calls: when the
state last changed, the recent merges, and the recent losses.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from dataclasses import dataclass, field
from statistics import median

from atoll.common.observe.status import HealthStatus, LearnerStatus, Status, outcome_in
from atoll.core import problems
from atoll.core.explain import BY_HAND, Audience, explain
from atoll.core.reasons import SUSPENDED
from atoll.core.settings import ProtocolSettings
from atoll.core.states import FINISHING, LIVE, TRAINING

STARTING = "starting"
HEALTHY = "healthy"
DEGRADED = "degraded"
STOPPED = "stopped"
ENDING = "ending"
FINISHED = "finished"
INCOMPLETE = "incomplete"
STATES = (STARTING, HEALTHY, DEGRADED, STOPPED, ENDING, FINISHED, INCOMPLETE, SUSPENDED)

LATE_INTERVALS = 2
"""The run counts as stopped after this many sync intervals without a merge."""
SHORTEST_LATE_S = 10.0
MISSED_TURNS = 4
"""Fragments take turns. A fragment is stuck if it hasn't been merged for more than `LEFT_BEHIND_S`,
while another one has been merged this many times.
"""
LEFT_BEHIND_S = 60.0
"""The least time without a merge before a fragment counts as stuck: twice a first round's limit."""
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


@dataclass(slots=True)
class Health:
    """Judges a run's health. Call `judge` with every new status."""

    protocol: ProtocolSettings
    audience: Audience = BY_HAND
    """Who reads the syncer's log and dashboard."""
    _state: str = ""
    _since_s: float = 0.0
    _merges: int = 0
    _merged_s: float = 0.0
    """When the last merge was seen or, if there hasn't been one, when merging could begin."""
    _excused_s: float = 0.0
    """The last time that no merge could be expected, such as when no learner was training."""
    _has_merged: bool = False
    _turns: list[tuple[float, list[int]]] = field(default_factory=list)
    """For each fragment: when its last merge was seen, and all versions at that time."""
    _losses: defaultdict[str, deque[float]] = field(
        default_factory=lambda: defaultdict(lambda: deque(maxlen=LOSSES))
    )
    """Each learner's latest losses."""
    _first: dict[str, float] = field(default_factory=dict)
    """Each learner's first loss."""
    _best: dict[str, tuple[float, float]] = field(default_factory=dict)
    """Each learner's lowest median loss so far, and the noise at that time."""

    def judge(self, now_s: float, status: Status) -> HealthStatus:
        """Compute the health from the rest of the status."""
        self._count(now_s, status)
        state, found = self._state_of(now_s, status)
        if state != self._state:
            self._state, self._since_s = state, now_s
        tokens_per_s = _tokens_per_s(status)
        return {
            "state": state,
            "why": "\n".join(explain(problem, self.audience) for problem in found),
            "problems": [problems.encode(problem) for problem in found],
            "for_s": now_s - self._since_s,
            "last_merge_s": now_s - self._merged_s if self._has_merged else None,
            "progress": status.get("share_trained", 0.0),
            "tokens_per_s": tokens_per_s,
            "left_s": _left_s(status, tokens_per_s) if state in (HEALTHY, DEGRADED) else None,
        }

    def _count(self, now_s: float, status: Status) -> None:
        """Note whether there was a new merge, and whether a merge could be expected at all."""
        merges = status["tally"]["merges"] if "tally" in status else 0
        # On a slow link, a learner may spend minutes downloading the model before its first step.
        any_training = any(map(_is_training, status.get("learners", {}).values()))
        if status["waiting"] or status.get("pause") or not any_training:
            self._excused_s = now_s
        could_merge = self._has_merged or any_training
        if not self._state or status["phase"] not in (TRAINING, FINISHING) or not could_merge:
            # Merges before this process started don't count.
            self._merges, self._merged_s = merges, now_s
        elif merges > self._merges:
            self._merges, self._merged_s = merges, now_s
            self._has_merged = True

    def _left_behind(self, now_s: float, status: Status) -> str:
        """Describe a fragment that is stuck while others are being merged; empty if there is none.

        The time since the last merge doesn't show that: with seven of eight fragments stuck, merges
        still happen. A timeout per fragment isn't enough either, because slow learners and a long H
        delay all fragments.
        """
        fragments = status.get("fragments", [])
        versions = [fragment["version"] for fragment in fragments]
        self._turns = self._turns or [(now_s, versions)] * len(versions)
        stuck = []
        for index, (seen_s, then) in enumerate(self._turns):
            missed = max(new - old for new, old in zip(versions, then, strict=True))
            if versions[index] != then[index]:
                self._turns[index] = (now_s, versions)
            elif missed >= MISSED_TURNS and now_s - seen_s > LEFT_BEHIND_S:
                stuck.append((seen_s, index))
        if not stuck:
            return ""
        since_s, oldest = min(stuck)
        more = f" (and {len(stuck) - 1} more)" if len(stuck) > 1 else ""
        why = fragments[oldest]["refused"] or fragments[oldest]["doing"] or "it isn't being called"
        return f"fragment {oldest}{more} was last merged {now_s - since_s:.0f} s ago: {why}"

    def _risen_loss(self, status: Status) -> str:
        """A warning with advice, if the loss has risen sharply at some learners."""
        found = []
        for name, learner in status["learners"].items():
            loss, losses = learner.get("figures", {}).get("loss"), self._losses[name]
            if loss is not None and loss not in losses:  # it is new
                losses.append(loss)
                self._first.setdefault(name, loss)
            if len(losses) == LOSSES:
                now, first = median(losses), self._first[name]
                noise = median([abs(value - now) for value in losses])
                self._best[name] = min(self._best.get(name, (now, noise)), (now, noise))
                best, noise_at_best = self._best[name]
                noise = min(noise, NOISE_GROWTH * noise_at_best)
                if now > max(RISE * best, best + MIN_RISE + NOISE_FACTOR * noise):
                    found.append(f"{name} rose from {best:.3g} to {now:.3g}")
                elif now > EXPLOSION * max(1.0, abs(first)):
                    found.append(f"{name} rose from {first:.3g} to {now:.3g}")
        if not found:
            return ""
        more = f" (also rising at {len(found) - 1} more)" if len(found) > 1 else ""
        return (
            f"the training loss at {found[0]}{more}: check each site's learning rate and data. "
            "`atoll rollback` restores an earlier model"
        )

    def _state_of(self, now_s: float, status: Status) -> tuple[str, list[problems.Problem]]:
        """The run's state, and the problems that explain it."""
        phase = status["phase"]
        waiting = _decoded([status.get("waiting_problem", "")]) or _plain(status["waiting"])
        degraded = _decoded(status.get("degraded_problems", [])) or _plain(status["degraded"])
        trouble = _plain(status["trouble"])
        if outcome_in(status) == "suspended":
            return SUSPENDED, [problems.RunSuspended(status["why"])]
        if outcome := outcome_in(status):
            return FINISHED if outcome == "complete" else outcome, _plain(status["why"])
        if any(isinstance(problem, problems.CannotSave) for problem in waiting):
            return STOPPED, waiting
        if phase == FINISHING:
            return ENDING, waiting
        if phase != TRAINING or (waiting and not self._merges):
            return STARTING, waiting
        is_late = now_s - max(self._merged_s, self._excused_s) > self._late_s(status)
        if waiting or is_late:
            fragments = status.get("fragments", [])
            whys = [fragment["refused"] for fragment in fragments]
            whys += [fragment["doing"] for fragment in fragments]
            late = "sites are training, but nothing is being merged"
            if any(whys):
                late += f": {next(filter(None, whys))}"
            return STOPPED, [*trouble, *(waiting or _plain(late)), *degraded]
        risen = self._risen_loss(status)
        # Show the syncer's own trouble first, and then at most one symptom.
        symptom = _plain(self._left_behind(now_s, status)) or degraded or _plain(risen)
        found = [*trouble, *symptom]
        return (DEGRADED, found) if found else (HEALTHY, _plain(status["remark"]))

    def _late_s(self, status: Status) -> float:
        """How long the run may go without a merge."""
        times_s = sorted(
            learner["step_s"] for learner in status["learners"].values() if _is_training(learner)
        )
        # A round needs K learners, so the slowest of the K fastest sets its length.
        step_s = max(times_s[: self.protocol.quorum], default=0.0)
        return max(SHORTEST_LATE_S, LATE_INTERVALS * status["sync_interval"] * step_s)


def _plain(text: str) -> list[problems.Problem]:
    """A message as a list of one problem; no problem if the message is empty."""
    return [problems.SameForAll(text)] if text else []


def _decoded(encoded: list[str]) -> list[problems.Problem]:
    return [problem for problem in map(problems.decode, encoded) if problem]


def _is_training(learner: LearnerStatus) -> bool:
    return bool(learner["state"] == LIVE and learner["step"] and learner["step_s"] > 0)


def _left_s(status: Status, tokens_per_s: float) -> float | None:
    """The estimated time until the run ends; None if it is unknown."""
    # If each site has a fixed share of the work, the combined throughput doesn't predict the end.
    shares_left_s = status.get("shares_left_s")
    if shares_left_s is not None:
        return shares_left_s
    if not (status.get("budget") and tokens_per_s):
        return None
    return status["left_tokens"] / tokens_per_s


def _tokens_per_s(status: Status) -> float:
    """The combined throughput of all learners, at their current speed."""
    return math.fsum(
        learner["tokens"] / learner["step"] / learner["step_s"]
        for learner in status.get("learners", {}).values()
        if _is_training(learner)
    )
