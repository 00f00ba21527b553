"""`LaunchCore` makes the decisions of `atoll up`. It reads no clock, and contacts no machine.

    Observation -> LaunchCore.handle -> actions (Show, Fail, PartAction)

A *part* is the syncer or a site, and its *place* (`on` in the run file) is the machine or cluster
where it runs. The driver (`up.py`) polls the syncer for the run's status, then the places that
`places_to_poll` names for their parts' states, and passes both to `handle`. Because of that order,
a part's new state is never older than the status that comes with it.

A part's `phase` is "waiting" (queued), "running", "over" (exited with 0), "failed" or "stopped". It
`is_active` in the first two. Its `node` is what the supervisor on its machine reports, such as its
crashes. `node.stage` is the supervisor's own stage, and is unrelated to the core's stages below.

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

This file has the first two stages, and `following.py` has the third.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Literal

from atoll.common.observe.health import ENDING
from atoll.common.observe.status import Status, outcome_in
from atoll.core.reasons import ENDED
from atoll.core.states import TRAINING, Outcome
from atoll.core.workload.changes import HEADING
from atoll.launcher.actions import Action, Fail, Observation, PartAction, Show
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines import USE_BUCKET
from atoll.launcher.following import Following
from atoll.launcher.health import STALE_S, why_waiting, with_restarts_noted, with_unknown_health
from atoll.launcher.known_run import KnownRun
from atoll.launcher.node.part import NOT_THERE
from atoll.launcher.notices import Notices
from atoll.launcher.timeouts import ANSWER_S, START_S

HEALTHY_SLOWDOWN = 5
"""While all sites have joined and none is missing, places are polled this many times less often."""
UNREACHABLE_S = 10.0
"""How long a new site may be unable to reach the syncer. New tunnels take a moment to open."""
LOOPS_ENDED = "the training loops have ended, and the sites are finishing"
EXIT_CODES: Mapping[Outcome | None, int] = {"complete": 0, "suspended": 3, "incomplete": 4, None: 1}
"""The exit code of `atoll up` for each outcome. None: the run's last status can't be read."""


class LaunchCore:
    """The stage and the decisions of one `atoll up`."""

    def __init__(self, known: KnownRun) -> None:
        self.known = known
        """The run's parts and their states, and its status. `handle` records each poll there."""
        self.notices = Notices()
        self.stage: Literal["syncer", "sites", "following", "over"] = "syncer"
        """What `up` is waiting for. See the table at the top of this file."""
        self.awaited_sites: dict[str, float] = {}
        """The started sites whose first step is still awaited. Each has the time from which
        `UNREACHABLE_S` counts: the last poll at which its `node.stage` wasn't "unreachable"."""
        self.outcome: Outcome | None = None
        """Set in the stage "over". An unfinished run without sites counts as suspended."""
        self.replaced_epoch: int | None = None
        """In a store, the epoch of the syncer that this command replaces, such as a standby."""
        self._following = Following(known, self.notices)
        self._old_processes: dict[str, str] = {}
        """Each site's process from before this command, whose steps don't count as joining."""
        self._training_changes: list[str] = []
        """What Atoll changes in the sites' training. Shown once the sites have started."""
        self._syncer_deadline_s = math.inf
        """When `up` fails if the starting syncer still hasn't answered."""
        self._polled_s: dict[str, float] = {}
        """When each place was last polled."""

    def skip_start(self) -> None:
        """Go straight to the stage "following", because there is nothing to start."""
        self.stage = "following"

    def await_sites(self, now_s: float) -> None:
        """Enter the stage "sites". Call this right after starting the sites."""
        self.stage = "sites"
        self.awaited_sites = {name: now_s for name in self.known.started if name != SYNCER}
        learners = self.known.status.get("learners", {})
        self._old_processes = {name: site["process"] for name, site in learners.items()}

    def places_to_poll(self, now_s: float, pauses_s: Mapping[str, float]) -> list[str]:
        """The places to poll now. `pauses_s` has each place's minimum time between two polls."""
        known = self.known
        if self.stage == "syncer":
            place = self._place_of(SYNCER)
            pauses_s = {place: pauses_s[place]}
        if self._following.is_idle:  # no site is left to wait for, and ending needs fresh states
            return list(pauses_s)
        is_healthy = not known.status.get("missing") and not known.is_health_unknown
        is_uneventful = self.stage == "following" and is_healthy and not known.has_ended
        slowdown = HEALTHY_SLOWDOWN if is_uneventful else 1
        return [
            place
            for place, pause_s in pauses_s.items()
            if now_s >= self._polled_s.get(place, -math.inf) + slowdown * pause_s
        ]

    def handle(self, observation: Observation) -> list[Action]:
        """Update the state from one poll, and return the actions to carry out, in order."""
        known = self.known
        if self.stage == "syncer" and self._is_from_replaced_syncer(observation.status):
            observation = replace(observation, why_silent="the earlier syncer still has the run")
        states_before = dict(known.states)
        actions = [*self._handle_states(observation)]
        # Until a starting syncer answers, the status may be left over from before its restart.
        is_syncer_starting = self.stage == "syncer" and bool(observation.why_silent)
        if not is_syncer_starting or known.has_ended:
            actions += self._handle_status(observation.status)
            if observation.silent_s > STALE_S and not known.has_ended:
                self._set_health_to_unknown()
        fresh_parts = [name for name in known.parts if self._place_of(name) in observation.states]
        if self.stage == "syncer":
            return [*actions, *self._await_syncer(observation, SYNCER in fresh_parts)]
        if known.was_stopped_at_start:  # by the syncer
            why = known.explain_once(known.status.get("stopped_problem", ""), "the run")
            message = f"the run is stopped: {why or known.status['stopped_why']}"
            return [Fail(name="", why=message)]  # no name: the error is about the whole run
        if self.stage == "sites":
            return [*actions, *self._await_sites(observation.now_s, fresh_parts)]
        actions += self._following.report(states_before, fresh_parts)
        return [*actions, *self._end_if_done(observation)]

    def _is_from_replaced_syncer(self, status: Status) -> bool:
        """Whether a status is from before the takeover. A command to that syncer could be lost."""
        return status.get("epoch", -1) == self.replaced_epoch and status.get("phase") != ENDED

    def _place_of(self, name: str) -> str:
        return self.known.parts[name].table.on

    # ------------------------------------------------------------ recording a poll

    def _handle_states(self, observation: Observation) -> Iterator[Action]:
        """Store the parts' states, and show silent places, newly queued parts and new warnings."""
        known = self.known
        self._polled_s |= dict.fromkeys(
            [*observation.states, *observation.errors], observation.now_s
        )
        for place, error in observation.errors.items():  # this machine may be offline for a while
            has_become_silent = known.note_place_failed(place, observation.now_s)
            if has_become_silent:
                yield Show(place, f"doesn't answer, so its sites may be gone: {error}")
        for name, part in known.parts.items():
            place = self._place_of(name)
            if place not in observation.states:
                continue
            known.note_place_answered(place)
            state = observation.states[place].get(name, NOT_THERE)
            if state.phase == "waiting" and known.state_of(name).phase != "waiting":
                yield Show(name, f"is waiting {state.why}")
            known.note_states({name: state})
            # A stamp identifies a configuration. The state's is the one that the part was started
            # with, or empty if that is unknown.
            has_old_configuration = state.stamp not in ("", part.stamp)
            if not has_old_configuration:
                yield from self.notices.of_warnings(name, state.node.warnings)

    def _handle_status(self, status: Status) -> Iterator[Action]:
        """Store the syncer's status, and show its new warnings and events.

        The syncer would report an outage while we restart a site, or while a command keeps running
        after its training loop. In both cases the health is corrected.
        """
        known = self.known
        how_to_rerun_up = known.repeat
        status = with_restarts_noted(status, known.reachable_states, how_to_rerun_up)
        missing = set(status.get("missing", ()))
        are_missing_starting = bool(missing) and missing.issubset(self.awaited_sites)
        have_loops_ended = {*known.sites} <= {*status.get("finished", ())}
        if are_missing_starting:
            status["health"]["why"] = why_waiting(missing, known.states)
        elif have_loops_ended and status["phase"] == TRAINING:
            status["health"] |= {"state": ENDING, "why": LOOPS_ENDED}
        known.note_status(status or known.status)  # an empty status doesn't replace a known one
        yield from self.notices.of_status(
            status, self.awaited_sites, is_outage_expected=are_missing_starting or have_loops_ended
        )

    def _set_health_to_unknown(self) -> None:
        """Mark the last status as out of date, because the syncer no longer answers."""
        known = self.known
        place, how_to_rerun_up = self._place_of(SYNCER), known.repeat
        status = with_unknown_health(known.status, known.reachable_states, place, how_to_rerun_up)
        known.note_status(status)

    # ------------------------------------------------------------ the stages

    def _await_syncer(self, observation: Observation, has_place_answered: bool) -> Iterator[Action]:
        """The stage "syncer": move on once the syncer answers, or fail if it can't start."""
        known = self.known
        state = known.state_of(SYNCER)
        # The deadline is long (`START_S`) while the syncer sets up, and is shortened once it should
        # answer. A syncer that this command hasn't started counts as set up.
        is_set_up = state.node.stage == "running" or SYNCER not in known.started
        limit_s = ANSWER_S if is_set_up and state.phase == "running" else START_S
        self._syncer_deadline_s = min(self._syncer_deadline_s, observation.now_s + limit_s)
        has_answered = not observation.why_silent
        if has_answered or state.phase == "over":  # "over": the run has ended, so none will come
            # If the driver then starts sites, `await_sites` goes back to the stage "sites".
            self.stage = "following"
        elif not state.is_active or (known.is_new and state.node.num_crashes):
            yield Fail(SYNCER)  # in an existing run, a crashed syncer gets another try
        elif has_place_answered and observation.now_s > self._syncer_deadline_s:
            why = f"it doesn't answer this machine ({observation.why_silent}): see its log above"
            yield Fail(SYNCER, f"{why}. If it is running, {USE_BUCKET}")
        else:
            yield from self.notices.of_crash(SYNCER, state)

    def _await_sites(self, now_s: float, fresh_parts: Collection[str]) -> Iterator[Action]:
        """The stage "sites": move on once no started site has to be awaited any more.

        `fresh_parts` has the parts whose states are from this poll.
        """
        known = self.known
        if self.awaited_sites:  # save these now: once a short run is over, the status lacks them
            self._training_changes = known.status.get("changes") or self._training_changes
        if not known.state_of(SYNCER).is_active and not known.has_ended:
            yield Fail(SYNCER)
        for name in list(self.awaited_sites):
            state = known.states[name]
            if self._has_stepped_since_start(name):
                del self.awaited_sites[name]
                if known.has_remote_parts:
                    yield Show(name, "has joined")
            elif state.phase in ("waiting", "over") or known.is_on_silent_place(name):
                del self.awaited_sites[name]  # queued, finished or gone: no step is coming soon
            elif state.is_cut_off and self._has_remaining_site():
                # It has trained and then failed, so its start was fine, and the others can go on.
                del self.awaited_sites[name]
                yield from self._following.handle_site(name, was_active=True, is_fresh=True)
            elif state.node.is_sent_home:  # the syncer has told it to exit
                del self.awaited_sites[name]
            elif name in fresh_parts:
                yield from self._check_starting_site(name, now_s)
        has_ended_for_good = known.has_ended and not known.continues  # `--continue` reopens a run
        # A site that has given up before its first step has failed to start. The syncer may hear
        # that first, and suspend the run, so wait until the site's own state says why.
        is_failure_due = any(
            name in self.awaited_sites for name in known.status.get("given_up", ())
        )
        is_suspended = known.is_suspended and not is_failure_due
        if not self.awaited_sites or is_suspended or has_ended_for_good:
            self.stage = "following"
            self.awaited_sites = {}
            if self._training_changes:
                yield Show(
                    "run", f"is training. This is {HEADING}:", "\n".join(self._training_changes)
                )

    def _has_remaining_site(self) -> bool:
        """Whether any site is running, is queued, or has finished successfully."""
        return any(state.is_active or state.phase == "over" for state in self.known.sites.values())

    def _has_stepped_since_start(self, name: str) -> bool:
        """Whether the syncer has seen a step from the process that this command has started."""
        site = self.known.status.get("learners", {}).get(name)
        if not site:
            return False
        return site["process"] != self._old_processes.get(name) and bool(site["step"])

    def _check_starting_site(self, name: str, now_s: float) -> Iterator[Action]:
        """Fail if a site that hasn't stepped yet can't start. Otherwise show what it prints."""
        state = self.known.states[name]
        if state.node.stage != "unreachable":
            self.awaited_sites[name] = now_s
        cannot_reach_syncer = now_s > self.awaited_sites[name] + UNREACHABLE_S
        has_crashed_at_start = state.node.num_crashes > 0 and not state.node.has_stepped
        if cannot_reach_syncer or has_crashed_at_start or not state.is_active:
            yield Fail(name)
        else:
            yield from self.notices.of_crash(name, state)
            yield PartAction("show_start", name)

    def _end_if_done(self, observation: Observation) -> Iterator[Action]:
        """Enter the stage "over" and set `outcome`, if there is nothing left to wait for."""
        if not self._following.is_done(observation):
            return
        self.stage = "over"
        if self.known.has_ended:
            self.outcome = outcome_in(self.known.status)
            yield from self._following.final_actions(self.outcome)
        else:
            self.outcome = "suspended"
