"""Everything that the workload knows about a run: its length, its sites, and who has which data.

`WorkloadState` is the root. The other modules of this package are mostly functions of it, and
`records.py` applies the log to it. It describes a site at three levels:

    Life          from when a site joins until it leaves; also for guests (untrusted sites)
    TrustedSite   one site name, over all its lives
    Seat          a numbered place in the run, which a replacement site inherits (`seats.py`)

*Work* is an amount of training, in the unit of the run's *length*: usually samples, or else tokens.
It is *merged* once it is in the model. The run's totals are related like this (`progress.py`):

    due_work           1,000   the run's length
    view.merged_length   600   the merged work, which the method counts
    unmerged_work        100   trained at the sites, and expected to be merged
    trained_work         700   the sum of those two
    fraction_trained     0.7

The run stops a trainer when the length is reached, and may give it *leases*: ranges of samples to
read. A *plain loop* is a script that runs to its own end instead (`loops.py`). Plain loops with the
same data divide the work by each training on a *slice* (a part) of every batch.

A site's *plan* is its *job*, the user's training as one machine would run it, and what the site is
to do with that job. A *member* is the method's view of a site that is in the run.

A time of `NEVER` (infinity) means that the event hasn't happened.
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
from atoll.core.received import StreamWindow
from atoll.core.scaling import NEW_GAME, NEW_MODEL, OUTER_MOMENTUM
from atoll.core.settings import RunSettings
from atoll.core.workload.iid import RecentLosses, Signs
from atoll.core.workload.leases import LeaseBook
from atoll.core.workload.length import Length
from atoll.core.workload.seats import Seat, Seats


class Reached(NamedTuple):
    """How far a site had come at one of its steps (`loop_steps.py`)."""

    step: int
    whole_steps: float
    """Its steps so far, weighted by their slices. Four steps on half of each batch make 2."""
    seat: int
    """The number of the seat whose data it trained on."""
    position: int
    """The end of its last batch, in samples of the seat's order."""


@dataclass(slots=True)
class Life:
    """What the workload knows about a site's current life. Every member of the run has a `Life`."""

    plan: Plan | None = None
    """The site's job, and what the run does with it; None if it has stated no job."""
    training_kind: str = ""
    """The kind of training that the site reported, such as `NEW_MODEL` (`core/scaling.py`)."""
    in_place_of: str = ""
    """The missing site that this site replaces, if any (`absences.py`)."""
    counted_fraction: float = 1.0
    """How much of its last merged pseudo-gradient counted. Below 1 if its non-IID data is too far
    ahead of the other sites' (`share_weights.py`).
    """
    unmerged_work: float = 0.0
    """Its trained work that is expected to be merged."""
    batch_slice: BatchSlice = WHOLE
    """Its slice of the next batches, see `slices.py`."""
    timing_from_step: int = 2
    """The step from which its speed with `batch_slice` is measured."""
    timing_from_s: float = NEVER
    """The time of `timing_from_step`; `NEVER` until that step is reported."""
    reached: list[Reached] = field(default_factory=list)
    """Its position at each reported step that may still be merged."""
    counted_step_by_fragment: dict[int, int] = field(default_factory=dict)
    """Its last step that is in each fragment of the model."""
    done_step: int = 0
    """The step up to which its leases are done, or were returned."""
    setback_step: int = 0
    """The step of its latest setback (`setbacks.py`)."""
    checksums: dict[int, str] = field(default_factory=dict)
    """Checksums of its main input, by the first batch that each covers (`batch_check.py`)."""
    input_checksums: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """The same for each of its inputs that varies."""
    stream_windows: list[StreamWindow] = field(default_factory=list)
    """Sketches of its streams, which have to agree with the other sites' (`batch_check.py`)."""
    has_resumed: bool = False
    """Whether its restarted loop has restored its stream's position by itself."""


