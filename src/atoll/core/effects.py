"""Effects: what the syncer's core or a learner's core tells its driver to do, and why.

The cores are state machines without any I/O. `handle` takes an event (`events.py`) and returns
effects. The *driver* carries them out on sockets, disks and tensors, and reports results and
failures as new events. Two effects are equal if their fields and reason codes match, so a replay
can be compared with a recording.

The model is merged one *fragment* at a time. Each learner uploads a *pseudo-gradient*, the change
that its training (its *work*) has made to the fragment, and the syncer merges these into a new
*version* of the fragment. Version 0 is the initial weights. A *boundary* is the moment between two
steps of a training loop.

Some effects sound alike, because each core has its own:

                               syncer    learner
    send a message             Send      Say
    free a pseudo-gradient     Discard   Forget

Slow effects report their result as an event:

    Merge                    Merged or MergeFailed
    Persist                  Persisted
    Connect                  LinkUp or LinkDown
    CutOrder, InstallOrder   a later StepBoundary
    Upload                   Uploaded or UploadFailed
    Fetch                    Fetched or FetchFailed
    ReadOwn                  OwnFragmentRead for each fragment, then OwnWeightsRead
    UploadInitial            InitialUploaded
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from atoll.core import messages as msg
from atoll.core.ids import USUAL, Coding, PseudoGradient, PseudoGradientId
from atoll.core.reasons import Reason

VERSION_0 = Reason("initial", "version 0")

# ---------------------------------------------------------------- every core


@dataclass(frozen=True, slots=True)
class Refuse:
    """The core ignored an invalid or outdated event from `who`, and its state is unchanged."""

    who: str
    reason: Reason


@dataclass(frozen=True, slots=True)
class Note:
    """A message for the user. The driver logs it unless it is a repeat."""

    reason: Reason


# ---------------------------------------------------------------- syncer side


@dataclass(frozen=True, slots=True)
class Send:
    """Send news to a learner's process. If it is lost, the next message repeats it."""

    message: msg.News
    reason: Reason


@dataclass(frozen=True, slots=True)
class Credit:
    """How much a merged pseudo-gradient adds to the run's progress (`workload/ledger.py`)."""

    seat: int
    """Whose count it adds to: the site's index in the run, which a replacement site inherits."""
    work: float
    """The amount, in the unit of the run's length: usually samples."""
    position: int = 0
    """How many samples into the seat's data the merged steps reach; 0 with leases."""
    whole_steps: float = 0.0
    """All of the loop's steps up to this pseudo-gradient, in whole batches. Four steps on half of
    each batch make 2."""
    repeats: float = 0.0
    """With leases: the work that `LeaseBook.deduct_repeats` has taken out of `work`."""


@dataclass(frozen=True, slots=True)
class MergeTerm:
    """One pseudo-gradient in the weighted average that a merge computes."""

    pseudo_gradient: PseudoGradient
    weight: float
    """Its weight in the average."""
    scale: float
    """The factor by which its values are multiplied before they are averaged."""
    is_guest: bool = False
    """Whether it comes from a guest, a learner that isn't trusted."""
    counts: float = 1.0
    """The fraction of its steps that counts. It is below 1 if each dataset has a fixed share of the
    model, and this site is ahead (`workload/share_weights.py`). `scale` includes this factor."""
    credit: Credit | None = None
    """What it adds to the run's progress; None for a guest's work."""

    @property
    def learner(self) -> str:
        """The name of the learner that sent the pseudo-gradient."""
        return self.pseudo_gradient.id.learner


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge pseudo-gradients into a new version of a fragment, save it, and report `Merged`.

    The log entry contains these fields. A restart needs only that entry and the bytes of the new
    version.
    """

    fragment: int
    version: int
    """The number of the new version."""
    round: int = 0
    """The number of the round that has collected the pseudo-gradients."""
    terms: tuple[MergeTerm, ...] = ()
    """The pseudo-gradients, sorted by learner. Version 0 has none."""
    merged_tokens: int = 0
    """The tokens in all merges of this fragment so far."""
    reason: Reason = VERSION_0
    spent: int = 0
    """How much of the run's length all merges of this fragment have used, in its unit."""
    leads: tuple[tuple[str, float], ...] = ()
    """With non-IID data: how far each site's data is ahead of the others'
    (`workload/share_weights.py`). Otherwise empty."""
    coding: Coding = USUAL
    """How the new version is compressed."""

    @property
    def is_rollback(self) -> bool:
        """`atoll rollback` logs the older model as a new version without pseudo-gradients."""
        return self.version > 0 and not self.terms


@dataclass(frozen=True, slots=True)
class Discard:
    """Free the bytes of this pseudo-gradient."""

    id: PseudoGradientId
    fragment: int
    reason: Reason


@dataclass(frozen=True, slots=True)
class Persist:
    """Write a decision other than a merge to the run's log, then report `Persisted(number)`."""

    number: int
    """Counts the run's decisions."""
    kind: str
    """What kind of decision this is (`method/journal.py`)."""
    fields: tuple[tuple[str, str], ...]
    """Its details, as (name, value) pairs."""
    reason: Reason


@dataclass(frozen=True, slots=True)
class Close:
    """Close the connection to one of a learner's processes."""

    learner: str
    process: str
    reason: Reason


