"""The dashboard's data (`Past`), as it is saved with a run and sent to the browser.

`history.py` builds it. Every `at` is a time in seconds since 1970. A *learner* is a site's training
process, and its *incarnation* is a number that changes whenever it joins anew.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from atoll.common.observe.status import Status, checked_status
from atoll.common.store.interface import Blobs
from atoll.common.store.log import documents

TICK_S = 0.001
"""The smallest step from one recorded time to the next. Times must increase strictly, because the
dashboard asks for everything after a given time.
"""

# `checked_past` checks the status.
if TYPE_CHECKING:
    UncheckedStatus = Status
else:
    UncheckedStatus = dict[str, Any]


class Point(NamedTuple):
    """The run at one moment. Most fields are running totals, so two points give a throughput.

    A point is stored as a JSON array, and `dashboard.js` relies on the order of these fields.
    """

    at: float
    trained: int = 0
    """The tokens that all learners have trained."""
    merged: int = 0
    """The tokens that are in the merged model."""
    loss: float | None = None
    """The median of the learners' latest losses. `lowest` and `highest` give the range."""
    lowest: float | None = None
    highest: float | None = None
    held_out: float | None = None
    """The last measured held-out loss of the merged model."""
    merged_s: float = 0.0
    """Learner time spent on steps that were merged. Divided by `asked_s`, this is the goodput."""
    asked_s: float = 0.0
    """The time that all learners together could have spent on training."""
    learners_merged: int = 0
    """How many learners were in a merge, out of `learners_live`. Both are sums over all rounds."""
    learners_live: int = 0
    bytes_in: int = 0
    """Bytes that the syncer has received. `bytes_out` counts those that it has sent."""
    bytes_out: int = 0
    waited_s: float = 0.0
    """How long rounds waited for slow learners, out of the `grace_s` they were allowed."""
    grace_s: float = 0.0
    shown: dict[str, float] = {}  # noqa: RUF012  # never changed
    """Medians of other metrics that the training loops report, by name."""
    steps: int = 0
    """Merged steps; 0 if the run is counted in tokens."""
    sites: dict[str, tuple[float | None, float | None]] = {}  # noqa: RUF012  # never changed
    """Each site's loss, and the merged model's last loss on that site's held-out data."""


class Event(NamedTuple):
    """Something that happened to a learner, or to the run if `learner` is empty."""

    at: float
    kind: str
    """"joined", "lost", "healed" or "left" for a learner; "restarted" or a health state for the
    run.
    """
    learner: str
    text: str


class Activity(NamedTuple):
    """A learner changed to the activity `doing` at time `at`."""

    at: float
    learner: str
    doing: str
    """Such as "training" or "away". `learner_events.py` has a table of all activities."""


class Lost(NamedTuple):
    """A learner's state when it was lost, kept until that learner's work is merged again."""

    at: float
    """When the learner took its last step. The syncer only notices later that it is missing."""
    incarnation: int
    tokens: int
    """How many tokens it had trained in this incarnation."""
    merged: int
    """How many of the `tokens` that it had trained were merged."""
    token_s: float
    """The learner's time per token, in seconds."""
    is_told: bool
    """Whether a "lost" event was recorded. There is none after a syncer restart, because learners
    that merely lost their connection keep training."""


class Past(msgspec.Struct):
    """The dashboard's data: the current status, and the points, events and changes up to `at`."""

    at: float = 0.0
    status: UncheckedStatus = {}
    contributed: dict[str, float] = {}
    """When each learner's work was last merged."""
    carried: dict[str, tuple[int, int]] = {}
    """The bytes that the syncer has received from, and sent to, each learner."""
    points: list[Point] = msgspec.field(default_factory=list, name="figures")
    """The data for the charts. Its key in the JSON is "figures"."""
    events: list[Event] = []
    changes: list[Activity] = []
    """Each change of what a learner was doing."""
    lost: dict[str, Lost] = {}
    """The learners that were lost, and haven't been merged since."""
    sites_without_files: set[str] = set()
    """The sites whose commands have ended without writing files. `atoll down` doesn't need them."""


def load_history(blobs: Blobs) -> Past:
    """The saved history; an empty one if there is none, or if it can't be read."""
    try:
        return checked_past(msgspec.json.decode(documents.load(blobs, documents.HISTORY)))
    except (ValueError, RecursionError):
        return Past()


def checked_past(document: object) -> Past:
    """Check a history that has come from another machine. Raises ValueError."""
    past = msgspec.convert(document, Past)
    if past.status:
        past.status = checked_status(past.status)
    return past
