"""`LaunchCore` makes the decisions of `atoll up`. It reads no clock, and contacts no machine.

    Observation -> LaunchCore.handle -> actions (Show, Fail, PartAction)

A *part* is the syncer or a site, and its *place* (`on` in the run file) is the machine or cluster
where it runs. The driver (`up.py`) polls the syncer, then the places that `places_to_poll` names,
and passes both results to `handle`. Because of that order, a part's new state is never older than
the status that comes with it. If a place doesn't answer, its parts keep their last known states.

A part's `PartState` has a `phase`: "waiting" (queued), "running", "over" (exited with 0), "failed"
or "stopped". Its `node` is what the supervisor on its machine reports, and its `stamp` is a hash of
the configuration that it was started with. It `is_active` while it is waiting or running.

The `Status` is the syncer's view of the run: a dict that is empty until the syncer has answered. It
has its own "phase", which is the run's. Its "finished" and "given_up" list the sites whose loops
have ended, and those that have failed for good.

The core goes through four stages:

    stage       lasts until                                    if a part fails
    syncer      the syncer answers                             `up` fails
    sites       each new site has taken a step, or is queued   `up` fails, unless it had trained
    following   no site is running or queued any more          a site's failure is only shown
    over        (`outcome` says how the run has ended)

For example, `up` starts the syncer at 0 s, and it answers at 4 s. `up` starts sites a and b, which
have both stepped at 40 s. At 300 s, b fails for good: the core shows b's error and tells the
syncer, and a trains on. At 900 s the run ends and a exits. One poll later, the core shows a's last
lines and sets `outcome`.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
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
"""The pause between two polls of the syncer."""
HEALTHY_SLOWDOWN = 5
"""While all sites have joined and none is missing, places are polled this many times less often."""
ANSWER_S = 60.0
"""How long a syncer that is up on its own machine may take to answer the user's machine."""
START_S = 3600.0
"""How long a syncer may take to get its machine, run its setup and load the run."""
UNREACHABLE_S = 10.0
"""How long a new site may be unable to reach the syncer. New tunnels take a moment to open."""
SILENT_S = 60.0
"""A place that hasn't answered for this long is *silent*: its sites may be gone."""
SHOWN_EVENTS = ("lost", "healed", "restarted", HEALTHY, DEGRADED, STOPPED)
"""The kinds of the syncer's events that are shown to the user."""
LOOPS_ENDED = "the training loops have ended, and the sites are finishing"
EXIT_CODES: Mapping[Outcome | None, int] = {"complete": 0, "suspended": 3, "incomplete": 4, None: 1}
"""The exit code of `atoll up` for each outcome. None: the run's last status can't be read."""
NOT_THERE = PartState("stopped")
"""The state of a part that its place doesn't know."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The result of one poll of the syncer and of some places."""

    now_s: float
    """The time of the poll, on the driver's clock."""
    status: Status = field(default_factory=Status)
    why_silent: str = ""
    """Why the syncer didn't answer, in which case `status` is its last known one. Else empty."""
    states: Mapping[str, Mapping[str, PartState]] = field(default_factory=dict)
    """For each place that answered, the state of each part there, by name."""
    errors: Mapping[str, str] = field(default_factory=dict)
    """The error of each place that was polled but didn't answer."""
    silent_s: float = 0.0
    """For how long the syncer hasn't answered."""


@dataclass(frozen=True, slots=True)
class Show:
    """Show the message "`name` `what`" to the user, with `lines` below it."""

    name: str
    what: str
    lines: str = ""


@dataclass(frozen=True, slots=True)
class Fail:
    """End `atoll up` with an error about the part `name`, or about the run if `name` is empty.

    If `why` is empty, the driver takes the reason from the part's state and log.
    """

    name: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class PartAction:
    """Do something about the part `name`.

    show_start     show the last line that the starting site has printed
    show_crash     show the traceback of a crash, after which the part is restarted
    show_failure   show why the site has failed for good
    show_results   show the last lines of the finished site
    stop           stop the site, which is no longer needed
    finish         tell the syncer that the site's training loop has ended
    give_up        tell the syncer that the site has failed for good
    """

    verb: Literal[
        "show_start", "show_crash", "show_failure", "show_results", "stop", "finish", "give_up"
    ]
    name: str


