"""The state of `LearnerCore`, as plain values that can be saved and restored for a replay.

Only the code in this package changes the state. `core.py` explains the terms with an example. In
short: a *cut* copies a fragment to make a pseudo-gradient, an *install* applies a merged version,
and both happen at a *boundary* between two steps. A *life* lasts from when the syncer admits the
learner until the learner leaves or is timed out. The syncer *calls* a fragment to ask for a
pseudo-gradient of it. The *driver* is the code that does the I/O for the core. Times that end in
`_s` are in seconds, and `NEVER` is infinity.

A learner goes through these phases (`NEXT_PHASES`):

    apart      the loop hasn't called `join` yet
    joining    downloading and installing every fragment
    training   the loop is running
    leaving    the loop has ended, and the learner sends its remaining work
    over       the learner has stopped permanently

If the syncer ends the learner's life, the phase stays `training`, because the loop keeps going.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.arithmetic import total
from atoll.core.effects import InstallOrder
from atoll.core.events import NEVER, LinkMeasured, StepBoundary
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

UNREAD, READING, INSTALLED, UNUSED = "unread", "reading", "installed", "unused"
"""The values of `OwnWeights.status`."""

NON_FINITE = "non_finite"
"""The reason code for parameters with infinite or NaN values."""

LAST_CUT = -1
"""Used in place of a round number for a cut that is taken because the learner is leaving."""
BEFORE_FIRST_STEP = StepBoundary(step=0, tokens=0, step_s=0.0)


@dataclass(slots=True)
class Holding:
    """What the learner knows about one fragment of the model. A version of -1 means none.

    A version passes through these fields in order. For example, version 8 replaces version 7:

        announced         latest = 8      merged_in = 8, if it has a pseudo-gradient of ours
        downloading       fetching = 8
        downloaded        fetched = 8
        install ordered   install.version = 8
        installed         base = 8

    During a slow step, the earlier fields can already move on to version 9 or later.

    In the other direction, the syncer's call for round 12 sets `call` and `last_call` to 12. The
    core answers by ordering a `cut`. `call` later returns to 0, while `last_call` stays.
    """

    number: int
    """The fragment's number."""

    base: int = -1
    """The installed version. The learner's own work is the difference from it."""
    latest: int = -1
    """The newest version that the syncer has announced."""
    digest: str = ""
    """The digest of `latest`."""
    announced_s: float = 0.0
    """When `latest` was announced."""
    merged_number: int = 0
    """The number of this life's last merged pseudo-gradient; 0 for none."""
    merged_in: int = -1
    """The version that contains pseudo-gradient `merged_number`."""

    fetching: int = -1
    """The version that is being downloaded."""
    fetched: int = -1
    """The newest downloaded version."""
    needs_full_fetch: bool = False
    """Download all values next time, because applying the changes gave the wrong digest."""
    fetch_began_s: float = 0.0
    """When the newest download began."""
    fetch_retry_at_s: float = NEVER
    """When a failed download may be retried."""
    install: InstallOrder | None = None
    """The install ordered for the next boundary."""

    call: int = 0
    """The round that is waiting for a pseudo-gradient, or `LAST_CUT`; 0 for none."""
    called_s: float = 0.0
    """When the call arrived."""
    last_call: int = 0
    """The newest round that has asked for a pseudo-gradient, even if it has been answered."""
    latest_at_call: int = 0
    """The fragment's newest version when `last_call` arrived, to tell if a merge has followed."""
    cut_coding: Coding = USUAL
    """How the last ordered cut is compressed."""
    cut: PseudoGradientId | None = None
    """The cut ordered for the next boundary, in answer to `call`."""
    last_cut_origin: int = -1
    """The token count at which the work in the newest pseudo-gradient begins; -1 for none."""
    ledger: FragmentLedger = field(default_factory=FragmentLedger)
    """Which of the learner's tokens are merged, dropped, sent or unsent."""

    @property
    def newest_here(self) -> int:
        """The newest version that is installed or downloaded."""
        return max(self.base, self.fetched)

    @property
    def is_merge_uninstalled(self) -> bool:
        """Whether the learner's work is merged into a version that it hasn't installed yet."""
        return self.base < self.merged_in

    @property
    def next_base(self) -> int:
        """The version that will be installed after the next boundary."""
        return self.base if self.install is None else self.install.version


@dataclass(slots=True)
class Transfer:
    """An upload that is queued, in progress, or waiting for a retry."""

    fragment: int
    number: int
    """The pseudo-gradient's number."""
    is_active: bool = False
    """Whether the driver is sending it now."""
    retry_at_s: float = NEVER
    """When the pause after a failure ends; `NEVER` if it isn't pausing."""
    pause_s: float = 0.0
    """The pause after the last failure. It doubles with each failure."""


@dataclass(slots=True)
class OwnWeights:
    """The weights that the learner's script has loaded. If they equal the run's initial weights,
    the learner needn't download version 0 (`start.py`).

        UNREAD      the learner may use them, but doesn't know yet whether it came early enough
        READING     they are being read and hashed, one fragment at a time
        INSTALLED   all were read, and they serve as version 0
        UNUSED      the learner downloads the model instead
    """

    status: str = UNUSED
    digest: str = ""
    """The digest of all fragments; empty until they have been read."""
    read_s: float = 0.0
    """When reading ended."""


