"""What `atoll up` knows about its run: the parts, their last known states, and the run's status.

A *part* is the syncer or a site, and its *place* is the machine or cluster where it runs (`on` in
its table in the run file: `part.table.on`). `preparation.py` adds the parts, and `core.py` records
each poll. There are two sources of information:

* Each place reports a `PartState` for its parts. Its `phase` is "waiting" (queued), "running",
  "over" (exited with 0), "failed" or "stopped", and it `is_active` in the first two. Its `node` is
  what the supervisor on the part's machine reports. If a place doesn't answer, its parts keep their
  last known states.
* The syncer reports the run's `Status`: a dict that is empty until the syncer has answered. It has
  its own "phase", which is the run's. Its "finished" and "given_up" list the sites whose training
  loops have ended, and the sites that have failed for good.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from atoll.common.observe.status import Status
from atoll.core import problems
from atoll.core.explain import Audience, explain
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.health import REPEAT, UNKNOWN
from atoll.launcher.node.part import NOT_THERE, Part, PartState

SILENT_S = 60.0
"""A place that hasn't answered for this long is *silent*: its sites may be gone."""


@dataclass(slots=True)
class KnownRun:
    """The run as one `atoll up` sees it. Only its own methods change its fields."""

    parts: dict[str, Part] = field(default_factory=dict)
    """The parts that should be running, by name. The syncer is the first."""
    continues: bool = False
    """`--continue`: whether to restart all parts, even if the run has ended."""
    is_new: bool = True
    """Whether this command creates the run."""
    repeat: str = REPEAT
    """The phrase that tells the user how to run `atoll up` again, such as "repeat this command"."""
    states: dict[str, PartState] = field(default_factory=dict)
    """The last known state of each part."""
    status: Status = field(default_factory=Status)
    """The syncer's last known status, with what only the launcher knows added to its health, such
    as that the syncer no longer answers (`health.py`)."""
    started: list[str] = field(default_factory=list)
    """The names of the parts that this command has started."""
    _failing_since_s: dict[str, float] = field(default_factory=dict)
    """For each place whose last poll failed, when it began to fail."""
    _silent_places: set[str] = field(default_factory=set)
    """The failing places that have been failing for more than `SILENT_S`."""
    _first_site_with: dict[problems.Problem, str] = field(default_factory=dict)
    """For each problem that has been shown, the site that it was shown for."""

    # ------------------------------------------------------------ the run

    @property
    def has_ended(self) -> bool:
        """Whether the run is over."""
        return self.status.get("phase") == ENDED or self.state_of(SYNCER).phase == "over"

    @property
    def is_suspended(self) -> bool:
        """Whether the run is suspended: unfinished, but its sites were told to exit."""
        return self.status.get("phase") == SUSPENDED

    @property
    def was_stopped_at_start(self) -> bool:
        """Whether the syncer has stopped the run at its start, and a started part has failed.

        The syncer then tells the sites to exit, and gives its reason in "stopped_why".
        """
        has_failed = any(self.state_of(name).phase == "failed" for name in self.started)
        return has_failed and bool(self.status.get("stopped_why"))

    @property
    def is_health_unknown(self) -> bool:
        """Whether the syncer has been silent for so long that the health is set to "unknown"."""
        return self.status.get("health", {}).get("state") == UNKNOWN

    # ------------------------------------------------------------ its parts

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
        return {
            name: self.state_of(name)
            for name, part in self.parts.items()
            if part.table.on not in self._failing_since_s
        }

    def state_of(self, name: str) -> PartState:
        """The last known state of a part."""
        return self.states.get(name, NOT_THERE)

    def is_on_silent_place(self, name: str) -> bool:
        """Whether a part's place hasn't answered for `SILENT_S`."""
        return self.parts[name].table.on in self._silent_places

    def is_finish_unreported(self, name: str) -> bool:
        """Whether a site has exited after its loop ended, but the syncer doesn't know that.

        The syncer may have been down when the site tried to report it.
        """
        state = self.state_of(name)
        has_loop_ended = state.node.finished_steps is not None
        return not state.is_active and has_loop_ended and self.status_lacks("finished", name)

    def status_lacks(self, key: Literal["finished", "given_up"], name: str) -> bool:
        """Whether the syncer doesn't list this site as `key`, although the run is still going.

        False if that can't be told, because the syncer hasn't reported the list.
        """
        has_status = "epoch" in self.status  # a key that every status from a syncer has
        is_run_going = has_status and not (self.has_ended or self.is_suspended)
        return is_run_going and key in self.status and name not in self.status[key]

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
        return explain(problem, Audience("up", repeat=self.repeat))  # worded for `atoll up`

    # ------------------------------------------------------------ recording what has happened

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
        """Record the states of these parts, by name."""
        self.states.update(states)

    def note_status(self, status: Status) -> None:
        """Record the run's status."""
        self.status = status

    def note_starting(self, part: Part) -> None:
        """Record that a part is about to be started. Even a failed start may need undoing."""
        self.started.append(part.name)

    def note_started(self, part: Part) -> None:
        """Record that a part has been started. It counts as running until its place is polled."""
        self.states[part.name] = PartState("running", part.stamp)

    def note_place_answered(self, place: str) -> None:
        """Record that a place has answered a poll."""
        self._failing_since_s.pop(place, None)
        self._silent_places.discard(place)

    def note_place_failed(self, place: str, now_s: float) -> bool:
        """Record that a place hasn't answered a poll. Returns whether it has just become silent."""
        since_s = self._failing_since_s.setdefault(place, now_s)
        becomes_silent = place not in self._silent_places and now_s > since_s + SILENT_S
        if becomes_silent:
            self._silent_places.add(place)
        return becomes_silent
