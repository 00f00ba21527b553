"""Everything that the workload knows about a run: its length, its sites, and who has which data.

`WorkloadState` is the root. The other modules of this package are mostly functions of it, and
`records.py` applies the log to it. It describes a site at three levels:

    Life          from when a site joins until it leaves; also for guests (untrusted sites)
    TrustedSite   one site name, over all its lives
    Seat          a numbered place in the run, which a replacement site inherits (`seats.py`)

*Work* and the run's *length* are in the same unit: usually samples, or else tokens. M is the number
of sites that the run expects at its start.

A *plain loop* is a script that runs to its own end (`loops.py`). Snapshots store these dataclasses
by field name, so some fields keep an older word, such as "rows" for samples. A time of `NEVER`
(infinity) means that the event hasn't happened.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.core.batch_slices import WHOLE, BatchSlice
from atoll.core.bounded import capped_sum
from atoll.core.events import NEVER
from atoll.core.method.interface import MemberView, RunView
from atoll.core.plans import NO_PLAN, Plan, difference
from atoll.core.quality import UNKNOWN, Extent
from atoll.core.scaling import NEW_MODEL, OUTER_MOMENTUM
from atoll.core.workload.iid import RecentLosses, Signs
from atoll.core.workload.leases import LeaseBook
from atoll.core.workload.length import Length
from atoll.core.workload.seats import Seats

UNNAMED = "a site that hasn't joined"
"""Stands in for the name of an expected site, in a run that only knows how many will come."""


class Reached(NamedTuple):
    """How far a plain loop had come at one of its steps (`loop_steps.py`)."""

    step: int
    whole_steps: float
    """Its steps so far, weighted by their slices. Four steps on half of each batch make 2."""
    seat: int
    """The number of the seat whose slice it trained on."""
    position: int
    """The end of its last batch, in samples of the order that all sites share."""


@dataclass(slots=True)
class Life:
    """What the workload knows about a site's current life. Every member of the run has a `Life`."""

    plan: Plan | None = None
    """The site's job, and what the run does with it; None if it has stated no job."""
    training: str = ""
    """The kind of training that the site reported: a code from `core/scaling.py`."""
    in_place_of: str = ""
    """The missing site that this site replaces, if any (`absences.py`)."""
    counts: float = 1.0
    """The fraction of its last merged pseudo-gradient that counted (`shares.py`)."""
    unmerged: float = 0.0
    """Its work that counts as progress although it isn't merged yet, see `progress.py`."""
    part: BatchSlice = WHOLE
    """Its slice of the next batches, see `slices.py`."""
    timed_step: int = 2
    """The step from which its speed with that slice is measured."""
    timed_s: float = NEVER
    """The time of `timed_step`; `NEVER` until that step is reported."""
    reached: list[Reached] = field(default_factory=list)
    """A plain loop's position at each reported step that may still be merged."""
    samples: dict[int, str] = field(default_factory=dict)
    """Checksums of its inputs, by the first batch that each covers (`batch_check.py`)."""
    seated_step: int = 0
    """Its step when its position in a stream was last recorded, see `seats.py`."""