Action = Show | Fail | PartAction


@dataclass(slots=True)
class LaunchCore:
    """The state and the decisions of one `atoll up`. Only its own methods change its fields."""

    parts: dict[str, Part] = field(default_factory=dict)
    """The parts that should be running, by name. The syncer is the first."""
    continues: bool = False
    """`--continue`: whether to restart all parts, even if the run has ended."""
    is_new: bool = True
    """Whether this command creates the run."""
    repeat: str = REPEAT
    """The phrase that tells the user how to run `atoll up` again."""
    stage: Literal["syncer", "sites", "following", "over"] = "syncer"
    """What `up` is waiting for. See the table at the top of this file."""
    states: dict[str, PartState] = field(default_factory=dict)
    """The last known state of each part."""
    status: Status = field(default_factory=Status)
    """The syncer's last known status, with its health corrected (`health.py`)."""
    started: list[str] = field(default_factory=list)
    """The names of the parts that this command has started."""
    awaited_sites: dict[str, float] = field(default_factory=dict)
    """The started sites whose first step is still awaited. Each has the last time at which it
    didn't report that it can't reach the syncer, from which `UNREACHABLE_S` counts."""
    outcome: Outcome | None = None
    """Set in the stage "over". An unfinished run that has lost all its sites counts as suspended.
    """
    last_event_at: float = math.inf
    """The run's events up to this Unix time are old, or have been shown already."""
    _old_processes: dict[str, str] = field(default_factory=dict)
    """Each site's process before this command started it, whose steps don't count as joining."""
    _training_changes: list[str] = field(default_factory=list)
    """What Atoll changes in the sites' training. Shown once the sites have started."""
    _syncer_deadline_s: float = math.inf
    """When `up` fails if the starting syncer still hasn't answered."""
    _polled_s: dict[str, float] = field(default_factory=dict)
    """When each place was last polled."""
    _failing_since_s: dict[str, float] = field(default_factory=dict)
    """For each place whose last poll failed, when it began to fail."""
    _silent_places: set[str] = field(default_factory=set)
    """The failing places that have been failing for more than `SILENT_S`."""
    _emitted: set[object] = field(default_factory=set)
    """The subjects for which `_emit_once` has emitted an action."""
    _first_site_with: dict[problems.Problem, str] = field(default_factory=dict)
    """For each problem that has been shown, the site that it was shown for."""
    _idle_since_s: float = math.inf
    """Since when there has been no site to wait for; infinite while there is one."""

    @property
    def has_ended(self) -> bool:
        """Whether the run is over."""
        return self.status.get("phase") == ENDED or self.state_of(SYNCER).phase == "over"

    @property
    def is_suspended(self) -> bool:
        """Whether the run is suspended: unfinished, but its sites were told to exit."""
        return self.status.get("phase") == SUSPENDED

    @property
    def was_stopped(self) -> bool:
        """Whether the syncer has stopped the run at its start, and a started part has failed."""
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
    def reachable_states(self) -> dict[str, PartState]:
        """The state of each part whose place answered its last poll."""
        names = (
            name for name, part in self.parts.items() if part.table.on not in self._failing_since_s
        )
        return {name: self.state_of(name) for name in names}

    def state_of(self, name: str) -> PartState:
        """The last known state of a part."""
        return self.states.get(name, NOT_THERE)

    def explain_once(self, encoded_problem: str, name: str) -> str:
        """The message for a problem of the site `name`; empty if there is no problem.

        If the problem has already been shown for another site, the message only refers to that.
        """
        problem = problems.decode(encoded_problem)
        if problem is None:
            return ""
        if problem in self._first_site_with:
            return f"see the problem of {self._first_site_with[problem]} above"
        self._first_site_with[problem] = name
        return explain(problem, Audience("up", self.repeat))

    # ------------------------------------------------------------ what the driver reports

    def note_whether_new(self, is_new: bool) -> None:
        """Record whether this command creates the run."""
        self.is_new = is_new

    def put_parts(self, parts: Iterable[Part]) -> None:
        """Add parts to the run, or replace the parts that have the same names."""
        self.parts.update({part.name: part for part in parts})

    def drop_parts(self, names: Collection[str]) -> None:
        """Leave the parts with these names out of the run."""
        self.parts = {name: part for name, part in self.parts.items() if name not in names}

    def note_states(self, states: Mapping[str, PartState]) -> None:
        """Record the states in which parts were found before anything was started."""
        self.states.update(states)

    def note_status(self, status: Status) -> None:
        """Record a status that the driver has polled between two calls of `handle`."""
        self.status = status

    def note_starting(self, part: Part) -> None:
        """Record that a part is about to be started. Even a failed start may need undoing."""
        self.started.append(part.name)

    def note_started(self, part: Part) -> None:
        """Record that a part has been started. It counts as running until its place is polled."""
        self.states[part.name] = PartState("running", part.stamp)

    def show_events_after(self, at: float) -> None:
        """Show only the run's events after this Unix time."""
        self.last_event_at = at

    def skip_start(self) -> None:
        """Go straight to the stage "following", because there is nothing to start."""
        self.stage = "following"

    # ------------------------------------------------------------ decisions

    def parts_to_start(self) -> list[Part]:
        """The parts that have to be started, or restarted with a changed configuration."""
        return [part for part in self.parts.values() if not self._needs_no_start(part)]

    def _needs_no_start(self, part: Part) -> bool:
        """Whether a part can be left alone: it is unchanged, and either active or finished."""
        state = self.state_of(part.name)
        if not self._is_unchanged(part):
            return False
        if state.phase == "over" and not part.is_syncer:
            if not self._needs_no_start(self.parts[SYNCER]):
                return False  # the syncer's new settings may make the run longer
            # If the run is stuck without sites, this site may have to make up for lost work.
            has_active_site = any(site.is_active for site in self.sites.values())
            return self.has_ended or (has_active_site and not self.is_suspended)
        return state.is_active or state.phase == "over"

    def unreported_finishes(self, to_start: Collection[Part]) -> list[PartAction]:
        """Actions that tell the syncer which of these sites have finished their training loops.

        Carry them out before restarting the sites, because a restart erases that information.
        """
        return [
            PartAction("finish", part.name)
            for part in to_start
            if self._is_unchanged(part) and self._is_finish_unreported(part.name)
        ]

    def without_finished_sites(self, to_start: Collection[Part]) -> list[Part]:
        """Leave out the unchanged sites that the syncer lists as finished: they have no work."""
        finished = self.status.get("finished", ())
        return [
            part for part in to_start if not (part.name in finished and self._is_unchanged(part))
        ]

    def _is_unchanged(self, part: Part) -> bool:
        """Whether a part was last started with the same configuration (the same `stamp`).

        With `--continue`, every part counts as changed.
        """
        return not self.continues and self.state_of(part.name).stamp == part.stamp

    def await_sites(self, now_s: float) -> None:
        """Enter the stage "sites". Call this right after starting the sites."""
        self.stage = "sites"
        self.awaited_sites = {name: now_s for name in self.started if name != SYNCER}
        known = self.status.get("learners", {})
        self._old_processes = {name: site["process"] for name, site in known.items()}

    def places_to_poll(self, now_s: float, pauses_s: Mapping[str, float]) -> list[str]:
        """The places to poll now. `pauses_s` has each place's minimum time between two polls."""
        if self.stage == "syncer":
            place = self.parts[SYNCER].table.on
            pauses_s = {place: pauses_s[place]}
        if self._is_idle:  # the run is about to end, which needs fresh states
            return list(pauses_s)
        is_healthy = not self.status.get("missing") and not self._is_health_unknown
        is_uneventful = self.stage == "following" and is_healthy and not self.has_ended
        slowdown = HEALTHY_SLOWDOWN if is_uneventful else 1
        return [
            place
            for place, pause_s in pauses_s.items()
            if now_s >= self._polled_s.get(place, -math.inf) + slowdown * pause_s
        ]

    def handle(self, observation: Observation) -> list[Action]:
        """Update the state from one poll, and return the actions to carry out, in order."""
        before = dict(self.states)
        actions = [*self._handle_states(observation)]
        # Until a starting syncer answers, the status may be left over from before its restart.
        is_syncer_starting = self.stage == "syncer" and bool(observation.why_silent)
        if not is_syncer_starting or self.has_ended:
            actions += self._handle_status(observation.status)
            is_status_stale = observation.silent_s > STALE_S
            if is_status_stale and not self.has_ended:
                place = self.parts[SYNCER].table.on
                self.status = with_unknown_health(
                    self.status, self.reachable_states, place, self.repeat
                )
        fresh_parts = [
            name for name, part in self.parts.items() if part.table.on in observation.states
        ]
        if self.stage == "syncer":
            return [*actions, *self._await_syncer(observation, SYNCER in fresh_parts)]
        if self.was_stopped:
            why = self.explain_once(self.status.get("stopped_problem", ""), "the run")
            return [Fail("", f"the run is stopped: {why or self.status['stopped_why']}")]
        if self.stage == "sites":
            return [*actions, *self._await_sites(observation.now_s, fresh_parts)]
        return [*actions, *self._follow(observation, before, fresh_parts)]

    # ------------------------------------------------------------ observations

    def _handle_status(self, status: Status) -> Iterator[Action]:
        """Store the syncer's status, and show its new warnings and events.

        The syncer would report an outage while we restart a site, or while a command keeps running
        after its training loop. In both cases the health is corrected.
        """
        status = with_restarts_noted(status, self.reachable_states, self.repeat)
        missing = set(status.get("missing", ()))
        are_missing_starting = bool(missing) and missing.issubset(self.awaited_sites)
        have_loops_ended = {*self.sites} <= {*status.get("finished", ())}
        if are_missing_starting:
            status["health"]["why"] = f"waiting for {', '.join(sorted(missing))} to start"
        elif have_loops_ended and status["phase"] == TRAINING:
            status["health"] |= {"state": ENDING, "why": LOOPS_ENDED}
        self.status = status or self.status  # an empty status doesn't replace a known one
        if why := status.get("merging_why"):
            kind = "a new model" if status["merges_as_new"] else "a fine-tune"
            yield from self._emit_once(why, Show("run", f"is merged as {kind}: {why}"))
        yield from self._show_warnings(SYNCER, status.get("warnings", ()))
        yield from self._show_warnings("run", status.get("site_warnings", ()))
        yield from self._show_events(
            status, is_outage_expected=are_missing_starting or have_loops_ended
        )

    def _show_events(self, status: Status, is_outage_expected: bool) -> Iterator[Action]:
        """Show the run's new events, except those that starting or finishing sites cause."""
        for at, kind, who, what in status.get("events", ()):
            # `who` is a site's name, or empty for an event of the whole run.
            is_expected = (who in self.awaited_sites) if who else is_outage_expected
            # If the syncer has stopped the sites, the error that ends `up` already says why.
            is_expected |= kind == STOPPED and bool(status.get("stopped_why"))
            if at > self.last_event_at and kind in SHOWN_EVENTS and not is_expected:
                name = who or "run"
                if kind == "restarted":
                    name = ""  # the event's text already names the syncer
                if status.get("missing") and kind == status["health"]["state"]:
                    # The corrected health knows whether the missing sites are being restarted.
                    yield Show(name, f"{kind}: {status['health']['why']}")
                else:
                    yield Show(name, what)
            self.last_event_at = max(self.last_event_at, at)

    def _handle_states(self, observation: Observation) -> Iterator[Action]:
        """Store the parts' states, and show silent places, newly queued parts and new warnings."""
        self._polled_s |= dict.fromkeys(
            [*observation.states, *observation.errors], observation.now_s
        )
        for place, error in observation.errors.items():  # this machine may be offline for a while
            since_s = self._failing_since_s.setdefault(place, observation.now_s)
            if place not in self._silent_places and observation.now_s > since_s + SILENT_S:
                self._silent_places.add(place)
                yield Show(place, f"doesn't answer, so its sites may be gone: {error}")
        for name, part in self.parts.items():
            place = part.table.on
            if place not in observation.states:
                continue
            self._failing_since_s.pop(place, None)
            self._silent_places.discard(place)
            state = observation.states[place].get(name, NOT_THERE)
            if state.phase == "waiting" and self.state_of(name).phase != "waiting":
                yield Show(name, f"is waiting {state.why}")
            self.states[name] = state
            if state.stamp in ("", part.stamp):  # an outdated part's warnings no longer matter
                yield from self._show_warnings(name, state.node.warnings)

    def _show_warnings(self, name: str, warnings: Collection[str]) -> Iterator[Action]:
        for warning in warnings:
            text = warning.removeprefix(f"{name}: ")
            yield from self._emit_once(text, Show(name, f"warns: {text}"))

    def _show_new_crash(self, name: str) -> Iterator[Action]:
        if num_crashes := self.state_of(name).node.num_crashes:
            yield from self._emit_once(("crash", name, num_crashes), PartAction("show_crash", name))

    def _emit_once(self, subject: object, action: Action) -> Iterator[Action]:
        """Yield `action`, unless an action has been yielded for `subject` before."""
        if subject not in self._emitted:
            self._emitted.add(subject)
            yield action

    def _has_remaining_site(self) -> bool:
        """Whether any site is running, is queued, or has finished successfully."""
        return any(state.is_active or state.phase == "over" for state in self.sites.values())

    @property
    def _is_idle(self) -> bool:
        """Whether the last poll has found no site to wait for."""
        return self._idle_since_s < math.inf

    @property
    def _is_health_unknown(self) -> bool:
        """Whether the syncer has been silent for so long that `handle` has marked its status."""
        return self.status.get("health", {}).get("state") == UNKNOWN

    def _is_on_silent_place(self, name: str) -> bool:
        return self.parts[name].table.on in self._silent_places

    # ------------------------------------------------------------ the stages

    def _await_syncer(self, observation: Observation, has_place_answered: bool) -> Iterator[Action]:
        """The stage "syncer": move on once the syncer answers, or fail if it can't start."""
        state = self.state_of(SYNCER)
        # The deadline is long while the syncer sets up, and is shortened once it should answer.
        is_set_up = state.node.stage == "running" or SYNCER not in self.started
        limit_s = ANSWER_S if is_set_up and state.phase == "running" else START_S
        self._syncer_deadline_s = min(self._syncer_deadline_s, observation.now_s + limit_s)
        has_answered = not observation.why_silent
        if has_answered or state.phase == "over":
            # If the driver then starts sites, `await_sites` goes back to the stage "sites".
            self.stage = "following"
        elif not state.is_active or (self.is_new and state.node.num_crashes):
            yield Fail(SYNCER)  # in an existing run, a crashed syncer gets another try
        elif has_place_answered and observation.now_s > self._syncer_deadline_s:
            why = f"it doesn't answer this machine ({observation.why_silent}): see its log above"
            yield Fail(SYNCER, f"{why}. If it is running, {USE_BUCKET}")
        else:
            yield from self._show_new_crash(SYNCER)

    def _await_sites(self, now_s: float, fresh_parts: Collection[str]) -> Iterator[Action]:
        """The stage "sites": move on once no started site has to be awaited any more.

        `fresh_parts` has the parts whose states are from this poll.
        """
        if self.awaited_sites:  # save the changes now: after a short run, the status lacks them
            self._training_changes = self.status.get("changes") or self._training_changes
        if not self.state_of(SYNCER).is_active and not self.has_ended:
            yield Fail(SYNCER)
        for name in list(self.awaited_sites):
            state = self.states[name]
            if self._has_stepped_since_start(name):
                del self.awaited_sites[name]
                if self.has_remote_parts:
                    yield Show(name, "has joined")
            elif state.phase in ("waiting", "over") or self._is_on_silent_place(name):
                del self.awaited_sites[name]  # queued, finished or gone: no step is coming soon
            elif state.is_cut_off and self._has_remaining_site():
                # It has trained and then failed, so its start was fine, and the others can go on.
                del self.awaited_sites[name]
                yield from self._handle_site(name, was_active=True, is_fresh=True)
            elif state.node.is_sent_home:  # the syncer has told it to exit
                del self.awaited_sites[name]
            elif name in fresh_parts:
                yield from self._check_starting_site(name, now_s)
        has_ended_for_good = self.has_ended and not self.continues
        if not self.awaited_sites or self.is_suspended or has_ended_for_good:
            self.stage = "following"
            self.awaited_sites = {}
            if self._training_changes:
                yield Show(
                    "run", f"has begun. This is {HEADING}:", "\n".join(self._training_changes)
                )

    def _has_stepped_since_start(self, name: str) -> bool:
        """Whether the syncer has seen a step from the process that this command has started."""
        site = self.status.get("learners", {}).get(name)
        if not site:
            return False
        return site["process"] != self._old_processes.get(name) and bool(site["step"])

    def _check_starting_site(self, name: str, now_s: float) -> Iterator[Action]:
        """Fail if a site that hasn't stepped yet can't start. Otherwise show what it prints."""
        state = self.states[name]
        if state.node.stage != "unreachable":
            self.awaited_sites[name] = now_s
        cannot_reach_syncer = now_s > self.awaited_sites[name] + UNREACHABLE_S
        has_crashed_at_start = state.node.num_crashes > 0 and not state.node.has_stepped
        if cannot_reach_syncer or has_crashed_at_start or not state.is_active:
            yield Fail(name)
        else:
            yield from self._show_new_crash(name)
            yield PartAction("show_start", name)

    def _follow(
        self,
        observation: Observation,
        before: Mapping[str, PartState],
        fresh_parts: Collection[str],
    ) -> Iterator[Action]:
        """The stage "following": report what happens to the parts, and end when no site remains.

        `before` has the parts' states before this poll. `fresh_parts` have states from this poll.
        """
        yield from self._handle_syncer(was_active=before.get(SYNCER, NOT_THERE).is_active)
        for name in self.sites:
            was_active = before.get(name, NOT_THERE).is_active
            yield from self._handle_site(name, was_active, is_fresh=name in fresh_parts)
        if self._has_lost_touch():
            why = self.status["health"]["why"]
            yield Fail("", f"no site that answers is running any more, and there is {why}")
        yield from self._end_if_idle(observation)

    def _handle_syncer(self, was_active: bool) -> Iterator[Action]:
        """Report that the syncer has failed, crashed or stopped while the run needs it."""
        syncer = self.state_of(SYNCER)
        if syncer.phase == "failed" and not self.is_suspended:
            yield Fail(SYNCER)
        yield from self._show_new_crash(SYNCER)
        is_needed = not (self.has_ended or self.is_suspended)
        if was_active and not syncer.is_active and is_needed:
            yield Show(SYNCER, f"has stopped. If it doesn't come back, {self.repeat}")

    def _has_lost_touch(self) -> bool:
        """Whether the syncer and its place are silent, and every site that we can see has exited.

        That happens if the syncer's machine is gone, and the sites have given up waiting for it.
        """
        reachable = [
            state for name, state in self.sites.items() if not self._is_on_silent_place(name)
        ]
        have_all_stopped = bool(reachable) and not any(state.is_active for state in reachable)
        return have_all_stopped and self._is_on_silent_place(SYNCER) and self._is_health_unknown

    # ------------------------------------------------------------ one site

    def _handle_site(self, name: str, was_active: bool, is_fresh: bool) -> Iterator[Action]:
        """Report what has happened to a site, and stop it if it is no longer needed.

        `is_fresh` says whether its state is from this poll.
        """
        state = self.state_of(name)
        # A site that the syncer has told to exit is only a failure if the run trains on without it.
        is_exit_expected = state.node.is_sent_home and self.status.get("phase") != TRAINING
        if was_active and state.phase == "failed" and not is_exit_expected:
            yield PartAction("show_failure", name)
        yield from self._report_exit_to_syncer(name)
        if state.is_active:
            yield from self._show_new_crash(name)
        # After the run's end, stop a site that hasn't begun to train. "setting_up" doesn't count:
        # on SkyPilot, a site can't report any other stage. And the state must be fresh, because
        # the site may be saving its results by now.
        is_starting = state.node.stage in ("starting", "restarting")
        is_not_training_yet = state.phase == "waiting" or is_starting
        if self.has_ended and is_not_training_yet and state.is_active and is_fresh:
            self.states[name] = NOT_THERE
            yield PartAction("stop", name)

    def _report_exit_to_syncer(self, name: str) -> Iterator[Action]:
        """Tell the syncer if a site has finished or failed for good, so that it stops waiting.

        This is done once for each "epoch" of the status, which changes when the syncer restarts.
        """
        state = self.state_of(name)
        if self._is_finish_unreported(name):
            yield from self._emit_once((name, self.status["epoch"]), PartAction("finish", name))
        has_failed_midway = state.phase == "failed" and state.node.finished_steps is None
        is_not_given_up = self._status_lacks("given_up", name)
        if has_failed_midway and is_not_given_up and self._status_lacks("finished", name):
            yield from self._emit_once((name, self.status["epoch"]), PartAction("give_up", name))

    def _is_finish_unreported(self, name: str) -> bool:
        """Whether a site has exited after its loop ended, but the syncer doesn't know that.

        The syncer may have been down when the site tried to report it.
        """
        state = self.state_of(name)
        has_finished = not state.is_active and state.node.finished_steps is not None
        return has_finished and self._status_lacks("finished", name)

    def _status_lacks(self, key: Literal["finished", "given_up"], name: str) -> bool:
        """Whether the run is still going, and the status has a list `key` without this site."""
        has_status = "epoch" in self.status
        is_run_going = has_status and not (self.has_ended or self.is_suspended)
        return is_run_going and key in self.status and name not in self.status[key]

    # ------------------------------------------------------------ the end of `up`

    def _end_if_idle(self, observation: Observation) -> Iterator[Action]:
        """End `up` if there is no site left to wait for."""
        if any(self._is_worth_waiting_for(name) for name in self.sites):
            self._idle_since_s = math.inf
            return
        # End at the second idle poll at the earliest: only its status is newer than the last exit.
        was_idle = self._is_idle
        if was_idle and not self._may_end_soon(observation):
            yield from self._end()
        self._idle_since_s = min(self._idle_since_s, observation.now_s)

    def _is_worth_waiting_for(self, name: str) -> bool:
        """Whether `up` should keep following the run because of this site."""
        state = self.state_of(name)
        if (self.has_ended or self.is_suspended) and self._is_on_silent_place(name):
            return False  # its machine may come back, but that no longer matters
        if self.is_suspended and state.phase == "waiting":
            return False  # a queued site costs nothing, and stays queued until the run continues
        return state.is_active

    def _may_end_soon(self, observation: Observation) -> bool:
        """Whether to wait although no site remains, because the syncer may yet end the run."""
        if self.has_ended or self.is_suspended or not self.state_of(SYNCER).is_active:
            return False
        phases = {state.phase for state in self.sites.values()}
        have_all_exited = phases <= {"over", "failed"}
        idle_s = observation.now_s - self._idle_since_s
        is_syncer_silent = bool(observation.why_silent)
        if is_syncer_silent and "over" in phases and idle_s < START_S:
            return True  # a site has finished while the syncer restarts, which may take long
        has_live_sites = bool(self.status.get("live"))
        if have_all_exited and (idle_s < ANSWER_S or has_live_sites):
            return True  # the syncer may not have noticed the exits yet, or still counts sites
        return self.status.get("phase") == FINISHING

    def _end(self) -> Iterator[Action]:
        """Enter the stage "over", set `outcome`, and show the results of one site."""
        run_name = self.parts[SYNCER].run
        sites = self.sites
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
            logs = f"`atoll logs {run_name} {failed[0]}`"
            fix = f"see {logs}. `atoll down {run_name}` still fetches the model"
            yield Fail("", f"the run is over, but the command hasn't succeeded at any site: {fix}")
        self.states[SYNCER] = PartState("over")  # it is about to exit, if it hasn't yet
        if finished:  # all sites end with the same model, so one site's results are enough
            yield PartAction("show_results", max(finished, key=self._results_rank))

    def _results_rank(self, name: str) -> tuple[bool, bool]:
        """A sort key for whose output to show: prefer a site that trained to the end of its loop.

        A loop that was still running at the run's end is stopped before its script prints results.
        """
        return self.sites[name].node.has_stepped, name in self.status.get("finished", ())
