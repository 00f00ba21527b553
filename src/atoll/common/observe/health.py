"""Sums up a run's status in one word with a reason, for `atoll watch`, `up` and the dashboard.

    starting      merging hasn't begun
    healthy       fragments are being merged, and nothing is wrong
    degraded      merging goes on, but something is wrong, such as a missing site or a rising loss
    stopped       nothing is being merged
    ending        the run is finishing
    finished, incomplete, suspended     how the run has ended

The syncer calls `Health.judge` about once a second. Little is remembered between calls: when the
state last changed, the recent merges, and the recent losses.

The model is split into *fragments*, which are merged in turn. A *sync interval* (H) is the number
of steps in which every fragment is merged once.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from atoll.common.observe.rising_loss import LossWatch
from atoll.common.observe.status import HealthStatus, LearnerStatus, Status, outcome_in
from atoll.common.observe.stuck_fragments import StuckFragmentWatch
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
"""The least time without a merge before the run counts as stopped, however short its steps are."""


@dataclass(slots=True)
class Health:
    """Judges a run's health. Call `judge` with every new status."""

    protocol: ProtocolSettings
    audience: Audience = BY_HAND
    """Who reads the syncer's log and dashboard."""
    _state: str = ""
    """The last verdict; empty before the first call of `judge`."""
    _since_s: float = 0.0
    """When the run entered `_state`."""
    _num_merges: int = 0
    """The run's number of merges, in the last status."""
    _last_merge_s: float = 0.0
    """When the last merge was seen or, if there hasn't been one, when merging could begin."""
    _last_excused_s: float = 0.0
    """The last time that there was a good reason not to merge, such as no learner training."""
    _has_merged: bool = False
    """Whether this process has seen a merge."""
    _stuck_fragments: StuckFragmentWatch = field(default_factory=StuckFragmentWatch)
    _losses: LossWatch = field(default_factory=LossWatch)

    def judge(self, now_s: float, status: Status) -> HealthStatus:
        """Compute the health from the rest of the status."""
        self._note_merges(now_s, status)
        state, found = self._state_of(now_s, status)
        if state != self._state:
            self._state, self._since_s = state, now_s
        tokens_per_s = _tokens_per_s(status)
        return {
            "state": state,
            "why": "\n".join(explain(problem, self.audience) for problem in found),
            "problems": [problems.encode(problem) for problem in found],
            "for_s": now_s - self._since_s,
            "last_merge_s": now_s - self._last_merge_s if self._has_merged else None,
            "progress": status.get("share_trained", 0.0),
            "tokens_per_s": tokens_per_s,
            "left_s": _left_s(status, tokens_per_s) if state in (HEALTHY, DEGRADED) else None,
        }

    def _note_merges(self, now_s: float, status: Status) -> None:
        """Note whether there was a new merge, and whether a merge could be expected at all."""
        merges = status["tally"]["merges"] if "tally" in status else 0
        # On a slow link, a learner may spend minutes downloading the model before its first step.
        any_training = any(map(_is_training, status.get("learners", {}).values()))
        if status["waiting"] or status.get("pause") or not any_training:
            self._last_excused_s = now_s
        could_merge = self._has_merged or any_training
        is_first_status = not self._state
        if is_first_status or status["phase"] not in (TRAINING, FINISHING) or not could_merge:
            # Merging hasn't begun in this process, so don't start the clock yet. Merges from before
            # a restart of the syncer don't count.
            self._num_merges, self._last_merge_s = merges, now_s
        elif merges > self._num_merges:
            self._num_merges, self._last_merge_s = merges, now_s
            self._has_merged = True

    def _state_of(self, now_s: float, status: Status) -> tuple[str, list[problems.Problem]]:
        """The run's state, and the problems that explain it. The first case that applies wins."""
        phase = status["phase"]
        # The status has three kinds of bad news: why merging has to wait (`waiting`), what is wrong
        # with some sites (`degraded`), and why the syncer can't save (`trouble`).
        waiting = _typed_or_text([status.get("waiting_problem", "")], status["waiting"])
        degraded = _typed_or_text(status.get("degraded_problems", []), status["degraded"])
        trouble = _as_problems(status["trouble"])
        outcome = outcome_in(status)
        if outcome == "suspended":
            return SUSPENDED, [problems.RunSuspended(status["why"])]
        if outcome:
            return FINISHED if outcome == "complete" else outcome, _as_problems(status["why"])
        if any(isinstance(problem, problems.CannotSave) for problem in waiting):
            return STOPPED, waiting  # in any phase: the run can't even start or end
        if phase == FINISHING:
            return ENDING, waiting
        # Waiting before the first merge, such as for more sites, is part of a normal start.
        if phase != TRAINING or (waiting and not self._num_merges):
            return STARTING, waiting
        gap_s = now_s - max(self._last_merge_s, self._last_excused_s)
        is_late = gap_s > self._allowed_gap_s(status)
        if waiting or is_late:
            cause = waiting or _as_problems(_describe_delay(status))
            return STOPPED, [*trouble, *cause, *degraded]
        loss_warning = self._losses.warning(status)  # always call this: it also records the losses
        # Show the syncer's own trouble first, and then at most one symptom.
        symptom = (
            _as_problems(self._stuck_fragments.warning(now_s, status))
            or degraded
            or _as_problems(loss_warning)
        )
        found = [*trouble, *symptom]
        return (DEGRADED, found) if found else (HEALTHY, _as_problems(status["remark"]))

    def _allowed_gap_s(self, status: Status) -> float:
        """How long the run may go without a merge: 2 * 100 * 0.5 s for H = 100 and 0.5 s steps."""
        times_s = sorted(
            learner["step_s"] for learner in status["learners"].values() if _is_training(learner)
        )
        # A merge needs `quorum` learners, so the slowest of that many fastest ones sets the pace.
        step_s = max(times_s[: self.protocol.quorum], default=0.0)
        return max(SHORTEST_LATE_S, LATE_INTERVALS * status["sync_interval"] * step_s)


def _describe_delay(status: Status) -> str:
    """Say that merges are overdue. If possible, add why an upload was refused, or else what an
    unfinished merge is waiting for.
    """
    fragments = status.get("fragments", [])
    whys = [fragment["refused"] for fragment in fragments]
    whys += [fragment["doing"] for fragment in fragments]
    why = next(filter(None, whys), "")
    text = "sites are training, but nothing is being merged"
    return f"{text}: {why}" if why else text


def _as_problems(text: str) -> list[problems.Problem]:
    """A message as a list of one problem; no problem if the message is empty."""
    return [problems.SameForAll(text)] if text else []


def _typed_or_text(encoded: list[str], text: str) -> list[problems.Problem]:
    """The encoded problems, which can be worded for any audience. Without any, the fixed `text`."""
    return [problem for problem in map(problems.decode, encoded) if problem] or _as_problems(text)


def _is_training(learner: LearnerStatus) -> bool:
    """Whether a learner is taking steps, and has taken enough for its speed to be known."""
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
