"""Everything that the syncer's core knows about a run, and how records on disk change it.

The state consists of plain values that can be saved and restored. Records change it only in
`apply`, in numerical order. The same code runs live and after a restart.

Kinds of records: `incarnation` (a life began, and ended the one before it), `departed` (a life
ended), `listed` (the sites that the user has started), `finished`, `retired` and `gave_up` (a site
won't be back), `lease` and `read` (leases), `phase`, `non-iid` (see `shares.py`), `loop` (see
`loops.py`), `slices` (see `slices.py`), `seat` (see `seats.py`). When a life ends, its leases are
freed without records of their own. `Rounds` handles the records of merges.

**Missing sites.** The run expects every site that has joined to stay until the site's loop ends on
its own, somebody retires the site, or a new site replaces it. Until then a site that is gone is
missing, and the run is degraded. An example: a, b and c train, and b's machine fails permanently.

    b comes back, however late            nobody is missing
    somebody types `atoll remove RUN b`   nobody is missing; two sites are expected
    d joins, under a new name             d replaces b

The last rule is for rented machines, which get a new name each time. Without it a fleet of eight
would soon have dozens of missing sites. The site that has been missing longest is replaced first.
If d joins while b is only away, it replaces b when b's life ends. A guest can't replace a trusted
site, and no site can replace one whose non-IID data is known to be different. With non-IID data, a
site whose loop has ended is missing too, because the run still needs its data.

If fewer than M sites have joined so far, the run is still healthy, since it may be meant to be
smaller. The status says how many have joined.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal, TypeVar, cast

from atoll.core.effects import Merge
from atoll.core.events import NEVER, Invited
from atoll.core.ids import Mark, PseudoGradient, PseudoGradientId, digest_of_weights
from atoll.core.job import BatchSlice
from atoll.core.method.quorum import Round
from atoll.core.method.roster import BUSY, LEFT, Member, Roster, new_member
from atoll.core.method.schedule import Schedule
from atoll.core.method.sync_interval import SyncInterval
from atoll.core.method.weights import UsualStep, are_steps_credible, capped_sum, credible_tokens
from atoll.core.plans import Plan, difference
from atoll.core.quality import UNKNOWN, Extent
from atoll.core.reasons import ENDED, SUSPENDED, Reason
from atoll.core.scaling import NEW_MODEL, OUTER_MOMENTUM, outer_momentum
from atoll.core.settings import ProtocolSettings, RunSettings, SettingsError
from atoll.core.workload.iid import RecentLosses, Signs
from atoll.core.workload.leases import LeaseBook, blocks_in
from atoll.core.workload.length import EDITS, Length
from atoll.core.workload.seats import LoopEnd, Seat, Seats

_V = TypeVar("_V")

INITIAL = "initialising"
TRAINING = "training"
FINISHING = "finishing"

LOST = "lost"
LOST_LINK = "its connection was lost"
"""The reason shown for a missing site that vanished without announcing that it was leaving."""

RIVALRY_S = 60.0
"""How long the status mentions a process after it was last refused."""
REMEMBERED = 4096
"""How many former processes to remember."""
UNNAMED = "a site that hasn't joined"
GAVE_UP = "its command has failed for good"
STARTING_AGAIN = "it is being started again"

Cause = Literal["trained", "nobody_left", "stopped", "site_missing", "stalled"]
"""Why a run begins to end, see `verdict.py`."""
Outcome = Literal["complete", "incomplete", "suspended"]


@dataclass(frozen=True, slots=True)
class Stop:
    """A decision to end the run. `why` is for people."""

    cause: Cause
    why: str


@dataclass(frozen=True, slots=True)
class SlicePlan:
    """The seats' slices, from one position in the run's order until the next division."""

    first_row: int
    period: int
    slices: dict[int, BatchSlice] = field(hash=False)


@dataclass(slots=True)
class Loops:
    """What a run of plain loops has decided, besides its seats. See `loops.py` and `slices.py`."""

    began_s: float = -NEVER
    """When the last site that was on time joined."""
    divisions: list[SlicePlan] = field(default_factory=list)
    have_overlapped: bool = False
    """Whether the batch has ever been too small to give each site a slice of its own."""
    have_begun_again: bool = False
    """Whether every loop was restarted, so that the run is longer than its config."""


@dataclass(slots=True)
class Fragment:
    """One fragment: its version, the round or merge under way, and waiting pseudo-gradients."""

    number: int
    version: int = -1
    """The newest one on disk; -1 before version 0."""
    digest: str = ""
    published_s: float = 0.0
    changed: int = 1
    """The number of the first `News` message that includes the current state (see `news.py`)."""
    merged_tokens: int = 0
    """Tokens in all merges of this fragment. `spent` is how much of the budget they used."""
    spent: int = 0
    marks: dict[str, Mark] = field(default_factory=dict)
    """The last merged pseudo-gradient of each learner."""
    leads: dict[str, float] = field(default_factory=dict)
    """How far each site's data is ahead, see `shares.py`."""

    round: Round | None = None
    round_number: int = 0
    """The number of the last round. `calls` holds the times of the last few."""
    calls: list[tuple[int, float]] = field(default_factory=list)
    needed_intervals: list[int] = field(default_factory=lambda: [0])
    """For each recent call, the longest sync interval in steps that the links needed until the next
    call. The last entry may still grow."""
    fallback: dict[str, PseudoGradient] = field(default_factory=dict)
    """Late pseudo-gradients that wait for the next round, by learner."""
    refused: str = ""
    """The reason for the latest refusal of a pseudo-gradient. Each merge clears it."""

    merge: Merge | None = None
    closed_s: float = 0.0
    """When the merge was first asked for."""
    retry_at_s: float = NEVER
    retry_pause_s: float = 0.0

    in_last_round: bool = False
    """Whether it has been called for the last work (`ending.py`). After that it is `final`."""
    final: bool = False

    def called_s(self, number: int) -> float:
        """When round `number` was called, or infinity if it never was. For a round too old to be in
        `calls`, returns the time of the oldest call there.
        """
        if number <= 0:
            return NEVER
        return next((at_s for called, at_s in self.calls if called >= number), NEVER)

    @property
    def last_call_s(self) -> float:
        """When it was last called."""
        return self.calls[-1][1]

    @property
    def needed_steps(self) -> int:
        """The most steps that the links have needed for one of its recent rounds."""
        return max(self.needed_intervals)

    @property
    def at_rest(self) -> bool:
        """No round is open and no merge under way."""
        return self.round is None and self.merge is None

    def give_up(self) -> None:
        """Discard what doesn't survive a syncer crash: the open round, the merge, waiting
        pseudo-gradients.
        """
        self.round = self.merge = None
        self.retry_at_s, self.retry_pause_s = NEVER, 0.0
        self.fallback = {}
        self.in_last_round = self.final

    def has(self, id: PseudoGradientId) -> bool:
        """Whether this pseudo-gradient is waiting here or is being merged."""
        return any(kept.id == id for kept in self.pseudo_gradients_of(id.learner))

    def has_merged(self, id: PseudoGradientId) -> bool:
        """Whether the work of this pseudo-gradient is merged, perhaps as part of a newer one."""
        mark = self.marks.get(id.learner)
        return bool(mark and mark.incarnation == id.incarnation and mark.number >= id.number)

    def pseudo_gradients_of(self, name: str) -> list[PseudoGradient]:
        """The pseudo-gradients of this learner that may still be merged."""
        waiting = []
        if name in self.fallback:
            waiting.append(self.fallback[name])
        if self.round is not None and name in self.round.arrived:
            waiting.append(self.round.arrived[name])
        if self.merge is not None:
            waiting += [term.pseudo_gradient for term in self.merge.terms if term.learner == name]
        return waiting