@dataclass(slots=True)
class LearnerState:
    """The state of a learner's core."""

    name: str
    process: str = ""
    """Tells this process apart from other processes that have joined under the same name."""
    phase: str = APART
    now_s: float = 0.0

    # The connection to the syncer.
    incarnation: int = 0
    """The number of this life; 0 while the learner asks for one."""
    linked: bool = False
    """Whether the control connection to the syncer is open."""
    epoch: int = 1
    """The newest syncer epoch seen. It rises whenever a syncer takes over the run."""
    news_number: int = 0
    """The number of the newest message from the current syncer."""
    versions: int = 0
    """The sum, over all fragments, of the newest version number heard of in any life.
    It is reported, to expose a syncer that was started from an old copy of the run."""
    num_reports: int = 0
    """How many reports were sent to the syncer. It also numbers them."""
    beat_at_s: float = NEVER
    """When the next heartbeat is due."""

    # Fragments and transfers.
    holdings: list[Holding] = field(default_factory=list)
    """One for each fragment, in order."""
    transfers: list[Transfer] = field(default_factory=list)
    next_number: int = 1
    """The number of the next pseudo-gradient."""
    tau: int = 1
    """Steps from call to install, as given in the newest call."""
    coding: Coding = USUAL
    """How the syncer wants the next pseudo-gradients to be compressed: with the run's usual codec,
    or with another one."""
    link: LinkMeasured = field(default_factory=LinkMeasured)
    """The newest measurement of the link to the syncer."""
    fetch_s: float = 0.0
    """Smoothed time from the announcement of a version until it is downloaded."""

    # The training loop.
    loop: StepBoundary = BEFORE_FIRST_STEP
    """The loop's newest report. A new life doesn't reset its counts."""
    steps_before: int = 0
    """The loop's step count when this life began."""
    tokens_before: int = 0
    """The loop's token count when this life began."""
    stepped_s: float = 0.0
    """When the last step ended."""
    busy: str = ""
    """What the loop is doing instead of training, such as evaluating; empty while it trains."""
    signs_of_life: int = 0
    """How often the loop has shown activity other than a step, such as a forward pass."""
    troubles: list[str] = field(default_factory=list)
    """What is wrong with this learner's link, as codes from `core/troubles.py`."""
    plan: Plan | None = None
    """The site's job and assignment, which are sent when asking to join."""
    training: str = ""
    """The kind of training, such as a fine-tune, as a code from `core/scaling.py`."""
    resumes: bool = False
    """Whether the site was started manually, so that joining continues a suspended run."""
    warning: str = ""
    """What the syncer last found wrong with this learner's work."""
    is_too_slow: bool = False
    """Whether the link is too slow for rounds to wait for. Frozen once the run begins to end."""
    num_non_finite: int = 0
    """How many of the latest pseudo-gradients in a row had infinite or NaN values."""
    non_finite_step: int = 0
    """The step of the first pseudo-gradient in that streak."""

    # The start and the end of the run.
    has_run_begun: bool = False
    """Whether the syncer has stopped collecting the initial weights (version 0)."""
    initial_digest: str = ""
    """The digest of the run's initial weights; empty if the syncer doesn't know it."""
    own_weights: OwnWeights = field(default_factory=OwnWeights)
    is_asked_for_initial: bool = False
    """Whether the syncer wants version 0 from this learner."""
    is_sending_initial: bool = False
    """Whether version 0 is being uploaded."""
    resend_initial_at_s: float = 0.0
    """The earliest time for uploading version 0 again."""
    run: RunProgress = field(default_factory=RunProgress)
    """The run's progress, from the syncer's newest message."""
    ended_why: str = ""
    """Why the run has ended; empty while it goes on."""
    end_at_s: float = NEVER
    """The deadline for downloading the final model. Progress in a download extends it."""

    # Leaving.
    leave_why: str = ""
    """Why the learner is leaving, for people."""
    is_done: bool = True
    """Whether the learner is leaving because its loop ended on its own."""
    settle_at_s: float = NEVER
    """Until this time, a leaving learner waits to hear whether its earlier pseudo-gradients were
    merged, before it cuts the last ones."""
    leave_at_s: float = NEVER
    """When a leaving learner stops, even if it has unsent work."""

    @property
    def is_admitted(self) -> bool:
        """Whether the syncer has given the learner a life."""
        return self.incarnation != 0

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
        """For each fragment, the step up to which the learner's work is merged or dropped."""
        return tuple(holding.ledger.origin_step for holding in self.holdings)

    @property
    def progress(self) -> RunProgress:
        """`run` as the training loop gets it, with the fields that only the learner knows.

        `settled` is the mean of `origins`, counted from the loop's first step instead of this
        life's.
        """
        mean_origin_step = total(self.origins) // len(self.holdings)
        settled = self.steps_before + mean_origin_step
        is_over = bool(self.ended_why)
        return self.run._replace(settled=settled, is_over=is_over, has_begun=self.has_run_begun)

    @property
    def has_stopped(self) -> bool:
        """Whether the loop has stopped training."""
        takes_no_more_steps = self.loop.steps_ahead == 0
        return takes_no_more_steps or self.phase == LEAVING

    def enter(self, phase: str) -> None:
        """Change the phase. The transition must be in `NEXT_PHASES`."""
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