@dataclass(slots=True)
class TrustedSite:
    """A trusted site, over all its lives."""

    plan: Plan | None = None
    """The plan of its latest life."""
    dataset_samples: int = 0
    """The samples in its dataset, according to its latest plan."""
    step_size: int = 0
    """The samples in one of its steps, according to its latest plan."""
    seat: int = 0
    """The number of its seat. No two sites that are present have the same seat."""
    setbacks: int = 0
    """How often it has lost unmerged work (`setbacks.py`)."""
    is_too_late: bool = False
    """Whether it first joined after the run's end, and so has never had a seat."""
    has_loop_ended: bool = False
    """Whether its loop has ended by itself, so that it won't come back (`loop_ends.py`)."""
    merged_steps: float = 0.0
    """Its steps that are in the model, averaged over the fragments."""
    counted_steps: float = 0.0
    """The part of `merged_steps` that counted, because its data wasn't too far ahead."""
    non_iid_signs: Signs = field(default_factory=Signs)
    """The evidence on whether its data differs from the other sites' (`iid.py`)."""
    losses: RecentLosses = field(default_factory=RecentLosses)
    """Its latest training losses. They are cleared whenever a new trusted site joins."""
    process_samples: int = 0
    """The samples that its latest process has trained on."""
    process_tokens: int = 0
    """The tokens that its latest process has trained on."""
    earlier_samples: int = 0
    """The samples of all its earlier processes."""
    earlier_tokens: int = 0
    """The tokens of all its earlier processes."""
    merged_work: float = 0.0
    """Only for showing to users. Decisions use its seat's `merged_work`."""
    timed_work: float = 0.0
    """The work of its steps whose time is known, for the speed that users see."""
    timed_duration_s: float = 0.0
    """How long those steps took."""

    @property
    def fingerprint(self) -> str:
        """Its dataset's ID, or empty if that ID is only assumed (`datasets.py`)."""
        dataset = (self.plan or NO_PLAN).dataset
        return dataset.id if dataset.is_verified else ""

    def add_timed_steps(self, num_steps: int, step_work: float, step_s: float) -> None:
        """Count steps that each did `step_work`, and took `step_s`."""
        self.timed_work += num_steps * step_work
        self.timed_duration_s += num_steps * step_s

    def begin_process(self) -> None:
        """Add the last process's counts to the earlier ones. A new process counts from 0."""
        self.earlier_samples = capped_sum(self.earlier_samples, self.process_samples)
        self.earlier_tokens = capped_sum(self.earlier_tokens, self.process_tokens)
        self.process_samples = self.process_tokens = 0


@dataclass(slots=True)
class Missing:
    """When a site went missing, and why."""

    since_s: float
    why: str
    wont_return: bool = False
    """True if its loop has ended, or it has given up. Then only its data is missed."""
    has_given_up: bool = False
    """Whether its command has failed permanently."""


@dataclass(frozen=True, slots=True)
class Slicing:
    """Each seat's slice of a batch, from position `first_sample` until the next slicing."""

    first_sample: int
    period: int
    """The slices repeat after this many samples: the smallest batch size of any site."""
    slices: dict[int, BatchSlice] = field(hash=False)
    """By seat number. A seat that isn't listed skips these batches."""
    num_rotations: int = 1
    """See `Stretch.num_rotations`."""


@dataclass(slots=True)
class Loops:
    """What a run of plain loops has decided, besides its seats. See `loops.py` and `slices.py`."""

    last_on_time_s: float = -NEVER
    """When a site last joined while the run was still starting; minus infinity before the first."""
    slicings: list[Slicing] = field(default_factory=list)
    """The run's slicings, in the order of their positions."""
    have_overlapped: bool = False
    """Whether the batch has ever been too small to give each site a slice of its own."""
    have_begun_again: bool = False
    """Whether every loop was restarted, so that the run is longer than its config."""


class _WithView:
    """Declares `view` outside the dataclass's fields, so that snapshots don't contain it twice."""

    view: RunView
    """The method's state, read-only. `SyncerState.__post_init__` sets it (`core/syncer/state.py`),
    both in a new run and when a snapshot is decoded.
    """


