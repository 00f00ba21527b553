"""LaunchCore: all decisions of `atoll up`. It has no clock, and calls no machine.

    what was seen -> handle -> actions

The driver (`up.py`) asks the syncer, then the places that `places_to_ask` names, and hands both
answers to the core. So the parts' states are never older than the status that comes with them.

    stage       until                                          a part that fails
    syncer      the syncer answers                             ends `up`
    sites       each new site has taken a step, or is queued   ends `up`, unless it had trained
    following   no site is left                                is shown, and the run goes on
    over        `outcome` says how the run has ended

A place that doesn't answer keeps the states that were last seen there.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal

from atoll.common.observe.health import DEGRADED, ENDING, HEALTHY, STOPPED
from atoll.common.observe.status import Status, outcome_in
from atoll.core import problems
from atoll.core.explain import Audience, explain
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.states import FINISHING, TRAINING, Outcome
from atoll.core.workload.changes import HEADING
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.engines import USE_BUCKET
from atoll.launcher.health import REPEAT, STALE_S, UNKNOWN, with_restarts_noted, with_unknown_health
from atoll.launcher.node.part import Part, PartState

POLL_S = 0.25
CALM = 5
"""Once all sites have joined, places are asked this many times less often."""
ANSWER_S = 60.0
"""How long a syncer that answers on its own machine may take to answer this one."""
START_S = 3600.0
"""How long a syncer may take to get its machine, run its setup and read the run."""
CUT_OFF_S = 10.0
"""How long a new site may say that it can't reach the syncer. New routes take a moment."""
SILENT_S = 60.0
"""How long a place may fail to answer before `up` no longer waits for its sites."""
SHOWN_EVENTS = ("lost", "healed", "restarted", HEALTHY, DEGRADED, STOPPED)
LOOPS_ENDED = "the training loops have ended, and the sites are finishing"
EXIT_CODES: Mapping[Outcome | None, int] = {"complete": 0, "suspended": 3, "incomplete": 4, None: 1}
"""For `atoll up` alone. None: the run is over, but its last status can't be read."""
NOT_THERE = PartState("stopped")


@dataclass(frozen=True, slots=True)
class Observation:
    """The answers of the syncer and of some places."""

    now_s: float
    status: Status = field(default_factory=Status)
    why_silent: str = ""
    """Why the syncer doesn't answer. The status is then the last that it has given."""
    states: Mapping[str, Mapping[str, PartState]] = field(default_factory=dict)
    errors: Mapping[str, str] = field(default_factory=dict)
    """Each place that was asked is in one of these two."""
    silent_s: float = 0.0
    """For how long the syncer hasn't answered."""


@dataclass(frozen=True, slots=True)
class Show:
    """Show a sentence about a part or the run, and lines below it."""

    name: str
    what: str
    lines: str = ""


@dataclass(frozen=True, slots=True)
class Fail:
    """End the command with an error. Without `why`, the part's state and log say why."""

    name: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class PartAction:
    """Show something from a part's log, or tell its engine or the syncer about it."""

    verb: Literal[
        "show_start", "show_crash", "show_failure", "show_results", "stop", "finish", "give_up"
    ]
    name: str


Action = Show | Fail | PartAction


