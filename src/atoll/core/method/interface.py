"""The only interface between the method (rounds and merges) and the workload (the user's job).

    method  --- `Workload` --->  workload     asks questions, and reports what has happened
    method  <-- `RunView` -----  workload     reads the roster and the phase, and changes neither

Say that site b's work is about to be merged. The method knows that b took 24 steps, and gives them
a weight. Only the workload knows that each step had half a batch of a dataset that is ahead of the
others. So the method asks it to `weigh` and `credit` the work, and calls `on_version` once the
merge is on disk.

The method imports nothing from the workload, and the workload imports only this file from the
method. `tests/test_structure.py` enforces both. Only calls that get a `Recorder` have effects.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from atoll.core import events as ev
from atoll.core.effects import Credit, Merge, MergeTerm
from atoll.core.messages import RunProgress, Standing
from atoll.core.method.sync_interval import SyncInterval
from atoll.core.method.weights import UsualStep
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import Ending, Outcome, Stop

Fields = dict[str, str]
"""The content of a record in the log."""
Command = ev.RetireAsked | ev.Finished | ev.Listed | ev.GaveUp
"""What the user or a supervisor says about sites."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why a site can't train beside the others. `stops_all`: the others are stopped too."""

    site: str
    reason: Reason
    stops_all: bool


class Weighed(NamedTuple):
    """The terms of a merge in which work counts by shares, and the fragment's new `leads`."""

    terms: tuple[MergeTerm, ...]
    leads: tuple[tuple[str, float], ...]


# ---------------------------------------------------------------- what the method asks


class Workload(Protocol):
    """The user's job, as the method sees it. `workload/workload.py` implements this."""

    # May this site join?

    def is_listed(self, name: str) -> bool:
        """Whether `atoll up` has started this site."""

    def why_no_length(self, said: Standing) -> Reason | None:
        """Why a site can't join, if neither it nor the run says how long to train."""

    def admit(self, said: Standing) -> Fields | Rejection | None:
        """Fields for the record of a site's new life. None if the site has to ask again."""

    def check_batches(self, member: MemberView) -> Rejection | None:
        """Compare the batches in a site's newest report with those of the other sites."""

    # What does it do next?

    def orders_for(self, member: MemberView) -> RunProgress:
        """A site's data, its learning rate, and whether it has to stop."""

    def warning_for(self, member: MemberView) -> str:
        """A warning for the people at a site; empty if there is none."""

    def refresh_orders(self, out: Recorder) -> None:
        """Adapt all sites' slices and learning rates to their speeds, if that is due."""

    def hand_out_data(self, member: MemberView, out: Recorder) -> None:
        """Grant a site the data that its newest report asks for."""

    def finish_data(self, member: MemberView, with_ordered: bool, out: Recorder) -> None:
        """Record which of a site's data is in the model. See `RunView.merged_step`."""

    def free_data(self, member: MemberView) -> None:
        """Let other sites have the data that a site still holds."""

    # What does its work count?

    def weigh(self, fragment: FragmentView, terms: Sequence[MergeTerm]) -> Weighed | None:
        """Scale a merge's terms by the shares of their data. None if work counts by tokens."""

    def credit(self, term: MergeTerm, num_tokens: int) -> Credit:
        """How much of the run's length a trusted site's term does."""

    # What pace does the run need?

    def length(self) -> int:
        """How much the run has to train, in the unit of `Credit.work`; 0 while that is unknown."""

    def duration_s(self, training: Sequence[MemberView]) -> float:
        """How long these sites would take for the whole run; infinite if that is unknown."""

    def needs_every_site(self) -> bool:
        """Whether rounds have to be long enough for the slowest link."""

    def is_merging_paused(self) -> bool:
        """Whether merges give work no weight, because they wait for some site's data."""

    def expects_a_site_back(self) -> bool:
        """Whether a trusted site has only just gone missing."""

    # Is the run over?

    def update_progress(self, out: Recorder) -> None:
        """After every event: count again, and notify the sites that have to stop or go on."""

    def why_stop(self) -> Stop | None:
        """Why the run has to begin to end now, if it has to."""

    def judge(self, stop: Stop, may_retry: bool) -> Ending | None:
        """How the run ends, after its last merge. None if it has to make up for lost work."""

    def next_deadline_s(self) -> float:
        """When `why_stop` may change its answer without any other event."""

    # What has happened.

    def apply(self, kind: str, fields: Fields) -> None:
        """Apply a record, live or from the log. The view doesn't show that record yet."""

    def on_join(self, member: MemberView, out: Recorder) -> Mapping[str, str]:
        """A life has begun, and its record was just applied. Returns new warnings, by site."""

    def on_step(self, member: MemberView, num_steps: int) -> None:
        """A site has reported this many more steps."""

    def on_unmerged(self, member: MemberView, amounts: Sequence[float]) -> None:
        """A site has this much work to merge in each fragment, in the run's steps or tokens."""

    def on_version(self, merge: Merge, spent_before: int, is_recovered: bool) -> None:
        """A merge is on disk, or was read from the log."""

    def on_cosines(self, merge: Merge, cosines: Iterable[tuple[str, float]], out: Recorder) -> None:
        """The mergers have measured how well each site's work agreed with the rest."""

    def on_reconnect(self) -> None:
        """A site is back, after all of them were away."""

    def on_departure(
        self, member: MemberView, has_left: bool, why: str, since_s: float, out: Recorder
    ) -> Fields:
        """A life is about to end. Returns fields for its record."""

    def on_loop_end(self, member: MemberView, num_unsent_steps: int, out: Recorder) -> None:
        """A site has left because its loop has ended."""

    def on_forget(self, member: MemberView) -> None:
        """A site has left, and all of its work is merged or dropped."""

    def on_command(self, command: Command, was_member: bool, out: Recorder) -> None:
        """Record a command. The method has already ended the site's life, if it `was_member`."""

    def on_restart(self) -> None:
        """The syncer has restarted, and has read its log."""