# ---------------------------------------------------------------- learner side


@dataclass(frozen=True, slots=True)
class Say:
    """Tell the syncer how this learner is doing. If a report is lost, the next one replaces it."""

    message: msg.LearnerReport
    reason: Reason


@dataclass(frozen=True, slots=True)
class CutOrder:
    """At the next boundary, *cut* this fragment: copy it, to make pseudo-gradient `id`.

    An install that is ordered for the fragment comes first. If the install has to wait, the cut
    waits too.
    """

    fragment: int
    id: PseudoGradientId
    reason: Reason
    coding: Coding = USUAL
    """How to compress the pseudo-gradient: with the run's codec, or to 2 bits per value."""


@dataclass(frozen=True, slots=True)
class InstallOrder:
    """At the next boundary, apply a downloaded version of a fragment to the learner's parameters.

    `rule` says what happens to the learner's own work since the installed version (`base`):

        "set"    parameters = new version
        "keep"   parameters = new version + (parameters - base) - scale * merged pseudo-gradient
    """

    fragment: int
    version: int
    rule: str
    """"set" or "keep"."""
    merged_number: int
    """The number of the learner's pseudo-gradient in the new version; 0 if none. That work is now
    in the version, so it is subtracted to avoid having it twice."""
    scale: float
    """How much of that pseudo-gradient to subtract: normally 1, and 0 if there is nothing to
    subtract. It can be in between with the setting `unmerged = "drop"` (`weights.scale_of`).

    This deliberately isn't `MergeTerm.scale`, for two reasons:

    * If the merge applied only 3/5 of the work because another learner was late, that learner's
      work supplies the other 2/5 later. So this learner must not send them again.
    * Work that didn't count because its dataset was ahead (`MergeTerm.counts`) must be subtracted
      too, or it would pile up.
    """
    reason: Reason


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Cancel the orders for this fragment that the loop hasn't carried out yet."""

    fragment: int
    reason: Reason


@dataclass(frozen=True, slots=True)
class Upload:
    """Encode this pseudo-gradient and send it."""

    pseudo_gradient: PseudoGradient
    reason: Reason


@dataclass(frozen=True, slots=True)
class Forget:
    """Free the copies kept for this pseudo-gradient."""

    id: PseudoGradientId
    fragment: int
    reason: Reason


@dataclass(frozen=True, slots=True)
class Fetch:
    """Download `version` of a fragment, or a later version."""

    fragment: int
    version: int
    digest: str
    """The digest that the syncer has announced for `version`."""
    full: bool
    """Whether to download all values, instead of the changes since the version that the learner
    has."""
    reason: Reason


@dataclass(frozen=True, slots=True)
class ReadOwn:
    """Read the weights that the learner's script has loaded, one fragment at a time, in case they
    are the run's version 0 (`core/learner/start.py`).
    """

    reason: Reason


@dataclass(frozen=True, slots=True)
class ForgetOwn:
    """The learner's own weights aren't version 0, so no download may build on them."""

    reason: Reason


@dataclass(frozen=True, slots=True)
class UploadInitial:
    """Upload these fragments of the learner's own weights as version 0. Skip any fragment that the
    syncer gets from another learner meanwhile.
    """

    reason: Reason
    fragments: tuple[int, ...] = ()
    """In the order in which to upload them."""
    are_installed: bool = False
    """Whether the weights are installed as version 0. If so, read them from that copy, because the
    loop may have changed the model since."""


@dataclass(frozen=True, slots=True)
class Connect:
    """Open or reopen the control connection to the syncer."""

    reason: Reason


@dataclass(frozen=True, slots=True)
class Joined:
    """Every fragment is installed: `join()` may return."""

    reason: Reason


@dataclass(frozen=True, slots=True)
class Over:
    """The learner has stopped. `failed` is true if it stopped because of an error."""

    failed: bool
    reason: Reason


SyncerEffect = Send | Refuse | Note | Merge | Discard | Persist | Close
"""All effects of the syncer's core."""
LearnerEffect = (
    Say
    | Refuse
    | Note
    | CutOrder
    | InstallOrder
    | Withdraw
    | Upload
    | Forget
    | Fetch
    | ReadOwn
    | ForgetOwn
    | UploadInitial
    | Connect
    | Joined
    | Over
)
"""All effects of a learner's core."""
Effect = SyncerEffect | LearnerEffect


class Outbox:
    """The effects of the current event, in order. All parts of a core share one."""

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        """Reset the outbox for the next event."""
        self.effects: list[Effect] = []
        self.to_notify: set[str] = set()
        """Learners that get news after this event."""
        self.refused = False
        """Whether the current event was refused, and so has changed nothing."""

    def add(self, effect: Effect) -> None:
        """Have the driver do something."""
        self.effects.append(effect)

    def notify(self, names: Iterable[str]) -> None:
        """Send news to these learners after this event."""
        self.to_notify.update(names)

    def note(self, code: str, sentence: str) -> None:
        """Tell the user."""
        self.effects.append(Note(Reason(code, sentence)))

    def refuse(self, who: str, code: str, sentence: str) -> None:
        """Ignore the current event, which came from `who`, and record why."""
        self.effects.append(Refuse(who, Reason(code, sentence)))
        self.refused = True
