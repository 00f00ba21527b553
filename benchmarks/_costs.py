"""Works out from the tapes of a finished campaign what its faults cost.

Every tape has the wall-clock time at which its core started, so events of all tapes can be put in
order. Work counts for the time when it was trained, not when it was merged. How far a learner was
at a time comes from its reports to the syncer. Between two reports we assume a constant speed.
"""

from __future__ import annotations

import re
import statistics
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from atoll.common.observe.tape.read import Tape, Tapes, read_tapes
from atoll.common.observe.tape.verify import replay_tape
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.learner.state import LearnerState
from atoll.core.states import LIVE
from atoll.core.syncer.core import SyncerCore
from atoll.demo.chaos.campaign import Campaign
from atoll.demo.report import KILL, Fault, Report

Life = tuple[str, int]
"""Learner and incarnation."""
Window = tuple[float, float]
DIED = "died with its learner"
OPEN = "not merged yet at the end"
FROZEN = 5
"""A step that took this many times as long as usual was interrupted by a freeze."""


@dataclass(frozen=True)
class Round:
    """How many learners there were when a version was written, and how many are merged in it."""

    at_s: float
    registered: int
    live: int
    merged: int


@dataclass
class Measured:
    """Everything read from the tapes. `sizes`: the number of values in each fragment."""

    sizes: Sequence[int]
    rounds: list[Round] = field(default_factory=list)
    participation: float = 0.0
    """Learners merged / learners live, over all rounds since the storm began."""
    reports: dict[Life, list[tuple[float, int]]] = field(default_factory=dict)
    """For each life, its token count at different times."""
    stepped_s: dict[Life, float] = field(default_factory=dict)
    """When each life finished its first step."""
    merged: dict[tuple[Life, int], list[tuple[int, int]]] = field(default_factory=dict)
    """For each life and fragment, the ranges of tokens that were merged, in order."""
    tokens: dict[str, int] = field(default_factory=dict)
    """Tokens `trained`, `merged`, and lost by reason: means over fragments, weighted by size."""

    def reported(self, life: Life, at_s: float, tokens: int) -> None:
        """Add a report of a learner."""
        known = self.reports.setdefault(life, [])
        if not known or tokens > known[-1][1]:
            known.append((at_s, tokens))

    def merged_up_to(self, life: Life, fragment: int, end: int, first: int = 0) -> None:
        """Note that tokens up to `end` are merged. Those noted before don't count again."""
        spans = self.merged.setdefault((life, fragment), [])
        first = max(first, spans[-1][1] if spans else 0)
        if end > first:
            spans.append((first, end))

    def position(self, life: Life, at_s: float) -> float:
        """How many tokens a life had trained at this time."""
        known = self.reports.get(life, [])
        place = bisect_right(known, at_s, key=lambda each: each[0])
        if place in (0, len(known)):
            return float(known[-1][1]) if place else 0.0
        (from_s, begin), (to_s, end) = known[place - 1], known[place]
        return begin + (end - begin) * (at_s - from_s) / (to_s - from_s)

    def merged_in(self, window: Window) -> float:
        """Tokens trained in this window that were merged at any time."""
        weighed = 0.0
        for life in self.reports:
            first, stop = (self.position(life, at_s) for at_s in window)
            for fragment, size in enumerate(self.sizes):
                for low, high in self.merged.get((life, fragment), ()):
                    weighed += size * max(0.0, min(high, stop) - max(low, first))
        return weighed / sum(self.sizes)

    def lost_by(self, kill: Fault) -> float:
        """Tokens that were lost with a killed process: those trained since its last merged
        pseudo-gradients.
        """
        lives = [life for life in self.reports if life[0] == kill.who]
        before = [life for life in lives if self.reports[life][0][0] < kill.at_s]
        if not before:
            return 0.0
        life, weighed = max(before), 0
        for fragment, size in enumerate(self.sizes):
            spans = self.merged.get((life, fragment), [(0, 0)])
            weighed += size * max(0, self.reports[life][-1][1] - spans[-1][1])
        return weighed / sum(self.sizes)

    def restart_s(self, kill: Fault) -> float:
        """Seconds from a kill to the first step of the next life; -1 if there was none."""
        later = [
            at_s
            for life, at_s in self.stepped_s.items()
            if life[0] == kill.who and self.reports[life][0][0] >= kill.at_s
        ]
        return min(later, default=kill.at_s - 1) - kill.at_s