@dataclass(slots=True)
class LaunchCore:
    """`parts` is what is wanted, and `states` what has been seen of it."""

    parts: dict[str, Part] = field(default_factory=dict)
    continues: bool = False
    """Whether to restart everything, even if the run has ended."""
    is_new: bool = True
    repeat: str = REPEAT
    stage: Literal["syncer", "sites", "following", "over"] = "syncer"
    states: dict[str, PartState] = field(default_factory=dict)
    status: Status = field(default_factory=Status)
    started: list[str] = field(default_factory=list)
    """The parts that this command has started."""
    starting: dict[str, float] = field(default_factory=dict)
    """The sites among them that are awaited, each with when it last could reach the syncer."""
    outcome: Outcome | None = None
    """Set in the last stage. A run that has lost all its sites counts as suspended too."""
    last_event_at: float = math.inf
    """Earlier events of the run aren't shown."""
    _old_processes: dict[str, str] = field(default_factory=dict)
    _changes: list[str] = field(default_factory=list)
    _syncer_until_s: float = math.inf
    _asked_s: dict[str, float] = field(default_factory=dict)
    _failing_since_s: dict[str, float] = field(default_factory=dict)
    _silent: set[str] = field(default_factory=set)
    _shown: set[object] = field(default_factory=set)
    _first_with: dict[problems.Problem, str] = field(default_factory=dict)
    """For each problem that has been shown, the site that it was shown for."""
    _idle_since_s: float = math.inf
    """Since when no site has been left."""

    @property
    def has_ended(self) -> bool:
        """Whether the run is over."""
        return self.status.get("phase") == ENDED or self.state_of(SYNCER).phase == "over"

    @property
    def is_suspended(self) -> bool:
        """Whether the run has sent its sites home."""
        return self.status.get("phase") == SUSPENDED

    @property
    def was_stopped(self) -> bool:
        """Whether the syncer has stopped this command's sites at the run's start."""
        has_failed = any(self.state_of(name).phase == "failed" for name in self.started)
        return has_failed and bool(self.status.get("stopped_why"))

    @property
    def has_remote_parts(self) -> bool:
        """Whether anything runs on another machine."""
        return any(part.table.on != HERE for part in self.parts.values())

    @property
    def sites(self) -> dict[str, PartState]:
        """The state of each site."""
        return {name: self.state_of(name) for name in self.parts if name != SYNCER}

    @property
    def answering(self) -> dict[str, PartState]:
        """The states of the parts whose places have answered when they were last asked."""
        names = (
            name for name, part in self.parts.items() if part.table.on not in self._failing_since_s
        )
        return {name: self.state_of(name) for name in names}

    def state_of(self, name: str) -> PartState:
        """What was last seen of a part."""
        return self.states.get(name, NOT_THERE)

    def explain_once(self, encoded_problem: str, name: str) -> str:
        """The message for a problem of the site `name`; empty if there is no problem.

        If the problem has already been shown for another site, the message only refers to that.
        """
        problem = problems.decode(encoded_problem)
        if problem is None:
            return ""
        if problem in self._first_with:
            return f"see the problem of {self._first_with[problem]} above"
        self._first_with[problem] = name
        return explain(problem, Audience("up", self.repeat))

    def due(self) -> list[Part]:
        """The parts to start. One that runs with the same stamp is left alone."""
        return [part for part in self.parts.values() if not self._is_current(part)]

    def _is_current(self, part: Part) -> bool:
        state = self.state_of(part.name)
        if not self._is_same(part):
            return False
        if state.phase == "over" and not part.is_syncer:
            # A new syncer may have a larger budget. And if the run is stuck, a site that has
            # finished may have to make up for lost work.
            is_going = any(site.is_active for site in self.sites.values()) and not self.is_suspended
            return self._is_current(self.parts[SYNCER]) and (self.has_ended or is_going)
        return state.is_active or state.phase == "over"

    def unreported_finishes(self, due: Collection[Part]) -> list[PartAction]:
        """The syncer has to hear of a finished loop before a restart makes its site forget it."""
        return [
            PartAction("finish", name) for name in self._same(due) if self._is_end_unheard(name)
        ]

    def needed(self, due: Collection[Part]) -> list[Part]:
        """Without the finished sites that the syncer has decided to leave alone (`loops.spare`)."""
        spare = {*self._same(due)} & {*self.status.get("finished", ())}
        return [part for part in due if part.name not in spare]

    def _same(self, parts: Collection[Part]) -> list[str]:
        return [part.name for part in parts if self._is_same(part)]

    def _is_same(self, part: Part) -> bool:
        """Whether a start would only repeat what the part has run."""
        return not self.continues and self.state_of(part.name).stamp == part.stamp

    def await_sites(self, now_s: float) -> None:
        """The sites have been started."""
        self.stage = "sites"
        self.starting = {name: now_s for name in self.started if name != SYNCER}
        known = self.status.get("learners", {})
        self._old_processes = {name: site["process"] for name, site in known.items()}

    def places_to_ask(self, now_s: float, pauses_s: Mapping[str, float]) -> list[str]:
        """`pauses_s` has the least time between two questions to each place."""
        if self.stage == "syncer":
            on = self.parts[SYNCER].table.on
            pauses_s = {on: pauses_s[on]}
        is_well = not self.status.get("missing") and not self._is_unknown
        calm = CALM if self.stage == "following" and is_well and not self.has_ended else 1
        return [
            on
            for on, pause_s in pauses_s.items()
            if self._idle_since_s < math.inf
            or now_s >= self._asked_s.get(on, -math.inf) + calm * pause_s
        ]

    def handle(self, seen: Observation) -> list[Action]:
        """Take in what was seen, and return what to do."""
        before = dict(self.states)
        actions = [*self._take_states(seen)]
        # A syncer that is starting may have left the status of an earlier end.
        if self.stage != "syncer" or not seen.why_silent or self.has_ended:
            actions += self._take_status(seen.status)
            if seen.silent_s > STALE_S and not self.has_ended:
                on = self.parts[SYNCER].table.on
                self.status = with_unknown_health(self.status, self.answering, on, self.repeat)
        answered = [name for name, part in self.parts.items() if part.table.on in seen.states]
        if self.stage == "syncer":
            return [*actions, *self._await_syncer(seen, SYNCER in answered)]
        if self.was_stopped:
            why = self.explain_once(self.status.get("stopped_problem", ""), "the run")
            return [Fail("", f"the run is stopped: {why or self.status['stopped_why']}")]
        if self.stage == "sites":
            return [*actions, *self._await_sites(seen.now_s, answered)]
        return [*actions, *self._follow(seen, before, answered)]

    # ------------------------------------------------------------ what was seen

    def _take_status(self, status: Status) -> Iterator[Action]:
        """The syncer can't know that we are starting a site again, or that a command outlives its
        loop. It would report an outage.
        """
        status = with_restarts_noted(status, self.answering, self.repeat)
        missing = set(status.get("missing", ()))
        is_our_doing = bool(missing) and missing.issubset(self.starting)
        have_loops_ended = {*self.sites} <= {*status.get("finished", ())}
        if is_our_doing:
            status["health"]["why"] = f"waiting for {', '.join(sorted(missing))} to start"
        elif have_loops_ended and status["phase"] == TRAINING:
            status["health"] |= {"state": ENDING, "why": LOOPS_ENDED}
        self.status = status or self.status
        if why := status.get("merging_why"):
            kind = "a new model" if status["merges_as_new"] else "a fine-tune"
            yield from self._once(why, Show("run", f"is merged as {kind}: {why}"))
        yield from self._warn(SYNCER, status.get("warnings", ()))
        yield from self._warn("run", status.get("site_warnings", ()))
        for at, kind, who, what in status.get("events", ()):
            is_expected = who in self.starting if who else is_our_doing or have_loops_ended
            # If the syncer has stopped the sites, their failure says why.
            is_expected |= kind == STOPPED and bool(status.get("stopped_why"))
            if at > self.last_event_at and kind in SHOWN_EVENTS and not is_expected:
                name = "" if kind == "restarted" else who or "run"  # that text names the syncer
                if missing and kind == status["health"]["state"]:  # it may be mending itself
                    yield Show(name, f"{kind}: {status['health']['why']}")
                else:
                    yield Show(name, what)
            self.last_event_at = max(self.last_event_at, at)

    def _take_states(self, seen: Observation) -> Iterator[Action]:
        self._asked_s |= dict.fromkeys([*seen.states, *seen.errors], seen.now_s)
        for on, error in seen.errors.items():  # this machine may be offline for a while
            since_s = self._failing_since_s.setdefault(on, seen.now_s)
            if on not in self._silent and seen.now_s > since_s + SILENT_S:
                self._silent.add(on)
                yield Show(on, f"doesn't answer, so its sites may be gone: {error}")
        for name, part in self.parts.items():
            on = part.table.on
            if on not in seen.states:
                continue
            self._failing_since_s.pop(on, None)
            self._silent.discard(on)
            state = seen.states[on].get(name, NOT_THERE)
            if state.phase == "waiting" and self.state_of(name).phase != "waiting":
                yield Show(name, f"is waiting {state.why}")
            self.states[name] = state
            if state.stamp in ("", part.stamp):  # otherwise it is about to be replaced
                yield from self._warn(name, state.node.warnings)

    def _warn(self, name: str, warnings: Collection[str]) -> Iterator[Action]:
        for warning in warnings:
            text = warning.removeprefix(f"{name}: ")
            yield from self._once(text, Show(name, f"warns: {text}"))

    def _latest_crash(self, name: str) -> Iterator[Action]:
        if num_crashes := self.state_of(name).node.num_crashes:
            yield from self._once(("crash", name, num_crashes), PartAction("show_crash", name))

    def _once(self, subject: object, action: Action) -> Iterator[Action]:
        if subject not in self._shown:
            self._shown.add(subject)
            yield action

    def _has_site_left(self) -> bool:
        return any(state.is_active or state.phase == "over" for state in self.sites.values())

    @property
    def _is_unknown(self) -> bool:
        return self.status.get("health", {}).get("state") == UNKNOWN

    def _is_silent(self, name: str) -> bool:
        return self.parts[name].table.on in self._silent

    # ------------------------------------------------------------ the stages

    def _await_syncer(self, seen: Observation, has_place_answered: bool) -> Iterator[Action]:
        state = self.state_of(SYNCER)
        is_ready = state.node.stage == "running" or SYNCER not in self.started
        limit_s = ANSWER_S if is_ready and state.phase == "running" else START_S
        self._syncer_until_s = min(self._syncer_until_s, seen.now_s + limit_s)
        if not seen.why_silent or state.phase == "over":
            self.stage = "following"
        elif not state.is_active or (self.is_new and state.node.num_crashes):
            yield Fail(SYNCER)
        elif has_place_answered and seen.now_s > self._syncer_until_s:
            why = f"it doesn't answer this machine ({seen.why_silent}): see its log above"
            yield Fail(SYNCER, f"{why}. If it is running, {USE_BUCKET}")
        else:
            yield from self._latest_crash(SYNCER)

    def _await_sites(self, now_s: float, answered: Collection[str]) -> Iterator[Action]:
        if self.starting:  # after a short run, the status no longer has them
            self._changes = self.status.get("changes") or self._changes
        if not self.state_of(SYNCER).is_active and not self.has_ended:
            yield Fail(SYNCER)
        for name in list(self.starting):
            state, site = self.states[name], self.status.get("learners", {}).get(name)
            has_stepped = site and site["process"] != self._old_processes.get(name) and site["step"]
            if has_stepped and self.has_remote_parts:
                yield Show(name, "has joined")
            if has_stepped or state.phase in ("waiting", "over") or self._is_silent(name):
                del self.starting[name]
            elif state.is_cut_off and self._has_site_left():  # the others can go on
                del self.starting[name]
                yield from self._tend_site(name, was_active=True, is_fresh=True)
            elif state.node.is_sent_home:
                del self.starting[name]
            elif name in answered:
                yield from self._await_site(name, now_s)
        if not self.starting or self.is_suspended or (self.has_ended and not self.continues):
            self.stage, self.starting = "following", {}
            if self._changes:
                yield Show("run", f"has begun. This is {HEADING}:", "\n".join(self._changes))

    def _await_site(self, name: str, now_s: float) -> Iterator[Action]:
        state = self.states[name]
        if state.node.stage != "unreachable":
            self.starting[name] = now_s
        cannot_start = state.node.num_crashes and not state.node.has_stepped
        if now_s > self.starting[name] + CUT_OFF_S or cannot_start or not state.is_active:
            yield Fail(name)
        else:
            yield from self._latest_crash(name)
            yield PartAction("show_start", name)

    def _follow(
        self, seen: Observation, before: Mapping[str, PartState], answered: Collection[str]
    ) -> Iterator[Action]:
        syncer, is_at_rest = self.state_of(SYNCER), self.has_ended or self.is_suspended
        if syncer.phase == "failed" and not self.is_suspended:
            yield Fail(SYNCER)
        yield from self._latest_crash(SYNCER)
        if before.get(SYNCER, NOT_THERE).is_active and not (syncer.is_active or is_at_rest):
            yield Show(SYNCER, f"has stopped. If it doesn't come back, {self.repeat}")
        for name in self.sites:
            was_active = before.get(name, NOT_THERE).is_active
            yield from self._tend_site(name, was_active, is_fresh=name in answered)
        in_sight = [state for name, state in self.sites.items() if not self._is_silent(name)]
        have_all_stopped = bool(in_sight) and not any(state.is_active for state in in_sight)
        if have_all_stopped and self._is_silent(SYNCER) and self._is_unknown:
            why = self.status["health"]["why"]
            yield Fail("", f"no site that answers is running any more, and there is {why}")
        # A machine that is away may come back, but after the run's end that no longer matters. A
        # queued site costs nothing, and keeps its place until a suspended run is continued.
        is_idle = not any(
            state.is_active
            and not (is_at_rest and self._is_silent(name))
            and not (self.is_suspended and state.phase == "waiting")
            for name, state in self.sites.items()
        )
        # Only the next status is newer than the last site's end.
        if is_idle and self._idle_since_s < math.inf and not self._may_end_soon(seen):
            yield from self._end()
        self._idle_since_s = min(self._idle_since_s, seen.now_s) if is_idle else math.inf

    def _tend_site(self, name: str, was_active: bool, is_fresh: bool) -> Iterator[Action]:
        """Show what has happened to a site, and stop it if it is no longer needed."""
        state = self.state_of(name)
        is_sent_home = state.node.is_sent_home and self.status.get("phase") != TRAINING
        if was_active and state.phase == "failed" and not is_sent_home:
            yield PartAction("show_failure", name)
        if self._is_end_unheard(name):
            yield from self._once((name, self.status["epoch"]), PartAction("finish", name))
        has_given_up = state.phase == "failed" and state.node.finished_steps is None
        if has_given_up and self._lacks("given_up", name) and self._lacks("finished", name):
            yield from self._once((name, self.status["epoch"]), PartAction("give_up", name))
        if state.is_active:
            yield from self._latest_crash(name)
        # A node that is setting up may just be unable to report, as on SkyPilot. One whose state is
        # older than the run's end may be saving its results by now.
        is_late = state.phase == "waiting" or state.node.stage in ("starting", "restarting")
        if self.has_ended and is_late and state.is_active and is_fresh:
            self.states[name] = NOT_THERE
            yield PartAction("stop", name)

    def _is_end_unheard(self, name: str) -> bool:
        """The syncer may have been away when the site tried to say that its loop has ended."""
        state = self.state_of(name)
        has_finished = not state.is_active and state.node.finished_steps is not None
        return has_finished and self._lacks("finished", name)

    def _lacks(self, key: Literal["finished", "given_up"], name: str) -> bool:
        is_going = "epoch" in self.status and not (self.has_ended or self.is_suspended)
        return is_going and name not in self.status.get(key, (name,))

    def _may_end_soon(self, seen: Observation) -> bool:
        """No site is left, but the syncer may be about to say how the run has ended."""
        if self.has_ended or self.is_suspended or not self.state_of(SYNCER).is_active:
            return False
        phases = {state.phase for state in self.sites.values()}
        have_all_said = phases <= {"over", "failed"}
        idle_s = seen.now_s - self._idle_since_s
        if seen.why_silent and "over" in phases and idle_s < START_S:  # it may be restarting
            return True
        if have_all_said and (idle_s < ANSWER_S or self.status.get("live")):
            return True
        return self.status.get("phase") == FINISHING

    def _end(self) -> Iterator[Action]:
        """No site is left. If the run hasn't ended, it can be continued."""
        run, sites = self.parts[SYNCER].run, self.sites
        self.stage = "over"
        self.outcome = outcome_in(self.status) if self.has_ended else "suspended"
        if not self.has_ended:
            return
        finished = [name for name, state in sites.items() if state.phase == "over"]
        trained = [name for name, state in sites.items() if state.node.has_stepped]
        failed = [
            name
            for name in trained
            if sites[name].phase == "failed" and not sites[name].node.is_sent_home
        ]
        if failed and not finished and self.outcome == "complete":
            fix = f"see `atoll logs {run} {failed[0]}`. `atoll down {run}` still fetches the model"
            yield Fail("", f"the run is over, but the command hasn't succeeded at any site: {fix}")
        self.states[SYNCER] = PartState("over")  # it is about to exit, if it hasn't yet
        if finished:  # all sites end with the same model, so one site's results are enough
            yield PartAction("show_results", max(finished, key=self._shows_results))

    def _shows_results(self, name: str) -> tuple[bool, bool]:
        """A late loop is stopped before its script's last lines."""
        return self.sites[name].node.has_stepped, name in self.status.get("finished", ())
