"""Everything that a learner's core remembers, as plain values that can be saved and restored.

Its phases, in the order of `NEXT_PHASES`:

    apart      the loop hasn't called `join` yet
    joining    downloading and installing every fragment
    training
    leaving    the loop has ended, and the learner sends its remaining work
    over       it has stopped permanently

If the syncer ends the learner's life, the phase stays `training`, because the loop keeps going.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.arithmetic import total
from atoll.core.effects import InstallOrder
from atoll.core.events import NEVER, Boundary, LinkMeasured
from atoll.core.ids import USUAL, Coding, PseudoGradientId
from atoll.core.learner.ledger import FragmentLedger
from atoll.core.messages import RunProgress
from atoll.core.plans import Plan

APART = "apart"
JOINING = "joining"
TRAINING = "training"
LEAVING = "leaving"
OVER = "over"

NEXT_PHASES = {
    APART: (JOINING, OVER),
    JOINING: (TRAINING, OVER),
    TRAINING: (LEAVING, OVER),
    LEAVING: (OVER,),
    OVER: (),
}

UNREAD, READING, HELD, UNUSED = "unread", "reading", "held", "unused"
"""What has become of the weights that the learner began with, see `start.py`."""

NON_FINITE = "non_finite"
"""Code for parameters with infinite or NaN values."""

LAST_CUT = -1
"""Used in place of a round number for a cut that is taken because the learner is leaving."""
BEFORE_FIRST_STEP = Boundary(step=0, tokens=0, step_s=0.0)


@dataclass(slots=True)
class Holding:
    """One fragment at the learner. Versions are -1 if there is none yet.

    A version passes through these fields in order. For example, version 8 replaces version 7:

        announced         latest = 8      merged_in = 8, if it has a pseudo-gradient of ours
        downloading       fetching = 8
        downloaded        fetched = 8
        install ordered   install.version = 8
        installed         base = 8

    During a slow step, the earlier fields can already move on to version 9 or later.
    """

    number: int

    base: int = -1
    """The installed version. The learner's own work is the difference from it."""
    latest: int = -1
    """The newest announced version. The next fields are its digest and when it was announced."""
    digest: str = ""
    heard_s: float = 0.0
    merged_number: int = 0
    """This life's last merged pseudo-gradient, and the version that contains it."""
    merged_in: int = -1

    fetching: int = -1
    fetched: int = -1
    full: bool = False
    """Download all values next time, because applying the changes gave the wrong digest."""
    fetch_began_s: float = 0.0
    fetch_again_s: float = NEVER
    install: InstallOrder | None = None
    """The install ordered for the next boundary."""

    call: int = 0
    """The round that asks for a pseudo-gradient, or `LAST_CUT`; 0 for none."""
    called_s: float = 0.0
    """When the call arrived."""
    last_call: int = 0
    called_on: int = 0
    """The latest version when `last_call` was heard."""
    cut_coding: Coding = USUAL
    """The coding of the cut that was ordered last."""
    cut: PseudoGradientId | None = None
    """The cut ordered for the next boundary, in answer to `call`."""
    tried: int = -1
    """The value of `ledger.origin` when the last pseudo-gradient was taken."""
    ledger: FragmentLedger = field(default_factory=FragmentLedger)

    @property
    def newest_here(self) -> int:
        """The newest version that is installed or downloaded."""
        return max(self.base, self.fetched)

    @property
    def next_base(self) -> int:
        """The version that will be installed after the next boundary."""
        return self.base if self.install is None else self.install.version


@dataclass(slots=True)
class Transfer:
    """An upload that is queued, in progress, or waiting for a retry."""

    fragment: int
    number: int
    under_way: bool = False
    again_s: float = NEVER
    pause_s: float = 0.0


