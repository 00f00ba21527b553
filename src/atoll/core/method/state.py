"""The state of the syncer's rounds, learners and phase, and the questions that it can answer.

All modules in `core/method/` share one `MethodState`. It consists of plain values, so that it can
be saved in a snapshot and restored. Points in time are on the syncer's clock. `NEVER` is infinity,
so `-NEVER` means that something hasn't happened yet. A *record* is a decision in the run's log
(`records.py`).

The model is merged one *fragment* at a time. In a *round*, the syncer *calls* a fragment, asking
the learners for their pseudo-gradients of it. A *member* is a learner that has joined, and a
*guest* is one that isn't trusted. A *life* lasts from when a learner joins until it leaves, and its
*incarnation* is its number.

A member is *live* (training), *busy* (connected, but not stepping), *away* (disconnected or silent)
or has *left* (`roster.py`). A *site* is the same as a learner here.

Four methods list trusted sites. They differ for a site whose invite has changed since it joined:

                     the site is                          it was trusted
    `joining`        admitted, but not on disk yet        when it was admitted
    `trusted`        live, busy or away                   when it joined
    `trusted_live`   live                                 by its latest invite (not in `guests`)
    `pausing`        busy, and has announced a pause      by its latest invite
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from atoll.core.bounded import REMEMBERED, capped_sum, remember
from atoll.core.events import NEVER, Invited
from atoll.core.method.fragment import Fragment
from atoll.core.method.links import SyncInterval
from atoll.core.method.plausibility import UsualStep, are_steps_credible, credible_tokens
from atoll.core.method.roster import Member, Roster
from atoll.core.method.schedule import Schedule
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import AWAY, BUSY, INITIAL, Outcome, Stop

LOST = "lost"
"""The code for a life that ended without the learner leaving on purpose. Its work is dropped."""
LOST_LINK = "its connection was lost"
"""The reason shown for a missing site that vanished without announcing that it was leaving."""

REFUSAL_SHOWN_S = 60.0
"""How long the status keeps warning about a `RefusedProcess` after its last refusal."""


@dataclass(slots=True)
class Tally:
    """Counts since the run began, for the status and reports."""

    merges: int = 0
    solo: int = 0
    """Merges with a single pseudo-gradient."""
    abandoned: int = 0
    """Rounds that ended without a merge, or whose merge failed for good."""
    learners_merged: int = 0
    """The learners that took part, summed over all merges."""
    learners_live: int = 0
    """The learners that were live, summed likewise. The ratio of the two is the participation."""
    grace_s: float = 0.0
    """How long rounds were allowed to wait for slow learners."""
    waited_s: float = 0.0
    """How long they did wait."""
    dropped: dict[str, int] = field(default_factory=dict)
    """How many pseudo-gradients were dropped, by reason code."""


@dataclass(slots=True)
class Record:
    """A decision that is being written to the log, and takes effect once it is on disk."""

    kind: str
    """What was decided. For example, "incarnation" begins a learner's new life."""
    fields: dict[str, str]


@dataclass(slots=True)
class RefusedProcess:
    """A refused process that keeps asking to join: when it first asked, and its last refusal."""

    process: str
    asked_s: float
    refused_s: float = -NEVER


