"""The interface between the two halves of the syncer's core, the *method* and the *workload*.

The method (`core/method/`) runs rounds and merges. The workload (`core/workload/`) knows the user's
training job: its data, its length and its learning rate.

    method  --- `Workload` --->  workload     the method asks questions, and reports events
    method  <-- `RunView` -----  workload     the workload reads the method's state, never writes it

Say that site b's work is about to be merged. The method knows that b took 24 steps, and gives them
a weight. Only the workload knows that each step had half a batch, from a dataset that is ahead of
the other datasets. So the method asks the workload to `weigh` and `credit` the work, and calls
`on_version` once the merge is on disk.

The method imports nothing from the workload, and the workload imports only this file from the
method. `tests/test_structure.py` enforces both. The workload can only log or send something in the
calls that get a `Recorder`.

The words in this file:

    life      lasts from when a site's process joins until it leaves. `incarnation` is its number
    member    a site in one of its lives
    guest     a site that isn't trusted
    record    a decision that is written to the run's log
    term      one site's pseudo-gradient in a merge of one *fragment* of the model
    length    how much the run has to train, in samples, tokens or steps
    share     the fraction of the training that a dataset gets, if the sites' data differs in kind
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from atoll.core import events as ev
from atoll.core.effects import Credit, Merge, MergeTerm
from atoll.core.messages import LearnerReport, RunProgress
from atoll.core.method.links import SyncInterval
from atoll.core.method.plausibility import UsualStep
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import Ending, Outcome, Stop

Fields = dict[str, str]
"""The content of a record in the log."""
Command = ev.RetireAsked | ev.Finished | ev.SitesListed | ev.GaveUp
"""An event in which the user, `atoll up` or a site's supervisor says something about sites."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why a site can't train beside the other sites. With `stops_all`, all sites are stopped."""

    site: str
    reason: Reason
    stops_all: bool


class Weighed(NamedTuple):
    """The terms of a merge with their final weights and scales.

    If each dataset gets a fixed share of the model, `leads` says how far each site's data is ahead
    of the slowest after this merge (`workload/share_weights.py`). Otherwise `leads` is empty.
    """

    terms: tuple[MergeTerm, ...]
    leads: tuple[tuple[str, float], ...]


# ---------------------------------------------------------------- what the method asks


class Workload(Protocol):
    """The user's job, as the method sees it. `workload/workload.py` implements this."""

    # May this site join?

    def is_listed(self, name: str) -> bool:
        """Whether this site is among those that `atoll up` has most recently started."""

    def why_no_length(self, report: LearnerReport) -> Reason | None:
        """A refusal if neither the site nor the run says how long to train; otherwise None."""

    def admit(self, report: LearnerReport) -> Fields | Rejection | None:
        """Decide whether a site's job fits the run.

        Returns the fields to add to the record of its new life, or a rejection, or None if the
        decision has to wait and the site should ask again.
        """

    def check_batches(self, member: MemberView) -> Rejection | None:
        """Reject a site if its newest report shows that it trains on another site's batches."""

    # What should a site do next?

    def orders_for(self, member: MemberView) -> RunProgress:
        """The instructions for a site: its data, its learning rate, and whether to stop."""

    def warning_for(self, member: MemberView) -> str:
        """A warning for the people at a site; empty if there is none."""

    def refresh_orders(self, out: Recorder) -> None:
        """Periodically adapt each site's slice of the batch and learning rate to its speed."""

    def hand_out_data(self, member: MemberView, out: Recorder) -> None:
        """Grant a site the data that its newest report asks for."""

    def finish_data(self, member: MemberView, count_unsaved: bool, out: Recorder) -> None:
        """Record which of a site's data has been merged into the model.

        With `count_unsaved`, merges that have been started but aren't on disk yet count as done.
        """

    def free_data(self, member: MemberView) -> None:
        """Let other sites have the data that this site was given, and hasn't begun."""

    # How much does a site's work count?

    def weigh(self, fragment: FragmentView, terms: Sequence[MergeTerm]) -> Weighed | None:
        """Scale a merge's terms by their datasets' shares. None if the run doesn't use shares."""

    def credit(self, term: MergeTerm, num_tokens: int) -> Credit:
        """How much a trusted site's term contributes towards the run's length."""

    # What pace does the run need?

    def length(self) -> int:
        """How much the run has to train, in the unit of `Credit.work`; 0 while that is unknown."""

    def duration_s(self, training: Sequence[MemberView]) -> float:
        """How long these sites would take for the whole run; infinite if that is unknown."""

    def needs_every_site(self) -> bool:
        """Whether every site's data is needed, so that rounds must fit the slowest link."""

    def is_merging_paused(self) -> bool:
        """Whether merges give all work zero weight, because some site's data is missing."""

    def expects_a_site_back(self) -> bool:
        """Whether a trusted site has gone missing so recently that it may still return."""

    # Is the run over?

    def update_progress(self, out: Recorder) -> None:
        """Recount the progress after every event. Notify sites that must stop or continue."""

    def why_stop(self) -> Stop | None:
        """Why the run should start ending now; None if it should keep training."""

    def judge(self, stop: Stop, may_retry: bool) -> Ending | None:
        """Decide the run's outcome after its last merge.

        Returns None if the run should train again to make up for lost work, which it only may with
        `may_retry`.
        """

    def next_deadline_s(self) -> float:
        """When `why_stop` may change its answer without any other event."""

    # What has happened.

    def apply(self, kind: str, fields: Fields) -> None:
        """Apply a record, new or replayed. The `RunView` doesn't reflect the record yet."""

    def on_join(self, member: MemberView, out: Recorder) -> Mapping[str, str]:
        """A life has begun, and its record was just applied. Returns new warnings, by site."""

    def on_step(self, member: MemberView, num_steps: int) -> None:
        """A site has reported `num_steps` more steps."""

    def on_unmerged(self, member: MemberView, amounts: Sequence[float]) -> None:
        """Update a site's unmerged work: one amount per fragment, in steps or tokens."""

    def on_version(self, merge: Merge, merged_length_before: int, is_recovered: bool) -> None:
        """A merge is on disk, or was replayed from the log (`is_recovered`)."""

    def on_cosines(self, merge: Merge, cosines: Iterable[tuple[str, float]], out: Recorder) -> None:
        """A merge has measured the cosine similarity of each site's work with the others'."""

    def on_reconnect(self) -> None:
        """The first site has reconnected after all sites were away."""

    def on_departure(
        self, member: MemberView, has_left: bool, why: str, since_s: float, out: Recorder
    ) -> Fields:
        """A life is about to end. Returns the fields to add to its `departed` record.

        With `has_left`, its uploaded work may still be merged. If the site is expected back, it has
        been missing since `since_s`, because of `why`.
        """

    def on_loop_end(self, member: MemberView, num_unsent_steps: int, out: Recorder) -> None:
        """A site has left because its loop has ended."""

    def on_forget(self, member: MemberView) -> None:
        """A site has left, and all of its work is merged or dropped."""

    def on_command(self, command: Command, was_member: bool, out: Recorder) -> None:
        """Record a command. If the site `was_member`, the method has already ended its life."""

    def on_restart(self) -> None:
        """The syncer has restarted, and has read its log."""