# ---------------------------------------------------------------- what the workload may use


class Recorder(Protocol):
    """The effects that the workload may have. `journal.py` and `effects.py` explain them."""

    def record(self, kind: str, fields: Fields, reason: Reason, wait: bool) -> None: ...
    def notify(self, names: Iterable[str]) -> None: ...
    def note(self, code: str, sentence: str) -> None: ...
    def refuse(self, who: str, code: str, sentence: str) -> None: ...


class MemberView(Protocol):
    """One learner's current life. `Member` in `roster.py` explains the fields."""

    name: str
    incarnation: int
    state: str
    connected: bool
    said: Standing
    step: int
    tokens: int
    step_tokens: float
    step_s: float
    came_s: float
    stepped_s: float
    merged_s: float

    @property
    def has_stopped(self) -> bool: ...
    @property
    def own_steps(self) -> int: ...
    @property
    def tokens_per_s(self) -> float: ...


class RosterView(Protocol):
    """All learners. `Roster` in `roster.py` explains the methods."""

    @property
    def members(self) -> Mapping[str, MemberView]: ...
    def present(self, name: str) -> MemberView | None: ...
    def current(self, name: str, incarnation: int) -> MemberView | None: ...
    def everybody(self) -> Sequence[MemberView]: ...
    def live(self) -> Sequence[MemberView]: ...
    def names(self, state: str) -> tuple[str, ...]: ...


class FragmentView(Protocol):
    """A fragment's newest version. `Fragment` in `state.py` explains the fields."""

    version: int
    spent: int
    leads: dict[str, float]

    @property
    def needed_steps(self) -> int: ...


class RunView(Protocol):
    """The state of the rounds. `MethodState` in `state.py` explains the fields."""

    now_s: float
    phase: str
    proposed: str
    outcome: Outcome | None
    new_site_s: float
    incarnation: int
    trained: int
    spent: int
    usual_step: UsualStep
    interval: SyncInterval
    is_new_model: bool
    guests: dict[str, int]
    asking: dict[str, str]
    processes: dict[str, str]

    @property
    def roster(self) -> RosterView: ...
    @property
    def fragments(self) -> Sequence[FragmentView]: ...
    @property
    def needed_steps(self) -> int: ...
    def trusted(self) -> Sequence[MemberView]: ...
    def joining(self) -> Mapping[str, Fields]: ...
    def has_quorum(self, settings: ProtocolSettings) -> bool: ...
    def tokens_per_step(self, name: str) -> float: ...
    def merged_step(self, name: str, with_ordered: bool) -> int: ...
