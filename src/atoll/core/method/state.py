"""The state of the syncer's rounds, learners and phase, and how log records change it.

All modules in `core/method/` share one `MethodState`. It consists of plain values, so that it can
be saved in a snapshot and restored. Snapshots store fields by name, so renaming a field breaks
existing runs. Times that end in `_s` are on the syncer's clock, and `NEVER` is infinity.

A *record* is a decision in the run's log (`journal.py`). Records change the state only in
`MethodState.apply`, which runs both live and after a restart. The method writes three kinds:

    incarnation   a learner has joined. That begins a *life*, whose number is its incarnation
    departed      a life has ended
    phase         the run has entered a new phase

`workload/records.py` handles the other kinds, and `versions.py` applies the entries of merges.

The model is merged one *fragment* at a time. In a *round*, the syncer *calls* a fragment, asking
the learners for their pseudo-gradients of it. A *member* is a learner that has joined, and a
*guest* is one that isn't trusted.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import cast

from atoll.core.bounded import REMEMBERED, capped_sum, remember
from atoll.core.effects import Merge
from atoll.core.events import NEVER, Invited
from atoll.core.ids import LastMerged, PseudoGradient, PseudoGradientId, digest_of_weights
from atoll.core.method.quorum import Round
from atoll.core.method.roster import Member, Roster, new_member
from atoll.core.method.schedule import Schedule
from atoll.core.method.sync_interval import SyncInterval
from atoll.core.method.weights import UsualStep, are_steps_credible, credible_tokens
from atoll.core.reasons import SUSPENDED, Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import AWAY, BUSY, FINISHING, INITIAL, LEFT, TRAINING, Cause, Outcome, Stop

LOST = "lost"
"""The code for a life that ended without the learner leaving on purpose. Its work is dropped."""
LOST_LINK = "its connection was lost"
"""The reason shown for a missing site that vanished without announcing that it was leaving."""

RECENT_VERSIONS = 3
"""A learner whose last merge is more than this many versions ago isn't expected to send work."""

RIVALRY_S = 60.0
"""How long the status keeps warning about a `Rival` after its last refusal."""