# ---------------------------------------------------------------- what the workload may use


class Recorder(Protocol):
    """Lets the workload write records, notify sites and log. Implemented by `Journal`."""

    def record(self, kind: str, fields: Fields, reason: Reason, wait: bool) -> None:
        """Write a record. It takes effect now or, with `wait`, once it is on disk."""

    def notify(self, names: Iterable[str]) -> None:
        """Send these sites a message at the end of the current event."""

    def note(self, code: str, sentence: str) -> None:
        """Log a sentence for people."""

    def refuse(self, who: str, code: str, sentence: str) -> None:
        """Ignore the current event, which came from `who`, and record why."""


class MemberView(Protocol):
    """A read-only view of one life of a learner (`Member` in `roster.py`).

    `first_joined_s`, `stepped_s` and `merged_s` are instants, on the clock of `RunView.now_s`.
    """

    name: str
    incarnation: int  # the life's number
    state: str  # "live" (taking steps), "busy" (connected, but not), "away" (unreachable), "left"
    connected: bool
    report: LearnerReport  # its newest report
    step: int  # steps in this life
    tokens: int  # tokens in this life
    step_tokens: float  # tokens per step in its last merged work; 0 before that
    step_s: float  # how long a step takes; 0 if unknown
    first_joined_s: float  # 0 if the site was removed and has rejoined
    stepped_s: float  # when it last took a step, ended a pause or reconnected
    merged_s: float  # when its work was last merged, or it last became live

    @property
    def has_stopped(self) -> bool: ...  # its loop has stopped training
    @property
    def own_steps(self) -> int: ...  # `step`, plus the steps of its process's earlier lives
    @property
    def tokens_per_s(self) -> float: ...