@dataclass(slots=True)
class Clocks:
    """A site's timers for detecting that it has stalled (`stalls.py`)."""

    signs_of_life: int = 0
    """The site's activity counter in its last report."""
    reported_s: float = 0.0
    """When that report came."""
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
    next_news_number: int = 1
    """The number of the next `News`, the message that updates the learners (`news.py`)."""
    now_s: float = 0.0

    # The run's phase.
    phase: str = INITIAL
    """The run's current phase (`phases.py`)."""
    why: str = ""
    """Why that phase began."""
    length_at_phase_start: int = 0
    """The run's length when the phase began. It shows whether the length was raised since."""
    proposed_phase: str = ""
    """The next phase, until its record is on disk."""
    stop: Stop | None = None
    """Why the run is ending or has ended; None while it should train."""
    outcome: Outcome | None = None
    """How the run has ended, as decided after its last merge (`workload/verdict.py`)."""
    is_resumed: bool = False
    """Whether the user has started the sites again while the run was being suspended."""
    merged_length_at_retry: int = -1
    """The value of `merged_length` when the run last went back to training to make up for lost
    work; -1 if it hasn't. It only tries again if more has been merged since."""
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
    joining_processes: dict[str, str] = field(default_factory=dict)
    """For each learner, the process whose new life isn't on disk yet."""
    processes: dict[str, str] = field(default_factory=dict)
    """Each learner's most recent process."""
    replaced: dict[str, int] = field(default_factory=dict)
    """Processes that were replaced by newer ones, and can't come back. Only the keys are used."""
    name_claimants: dict[str, RefusedProcess] = field(default_factory=dict)
    """For each learner, another process that wants its name (`join_requests.py`)."""
    from_newer_copy: dict[str, RefusedProcess] = field(default_factory=dict)
    """For each learner, a process that has seen a newer copy of the run (`join_requests.py`)."""
    stopped: dict[str, Reason] = field(default_factory=dict)
    """The processes that are barred from joining again, each with the reason."""
    stopped_why: str = ""
    """Why all sites were stopped at the run's start, until the user starts them again."""
    stopped_problem: str = ""
    """The facts behind `stopped_why` (`problems.encode`)."""
    life_ends: list[tuple[float, int, str]] = field(default_factory=list)
    """A heap of (time, incarnation, name): when to give up on learners that are away or left."""

    # The run's progress.
    trained_tokens: int = 0
    """The tokens that the learners have reported, whether merged or not."""
    tokens_in_model: int = 0
    """The tokens in the shared model: the mean of the fragments' `merged_tokens`."""
    merged_length: int = 0
    """How much of the run's length is merged, in the length's unit, which is usually samples."""

    # The timing of rounds.
    usual_step: UsualStep = field(default_factory=UsualStep)
    """The size and duration of a typical step, against which the learners' claims are checked."""
    quorum_wait_s: float = 0.0
    """The smoothed time from the start of a round to its quorum."""
    merge_s: float = 0.0
    """The smoothed time from the close of a round until its version is on disk."""
    recent_merge_compute_s: list[float] = field(default_factory=list)
    """The computing time of each of the last few merges."""
    interval: SyncInterval = field(default_factory=SyncInterval)
    """The sync interval that the network links need (`intervals.py`)."""
    interval_computed_s: float = 0.0
    """When `interval` was last computed."""
    logged_interval_steps: int = 0
    """The sync interval that was last logged, in steps."""
    buffer_gap_s: float = 0.0
    """The least time between two calls, so that sites with several processes have a free buffer."""
    is_new_model: bool = False
    """Whether the last merge used the outer step for a model that is trained from scratch."""
    sites_being_measured: list[str] = field(default_factory=list)
    """Calls pause until the links of these sites have been measured."""
    called_s: float = 0.0
    """When any fragment was last called."""
    call_at_s: float = NEVER
    """When to make a call that is due but was delayed; `NEVER` if there is none."""

    # Statistics and stall detection.
    tally: Tally = field(default_factory=Tally)
    clocks: dict[str, Clocks] = field(default_factory=dict)
    """The stall timers of each site that has joined as a trusted site, even if it has left. The
    keys are also how `joined_as_trusted` knows those sites."""
    new_site_s: float = 0.0
    """When the newest site joined, or training began if that was later."""

    @property
    def needed_steps(self) -> int:
        """The longest sync interval (steps between two merges of a fragment) that the network links
        have needed recently.
        """
        return max(fragment.needed_steps for fragment in self.fragments)

    def fragment(self, number: int) -> Fragment | None:
        """A fragment by its number, if there is one."""
        return self.fragments[number] if 0 <= number < len(self.fragments) else None

    def update_trained_tokens(self, member: Member, tokens: int, step: int) -> None:
        """Add a learner's new tokens to `trained_tokens`, given its running totals.

        Outdated totals change nothing, and implausible claims aren't counted in full.
        """
        if tokens > member.tokens:
            steps = max(1, step - member.step)
            new_tokens = credible_tokens(tokens - member.tokens, steps, self.usual_step.tokens)
            if are_steps_credible(step, self.now_s - member.life_began_s, self.usual_step.took_s):
                self.trained_tokens = capped_sum(self.trained_tokens, new_tokens)
            member.tokens = tokens

    def update_guests(self, event: Invited) -> None:
        """Add a learner to `guests` or remove it, as its invite says."""
        if len(self.guests) >= REMEMBERED:  # bound the memory: forget guests that aren't here
            known = {*self.roster.members, *self.joining_processes}
            self.guests = {name: tokens for name, tokens in self.guests.items() if name in known}
        self.guests.pop(event.learner, None)
        if event.is_guest:
            self.guests[event.learner] = event.step_tokens

    def joined_as_trusted(self, name: str) -> bool:
        """Whether this site was trusted when it last joined. Its invite may have changed since."""
        return name in self.clocks  # only trusted sites get stall timers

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

    def has_enough_sites(self, settings: ProtocolSettings) -> bool:
        """Whether there are enough trusted learners for any work to be merged.

        Learners that are busy count too, as do those that have left but have work waiting.
        """
        if settings.on_quorum_loss == "degrade":  # the run merges with however few it has
            return True
        if self.schedule.num_trusted_live >= settings.quorum:  # avoids a pass over all members
            return True
        not_away = [name for name, member in self.roster.members.items() if member.state != AWAY]
        return len([name for name in not_away if name not in self.guests]) >= settings.quorum

    def joining(self) -> dict[str, dict[str, str]]:
        """The trusted sites whose new lives aren't on disk yet, each with its record's fields."""
        lives = (record.fields for record in self.pending.values() if record.kind == "incarnation")
        return {fields["learner"]: fields for fields in lives if "guest" not in fields}

    def tokens_per_step(self, name: str) -> float:
        """The tokens in a learner's step, capped at the usual number until its first merge."""
        member = self.roster.members[name]
        claimed = member.tokens / max(1, member.step)
        if member.step_tokens:  # known from its last merged pseudo-gradient
            return member.step_tokens
        return min(claimed, self.usual_step.tokens or claimed)

    def merged_step(self, name: str, count_unsaved: bool) -> int:
        """The step up to which a learner's work is merged into every fragment.

        With `count_unsaved`, merges that have begun but aren't on disk yet count as done.
        """
        member = self.roster.members[name]
        step_of_each_fragment = []
        for fragment in self.fragments:
            step = member.merged_up_to_step.get(fragment.number, 0)
            if count_unsaved and fragment.merge:
                for term in fragment.merge.terms:  # one for each pseudo-gradient being merged
                    if term.pseudo_gradient.id.incarnation == member.incarnation:
                        step = max(step, term.pseudo_gradient.at_step)
            step_of_each_fragment.append(step)
        return min(step_of_each_fragment)

    def is_asked_for_initial(self, member: Member) -> bool:
        """Whether this learner should send its weights as version 0."""
        asked_lives = (self.initialiser_life, *self.helpers)
        return self.phase == INITIAL and member.incarnation in asked_lives

    def was_replaced(self, name: str, process: str) -> bool:
        """Whether a newer process has taken over this process's name."""
        return process_key(name, process) in self.replaced

    def bar_from_rejoining(self, member: Member, reason: Reason) -> None:
        """Don't let this member's process join again."""
        remember(self.stopped, process_key(member.name, member.process), reason)

    def why_barred(self, name: str, process: str) -> Reason | None:
        """Why this process was barred from joining again; None if it wasn't."""
        return self.stopped.get(process_key(name, process))

    def forget(self, member: Member) -> None:
        """Remove a member whose life is over, and whose work is all merged or dropped."""
        self.schedule.remove(member.name)
        del self.roster.members[member.name]

    def forget_all_members(self) -> None:
        """End every life after a rollback. Unmerged work is based on the abandoned model, and may
        be what ruined it. The learners notice that their lives have ended, rejoin, and download the
        older model.
        """
        for member in list(self.roster.members.values()):
            self.forget(member)


def process_key(name: str, process: str) -> str:
    """The key of a process in `MethodState.replaced` and `MethodState.stopped`."""
    return f"{name}\n{process}"