@dataclass(slots=True)
class Tally:
    """Counts since the run began, for the status and reports."""

    merges: int = 0
    solo: int = 0
    """Merges with a single pseudo-gradient."""
    abandoned: int = 0
    learners_merged: int = 0
    """Summed over all merges, as is `learners_live`. Their ratio is the participation."""
    learners_live: int = 0
    grace_s: float = 0.0
    """How long rounds were allowed to wait for slow learners; `waited_s` is how long they did."""
    waited_s: float = 0.0
    dropped: dict[str, int] = field(default_factory=dict)
    compared: int = 0
    """How often two sites' batches were found to differ (`check.py`)."""


@dataclass(slots=True)
class Record:
    """A record that takes effect once it is on disk. Others do so at once: see `journal.py`."""

    kind: str
    fields: dict[str, str]


@dataclass(slots=True)
class Rival:
    """A refused process that keeps asking to join: when it first asked, and its last refusal."""

    process: str
    asked_s: float
    refused_s: float = -NEVER


@dataclass(slots=True)
class Missing:
    """When a site went missing, and why."""

    since_s: float
    why: str
    is_done: bool = False
    """Whether its loop has ended, or it has given up. Then only its data is missed."""
    has_given_up: bool = False


@dataclass(slots=True)
class Clocks:
    """For how long a site's process hasn't done the run any good, see `stalls.py`."""

    signs_of_life: int = 0
    reported_s: float = 0.0
    paused_s: float = 0.0
    busy_s: float = 0.0
    idle_s: float = 0.0
    unmerged_s: float = 0.0


