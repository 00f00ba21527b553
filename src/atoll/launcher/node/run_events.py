"""Decides what the user's `notify` command is told. It reads no clock, and does no I/O.

event         when                                           announced by
site_lost     a site has been missing for a minute           the syncer's machine
suspended     the run is suspended                           the syncer's machine
ended         the run has ended, complete or not             the syncer's machine
syncer_lost   the syncer has been silent for two minutes     each site
syncer_lost   a standby has taken over                       that standby
idle          nothing of the run is running on a machine     that machine
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

import msgspec

from atoll.common.observe.status import Status, is_at_rest, outcome_in, training_in_model
from atoll.common.watcher import Poll
from atoll.core.reasons import ENDED

SITE_LOST_S, SYNCER_LOST_S = 60.0, 120.0
"""Shorter outages usually heal by themselves: by a restart, or by a standby."""


class RunEvent(msgspec.Struct, frozen=True, omit_defaults=True):
    """The JSON that the command gets. docs/guides/notifications.md describes the fields."""

    event: Literal["site_lost", "syncer_lost", "suspended", "ended", "idle"]
    run: str
    text: str
    site: str | None = None
    outcome: str | None = None
    is_needed: bool | None = None
    has_only_model: bool | None = None
    has_only_files: bool | None = None
    is_safe_to_switch_off: bool | None = None


class EventFinder:
    """Finds the new events in each poll. `phase` is the run's phase before the first of them."""

    def __init__(self, run: str, site: str, phase: str | None = None) -> None:
        self._run, self._site, self._phase = run, site, phase
        self._missing_since_s: dict[str, float] = {}
        self._lost_sites: set[str] = set()
        self._is_syncer_lost = False

    def at_syncer(self, status: Status, now_s: float) -> Iterator[RunEvent]:
        """The events for the machine that runs the syncer."""
        if "phase" not in status:
            return
        has_changed, self._phase = status["phase"] != self._phase, status["phase"]
        if is_at_rest(status):
            if has_changed:
                yield self._rest_event(status)
            return
        given_up = status.get("given_up", [])
        missing = dict.fromkeys([*status.get("missing", ()), *given_up])
        self._missing_since_s = {name: self._missing_since_s.get(name, now_s) for name in missing}
        self._lost_sites &= {*missing}
        for name, since_s in self._missing_since_s.items():
            is_lost = name in given_up or now_s - since_s >= SITE_LOST_S
            if is_lost and name not in self._lost_sites:
                self._lost_sites.add(name)
                text = f"run {self._run!r} has lost its site {name}. See `atoll watch {self._run}`"
                yield RunEvent("site_lost", self._run, text, site=name)

    def _rest_event(self, status: Status) -> RunEvent:
        run, outcome = self._run, outcome_in(status)
        state = (
            f"{status.get('why') or 'its work is done'}. Its model has {training_in_model(status)}"
        )
        if status["phase"] == ENDED:
            text = f"run {run!r} is {outcome}: {state}. To download the model: `atoll down {run}`"
            return RunEvent("ended", run, text, outcome=outcome)
        text = f"run {run!r} is suspended: {state}. To continue, repeat your `atoll up` command"
        return RunEvent("suspended", run, text, outcome=outcome)

    def at_site(self, poll: Poll) -> Iterator[RunEvent]:
        """The events for a site's machine."""
        was_lost = self._is_syncer_lost
        self._is_syncer_lost = poll.silent_s >= SYNCER_LOST_S and not is_at_rest(poll.status)
        if self._is_syncer_lost and not was_lost:
            text = (
                f"run {self._run!r} has lost its syncer: {self._site} hasn't heard from it for "
                f"{poll.silent_s:.0f} s ({poll.why}). Nothing is merged until it is back. If its "
                "machine is gone, repeat your `atoll up` command without it"
            )
            yield RunEvent("syncer_lost", self._run, text, site=self._site)

    def takeover(self) -> RunEvent:
        """The event for a site whose standby has become the syncer."""
        text = f"run {self._run!r} has lost its syncer. {self._site} has taken over"
        return RunEvent("syncer_lost", self._run, text, site=self._site)


class IdleMachine(NamedTuple):
    """What a machine knows when the run's last part on it has exited."""

    name: str
    """The machine's host name."""
    poll: Poll
    """The last poll of the syncer."""
    sites: list[str]
    """The run's sites on this machine."""
    has_store: bool
    has_syncer: bool
    has_files: bool
    """Whether a training command has written any files into the run's folders."""
    has_other_run: bool

    def event(self, run: str) -> RunEvent:
        """Tell the user what switching this machine off would cost."""
        status = self.poll.status
        has_ended = status.get("phase") == ENDED
        keeps_log = self.has_syncer and not self.has_store
        has_finished = {*self.sites} <= {*status.get("finished", ())}
        has_own_data = not (has_finished or status.get("shares_data"))
        is_needed = self.has_other_run or (not has_ended and (keeps_log or has_own_data))
        is_syncer_lost = not (self.poll.answers or is_at_rest(status))
        has_only_model = keeps_log or (is_syncer_lost and not self.has_store)
        reasons = {
            "another run uses it": self.has_other_run,
            "the run needs it to go on": is_needed and not self.has_other_run,
            "it may have the only copy of the model": has_only_model,
            "it has the only copy of files that your command has written": self.has_files,
        }
        why = ", and ".join(reason for reason, applies in reasons.items() if applies)
        advice = f"Keep it, because {why}" if why else "It is safe to switch it off"
        return RunEvent(
            "idle",
            run,
            f"{self.name} has nothing left to do for run {run!r}. {advice}",
            is_needed=is_needed,
            has_only_model=has_only_model,
            has_only_files=self.has_files,
            is_safe_to_switch_off=not why,
        )
