"""Everything that the method knows about a run, and how records on disk change it.

The state consists of plain values that can be saved and restored. Records change it only in
`apply`, in numerical order. The same code runs live and after a restart.

The method writes three kinds of records: `incarnation` (a life began, and ended the one before it),
`departed` (a life ended) and `phase`. `workload/records.py` has the other kinds. `Rounds` handles
the records of merges.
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
LOST_LINK = "its connection was lost"
"""The reason shown for a missing site that vanished without announcing that it was leaving."""

RIVALRY_S = 60.0
"""How long the status mentions a process after it was last refused."""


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
    marks: dict[str, LastMerged] = field(default_factory=dict)
    """The last merged pseudo-gradient of each learner."""
    leads: dict[str, float] = field(default_factory=dict)
    """How far each site's data is ahead, see `workload/shares.py`."""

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
        last_merged = self.marks.get(id.learner)
        return bool(
            last_merged
            and last_merged.incarnation == id.incarnation
            and last_merged.number >= id.number
        )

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
class Clocks:
    """For how long a site's process hasn't done the run any good, see `stalls.py`."""

    signs_of_life: int = 0
    reported_s: float = 0.0
    paused_s: float = 0.0
    busy_s: float = 0.0
    idle_s: float = 0.0
    unmerged_s: float = 0.0


@dataclass(slots=True)
class MethodState:
    """The state of the rounds, of the learners and of the run's phase."""

    epoch: int
    """Each start of a syncer gets the next number."""
    fragments: list[Fragment]
    schedule: Schedule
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
    """What the count has said after the last merge (`workload/verdict.py`)."""
    is_resumed: bool = False
    """Whether the user has started the sites again while the run was being suspended."""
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
    stopped_problem: str = ""
    """The facts behind `stopped_why` (`problems.encode`)."""
    life_ends: list[tuple[float, int, str]] = field(default_factory=list)
    """A heap: when to give up on learners that are away or have left."""

    trained: int = 0
    """Tokens trained, as reported by learners. `merged` counts those in the shared model."""
    merged: int = 0
    spent: int = 0
    """How much of the run's length is merged: the sum of the workload's credits."""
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
    clocks: dict[str, Clocks] = field(default_factory=dict)
    """One for each site that has ever joined as a trusted site."""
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

    def trusted(self) -> list[Member]:
        """The members that joined as trusted sites and haven't left, sorted by name."""
        return [member for member in self.roster.everybody() if member.name in self.clocks]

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

    def has_quorum(self, settings: ProtocolSettings) -> bool:
        """Whether there are enough learners for any work to be merged."""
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
        """The step up to which a learner's work is in every fragment. `with_ordered` includes the
        merges that are under way.
        """
        member, steps = self.roster.members[name], []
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
        """What `bar` was told about this process, if anything."""
        return self.stopped.get(_key(name, process))

    def forget(self, member: Member) -> None:
        """Remove a member whose life is over and whose work is settled."""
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
            case "listed":
                self.stopped_why = self.stopped_problem = ""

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
        self.stopped_why = self.stopped_problem = ""
        member = new_member(name, process, incarnation, settings.P)
        member.began_s = self.now_s
        if old is not None:
            self.forget(old)
            member.came_s = old.came_s
        before = self.processes.get(name)
        if before is None:
            member.came_s = self.new_site_s = self.now_s
        elif before != process:
            remember(self.replaced, _key(name, before), incarnation)
        remember(self.processes, name, process)
        clocks = self.clocks.pop(name, Clocks())  # a guest may have a trusted site's old name
        if "guest" not in fields:
            remember(self.clocks, name, clocks if before == process else Clocks())
        self.roster.members[name] = member
        self.schedule.add(name, 0, settings)

    def _end_life(self, fields: dict[str, str]) -> None:
        member = self.roster.current(fields["learner"], int(fields["incarnation"]))
        if member is None:
            return
        self.count_tokens(member, int(fields["tokens"]), int(fields["step"]))
        if fields["code"] == LEFT:
            member.state, member.connected = LEFT, False
            self.schedule.remove(member.name)
        else:
            self.forget(member)

    def _set_phase(self, fields: dict[str, str]) -> None:
        goes_on = self.phase != INITIAL and fields["phase"] in (INITIAL, TRAINING)
        if self.phase == INITIAL and fields["phase"] != SUSPENDED:
            self.new_site_s = self.now_s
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
            self.stop, self.is_resumed = None, False
            for fragment in self.fragments:
                fragment.in_last_round = fragment.final = False


def _key(name: str, process: str) -> str:
    return f"{name}\n{process}"
