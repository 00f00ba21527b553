"""What a core wants done, each with the reason for it.

The driver carries out the effects, and reports any failure as an event. Two effects are equal if
their fields and reason codes match, so a replay can be compared with a recording.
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
    """An event was ignored, and changed nothing."""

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
    """What a merge adds to a seat's count (`workload/ledger.py`), in the unit of the run's length.
    The other fields say how far the merged steps of a sliced loop reach, see `Sliced`.
    """

    seat: int
    work: float
    position: int = 0
    whole_steps: float = 0.0


@dataclass(frozen=True, slots=True)
class MergeTerm:
    """A pseudo-gradient as part of a merge, with its weight and the factor that it is scaled by.
    `counts` is the part of its steps that counts (see `workload/shares.py`). The `scale` includes
    it. A guest's work has no `credit`.
    """

    pseudo_gradient: PseudoGradient
    weight: float
    scale: float
    is_guest: bool = False
    counts: float = 1.0
    credit: Credit | None = None

    @property
    def learner(self) -> str:
        """Who has sent it."""
        return self.pseudo_gradient.id.learner


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge these pseudo-gradients into `fragment`, write the result to disk, report `Merged`.

    The record on disk contains these fields. A restart needs only the record and the bytes of the
    new version. `terms` are sorted by learner; version 0 has none. `merged_tokens` and
    `spent` (budget used, in the budget's unit) are running totals over all merges of this fragment.
    There are `leads` if work counts by shares (see `shares.counted`). `coding` is for the new
    version.
    """

    fragment: int
    version: int
    round: int = 0
    terms: tuple[MergeTerm, ...] = ()
    merged_tokens: int = 0
    reason: Reason = VERSION_0
    spent: int = 0
    leads: tuple[tuple[str, float], ...] = ()
    coding: Coding = USUAL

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
    """Make this record durable, then report `Persisted(number)`."""

    number: int
    kind: str
    fields: tuple[tuple[str, str], ...]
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

    message: msg.Standing
    reason: Reason


@dataclass(frozen=True, slots=True)
class CutOrder:
    """At the next boundary, carry out any ordered install, then copy this fragment as
    pseudo-gradient `id`.

    If the fragment's install has to wait, the cut waits too.
    """

    fragment: int
    id: PseudoGradientId
    reason: Reason
    coding: Coding = USUAL


@dataclass(frozen=True, slots=True)
class InstallOrder:
    """At the next boundary install a fetched version.

    `rule` is "set" (theta <- published), or "keep" for a learner that keeps its own work:
    theta <- published + (theta - base) - scale * the pseudo-gradient `merged_number`.

    `merged_number` is the learner's pseudo-gradient in this version (0 if none). Its work is now in
    `published`, so it is subtracted from the learner's own work. `scale` comes from `scale_of` (0
    if there is nothing to subtract). It ignores any scaling by `with_room_left`, which leaves room
    for late learners: their work fills that room when it arrives, so under "carry" the whole
    pseudo-gradient is subtracted. Nor does it depend on shares (`workload/shares.py`).
    """

    fragment: int
    version: int
    rule: str
    merged_number: int
    scale: float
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
    """Download `version` of a fragment, or a later one. `full` means all values, not changes."""

    fragment: int
    version: int
    digest: str
    full: bool
    reason: Reason


@dataclass(frozen=True, slots=True)
class ReadOwn:
    """Read the model's own weights, one fragment after another (`learner/start.py`)."""

    reason: Reason


@dataclass(frozen=True, slots=True)
class ForgetOwn:
    """The own weights aren't version 0, so no download may build on them."""

    reason: Reason


@dataclass(frozen=True, slots=True)
class UploadInitial:
    """Upload these fragments of the own weights as version 0. Skip any that is saved meanwhile.

    If they `are_installed`, read them from that version: the loop may have changed the model.
    """

    reason: Reason
    fragments: tuple[int, ...] = ()
    are_installed: bool = False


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
        """Start on the next event."""
        self.effects: list[Effect] = []
        self.to_notify: set[str] = set()
        """Learners that get news after this event."""
        self.refused = False
        """The event was refused, and changed nothing."""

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
        """Refuse the event."""
        self.effects.append(Refuse(who, Reason(code, sentence)))
        self.refused = True
