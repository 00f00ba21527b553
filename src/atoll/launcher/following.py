"""The decisions of `atoll up` once the run has started: reporting on it, and noticing its end.

`LaunchCore` (`core.py`) records each poll in `KnownRun`, and then calls these methods in order:

    report          shows crashes and failures, and tells the syncer which sites have exited
    is_done         decides whether any site, or the run's end, is still worth waiting for
    final_actions   if not, and the run has ended, shows the results of one site

A *part* is the syncer or a site, and its *place* is the machine or cluster where it runs. A place
is *silent* if it hasn't answered for a minute. A part `is_active` while it is "waiting" (queued) or
"running", and it is "over" once it has exited with 0.

Three sources say how far things are:

    state.phase             a part's phase, as above, according to its place
    state.node              what the part's supervisor process reports, such as its `stage`
    known.status["phase"]   the run's phase, according to the syncer

The methods yield actions for the caller to carry out. `Fail` ends `up` with an error.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping

from atoll.core.states import FINISHING, TRAINING, Outcome
from atoll.launcher.actions import Action, Fail, Observation, PartAction, Show
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.known_run import KnownRun
from atoll.launcher.node.part import NOT_THERE, PartState
from atoll.launcher.notices import Notices
from atoll.launcher.timeouts import ANSWER_S, START_S

WHOLE_RUN = ""
"""Takes the place of a part's name in a failure that concerns no single part."""