def measure(tapes: Tapes, began_s: float, storm_s: float) -> Measured:
    """Read all tapes. Times are relative to `began_s` on this machine's clock."""
    run = next(tape.header.run for tape in tapes.tapes if tape.header.run is not None)
    settings = tapes.tapes[0].header.settings
    measured = Measured(run.fragment_sizes or (1,) * settings.P)
    orders: dict[tuple[int, int], fx.Merge] = {}
    merged = live = 0
    for tape in tapes.tapes:
        before: tuple[int, int] | None = None
        for entry, core in (
            replay_tape(tape, lambda _: None) if tape.header.role == "syncer" else ()
        ):
            at_s, event = entry.now_s + tape.header.clock_s - began_s, entry.event
            match event:
                case msg.LearnerReport() if event.incarnation:
                    life = (event.learner, event.incarnation)
                    measured.reported(life, at_s, event.tokens)
                    if event.step:
                        measured.stepped_s.setdefault(life, at_s)
                case ev.MergeRecovered():
                    for pseudo_gradient in (term.pseudo_gradient for term in event.merge.terms):
                        life = (pseudo_gradient.id.learner, pseudo_gradient.id.incarnation)
                        measured.merged_up_to(
                            life, pseudo_gradient.fragment, pseudo_gradient.end_token
                        )
                case ev.Merged() if order := orders.pop((event.fragment, event.version), None):
                    for pseudo_gradient in (term.pseudo_gradient for term in order.terms):
                        life = (pseudo_gradient.id.learner, pseudo_gradient.id.incarnation)
                        measured.merged_up_to(
                            life,
                            pseudo_gradient.fragment,
                            pseudo_gradient.end_token,
                            pseudo_gradient.first_token,
                        )
                    if at_s >= storm_s and isinstance(core, SyncerCore):
                        roster = core.state.roster
                        here = (
                            len(roster.everybody()),
                            len(roster.names(LIVE)),
                            len(order.terms),
                        )
                        measured.rounds.append(Round(at_s, *here))
            for effect in entry.effects:
                if isinstance(effect, fx.Merge):
                    orders[effect.fragment, effect.version] = effect
            if isinstance(core, SyncerCore):
                tally = core.state.tally
                # The tally survives a restart. Count what is new, but not what recovery reads back.
                now = (tally.learners_merged, tally.learners_live)
                if before and at_s >= storm_s and not isinstance(event, ev.MergeRecovered):
                    merged, live = merged + now[0] - before[0], live + now[1] - before[1]
                before = now
    measured.participation = merged / max(1, live)
    measured.tokens = tokens_of(tapes.tapes, measured.sizes)
    return measured


def tokens_of(tapes: Iterable[Tape], sizes: Sequence[int]) -> dict[str, int]:
    """What became of all tokens, according to the final ledgers of the learners."""
    tokens: dict[str, float] = {"trained": 0.0, "merged": 0.0}
    learners = [tape for tape in tapes if tape.header.role == "learner"]
    last = {tape.party: tape for tape in learners}
    for tape in learners:
        state = None
        for _, core in replay_tape(tape, lambda _: None):
            state = core and core.state
        if not isinstance(state, LearnerState):
            continue
        tokens["trained"] += state.tokens
        for size, holding in zip(sizes, state.holdings, strict=True):
            ledger, share = holding.ledger, size / sum(sizes)
            left = state.tokens - ledger.merged - ledger.dropped_tokens
            fates = {"merged": ledger.merged, **ledger.dropped}
            fates[OPEN if last[tape.party] is tape else DIED] = left
            for why, count in fates.items():
                tokens[why] = tokens.get(why, 0.0) + count * share
    return {why: round(count) for why, count in tokens.items()}


# ---------------------------------------------------------------- costs


@dataclass(frozen=True, slots=True)
class Pace:
    """The number of learners, and the size and length of their steps."""

    learners: int
    step_tokens: int
    step_s: float

    def goodput(self, merged_tokens: float, wall_s: float) -> float:
        """The share of the learners' time in steps whose work was merged.

        A token counts for its part of a step, and every step for the average time of a step.
        """
        asked_s = self.learners * wall_s
        return self.seconds(merged_tokens) / asked_s if asked_s > 0 else 0.0

    def seconds(self, tokens: float) -> float:
        """The time that a learner needs for this many tokens."""
        return tokens / self.step_tokens * self.step_s