@dataclass(slots=True)
class Fragment:
    """One fragment of the model: its version, its round or merge, and waiting pseudo-gradients."""

    number: int
    version: int = -1
    """The newest version on disk; -1 until the initial weights (version 0) are saved."""
    digest: str = ""
    published_s: float = 0.0
    changed: int = 1
    """The number of the first `News` message that includes the current state (see `news.py`)."""
    merged_tokens: int = 0
    """The tokens in all merges of this fragment."""
    spent: int = 0
    """How much of the run's length is merged into this fragment."""
    marks: dict[str, LastMerged] = field(default_factory=dict)
    """The last merged pseudo-gradient of each learner, by the learner's name."""
    leads: dict[str, float] = field(default_factory=dict)
    """How far each site's data is ahead of its share of the model (`workload/shares.py`)."""

    round: Round | None = None
    round_number: int = 0
    """The number of the newest round."""
    calls: list[tuple[int, float]] = field(default_factory=list)
    """The number and the start time of each of the last few rounds, oldest first."""
    needed_intervals: list[int] = field(default_factory=lambda: [0])
    """For each recent call, the longest sync interval in steps that the links needed until the next
    call. The last entry may still grow."""
    fallback: dict[str, PseudoGradient] = field(default_factory=dict)
    """Late pseudo-gradients that wait for the next round, by learner."""
    refused: str = ""
    """The reason for the latest refusal of a pseudo-gradient. Each merge clears it."""

    merge: Merge | None = None
    """The merge that has been ordered, until it is on disk."""
    closed_s: float = 0.0
    """When the last round closed, and its merge was first ordered."""
    retry_at_s: float = NEVER
    """When to order a failed merge again. `retry_pause_s` is the current backoff."""
    retry_pause_s: float = 0.0

    in_last_round: bool = False
    """Whether the run is ending, and the learners were asked for their last work (`ending.py`)."""
    final: bool = False
    """Whether the fragment has had its last merge."""

    def called_s(self, number: int) -> float:
        """When round `number` was called, or infinity if it never was. For a round too old to be in
        `calls`, returns the time of the oldest call there.
        """
        if number <= 0:
            return NEVER
        return next((at_s for called, at_s in self.calls if called >= number), NEVER)

    @property
    def last_call_s(self) -> float:
        """When the fragment's newest round began."""
        return self.calls[-1][1]

    @property
    def needed_steps(self) -> int:
        """The most steps that the links have needed for one of its recent rounds."""
        return max(self.needed_intervals)

    @property
    def at_rest(self) -> bool:
        """Whether the fragment has neither an open round nor a merge under way."""
        return self.round is None and self.merge is None

    def discard_volatile(self) -> None:
        """Discard what a crash loses: the open round, the merge and waiting pseudo-gradients."""
        self.round = self.merge = None
        self.retry_at_s, self.retry_pause_s = NEVER, 0.0
        self.fallback = {}
        self.in_last_round = self.final

    def has(self, id: PseudoGradientId) -> bool:
        """Whether this pseudo-gradient is waiting here or is being merged."""
        return any(kept.id == id for kept in self.pseudo_gradients_of(id.learner))

    def has_merged(self, id: PseudoGradientId) -> bool:
        """Whether the work of this pseudo-gradient is merged, perhaps as part of a newer one."""
        last_merged = self.marks.get(id.learner)
        return bool(
            last_merged
            and last_merged.incarnation == id.incarnation
            and last_merged.number >= id.number
        )

    def has_recent_work_of(self, name: str) -> bool:
        """Whether one of the last few versions contains work of this learner.

        This is true for every learner while the fragment has only had a few versions.
        """
        last_merged = self.marks.get(name)
        return self.version - (last_merged.version if last_merged else 0) <= RECENT_VERSIONS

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
    """Rounds that ended without a merge, or whose merge failed for good."""
    learners_merged: int = 0
    """Summed over all merges, as is `learners_live`. Their ratio is the participation."""
    learners_live: int = 0
    grace_s: float = 0.0
    """How long rounds were allowed to wait for slow learners; `waited_s` is how long they did."""
    waited_s: float = 0.0
    dropped: dict[str, int] = field(default_factory=dict)
    """How many pseudo-gradients were dropped, by reason code."""


@dataclass(slots=True)
class Record:
    """A decision that is being written to the log, and takes effect once it is on disk."""

    kind: str
    fields: dict[str, str]


@dataclass(slots=True)
class Rival:
    """A refused process that keeps asking to join: when it first asked, and its last refusal."""

    process: str
    asked_s: float
    refused_s: float = -NEVER


@dataclass(slots=True)
class Clocks:
    """A site's timers for detecting that it has stalled (`stalls.py`)."""

    signs_of_life: int = 0
    """The site's activity counter in its last report, which came at `reported_s`."""
    reported_s: float = 0.0
    paused_s: float = 0.0
    """How long it has been in an announced pause without a sign of life."""
    busy_s: float = 0.0
    """How long its current announced pause has lasted."""
    idle_s: float = 0.0
    """How long it has been in its training loop without a step or a sign of life."""
    unmerged_s: float = 0.0
    """How long it has trained since its work was last merged."""