@dataclass(slots=True)
class TrustedSite:
    """A trusted site, over all its lives. The first fields are from its latest plan."""

    plan: Plan | None = None
    data: str = ""
    rows: int = 0
    step_size: int = 0
    seat: int = 0
    """See `seats.py`. No two sites that are present have the same."""
    is_too_late: bool = False
    """Whether it has only come after the run's end, and so has never had a seat."""
    has_finished: bool = False
    """Whether its loop has ended by itself, so that it won't come back."""
    steps: float = 0.0
    """Its steps that are in the model, averaged over fragments. `counted` of them count in full."""
    counted: float = 0.0
    signs: Signs = field(default_factory=Signs)
    losses: RecentLosses = field(default_factory=RecentLosses)
    process_rows: int = 0
    process_tokens: int = 0
    """What its latest process has trained on. The next two add up its earlier processes."""
    earlier_rows: int = 0
    earlier_tokens: int = 0
    clocks: Clocks = field(default_factory=Clocks)
    work: float = 0.0
    """How much of the run's length it has done. This and the next two are only for people."""
    timed_work: float = 0.0
    """The work of its steps whose time is known. Together they took `timed_s`."""
    timed_s: float = 0.0

    def begin_process(self) -> None:
        """A new process counts from 0."""
        self.earlier_rows = capped_sum(self.earlier_rows, self.process_rows)
        self.earlier_tokens = capped_sum(self.earlier_tokens, self.process_tokens)
        self.process_rows = self.process_tokens = 0
        self.clocks = Clocks()


