"""Everything that the workload knows about a run. `records.py` applies the log to it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.core.bounded import capped_sum
from atoll.core.events import NEVER
from atoll.core.job import WHOLE, BatchSlice
from atoll.core.method.interface import MemberView, RunView
from atoll.core.plans import NO_PLAN, Plan, difference
from atoll.core.quality import UNKNOWN, Extent
from atoll.core.scaling import NEW_MODEL, OUTER_MOMENTUM
from atoll.core.workload.iid import RecentLosses, Signs
from atoll.core.workload.leases import LeaseBook
from atoll.core.workload.length import Length
from atoll.core.workload.seats import Seats

UNNAMED = "a site that hasn't joined"


class Reached(NamedTuple):
    """How far a plain loop had come at one of its steps. See `Sliced` for the fields."""

    step: int
    whole_steps: float
    seat: int
    position: int


@dataclass(slots=True)
class Life:
    """What the workload knows about one learner's current life. There is one for each member."""

    plan: Plan | None = None
    training: str = ""
    """What the learner said about its training: a code from `core/scaling.py`."""
    in_place_of: str = ""
    """The missing site that it replaces, see `absences.py`."""
    counts: float = 1.0
    """The part of its last merged pseudo-gradient that counted, see `shares.py`."""
    unmerged: float = 0.0
    """Its work that counts as progress although it isn't merged yet, see `progress.py`."""
    part: BatchSlice = WHOLE
    """Its slice of the next batches, see `slices.py`."""
    timed_step: int = 2
    timed_s: float = NEVER
    """From which step, and since when, its steps with that slice are timed."""
    reached: list[Reached] = field(default_factory=list)
    """One for each report of a plain loop whose steps may still be merged."""
    samples: dict[int, str] = field(default_factory=dict)
    """The checksums of its inputs, see `batch_check.py`."""
    seated_step: int = 0
    """Its step when its position in a stream was last recorded, see `seats.py`."""


@dataclass(slots=True)
class TrustedSite:
    """A trusted site, over all its lives. The first fields are from its latest plan."""

    plan: Plan | None = None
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
    work: float = 0.0
    """How much of the run's length it has done. This and the next two are only for people."""
    timed_work: float = 0.0
    """The work of its steps whose time is known. Together they took `timed_s`."""
    timed_s: float = 0.0

    @property
    def fingerprint(self) -> str:
        """The ID of its dataset if that is verified. Otherwise its data may be of any kind."""
        dataset = (self.plan or NO_PLAN).dataset
        return dataset.id if dataset.is_verified else ""

    def begin_process(self) -> None:
        """A new process counts from 0."""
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


@dataclass(frozen=True, slots=True)
class Slicing:
    """The seats' slices, from one position in the run's order until the next division."""

    first_sample: int
    period: int
    slices: dict[int, BatchSlice] = field(hash=False)


@dataclass(slots=True)
class Loops:
    """What a run of plain loops has decided, besides its seats. See `loops.py` and `slices.py`."""

    began_s: float = -NEVER
    """When the last site that was on time joined."""
    divisions: list[Slicing] = field(default_factory=list)
    have_overlapped: bool = False
    """Whether the batch has ever been too small to give each site a slice of its own."""
    have_begun_again: bool = False
    """Whether every loop was restarted, so that the run is longer than its config."""


class _WithView:
    """`view` isn't a field of the dataclass, so snapshots don't contain it twice."""

    view: RunView


@dataclass(slots=True)
class WorkloadState(_WithView):
    """The state of the user's job. `view` shows the method's state, and must not be changed."""

    leases: LeaseBook = field(default_factory=LeaseBook)
    length: Length = field(default_factory=Length)
    loops: Loops = field(default_factory=Loops)
    seats: Seats = field(default_factory=Seats)

    lives: dict[str, Life] = field(default_factory=dict)
    sites: dict[str, TrustedSite] = field(default_factory=dict)
    missing: dict[str, Missing] = field(default_factory=dict)
    """Missing sites, starting with the one that has been missing longest."""
    listed: list[str] = field(default_factory=list)
    """The sites that `atoll up` has started last; empty in a run that was started by hand."""
    lists_own_data: bool = False
    """Whether their commands name different data."""
    num_compared: int = 0
    """How often two sites' batches were found to differ (`batch_check.py`)."""

    unmerged: float = 0.0
    """The sum of all lives' `unmerged`."""
    progress: float = 0.0
    """How much of the length is trained. For this and the next fields, see `progress.py`."""
    done: float = 0.0
    """`progress` from 0 to 1."""
    due: float = 0.0
    """The length, as far as `ledger.py` knows it."""
    is_trained: bool = False
    resting: list[str] = field(default_factory=list)
    """The sites that have to stop because their own part is trained, while the run goes on."""
    idle_since_s: float = NEVER
    """Since when sites have been waiting, while none adds to the model."""

    lowest_loss: float = NEVER
    """The lowest recent loss of any site. This and the next two fields are for `shares.py`."""
    non_iid_why: str = ""
    """The sign that the data is non-IID; empty if there has been none."""
    held_since_s: float = NEVER
    """Since when merges have given trusted work no weight, because some data is too far behind."""

    first_training: str = ""
    """What the first trusted site said about its training. Later sites may have loaded a checkpoint
    of this run, and can't tell that the model was new. The rest is for `learning_rate.py`."""
    outer_momentum: float = OUTER_MOMENTUM
    """The run's outer momentum, if it is a fine-tune."""
    is_scaled: bool = False
    rate_factor: float = 1.0
    scaled_s: float = 0.0
    """When the factor was last worked out."""
    extent: Extent = UNKNOWN
    """How many steps and rounds the run was then expected to have (`extent.py`)."""

    def life_of(self, member: MemberView) -> Life:
        """What the workload knows about this member."""
        return self.lives[member.name]

    def plan_of(self, member: MemberView) -> Plan:
        """A member's plan, or an empty one if it has stated no job."""
        return self.lives[member.name].plan or NO_PLAN

    def worth_of(self, member: MemberView) -> float:
        """How much a learner's next step counts in a length of steps."""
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
        """The sites that the run expects, but that have never joined. If it was started by hand,
        it only knows their number.
        """
        too_late = {name for name, site in self.sites.items() if site.is_too_late}
        seen = self.view.processes.keys() - too_late
        if self.listed:
            return [name for name in self.listed if name not in seen]
        given_up = [name for name in self.missing if name not in seen]
        return [*given_up, *[UNNAMED] * (M - self.num_joined - len(given_up))]

    @property
    def num_joined(self) -> int:
        """How many sites the run has had, with guests. A replacement isn't another site."""
        return len(self.seats.taken) + len(self.view.processes.keys() - self.sites.keys())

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