def mean_step_s(run_dir: Path) -> float:
    """The mean time of a step over all learners, without the time in which one was frozen."""
    num_steps, seconds = 0, 0.0
    for path in sorted((run_dir / "learners").glob("*/metrics.jsonl")):
        steps_s = [float(each) for each in re.findall(r'"step_s": ([0-9.e-]+)', path.read_text())]
        usual_s = statistics.median(steps_s or [0.0])
        seconds += sum(each if each < FROZEN * usual_s else usual_s for each in steps_s)
        num_steps += len(steps_s)
    return seconds / max(1, num_steps)


@dataclass(frozen=True)
class Kills:
    """The costs of killing learners, and the goodput that follows from these costs alone."""

    kills: int
    restarts_seen: int
    restart_s: float
    """Mean time from a kill to the first step of the next life."""
    lost_s: float
    """Mean time of the steps whose work was lost."""
    per_second: float
    goodput_from_costs: float
    """1 - fault rate * (restart + lost) / learners."""


@dataclass(frozen=True)
class Costs:
    """The costs of a campaign: the run's report, and metrics for the time since the first fault."""

    report: Report
    minutes: float
    faults_late: int
    """Faults after the planned end. Goodput is only measured up to that time."""
    goodput: float
    goodput_at_pace: float
    """The goodput if steps should take `[local] min_step_s`. Slower steps count as lost time."""
    step_s: float
    participation: float
    kinds: dict[str, dict[str, float]]
    kills: Kills | None
    tokens: dict[str, int]
    window_s: Window

    @property
    def is_good(self) -> bool:
        """Whether every fault healed, and ledger and tapes are right."""
        return self.report.is_good

    def plain(self) -> dict[str, Any]:
        """The costs for a result file, without the list of faults."""
        plain = asdict(self)
        report = plain.pop("report")
        del report["fault_list"], report["run_dir"]
        return {**report, **plain}


def costs_of(campaign: Campaign, report: Report) -> tuple[Costs, Measured]:
    """The costs of a finished campaign."""
    tapes = read_tapes(campaign.session.folder.tapes)
    begun_s = campaign.timeline.begun_s
    measured = measure(tapes, campaign.session.launch.began_s, begun_s)
    file, struck = campaign.file, [each.fault for each in campaign.injector.injected]
    end_s = min(begun_s + 60 * campaign.minutes, campaign.ended_s)
    window, wall_s = (round(begun_s, 2), round(end_s, 2)), end_s - begun_s
    step_s = mean_step_s(campaign.root)
    pace = Pace(file.local.learners, file.train.step_tokens, step_s)
    at_pace = replace(pace, step_s=file.local.min_step_s)
    merged_tokens = measured.merged_in(window)
    costs = Costs(
        report,
        campaign.minutes,
        len([1 for each in struck if each.at_s > end_s]),
        round(pace.goodput(merged_tokens, wall_s), 4),
        round(at_pace.goodput(merged_tokens, wall_s), 4),
        round(step_s, 4),
        round(measured.participation, 4),
        kinds_of(report),
        kills_of([each for each in struck if each.at_s <= end_s], measured, pace, wall_s),
        measured.tokens,
        window,
    )
    return costs, measured


def kinds_of(report: Report) -> dict[str, dict[str, float]]:
    """For each kind of fault: how many there were, how many healed, and how fast."""
    kinds: dict[str, list[float]] = {}
    for each in report.fault_list:
        kinds.setdefault(each.kind, []).append(each.heal_s)
    found = {}
    for kind, heal_s in sorted(kinds.items()):
        healed = [each for each in heal_s if each >= 0]
        median_s = round(statistics.median(healed or [-1.0]), 2)
        found[kind] = {"faults": len(heal_s), "healed": len(healed), "median_s": median_s}
    return found


def kills_of(
    struck: Sequence[Fault], measured: Measured, pace: Pace, wall_s: float
) -> Kills | None:
    """The costs of killing learners. None if no killed learner came back."""
    kills = [each for each in struck if each.kind == KILL]
    restarts_s = [each for each in map(measured.restart_s, kills) if each >= 0]
    if not restarts_s:
        return None
    per_second = len(kills) / wall_s
    restart = statistics.fmean(restarts_s)
    lost = statistics.fmean(pace.seconds(measured.lost_by(each)) for each in kills)
    return Kills(
        len(kills),
        len(restarts_s),
        round(restart, 2),
        round(lost, 2),
        round(per_second, 5),
        round(1 - per_second * (restart + lost) / pace.learners, 4),
    )