@dataclass(slots=True)
class SyncerState:
    """The state of the syncer's core."""

    epoch: int
    """Each start of a syncer gets the next number."""
    fragments: list[Fragment]
    schedule: Schedule
    leases: LeaseBook
    number: int = 1
    """The number of the next news message, see `news.py`."""
    now_s: float = 0.0

    phase: str = INITIAL
    """See `phases.py`. `why` says why the phase began."""
    why: str = ""
    budget: int = 0
    """What the length was when the phase began. It shows whether the run has grown since."""
    proposed: str = ""
    """The next phase, until its record is on disk."""
    stop: Stop | None = None
    """Set once the run is to end, until it trains again."""
    outcome: Outcome | None = None
    """What the count has said after the last merge (`verdict.py`)."""
    is_resumed: bool = False
    """Whether the user has started the sites again while the run was being suspended."""
    idle_since_s: float = NEVER
    """Since when sites have been waiting, while none adds to the model."""
    retried_at: int = -1
    """How much was merged when the run last went back to training, because work was lost."""
    finishing_s: float = 0.0
    """When the sites were told to stop."""
    initialiser: str = ""
    """The learner that was asked to send version 0. The next fields are its life and deadline."""
    initialiser_life: int = 0
    initialise_at_s: float = NEVER
    restarted_s: float = -NEVER
    helpers: list[int] = field(default_factory=list)
    """The lives that have the same weights as the initialiser, and send them too."""
    initial_digest: str = ""
    """See `News`."""

    record_number: int = 0
    pending: dict[int, Record] = field(default_factory=dict)
    """Records that aren't on disk yet, see `journal.py`."""

    roster: Roster = field(default_factory=Roster)
    guests: dict[str, int] = field(default_factory=dict)
    """For each guest, the tokens per step that its invite allows, or 0. See `guests.py`."""
    incarnation: int = 0
    """The number of the newest life."""
    asking: dict[str, str] = field(default_factory=dict)
    """For each learner, the process whose new life isn't on disk yet."""
    processes: dict[str, str] = field(default_factory=dict)
    """Each learner's most recent process."""
    replaced: dict[str, int] = field(default_factory=dict)
    """Processes that were replaced by newer ones, and can't come back. Only the keys are used."""
    rivals: dict[str, Rival] = field(default_factory=dict)
    """For each learner, another process that wants its name (see `members.py`)."""
    from_newer_copy: dict[str, Rival] = field(default_factory=dict)
    """For each learner, a process that has seen a newer copy of the run (see `members.py`)."""
    stopped: dict[str, Reason] = field(default_factory=dict)
    """Processes that were stopped for their data, in case they haven't heard that."""
    stopped_why: str = ""
    """Why all sites were stopped at the run's start, until the user starts them again."""
    missing: dict[str, Missing] = field(default_factory=dict)
    """Missing sites, starting with the one that has been missing longest."""
    life_ends: list[tuple[float, int, str]] = field(default_factory=list)
    """A heap: when to give up on learners that are away or have left."""

    trained: int = 0
    """Tokens trained, as reported by learners. `merged` counts those in the shared model."""
    merged: int = 0
    spent: int = 0
    """How much of the budget is merged."""
    unmerged: float = 0.0
    progress: float = 0.0
    """How much of the budget is trained. For this and the fields around it, see `progress.py`."""
    done: float = 0.0
    """The same from 0 to 1. `due` is the length, as far as `ledger.py` knows it."""
    due: float = 0.0
    is_trained: bool = False
    resting: list[str] = field(default_factory=list)
    """The sites that have to stop because their own part is trained, while the run goes on."""
    length: Length = field(default_factory=Length)
    loops: Loops = field(default_factory=Loops)
    seats: Seats = field(default_factory=Seats)
    usual_step: UsualStep = field(default_factory=UsualStep)
    """See `weights.why_implausible`."""
    quorum_wait_s: float = 0.0
    """Smoothed time from call to quorum. `merge_s` runs from a round's close to its version."""
    merge_s: float = 0.0
    merges_s: list[float] = field(default_factory=list)
    """How long the mergers were busy with each of the last few merges."""
    interval: SyncInterval = field(default_factory=SyncInterval)
    """See `intervals.py`. `fitted_s` is when it was worked out, `told_interval` the last one
    logged.
    """
    fitted_s: float = 0.0
    told_interval: int = 0
    serving_s: float = 0.0
    """The time that sites need between two calls, whatever their links."""
    is_new_model: bool = False
    """Whether the last merge took the large outer step of a new model."""
    measuring: list[str] = field(default_factory=list)
    """Calls pause until the links of these sites have been measured."""
    called_s: float = 0.0
    """When any fragment was last called. A call that is due may wait until `call_at_s`."""
    call_at_s: float = NEVER
    tally: Tally = field(default_factory=Tally)
    listed: list[str] = field(default_factory=list)
    """The sites that `atoll up` has started last; empty in a run that was started by hand."""
    lists_own_data: bool = False
    """Whether their commands name different data."""

    sites: dict[str, TrustedSite] = field(default_factory=dict)
    """The trusted sites. This and the following fields are for `shares.py`."""
    new_site_s: float = 0.0
    """When the newest site joined, or training began if that was later."""
    lowest_loss: float = NEVER
    non_iid_why: str = ""
    """The sign that the data is non-IID; empty if there has been none."""
    held_since_s: float = NEVER
    """Since when merges have given trusted work no weight, because some data is too far behind."""

    first_training: str = ""
    """What the first trusted site said about its training. Later sites may have loaded a checkpoint
    of this run, and can't tell that the model was new. This and the rest are for `scaling.py`."""
    outer_momentum: float = OUTER_MOMENTUM
    """The run's, if it is a fine-tune."""
    is_scaled: bool = False
    rate_factor: float = 1.0
    scaled_s: float = 0.0
    """When the factor was last worked out."""
    extent: Extent = UNKNOWN
    """What the run was then expected to have (`extent.py`)."""

    @property
    def trains_new_model(self) -> bool:
        """By the merge rule, or by the first site, which is known sooner."""
        return self.is_new_model or self.first_training == NEW_MODEL

    def worth_of(self, member: Member) -> float:
        """How much a learner's next step counts in a length of steps."""
        return self.length.worth_of(member.plan) * member.part.size

    @property
    def needed_steps(self) -> int:
        """The most steps that the links have needed for a recent round of any fragment."""
        return max(fragment.needed_steps for fragment in self.fragments)

    def unseen(self, M: int) -> list[str]:
        """The sites that the run expects, but that have never joined. If it was started by hand,
        it only knows their number.
        """
        too_late = {name for name, site in self.sites.items() if site.is_too_late}
        seen = self.processes.keys() - too_late
        if self.listed:
            return [name for name in self.listed if name not in seen]
        given_up = [name for name in self.missing if name not in seen]
        return [*given_up, *[UNNAMED] * (M - self.num_joined - len(given_up))]

    @property
    def num_joined(self) -> int:
        """How many sites the run has had, with guests. A replacement isn't another site."""
        return len(self.seats.taken) + len(self.processes.keys() - self.sites.keys())

    def num_to_come(self, M: int) -> int:
        """How many of the run's first M sites have yet to join."""
        return min(M - self.num_joined, len(self.unseen(M))) if self.num_joined < M else 0

    def expected_back(self, patience_s: float) -> list[str]:
        """The sites that have been missing for less than this, and haven't finished or given up."""
        return [
            name
            for name, missing in self.missing.items()
            if not missing.is_done and self.now_s - missing.since_s < patience_s
        ]

    @property
    def given_up(self) -> list[str]:
        """The missing sites whose commands have failed for good."""
        return [name for name, missing in self.missing.items() if missing.has_given_up]

    def disagreement(self) -> str:
        """How the configs of the learners differ; empty if they don't."""
        members = self.roster.everybody()
        text = difference({f"at {each.name}": each.plan.job for each in members if each.plan})
        return f"the sites' configs differ: {text}" if text else ""

    def fragment(self, number: int) -> Fragment | None:
        """A fragment by its number, if there is one."""
        return self.fragments[number] if 0 <= number < len(self.fragments) else None

    def count_tokens(self, member: Member, tokens: int, step: int) -> None:
        """Count a learner's tokens up to `step`. Old reports change nothing."""
        if tokens > member.tokens:
            steps = max(1, step - member.step)
            more = credible_tokens(tokens - member.tokens, steps, self.usual_step.tokens)
            if are_steps_credible(step, self.now_s - member.began_s, self.usual_step.took_s):
                self.trained = capped_sum(self.trained, more)
            member.tokens = tokens

    def invited(self, event: Invited) -> None:
        """Note whether a learner is a guest."""
        if len(self.guests) >= REMEMBERED:
            known = {*self.roster.members, *self.asking}
            self.guests = {name: tokens for name, tokens in self.guests.items() if name in known}
        self.guests.pop(event.learner, None)
        if event.is_guest:
            self.guests[event.learner] = event.step_tokens

    def may_replace(self, new: str, old: str) -> bool:
        """Whether a new site can stand in for a missing one, as far as anybody can tell."""
        ours, theirs = self.sites.get(new), self.sites.get(old)
        if old in self.listed:  # the user still has that site
            return False
        if theirs is None:  # a guest is missing
            return True
        if ours is None:  # nothing is merged with guests alone, so the run still needs that site
            return False
        has_non_iid_data = any(fragment.leads for fragment in self.fragments)
        return not has_non_iid_data or ours.data == theirs.data

    def trusted(self) -> list[Member]:
        """The members that joined as trusted sites and haven't left, sorted by name."""
        return [member for member in self.roster.everybody() if member.name in self.sites]

    def trusted_live(self) -> list[Member]:
        """The live learners that aren't guests. Only they run the run."""
        return [member for member in self.roster.live() if member.name not in self.guests]

    def pausing(self) -> list[str]:
        """The trusted learners that have announced a pause, such as an evaluation."""
        busy = [name for name in self.roster.names(BUSY) if name not in self.guests]
        return [name for name in busy if self.roster.members[name].said.busy]

    def has_trusted(self, names: Iterable[str]) -> bool:
        """Whether one of these learners isn't a guest."""
        return any(name not in self.guests for name in names)

    def has_leases_for(self, member: Member, run: RunSettings) -> bool:
        """Guests get none, or they could keep rows from being read."""
        return member.name not in self.guests and self.leases.is_for(member.plan, run)

    def is_asked_for_initial(self, member: Member) -> bool:
        """Whether this learner should send its weights as version 0."""
        asked_lives = (self.initialiser_life, *self.helpers)
        return self.phase == INITIAL and member.incarnation in asked_lives

    def was_replaced(self, name: str, process: str) -> bool:
        """Whether a newer process has taken over this process's name."""
        return _key(name, process) in self.replaced

    def bar(self, member: Member, reason: Reason) -> None:
        """Don't let this member's process join again."""
        remember(self.stopped, _key(member.name, member.process), reason)

    def why_stopped(self, name: str, process: str) -> Reason | None:
        """What `bar` was told about this process, if anything."""
        return self.stopped.get(_key(name, process))

    def forget(self, member: Member) -> None:
        """Remove a member whose life is over and whose work is settled, and free its data."""
        self.leases.give_back(member.incarnation)
        self.schedule.remove(member.name)
        self.unmerged -= member.unmerged
        del self.roster.members[member.name]

    def rolled_back(self) -> None:
        """End every life after a rollback. Unmerged work is based on the abandoned model, and may
        be what ruined it. The learners notice that their lives have ended, rejoin, and download the
        older model.
        """
        for member in list(self.roster.members.values()):
            if member.state != LEFT:
                self.missing[member.name] = Missing(
                    self.now_s, "hasn't rejoined since the rollback"
                )
            self.forget(member)

    # ------------------------------------------------------------ records

    def apply(self, kind: str, fields: dict[str, str], settings: ProtocolSettings) -> None:
        """Apply a record to the state."""
        match kind:
            case "incarnation":
                self._begin_life(fields, settings)
            case "departed":
                self._end_life(fields)
            case "retired":
                self.missing.pop(fields["learner"], None)
                self.seats.vacate(fields["learner"])
            case "listed":
                self._list_sites(fields)
            case "finished":
                self._finish(fields)
            case "gave_up":
                absence = Missing(float(fields["since_s"]), GAVE_UP, True, has_given_up=True)
                remember(self.missing, fields["learner"], absence)
                self.seats.doubt_end_of(fields["learner"])
            case "lease":
                self.leases.saved(
                    int(fields["lease"]), int(fields["incarnation"]), blocks_in(fields)
                )
            case "read":
                self.leases.remove(blocks_in(fields))
            case "phase":
                self._set_phase(fields)
            case "non-iid":
                self.non_iid_why, self.length.extra = fields["why"], int(fields["extra"])
            case "seat":
                self.seats.rows[int(fields["seat"])] = int(fields["row"])
            case "loop" if "seat" in fields:  # Atoll 0.6 had no seats for loops
                self._seat_loop(fields, settings.P)
            case "slices":
                self._divide(fields)

    def _begin_life(self, fields: dict[str, str], settings: ProtocolSettings) -> None:
        name, process = fields["learner"], fields["process"]
        incarnation = int(fields["incarnation"])
        self.incarnation = max(self.incarnation, incarnation)
        if self.asking.get(name) == process:
            del self.asking[name]
        old = self.roster.members.get(name)
        if old is not None and old.incarnation > incarnation:
            remember(self.replaced, _key(name, process), incarnation)
            return
        self.from_newer_copy.pop(name, None)
        self.stopped_why = ""
        is_new, is_new_process = name not in self.processes, self.processes.get(name) != process
        before = self.processes.get(name, process)
        if before != process:
            remember(self.replaced, _key(name, before), incarnation)
            self.sites.get(name, TrustedSite()).begin_process()
        remember(self.processes, name, process)
        member = new_member(name, process, incarnation, settings.P)
        if old is not None:
            self.forget(old)
            member.came_s, member.in_place_of = old.came_s, old.in_place_of
        member.began_s = self.now_s
        member.training = fields.get("training", "")
        member.plan = Plan.from_record(fields)
        if "guest" in fields:
            self.sites.pop(name, None)  # the name may have been a trusted site's
        else:
            self._note_trusted_site(member, is_new, settings.M)
        if is_new:
            member.came_s = self.new_site_s = self.now_s
            replaceable = [missing for missing in self.missing if self.may_replace(name, missing)]
            if replaceable:
                member.in_place_of = replaceable[0]
                del self.missing[member.in_place_of]
        else:
            self.missing.pop(name, None)
        if name in self.sites:
            if self.phase != ENDED or fields["role"] == EDITS:  # or it only gets the final model
                self._take_seat(member, is_new_process)
            elif is_new:
                self.sites[name].is_too_late = True
            if "furthest_row" in fields:
                furthest_row = int(fields["furthest_row"])
                self.seats.take_stream(self.sites[name].seat, settings.M, furthest_row)
            self._follow_plan(name, member.plan, fields)
            if (seat := self.seats.of(name)) and seat.plan.job.epochs:
                seat.dataset = self.length.dataset_of(name, self.length.plans.get(name, seat.plan))
        self.roster.members[name] = member
        self.schedule.add(name, 0, settings)

    def _note_trusted_site(self, member: Member, is_new: bool, M: int) -> None:
        if not self.sites:
            self.first_training, self.outer_momentum = member.training, outer_momentum(M)
        site = self.sites.get(member.name) or TrustedSite(signs=Signs(joined_at=self.spent))
        plan = member.plan or Plan()
        if member.plan is not None or self.phase != ENDED:  # or it only fetches the final model
            site.plan, site.step_size = member.plan, plan.assignment.step_size
            site.data, site.rows = plan.job.data.digest, plan.job.data.num_rows
        remember(self.sites, member.name, site)
        if is_new:  # with its data in the model, others' losses may rise
            for other in self.sites.values():
                other.losses = RecentLosses()

    def _take_seat(self, member: Member, is_new_process: bool) -> None:
        """A site keeps its seat, unless another has got it meanwhile. Otherwise it inherits the
        first free seat that had the same data, or gets a new one.
        """
        name, plan, taken = member.name, member.plan or Plan(), self.seats.taken
        expected = {*(other.name for other in self.roster.everybody()), *self.missing, *self.listed}
        in_use = {self.sites[other.name].seat for other in self.trusted()}
        own = [number for number, seat in taken.items() if seat.site == name]
        free = [
            number
            for number, seat in sorted(taken.items())
            if seat.site not in expected and number not in in_use and seat.end is None
            if not seat.plan.job.data.differs_from(plan.job.data)
        ]
        number = next(iter(own or free), min({*range(len(taken) + 1)} - taken.keys()))
        seat, site = taken.setdefault(number, Seat(plan=plan)), self.sites[name]
        self.length.hand_over(seat.dataset, name)
        site.is_too_late = False
        if is_new_process:
            self.seats.doubt_end_of(name)
            site.has_finished = seat.is_whole = False
            if not plan.assignment.ends_itself:
                seat.end = None
        is_resumed = plan.job.ends_itself and plan.job.total_steps < seat.plan.job.total_steps
        seat.site, seat.plan, site.seat = name, seat.plan if is_resumed else plan, number

    def _finish(self, fields: dict[str, str]) -> None:
        name, site = fields["learner"], self.sites[fields["learner"]]
        end = LoopEnd(**json.loads(fields["end"]))
        site.has_finished = end.is_final
        self.seats.taken[site.seat].end = end
        for seat in self.seats.taken.values() if end.is_final else ():
            seat.is_whole &= not seat.began_at  # it only led because the end was unknown
        if end.is_final and "is_needed" not in fields:
            self.missing.pop(name, None)

    def _list_sites(self, fields: dict[str, str]) -> None:
        names, spare = fields["sites"].split(), fields.get("spare", "").split()
        for name in self.listed:
            if name not in names:
                self.seats.vacate(name)
                if name not in self.processes:
                    self.missing.pop(name, None)
        self.listed, self.lists_own_data = names, "has_own_data" in fields
        self.idle_since_s, self.stopped_why = NEVER, ""
        for name in names:  # `atoll up` tells us again if it leaves a finished site alone
            if name in self.sites:
                self.sites[name].has_finished = name in spare
            if name in self.given_up:
                self.missing[name] = Missing(self.now_s, STARTING_AGAIN)

    def _seat_loop(self, fields: dict[str, str], P: int) -> None:
        name, number = fields["learner"], int(fields["seat"])
        site = self.sites[name]
        if number != site.seat:
            old = self.seats.taken[site.seat]
            reached = int(fields["left_at"])
            old.positions = {p: max(reached, old.positions.get(p, 0)) for p in range(P)}
            old.site, old.is_whole, site.seat = "", False, number
            self.seats.taken.setdefault(number, Seat(name, old.plan, old.dataset)).site = name
        seat = self.seats.taken[number]
        seat.is_whole, seat.began_at = "is_whole" in fields, float(fields["began_at"])
        self.loops.have_begun_again |= seat.is_whole and seat.began_at > 0
        if "on_time_s" in fields:
            self.loops.began_s = float(fields["on_time_s"])

    def _divide(self, fields: dict[str, str]) -> None:
        new = [
            SlicePlan(first_row, period, {int(seat): BatchSlice(*slices[seat]) for seat in slices})
            for first_row, period, slices in json.loads(fields["divisions"])
        ]
        loops = self.loops
        kept = [division for division in loops.divisions if division.first_row < new[0].first_row]
        loops.divisions = [*kept, *new]
        for number, seat in self.seats.taken.items():
            seat.is_whole &= number in new[0].slices  # its loop will skip batches
        for division in new:
            starts = [part.start for part in division.slices.values()]
            loops.have_overlapped |= starts.count(0) > 1

    def _follow_plan(self, name: str, plan: Plan | None, fields: dict[str, str]) -> None:
        """Take the run's length and data from a trusted site, as far as the record says so."""
        planned, is_loop = self.length.planned, plan is not None and plan.assignment.ends_itself
        self.length.follow(name, plan, fields["role"], fields["data"], self.now_s)
        is_alone = not any(other.connected for other in self.trusted())
        if self.length.planned > planned and fields["role"] == EDITS and is_loop and is_alone:
            self.loops = Loops()  # longer loops start from their beginning
            self.seats.taken = {self.sites[name].seat: Seat(name, plan or Plan())}
        is_free = not self.leases.items or "replaces_data" in fields
        if plan is not None and "lease_items" in fields and is_free:
            data, size = plan.job.data, int(fields["lease_items"])
            number = self.leases.next_number
            self.leases = LeaseBook(data.num_rows, size, data.key, next_number=number)
            turn, row = divmod(int(fields.get("skipped_rows", 0)), data.num_rows)
            self.leases.num_dealt = turn * self.leases.blocks_per_pass + row // size

    def _end_life(self, fields: dict[str, str]) -> None:
        member = self.roster.current(fields["learner"], int(fields["incarnation"]))
        if member is None:
            return
        self.count_tokens(member, int(fields["tokens"]), int(fields["step"]))
        heir = self.roster.members.get(fields.get("heir", ""))
        if heir is not None:
            heir.in_place_of = member.name
            ours, theirs = (each.plan or Plan() for each in (member, heir))
            if not ours.job.data.differs_from(theirs.job.data):
                self.seats.vacate(member.name)
        elif fields.get("missing"):
            missing = Missing(
                float(fields["since_s"]), fields["missing"], is_done="is_done" in fields
            )
            remember(self.missing, member.name, missing)
        if fields["code"] == LEFT:
            member.state, member.connected = LEFT, False
            self.schedule.remove(member.name)
        else:
            self.forget(member)

    def _set_phase(self, fields: dict[str, str]) -> None:
        goes_on = self.phase != INITIAL and fields["phase"] in (INITIAL, TRAINING)
        if self.phase == INITIAL and fields["phase"] != SUSPENDED:
            self.new_site_s = self.length.founded_s = self.now_s
            if initialiser := self.sites.get(fields.get("initialiser", "")):
                self.length.begin_with(initialiser.plan or Plan())
            # Nothing is merged before this record, so the digests are those of version 0.
            digest = digest_of_weights(fragment.digest for fragment in self.fragments)
            self.initial_digest = digest if fields["phase"] == TRAINING else ""
        self.phase, self.why = fields["phase"], fields["why"]
        self.budget = int(fields["budget"])
        self.outcome = cast(Outcome | None, fields.get("outcome"))
        if "cause" in fields:
            self.stop = Stop(cast(Cause, fields["cause"]), self.why)
        if self.phase == FINISHING:
            self.finishing_s = self.now_s
        if self.proposed == self.phase:
            self.proposed = ""
        if goes_on:
            self.is_resumed = False
            self.stop, self.held_since_s, self.idle_since_s = None, NEVER, NEVER
            for fragment in self.fragments:
                fragment.in_last_round = fragment.final = False