class RosterView(Protocol):
    """A read-only view of all learners (`Roster` in `roster.py`)."""

    @property
    def members(self) -> Mapping[str, MemberView]: ...  # also those that have left
    def present(self, name: str) -> MemberView | None: ...  # None if it has left
    def current(self, name: str, incarnation: int) -> MemberView | None: ...  # present in that life
    def everybody(self) -> Sequence[MemberView]: ...  # all that are present
    def live(self) -> Sequence[MemberView]: ...  # all that are taking steps
    def names(self, state: str) -> tuple[str, ...]: ...  # of those with this `MemberView.state`


class FragmentView(Protocol):
    """A read-only view of one fragment (`Fragment` in `fragment.py`)."""

    version: int
    merged_length: int  # how much of the run's length is merged into this fragment
    data_lead_steps: dict[str, float]  # how far each dataset is ahead of the slowest

    @property
    def needed_steps(self) -> int:
        """The longest time that the network needed for a recent round, in training steps."""


class RunView(Protocol):
    """A read-only view of the method's state (`MethodState` in `state.py`)."""

    now_s: float
    phase: str  # such as `states.TRAINING`
    proposed_phase: str  # the next phase while it is being written to disk, or empty
    outcome: Outcome | None
    new_site_s: float  # when the newest site joined, or training began if that was later
    incarnation: int  # the number of the newest life
    trained_tokens: int  # merged or not
    merged_length: int  # how much of the run's length is merged
    usual_step: UsualStep  # the median tokens and duration of a trusted site's step
    interval: SyncInterval  # how many steps the network needs per round, and whose link is too slow
    is_new_model: bool  # the last merge treated the model as trained from scratch
    guests: dict[str, int]  # the tokens per step that each guest's invite allows, or 0
    joining_processes: dict[str, str]  # by site, the process whose new life isn't on disk yet
    processes: dict[str, str]  # each site's most recent process

    @property
    def roster(self) -> RosterView: ...
    @property
    def fragments(self) -> Sequence[FragmentView]: ...
    @property
    def needed_steps(self) -> int:
        """The largest `FragmentView.needed_steps`."""

    def trusted(self) -> Sequence[MemberView]:
        """The members that joined as trusted sites and haven't left."""

    def joining(self) -> Mapping[str, Fields]:
        """The records of the trusted sites whose new lives aren't on disk yet, by name."""

    def has_enough_sites(self, settings: ProtocolSettings) -> bool:
        """Whether there are enough trusted sites for any work to be merged."""

    def tokens_per_step(self, name: str) -> float:
        """The tokens in a site's step, capped at the usual number until its first merge."""

    def merged_step(self, name: str, count_unsaved: bool) -> int:
        """The step up to which a site's work is merged into every fragment.

        With `count_unsaved`, merges that have been started but aren't on disk yet count as done.
        """