class Following:
    """Follows a started run. Like `LaunchCore`, it reads no clock and contacts no machine."""

    def __init__(self, known: KnownRun, notices: Notices) -> None:
        self.known = known
        self.notices = notices
        self._reported_exits: set[tuple[str, int]] = set()
        """Each site whose exit the syncer has been told about, with the syncer's epoch then."""
        self._had_standby = False
        """Whether a site is ready to take over as the syncer, or was until the run's end."""
        self._idle_since_s = math.inf
        """Since when there has been no site to wait for; infinite while there is one."""

    def report(
        self, before: Mapping[str, PartState], fresh_parts: Collection[str]
    ) -> Iterator[Action]:
        """React to what has happened to the parts since the previous poll.

        `before` has the parts' states before this poll. `fresh_parts` have states from this poll.
        """
        yield from self._handle_syncer(was_active=before.get(SYNCER, NOT_THERE).is_active)
        for name in self.known.sites:
            was_active = before.get(name, NOT_THERE).is_active
            yield from self.handle_site(name, was_active, is_fresh=name in fresh_parts)
        if self._has_lost_touch():
            why = self.known.status["health"]["why"]
            yield Fail(WHOLE_RUN, f"no site that answers is running any more, and there is {why}")

    def _handle_syncer(self, was_active: bool) -> Iterator[Action]:
        """Report that the syncer has failed, crashed or stopped while the run needs it."""
        known = self.known
        syncer = known.state_of(SYNCER)
        yield from self.notices.of_takeover(known.sites)
        has_standby = any(site.is_standby for site in known.sites.values())
        self._had_standby = has_standby or (self._had_standby and known.has_ended)
        if self._had_standby and not syncer.is_active:  # the run has, or will get, another syncer
            yield from self.notices.of_crash(SYNCER, syncer)
            return
        if syncer.phase == "failed" and not known.is_suspended:
            yield Fail(SYNCER)
        yield from self.notices.of_crash(SYNCER, syncer)
        is_needed = not (known.has_ended or known.is_suspended)
        if was_active and not syncer.is_active and is_needed:
            how_to_restart = known.repeat  # such as "repeat this command"
            yield Show(SYNCER, f"has stopped. If it doesn't come back, {how_to_restart}")

    def _has_lost_touch(self) -> bool:
        """Whether the syncer and its place are silent, and every site that we can see has exited.

        That happens if the syncer's machine is gone, and the sites have given up waiting for it.
        """
        known = self.known
        reachable = [
            state for name, state in known.sites.items() if not known.is_on_silent_place(name)
        ]
        have_all_stopped = bool(reachable) and not any(state.is_active for state in reachable)
        return have_all_stopped and known.is_on_silent_place(SYNCER) and known.is_health_unknown

    def handle_site(self, name: str, was_active: bool, is_fresh: bool) -> Iterator[Action]:
        """Report what has happened to a site, and stop it if it is no longer needed.

        `is_fresh` says whether its state is from this poll.
        """
        known = self.known
        state = known.state_of(name)
        # A site that the syncer has told to exit is only a failure if the run trains on without it.
        is_exit_expected = state.node.is_sent_home and known.status.get("phase") != TRAINING
        if was_active and state.phase == "failed" and not is_exit_expected:
            yield PartAction("show_failure", name)
        yield from self._report_exit_to_syncer(name)
        if state.is_active:
            yield from self.notices.of_crash(name, state)
        # Don't stop a site because of an old state: it may be saving its results by now.
        if known.has_ended and is_fresh and _is_about_to_train(state):
            known.note_states({name: NOT_THERE})  # so that `is_done` doesn't wait for it
            yield PartAction("stop", name)

    def _report_exit_to_syncer(self, name: str) -> Iterator[Action]:
        """Tell the syncer if a site has finished or failed for good, so that it stops waiting."""
        known = self.known
        state = known.state_of(name)
        if known.is_finish_unreported(name):
            yield from self._tell_once(PartAction("finish", name))
        has_failed_midway = state.phase == "failed" and state.node.finished_steps is None
        # The syncer's status lists the sites that it no longer waits for under these two keys.
        is_awaited = known.status_lacks("given_up", name) and known.status_lacks("finished", name)
        if has_failed_midway and is_awaited:
            yield from self._tell_once(PartAction("give_up", name))

    def _tell_once(self, action: PartAction) -> Iterator[Action]:
        """Report a site's exit once per "epoch", which changes when the syncer restarts."""
        key = (action.name, self.known.status["epoch"])
        if key not in self._reported_exits:
            self._reported_exits.add(key)
            self._idle_since_s = math.inf  # this may end the run, so wait for a newer status
            yield action

    # ------------------------------------------------------------ the end of `up`

    @property
    def is_idle(self) -> bool:
        """Whether the last poll has found no site to wait for."""
        return self._idle_since_s < math.inf

    def is_done(self, observation: Observation) -> bool:
        """Whether `up` has nothing left to wait for. Call once per poll: it updates `is_idle`."""
        if any(self._is_worth_waiting_for(name) for name in self.known.sites):
            self._idle_since_s = math.inf
            return False
        if not self.is_idle:  # wait for one more poll, whose status is newer than the last exit
            self._idle_since_s = observation.now_s
            return False
        return not self._may_end_soon(observation)

    def _is_worth_waiting_for(self, name: str) -> bool:
        """Whether `up` should keep following the run because of this site."""
        known = self.known
        state = known.state_of(name)
        if (known.has_ended or known.is_suspended) and known.is_on_silent_place(name):
            return False  # its machine may come back, but that no longer matters
        if known.is_suspended and state.phase == "waiting":
            return False  # a queued site costs nothing, and stays queued until the run continues
        return state.is_active

    def _may_end_soon(self, observation: Observation) -> bool:
        """Whether to wait although no site remains, because the syncer may yet end the run."""
        known = self.known
        if known.has_ended or known.is_suspended or not known.state_of(SYNCER).is_active:
            return False
        phases = {state.phase for state in known.sites.values()}
        have_all_exited = phases <= {"over", "failed"}
        idle_s = observation.now_s - self._idle_since_s
        # A syncer may take `START_S` to start, and one that is running `ANSWER_S` to answer.
        is_syncer_silent = bool(observation.why_silent)
        if is_syncer_silent and "over" in phases and idle_s < START_S:
            return True  # a site has finished while the syncer restarts, which may take long
        has_live_sites = bool(known.status.get("live"))
        if have_all_exited and (idle_s < ANSWER_S or has_live_sites):
            return True  # the syncer may not have noticed the exits yet, or still counts sites
        return known.status.get("phase") == FINISHING

    def final_actions(self, outcome: Outcome | None) -> Iterator[Action]:
        """After the run's end, show one site's results, or fail if no command has succeeded."""
        known = self.known
        run_name, sites = known.parts[SYNCER].run, known.sites
        finished = [name for name, state in sites.items() if state.phase == "over"]
        trained = [name for name, state in sites.items() if state.node.has_stepped]
        failed = [
            name
            for name in trained
            if sites[name].phase == "failed" and not sites[name].node.is_sent_home
        ]
        if failed and not finished and outcome == "complete":
            logs = f"`atoll logs {run_name} {failed[0]}`"
            fix = f"see {logs}. `atoll down {run_name}` still downloads the model"
            why = f"the run is over, but the command hasn't succeeded at any site: {fix}"
            yield Fail(WHOLE_RUN, why)
        known.note_states({SYNCER: PartState("over")})  # it is about to exit, if it hasn't yet
        if finished:  # all sites end with the same model, so one site's results are enough
            yield PartAction("show_results", max(finished, key=self._results_rank))

    def _results_rank(self, name: str) -> tuple[bool, bool]:
        """A sort key for whose output to show: prefer a site that trained to the end of its loop.

        A loop that was still running at the run's end is stopped before its script prints results.
        """
        has_loop_ended = name in self.known.status.get("finished", ())
        return self.known.sites[name].node.has_stepped, has_loop_ended


def _is_about_to_train(state: PartState) -> bool:
    """Whether a site is queued or starting, and hasn't begun to train."""
    # "setting_up" doesn't count, because a site on SkyPilot can't report any other stage.
    is_starting = state.node.stage in ("starting", "restarting")
    return state.is_active and (state.phase == "waiting" or is_starting)