def new_state(settings: ProtocolSettings, run: RunSettings, epoch: int = 1) -> SyncerState:
    """The state of a new run."""
    leases = _book_of(run)
    fragments = [Fragment(number) for number in range(settings.P)]
    return SyncerState(epoch, fragments, Schedule.of(settings), leases)


def _book_of(run: RunSettings) -> LeaseBook:
    if run.num_streams:
        return LeaseBook(run.num_streams, 1)
    return LeaseBook(run.dataset_items, run.lease_items)


def check_restored(settings: ProtocolSettings, run: RunSettings, state: SyncerState) -> None:
    """Refuse to resume a run if P or the data settings have changed."""
    wanted = _book_of(run)
    book = LeaseBook() if state.leases.data else state.leases  # only what a run file has set
    for name, now, kept in (
        ("P", settings.P, len(state.fragments)),
        ("num_streams" if run.num_streams else "dataset_items", wanted.items, book.items),
        ("lease_items", wanted.size, book.size),
    ):
        if now != kept:
            raise SettingsError(
                f"{name} = {now}, but this run started with {kept}: "
                f"set it back to {kept}, or start a new run"
            )


def _key(name: str, process: str) -> str:
    return f"{name}\n{process}"


def remember(memory: dict[str, _V], key: str, value: _V) -> None:
    """Store a value, and forget the oldest one if there are too many."""
    memory.pop(key, value)  # so that the key moves to the end
    memory[key] = value
    if len(memory) > REMEMBERED:
        del memory[next(iter(memory))]