@dataclass(slots=True)
class TrustedSite:
    """A trusted site, over all its lives."""

    plan: Plan | None = None
    """The plan of its latest life."""
    rows: int = 0
    """The samples in its dataset, according to its latest plan."""
    step_size: int = 0
    """The samples in one of its steps, according to its latest plan."""
    seat: int = 0
    """The number of its seat. No two sites that are present have the same seat."""
    is_too_late: bool = False
    """Whether it first joined after the run's end, and so has never had a seat."""
    has_finished: bool = False
    """Whether its loop has ended by itself, so that it won't come back."""
    steps: float = 0.0
    """Its steps that are in the model, averaged over the fragments."""
    counted: float = 0.0
    """The part of `steps` that counted, because its data wasn't too far ahead (`shares.py`)."""
    signs: Signs = field(default_factory=Signs)
    """The evidence that its data is non-IID (`iid.py`)."""
    losses: RecentLosses = field(default_factory=RecentLosses)
    """Its latest training losses. They are cleared whenever a new trusted site joins."""
    process_rows: int = 0
    """The samples that its latest process has trained on."""
    process_tokens: int = 0
    """The tokens that its latest process has trained on."""
    earlier_rows: int = 0
    """The samples of all its earlier processes."""
    earlier_tokens: int = 0
    """The tokens of all its earlier processes."""
    work: float = 0.0
    """How much of the run's length it has done. This is only shown to users."""
    timed_work: float = 0.0
    """The work of its steps whose time is known, for the speed that users see."""
    timed_s: float = 0.0
    """How long those steps took. Unlike `Life.timed_s`, this is a duration."""

    @property
    def fingerprint(self) -> str:
        """The ID of its dataset if that is verified. Otherwise empty: its data may be of any
        kind.
        """
        dataset = (self.plan or NO_PLAN).dataset
        return dataset.id if dataset.is_verified else ""

    def begin_process(self) -> None:
        """Move the latest process's counts to the earlier ones, because a new process counts from
        0.
        """
        self.earlier_rows = capped_sum(self.earlier_rows, self.process_rows)
        self.earlier_tokens = capped_sum(self.earlier_tokens, self.process_tokens)
        self.process_rows = self.process_tokens = 0


@dataclass(slots=True)
class Missing:
    """When a site went missing, and why."""

    since_s: float
    why: str
    is_done: bool = False
    """Whether its loop has ended, or it has given up. Then only its data is missed."""
    has_given_up: bool = False
    """Whether its command has failed for good."""


@dataclass(frozen=True, slots=True)
class Slicing:
    """Each seat's slice of a batch, from position `first_sample` until the next slicing."""

    first_sample: int
    period: int
    """The slices repeat after this many samples: the smallest batch size of any site."""
    slices: dict[int, BatchSlice] = field(hash=False)
    """By seat number. A seat that isn't listed skips these batches."""


@dataclass(slots=True)
class Loops:
    """What a run of plain loops has decided, besides its seats. See `loops.py` and `slices.py`."""

    began_s: float = -NEVER
    """When the last site that was on time joined; minus infinity before the first."""
    divisions: list[Slicing] = field(default_factory=list)
    """The run's slicings, in the order of their positions."""
    have_overlapped: bool = False
    """Whether the batch has ever been too small to give each site a slice of its own."""
    have_begun_again: bool = False
    """Whether every loop was restarted, so that the run is longer than its config."""


class _WithView:
    """`view` isn't a field of the dataclass, so snapshots don't contain it twice."""

    view: RunView