@dataclass(slots=True)
class MethodState:
    """The state of the rounds, of the learners and of the run's phase."""

    epoch: int
    """Counts the starts of the syncer. It has nothing to do with epochs over the data."""
    fragments: list[Fragment]
    schedule: Schedule
    number: int = 1
    """The number of the next `News` message (`news.py`)."""
    now_s: float = 0.0

    # The run's phase.
    phase: str = INITIAL
    """The run's current phase (`phases.py`). `why` says why that phase began."""
    why: str = ""
    budget: int = 0
    """The run's length when the phase began. It shows whether the length was raised since."""
    proposed: str = ""
    """The next phase, until its record is on disk."""
    stop: Stop | None = None
    """Why the run is ending or has ended; None while it should train."""
    outcome: Outcome | None = None
    """How the run has ended, as decided after its last merge (`workload/verdict.py`)."""
    is_resumed: bool = False
    """Whether the user has started the sites again while the run was being suspended."""
    retried_at: int = -1
    """The value of `spent` when the run last went back to training to make up for lost work;
    -1 if it hasn't. It only tries again if more has been merged since."""
    finishing_s: float = 0.0
    """When the sites were told to stop."""

    # Obtaining the initial weights (`initialisers.py`).
    initialiser: str = ""
    """The learner that was last asked to send the initial weights (version 0)."""
    initialiser_life: int = 0
    """The initialiser's incarnation; 0 if nobody is being asked."""
    initialise_at_s: float = NEVER
    """When to give up on the initialiser, unless another fragment arrives."""
    restarted_s: float = -NEVER
    """When the syncer was last restarted."""
    helpers: list[int] = field(default_factory=list)
    """The incarnations of the learners that have the initialiser's weights, and send them too."""
    initial_digest: str = ""
    """The digest of the initial weights, so that learners that have them can skip the download."""

    # The log.
    record_number: int = 0
    """The number of the newest record."""
    pending: dict[int, Record] = field(default_factory=dict)
    """The records that aren't on disk yet, by number."""

    # Who takes part.
    roster: Roster = field(default_factory=Roster)
    guests: dict[str, int] = field(default_factory=dict)
    """The untrusted learners, each with the tokens per step that its invite allows, or 0."""
    incarnation: int = 0
    """The number of the newest life."""
    asking: dict[str, str] = field(default_factory=dict)
    """For each learner, the process whose new life isn't on disk yet."""
    processes: dict[str, str] = field(default_factory=dict)
    """Each learner's most recent process."""
    replaced: dict[str, int] = field(default_factory=dict)
    """Processes that were replaced by newer ones, and can't come back. Only the keys are used."""
    rivals: dict[str, Rival] = field(default_factory=dict)
    """For each learner, another process that wants its name (`join_requests.py`)."""
    from_newer_copy: dict[str, Rival] = field(default_factory=dict)
    """For each learner, a process that has seen a newer copy of the run (`join_requests.py`)."""
    stopped: dict[str, Reason] = field(default_factory=dict)
    """Why each process was stopped, for the processes that may not join again (`bar`)."""
    stopped_why: str = ""
    """Why all sites were stopped at the run's start, until the user starts them again."""
    stopped_problem: str = ""
    """The facts behind `stopped_why` (`problems.encode`)."""
    life_ends: list[tuple[float, int, str]] = field(default_factory=list)
    """A heap of (time, incarnation, name): when to give up on learners that are away or left."""

    # The run's progress.
    trained: int = 0
    """Tokens trained, as reported by learners. `merged` counts those in the shared model."""
    merged: int = 0
    spent: int = 0
    """How much of the run's length is merged: the sum of the workload's credits."""

    # The timing of rounds.
    usual_step: UsualStep = field(default_factory=UsualStep)
    """The size and duration of a typical step, against which the learners' claims are checked."""
    quorum_wait_s: float = 0.0
    """The smoothed time from the start of a round to its quorum."""
    merge_s: float = 0.0
    """The smoothed time from the close of a round until its version is on disk."""
    merges_s: list[float] = field(default_factory=list)
    """The computing time of each of the last few merges."""
    interval: SyncInterval = field(default_factory=SyncInterval)
    """The sync interval that the network links need (`intervals.py`)."""
    fitted_s: float = 0.0
    """When `interval` was last computed."""
    told_interval: int = 0
    """The sync interval that was last logged, in steps."""
    serving_s: float = 0.0
    """The least time between two calls, so that sites with several processes have a free buffer."""
    is_new_model: bool = False
    """Whether the last merge used the outer step for a model that is trained from scratch."""
    measuring: list[str] = field(default_factory=list)
    """Calls pause until the links of these sites have been measured."""
    called_s: float = 0.0
    """When any fragment was last called."""
    call_at_s: float = NEVER
    """When to make a call that is due but was delayed; `NEVER` if there is none."""

    # Statistics and stall detection.
    tally: Tally = field(default_factory=Tally)
    clocks: dict[str, Clocks] = field(default_factory=dict)
    """The stall timers of each site that has joined as a trusted site, even if it has left."""
    new_site_s: float = 0.0
    """When the newest site joined, or training began if that was later."""

    @property
    def needed_steps(self) -> int:
        """The most steps that the links have needed for a recent round of any fragment."""
        return max(fragment.needed_steps for fragment in self.fragments)

    def fragment(self, number: int) -> Fragment | None:
        """A fragment by its number, if there is one."""
        return self.fragments[number] if 0 <= number < len(self.fragments) else None

    def count_tokens(self, member: Member, tokens: int, step: int) -> None:
        """Add a learner's new tokens to `trained`, given its running totals of tokens and steps.

        Outdated totals change nothing, and implausible claims aren't counted in full.
        """
        if tokens > member.tokens:
            steps = max(1, step - member.step)
            more = credible_tokens(tokens - member.tokens, steps, self.usual_step.tokens)
            if are_steps_credible(step, self.now_s - member.began_s, self.usual_step.took_s):
                self.trained = capped_sum(self.trained, more)
            member.tokens = tokens

    def invited(self, event: Invited) -> None:
        """Note whether a learner is a guest."""
        if len(self.guests) >= REMEMBERED:  # bound the memory: forget guests that aren't here
            known = {*self.roster.members, *self.asking}
            self.guests = {name: tokens for name, tokens in self.guests.items() if name in known}
        self.guests.pop(event.learner, None)
        if event.is_guest:
            self.guests[event.learner] = event.step_tokens

    def joined_as_trusted(self, name: str) -> bool:
        """Whether this site was trusted when it last joined. Its invite may have changed since."""
        return name in self.clocks

    def trusted(self) -> list[Member]:
        """The members that joined as trusted sites and haven't left, sorted by name."""
        return [member for member in self.roster.everybody() if self.joined_as_trusted(member.name)]

    def trusted_live(self) -> list[Member]:
        """The live learners that aren't guests. Only they determine the timing of rounds."""
        return [member for member in self.roster.live() if member.name not in self.guests]

    def pausing(self) -> list[str]:
        """The trusted learners that have announced a pause, such as an evaluation."""
        busy = [name for name in self.roster.names(BUSY) if name not in self.guests]
        return [name for name in busy if self.roster.members[name].report.busy]

    def has_trusted(self, names: Iterable[str]) -> bool:
        """Whether one of these learners isn't a guest."""
        return any(name not in self.guests for name in names)

    def has_quorum(self, settings: ProtocolSettings) -> bool:
        """Whether there are enough trusted learners for any work to be merged.

        Learners that are busy count too, as do those that have left but have work waiting.
        """
        if settings.on_quorum_loss == "degrade" or self.schedule.num_counted >= settings.quorum:
            return True
        here = [name for name, member in self.roster.members.items() if member.state != AWAY]
        return len([name for name in here if name not in self.guests]) >= settings.quorum

    def joining(self) -> dict[str, dict[str, str]]:
        """The records of the trusted sites whose new lives aren't on disk yet, by name."""
        lives = (record.fields for record in self.pending.values() if record.kind == "incarnation")
        return {fields["learner"]: fields for fields in lives if "guest" not in fields}

    def tokens_per_step(self, name: str) -> float:
        """The tokens in a learner's step, capped at the usual number until its first merge."""
        member = self.roster.members[name]
        claimed = member.tokens / max(1, member.step)
        return member.step_tokens or min(claimed, self.usual_step.tokens or claimed)

    def merged_step(self, name: str, with_ordered: bool) -> int:
        """The step up to which a learner's work is merged into every fragment.

        With `with_ordered`, merges that are still under way count as done.
        """
        member = self.roster.members[name]
        steps = []
        for fragment in self.fragments:
            merging = fragment.merge.terms if fragment.merge and with_ordered else ()
            at_steps = [
                term.pseudo_gradient.at_step
                for term in merging
                if term.pseudo_gradient.id.incarnation == member.incarnation
            ]
            steps.append(max([member.through_steps.get(fragment.number, 0), *at_steps]))
        return min(steps)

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
        """Why this process was barred from joining again; None if it wasn't."""
        return self.stopped.get(_key(name, process))

    def forget(self, member: Member) -> None:
        """Remove a member whose life is over, and whose work is all merged or dropped."""
        self.schedule.remove(member.name)
        del self.roster.members[member.name]

    def rolled_back(self) -> None:
        """End every life after a rollback. Unmerged work is based on the abandoned model, and may
        be what ruined it. The learners notice that their lives have ended, rejoin, and download the
        older model.
        """
        for member in list(self.roster.members.values()):
            self.forget(member)

    # ------------------------------------------------------------ records

    def apply(self, kind: str, fields: dict[str, str], settings: ProtocolSettings) -> None:
        """Apply a record to the state."""
        match kind:
            case "incarnation":
                self._begin_life(fields, settings)
            case "departed":
                self._end_life(fields)
            case "phase":
                self._set_phase(fields)
            case "listed":  # `atoll up` has started the sites again
                self.stopped_why = self.stopped_problem = ""

    def _begin_life(self, fields: dict[str, str], settings: ProtocolSettings) -> None:
        """Add a member for a learner that has joined, in place of any older life under its name."""
        name, process = fields["learner"], fields["process"]
        incarnation = int(fields["incarnation"])
        self.incarnation = max(self.incarnation, incarnation)
        if self.asking.get(name) == process:
            del self.asking[name]
        old = self.roster.members.get(name)
        if old is not None and old.incarnation > incarnation:  # a newer life has begun already
            remember(self.replaced, _key(name, process), incarnation)
            return
        self.from_newer_copy.pop(name, None)
        self.stopped_why = self.stopped_problem = ""
        member = new_member(name, process, incarnation, settings.P)
        member.began_s = self.now_s
        if old is not None:
            self.forget(old)
            member.came_s = old.came_s
        previous_process = self.processes.get(name)
        if previous_process is None:  # the run has never seen this site
            member.came_s = self.new_site_s = self.now_s
        elif previous_process != process:  # the site was restarted: its old process can't rejoin
            remember(self.replaced, _key(name, previous_process), incarnation)
        remember(self.processes, name, process)
        # Only trusted sites have stall timers. They keep running if the same process rejoins, and
        # are removed if a guest takes over a trusted site's old name.
        old_clocks = self.clocks.pop(name, Clocks())
        if "guest" not in fields:
            remember(self.clocks, name, old_clocks if previous_process == process else Clocks())
        self.roster.members[name] = member
        self.schedule.add(name, step=0, settings=settings)

    def _end_life(self, fields: dict[str, str]) -> None:
        """Remove a member. A member that left on purpose stays until its uploads are merged."""
        member = self.roster.current(fields["learner"], int(fields["incarnation"]))
        if member is None:
            return
        self.count_tokens(member, int(fields["tokens"]), int(fields["step"]))
        if fields["code"] == LEFT:
            member.state = LEFT
            member.connected = False
            self.schedule.remove(member.name)
        else:
            self.forget(member)

    def _set_phase(self, fields: dict[str, str]) -> None:
        """Enter a new phase. If the run goes back to training, undo the state of its ending."""
        is_reopened = self.phase != INITIAL and fields["phase"] in (INITIAL, TRAINING)
        if self.phase == INITIAL and fields["phase"] != SUSPENDED:
            self.new_site_s = self.now_s  # the wait for more sites counts from here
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
        if is_reopened:
            self.stop = None
            self.is_resumed = False
            for fragment in self.fragments:
                fragment.in_last_round = fragment.final = False


def _key(name: str, process: str) -> str:
    """The key of a process in `MethodState.replaced` and `MethodState.stopped`."""
    return f"{name}\n{process}"