@dataclass(slots=True)
class WorkloadState(_WithView):
    """The root of the workload's state. Its fields are grouped by the mechanism that uses them."""

    leases: LeaseBook = field(default_factory=LeaseBook)
    """Which samples of a shared dataset are handed out to which site."""
    length: Length = field(default_factory=Length)
    """How much the run has to train, and in which unit."""
    loops: Loops = field(default_factory=Loops)
    seats: Seats = field(default_factory=Seats)

    # ---- Who is in the run, and who is expected (`arrivals.py`, `absences.py`)
    lives: dict[str, Life] = field(default_factory=dict)
    """The sites that are in the run now, by name."""
    sites: dict[str, TrustedSite] = field(default_factory=dict)
    """The trusted sites that have ever joined, by name."""
    missing: dict[str, Missing] = field(default_factory=dict)
    """Missing sites, starting with the one that has been missing longest."""
    listed: list[str] = field(default_factory=list)
    """The sites of the latest `atoll up`; empty in a run that was started manually."""
    lists_own_data: bool = False
    """Whether the commands of the `listed` sites name different data."""

    # ---- The check that no two sites train on the same batches (`batch_check.py`)
    num_batch_mismatches: int = 0
    """How often two sites' batches were compared and differed, as they should."""
    num_unclear_comparisons: int = 0
    """How often their main inputs differed, but another input didn't."""

    # ---- How far the run has come (`progress.py`). See the table at the top of this file.
    unmerged_work: float = 0.0
    """The sum over all `lives`."""
    trained_work: float = 0.0
    """The merged work, plus `unmerged_work` if there are enough sites to merge it."""
    fraction_trained: float = 0.0
    """From 0 to 1. It includes what was trained before a resume, but no work beyond what is due."""
    shown_work: float = 0.0
    """The most work that has been finished at one time, merged or not. Only for progress bars."""
    due_work: float = 0.0
    """How much work the run has to do in all, as far as that is known (`ledger.py`)."""
    is_trained: bool = False
    """Whether the whole length is trained, so that the run can end."""
    resting: list[str] = field(default_factory=list)
    """The sites that have to stop because their own part is trained, while the run continues."""
    idle_since_s: float = NEVER
    """Since when sites have been waiting, while none adds to the model."""

    # ---- Non-IID data (`iid.py`, `shares.py`)
    lowest_loss: float = NEVER
    """The lowest recent loss of any site."""
    non_iid_why: str = ""
    """The sign that the data is non-IID; empty if there has been none."""
    merging_paused_since_s: float = NEVER
    """When the present pause began, see `is_merging_paused`."""

    # ---- The learning rate and the outer optimizer (`learning_rate.py`)
    first_training_kind: str = ""
    """The kind of training that the first trusted site reported. Later sites may have loaded a
    checkpoint of this run, and can't tell that the model was new.
    """
    outer_momentum: float = OUTER_MOMENTUM
    """The run's outer momentum, if it is a fine-tune."""
    is_scaled: bool = False
    """Whether the learning rate is scaled automatically."""
    rate_factor: float = 1.0
    """The factor for the learning rate of a site with whole batches."""
    scaled_s: float = 0.0
    """The instant at which `rate_factor` and `extent` were last refreshed."""
    extent: Extent = UNKNOWN
    """How many steps and rounds the run is expected to have (`extent.py`)."""

    def life_of(self, member: MemberView) -> Life:
        """What the workload knows about this member."""
        return self.lives[member.name]

    def plan_of(self, member: MemberView) -> Plan:
        """A member's plan, or an empty one if it has stated no job."""
        return self.lives[member.name].plan or NO_PLAN

    def seat_of(self, member: MemberView) -> Seat:
        """A member's seat, or an empty seat if it has none."""
        return self.seats.of(member.name) or Seat()

    def step_work_of(self, member: MemberView) -> float:
        """The work in a site's next step, given its slice. Not for a length in tokens."""
        life = self.life_of(member)
        return self.length.step_work_of(life.plan) * life.batch_slice.size

    def has_leases_for(self, member: MemberView) -> bool:
        """Whether a member gets leases. Guests don't: they could leave samples unread."""
        is_guest = member.name in self.view.guests
        return not is_guest and self.leases.is_for(self.life_of(member).plan)

    def do_commands_declare_own_data(self, run: RunSettings) -> bool:
        """Whether the sites' commands name different data, and the run file leaves it to them."""
        return self.lists_own_data and run.data_rule == "auto"

    def has_own_datasets(self, run: RunSettings) -> bool:
        """Whether the sites read different datasets, including sites that have yet to join."""
        return (
            run.data_rule == "own"  # the run file says so
            or self.do_commands_declare_own_data(run)
            or self.length.has_several_datasets  # sites with different datasets have joined
        )

    def forget(self, member: MemberView) -> None:
        """Remove a life that is over, and free its data."""
        self.set_back(member, member.step)
        self.leases.give_back(member.incarnation)
        self.unmerged_work -= self.lives.pop(member.name).unmerged_work

    def set_back(self, member: MemberView, step: int) -> None:
        """Note that a site's unmerged samples up to `step` are to be trained again."""
        life, site = self.life_of(member), self.sites.get(member.name)
        if site is None:  # a guest's work doesn't count
            return
        if self.leases.held_by(member.incarnation):
            repeats = self.leases.repeats_by_fragment
            for fragment, counted_step in life.counted_step_by_fragment.items():
                work = max(0, counted_step - life.done_step) * self.step_work_of(member)
                repeats[fragment] = repeats.get(fragment, 0.0) + work
        site.setbacks += 1
        life.reached, life.done_step, life.setback_step = [], step, step

    def reset_after_restart(self) -> None:
        """Drop what is out of date when the syncer has restarted."""
        # Unmerged work and step times come from reports, which the sites will send again.
        self.unmerged_work, self.idle_since_s = 0.0, NEVER
        for life in self.lives.values():
            life.unmerged_work, life.timing_from_s = 0.0, NEVER
        # Return the leases of sites that are no longer members. An incarnation is a life's number.
        incarnations = {member.incarnation for member in self.view.roster.members.values()}
        for incarnation in list(self.leases.by_life):
            if incarnation not in incarnations:
                self.leases.give_back(incarnation)

    @property
    def is_in_first_half(self) -> bool:
        """Whether at most half of the run is trained. True if its length is unknown."""
        return self.fraction_trained <= 0.5

    @property
    def is_merging_paused(self) -> bool:
        """Whether merges count no work, because some non-IID data is far behind or absent."""
        return self.merging_paused_since_s != NEVER

    @property
    def trains_new_model(self) -> bool:
        """Whether the model is trained from scratch, according to the last merge or to the first
        site's report, which is known sooner.
        """
        return self.view.is_new_model or self.first_training_kind in (NEW_MODEL, NEW_GAME)

    @property
    def given_up(self) -> list[str]:
        """The missing sites whose commands have failed for good."""
        return [name for name, missing in self.missing.items() if missing.has_given_up]

    def disagreement(self) -> str:
        """How the configs of the learners differ; empty if they don't."""
        plans = {member.name: self.life_of(member).plan for member in self.view.roster.everybody()}
        text = difference({f"at {name}": plan.job for name, plan in plans.items() if plan})
        return f"the sites' configs differ: {text}" if text else ""