@dataclass(slots=True)
class WorkloadState(_WithView):
    """The root of the workload's state. Its `view` is the method's state, and is read-only."""

    leases: LeaseBook = field(default_factory=LeaseBook)
    """Which samples of a shared dataset are handed out to which site."""
    length: Length = field(default_factory=Length)
    loops: Loops = field(default_factory=Loops)
    seats: Seats = field(default_factory=Seats)

    lives: dict[str, Life] = field(default_factory=dict)
    """The sites that are in the run now, by name."""
    sites: dict[str, TrustedSite] = field(default_factory=dict)
    """The trusted sites that have ever joined, by name."""
    missing: dict[str, Missing] = field(default_factory=dict)
    """Missing sites, starting with the one that has been missing longest."""
    listed: list[str] = field(default_factory=list)
    """The sites that `atoll up` has started last; empty in a run that was started by hand."""
    lists_own_data: bool = False
    """Whether the commands of the `listed` sites name different data."""
    num_compared: int = 0
    """How often two sites' batches were found to differ (`batch_check.py`)."""

    unmerged: float = 0.0
    """The sum of all lives' `unmerged`."""
    progress: float = 0.0
    """How much of the length is merged, or is expected to be merged (`progress.py`)."""
    done: float = 0.0
    """The run's progress as a fraction, from 0 to 1."""
    due: float = 0.0
    """How much work the run has to do in all, as far as that is known (`ledger.py`)."""
    is_trained: bool = False
    """Whether the whole length is trained, so that the run can end."""
    resting: list[str] = field(default_factory=list)
    """The sites that have to stop because their own part is trained, while the run goes on."""
    idle_since_s: float = NEVER
    """Since when sites have been waiting, while none adds to the model."""

    lowest_loss: float = NEVER
    """The lowest recent loss of any site, for detecting non-IID data (`iid.py`)."""
    non_iid_why: str = ""
    """The sign that the data is non-IID; empty if there has been none."""
    held_since_s: float = NEVER
    """Since when merging has been paused, because some data is too far behind (`shares.py`)."""

    first_training: str = ""
    """The kind of training that the first trusted site reported. Later sites may have loaded a
    checkpoint of this run, and can't tell that the model was new.
    """
    outer_momentum: float = OUTER_MOMENTUM
    """The run's outer momentum, if it is a fine-tune."""
    is_scaled: bool = False
    """Whether the learning rate is scaled automatically (`learning_rate.py`)."""
    rate_factor: float = 1.0
    """The factor for the learning rate of a site with whole batches."""
    scaled_s: float = 0.0
    """When `rate_factor` and `extent` were last computed."""
    extent: Extent = UNKNOWN
    """How many steps and rounds the run is expected to have (`extent.py`)."""

    def life_of(self, member: MemberView) -> Life:
        """What the workload knows about this member."""
        return self.lives[member.name]

    def plan_of(self, member: MemberView) -> Plan:
        """A member's plan, or an empty one if it has stated no job."""
        return self.lives[member.name].plan or NO_PLAN

    def worth_of(self, member: MemberView) -> float:
        """How much a site's next step counts toward a length that isn't in tokens."""
        life = self.life_of(member)
        return self.length.worth_of(life.plan) * life.part.size

    def has_leases_for(self, member: MemberView) -> bool:
        """Whether a member gets leases. Guests don't: they could leave samples unread."""
        is_guest = member.name in self.view.guests
        return not is_guest and self.leases.is_for(self.life_of(member).plan)

    def forget(self, member: MemberView) -> None:
        """Remove a life that is over, and free its data."""
        self.leases.give_back(member.incarnation)
        self.unmerged -= self.lives.pop(member.name).unmerged

    @property
    def is_in_first_half(self) -> bool:
        """Whether at most half of the run is trained. True if its length is unknown."""
        return self.done <= 0.5

    @property
    def trains_new_model(self) -> bool:
        """Whether the model is new: by the merge rule, or by the first site, which tells sooner."""
        return self.view.is_new_model or self.first_training == NEW_MODEL

    def unseen(self, M: int) -> list[str]:
        """The sites that the run expects, but that have never joined.

        A run that was started by hand only knows that M will come, so it lists them as `UNNAMED`.
        """
        too_late = {name for name, site in self.sites.items() if site.is_too_late}
        seen = self.view.processes.keys() - too_late  # `processes` has every site that has joined
        if self.listed:
            return [name for name in self.listed if name not in seen]
        named = [name for name in self.missing if name not in seen]  # as after giving up
        num_unnamed = M - self.num_joined - len(named)
        return named + [UNNAMED] * num_unnamed

    @property
    def num_joined(self) -> int:
        """How many sites have joined, including guests. A site and its replacement count once."""
        guests = self.view.processes.keys() - self.sites.keys()
        return len(self.seats.taken) + len(guests)

    def num_to_come(self, M: int) -> int:
        """How many of the run's first M sites have yet to join."""
        return min(M - self.num_joined, len(self.unseen(M))) if self.num_joined < M else 0

    @property
    def given_up(self) -> list[str]:
        """The missing sites whose commands have failed for good."""
        return [name for name, missing in self.missing.items() if missing.has_given_up]

    def disagreement(self) -> str:
        """How the configs of the learners differ; empty if they don't."""
        plans = {member.name: self.life_of(member).plan for member in self.view.roster.everybody()}
        text = difference({f"at {name}": plan.job for name, plan in plans.items() if plan})
        return f"the sites' configs differ: {text}" if text else ""