@dataclass(slots=True)
class LearnerState:
    """The state of a learner's core."""

    name: str
    process: str = ""
    phase: str = APART
    now_s: float = 0.0

    incarnation: int = 0
    """The number of this life; 0 while the learner asks for one."""
    linked: bool = False
    epoch: int = 1
    """The syncer's epoch, see `SyncerState`."""
    heard: int = 0
    """The number of the newest news from this syncer."""
    versions: int = 0
    """The sum, over all fragments, of the newest version number heard of in any life."""
    said: int = 0
    """The number of the last report sent to the syncer."""
    beat_at_s: float = NEVER

    holdings: list[Holding] = field(default_factory=list)
    transfers: list[Transfer] = field(default_factory=list)
    next_number: int = 1
    tau: int = 1
    """Steps from call to install, as given in the newest call."""
    coding: Coding = USUAL
    """How the syncer wants the next pseudo-gradients."""
    link: LinkMeasured = field(default_factory=LinkMeasured)
    fetch_s: float = 0.0
    """Smoothed time from the announcement of a version until it is downloaded."""

    loop: Boundary = BEFORE_FIRST_STEP
    """The loop's newest report. A new life doesn't reset its counts."""
    steps_before: int = 0
    """The loop's counts when this life began."""
    tokens_before: int = 0
    stepped_s: float = 0.0
    """When the last step ended."""
    busy: str = ""
    signs_of_life: int = 0
    troubles: list[str] = field(default_factory=list)
    """This learner's own problems, as codes from `syncer/causes.py`."""
    plan: Plan | None = None
    training: str = ""
    resumes: bool = False
    warning: str = ""
    """What the syncer last found wrong with this learner's work."""
    is_too_slow: bool = False
    """Whether rounds don't wait for its link, or didn't until the run began to end."""
    num_not_finite: int = 0
    """How many of the latest pseudo-gradients in a row had infinite or NaN values."""
    non_finite_step: int = 0
    """The step of the first of them."""

    begun: bool = False
    """The run has a version 0."""
    initial_digest: str = ""
    """The digest of the run's initial weights, see `News`."""
    own: str = UNUSED
    """`HELD` if the own weights were installed as version 0. Then follow their digest, and when."""
    own_digest: str = ""
    own_read_s: float = 0.0
    is_asked_for_initial: bool = False
    """The syncer wants version 0 from this learner."""
    is_sending_initial: bool = False
    """Version 0 is being uploaded."""
    initialise_at_s: float = 0.0
    """When to try again after a failure."""
    run: RunProgress = field(default_factory=RunProgress)
    ended_why: str = ""
    """Why the run ended, if it has. Each download that moves puts off `end_at_s`, the deadline for
    the last versions."""
    end_at_s: float = NEVER

    leave_why: str = ""
    is_done: bool = True
    """Whether the learner is leaving because its loop ended on its own."""
    settle_at_s: float = NEVER
    """Until this time, a leaving learner's last pseudo-gradients wait for the fates of earlier
    pseudo-gradients.
    """
    leave_at_s: float = NEVER

    @property
    def tokens(self) -> int:
        """Tokens trained in this life."""
        return self.loop.tokens - self.tokens_before

    @property
    def steps(self) -> int:
        """Steps done in this life."""
        return self.loop.step - self.steps_before

    @property
    def origins(self) -> tuple[int, ...]:
        """See `Standing`."""
        return tuple(holding.ledger.origin_step for holding in self.holdings)

    @property
    def progress(self) -> RunProgress:
        """What the loop gets to see."""
        settled = self.steps_before + total(self.origins) // len(self.holdings)
        is_over = bool(self.ended_why)
        return self.run._replace(settled=settled, is_over=is_over, has_begun=self.begun)

    @property
    def has_stopped(self) -> bool:
        """Whether the loop has stopped training."""
        return self.loop.steps_ahead == 0 or self.phase == LEAVING

    def enter(self, phase: str) -> None:
        """Enter the next phase."""
        assert phase in NEXT_PHASES[self.phase], f"no learner goes from {self.phase} to {phase}"
        self.phase = phase

    def holding(self, fragment: int) -> Holding | None:
        """The fragment with this number, if it exists."""
        return self.holdings[fragment] if 0 <= fragment < len(self.holdings) else None

    def is_mine(self, learner: str, incarnation: int) -> bool:
        """Whether this name and incarnation identify the learner's current life."""
        return learner == self.name and incarnation == self.incarnation

    def transfer(self, number: int) -> Transfer | None:
        """The upload of a pseudo-gradient, if it isn't finished."""
        return next((transfer for transfer in self.transfers if transfer.number == number), None)
