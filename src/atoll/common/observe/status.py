"""A run's status: the document behind `/api/status`, the dashboard, `/metrics` and `atoll watch`.

`syncer/status.py` fills it in. It is plain JSON, so its types are typed dictionaries. Before a run
has a model, most keys are missing. Without a syncer or a saved status, all keys are missing.

Whenever the run's phase changes, the status is saved next to the run's log, so that it can be read
while no syncer runs.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any, TypedDict, cast, get_type_hints

import msgspec

from atoll.common.observe.account import account_in
from atoll.common.store.interface import Blobs
from atoll.common.store.log import documents
from atoll.core import problems
from atoll.core.explain import Audience, explain
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.states import Outcome
from atoll.core.syncer.status import CoreStatus
from atoll.core.wording import printable
from atoll.core.workload.tolerance import ENOUGH

UNKNOWN_SHARE = "an unknown share of the run's training"
EARLY_KEYS = frozenset(
    [
        "run",
        "version",
        "epoch",
        "phase",
        "waiting",
        "trouble",
        "degraded",
        "remark",
        "connections",
        "uploads",
        "counts",
        "entry",
        "notes",
        "times",
        "cost",
        "price_per_hour",
        "account",
        "health",
    ]
)
"""The keys that a status has before the run has a model. Later it has all, except these:"""
OPTIONAL_KEYS = frozenset({"events", "waiting_problem"})
LARGEST = 10**15
"""Larger numbers are shown as this one. As a time, it still has a date."""


class HealthStatus(TypedDict, total=False):
    """A run's health, as `health.py` judges it."""

    state: str
    """One word, such as "healthy". `health.py` lists them."""
    why: str
    """The reasons for the state, one per line. It may be empty."""
    problems: list[str]
    """The problem behind each line of `why` (`problems.encode`). See `worded_for`."""
    for_s: float
    """How long the run has been in this state."""
    last_merge_s: float | None
    """Seconds since the last merge; None if this syncer hasn't merged yet."""
    progress: float
    """The fraction of the run's length that is trained, from 0 to 1."""
    tokens_per_s: float
    """The combined throughput of all learners."""
    left_s: float | None
    """The estimated time until the run ends; None if it is unknown."""


class FragmentStatus(TypedDict):
    """The status of one fragment: a part of the model that is merged by itself."""

    fragment: int
    version: int
    doing: str
    """What the fragment's current round is doing, in words; empty between rounds."""
    refused: Any
    """Why the last upload for this fragment was refused; empty once there has been a merge."""


class LearnerStatus(TypedDict, total=False):
    """The status of one learner: the training process of a site."""

    incarnation: int
    """A number that changes whenever the learner joins anew. Its counts then restart."""
    process: str
    """Identifies the learner's process. It begins with the process ID."""
    in_place_of: str
    """The name of the site that this learner replaces, if any."""
    state: str
    """It is "live" if it takes steps, "busy" if it takes none, "away" if it is unreachable."""
    connected: bool
    step: int
    """How many steps it has taken in this incarnation."""
    tokens: int
    """How many tokens it has trained in those steps."""
    merged: int
    """How many of its trained `tokens` were merged or dropped, averaged over the fragments."""
    in_model: int
    """How many of its `tokens` have really reached the merged model."""
    step_s: float
    """How long one of its steps takes."""
    figures: Mapping[str, float]
    """The metrics that the training loop reports, such as `loss`, by name."""
    arrive_s: float
    """How long its pseudo-gradients take to arrive."""
    fetch_s: float
    """How long it takes to download a new version of a fragment."""
    up_mbit_s: float
    """Its upload speed during transfers; 0 until measured."""
    down_mbit_s: float
    bytes_in: int
    """Bytes that the syncer has received from it since it connected. `bytes_out`: sent to it."""
    bytes_out: int
    merged_in: int
    """How many fragments have this learner's work in their newest version."""
    trouble: str
    """What is wrong with this learner; empty if nothing is."""


class Status(CoreStatus, total=False):
    """The status of a whole run: the keys from the syncer's core, plus those of its service."""

    version: str
    """The syncer's version of Atoll."""
    health: HealthStatus
    learners: dict[str, LearnerStatus]
    fragments: list[FragmentStatus]
    trouble: str
    """Why the syncer can't save anything, such as a full disk; empty if it can."""
    warnings: list[str]
    """Problems that don't stop the run, such as with the syncer's machine."""
    degraded: str
    """What is wrong with the run's sites, one problem per line; empty if nothing is."""
    degraded_problems: list[str]
    """The problem behind each line of `degraded` (`problems.encode`)."""
    troubles: dict[str, str]
    """What is wrong with each site that has a problem."""
    missing: list[str]
    """The sites that the run expects, but that are gone."""
    expected: int
    """How many sites are connected or missing."""
    participation: float
    """The share of the live learners that take part in an average merge."""
    tally: dict[str, Any]
    """The run's counters, such as `merges`. The key is missing until a learner has joined."""
    counts: dict[str, Any]
    """The counters of this syncer process, such as `bytes_in`. They restart with the process."""
    connections: int
    """How many control connections the syncer has."""
    uploads: dict[str, int]
    """The memory for uploads that wait to be merged, such as `used_bytes`."""
    merging: str
    """How this run merges, in words; empty until that is decided."""
    merging_why: str
    """Why it merges in that way."""
    merges_as_new: bool
    """Whether the model is merged as one that is trained from scratch, not as a fine-tune."""
    training: str
    """The kind of training with which the run began: a code from `core/scaling.py`."""
    entry: int
    """The number of the last entry in the run's log."""
    notes: list[str]
    """The latest decisions and refusals that the syncer has logged."""
    events: list[tuple[float, str, str, str]]
    """The dashboard's latest events, each as time, kind, learner and text."""
    now_s: float
    """The time on the clock of the syncer's core, which stops while no syncer runs."""
    times: dict[str, float]
    """When each phase began."""
    wall_times: dict[str, float]
    """Maps each time on the core's clock that this status mentions to seconds since 1970."""
    cost: float
    """What the run has cost so far, in the currency of `price_per_hour`."""
    price_per_hour: float
    account: dict[str, Any]
    """Each site's work and cost: an `Account` (`account.py`) as plain JSON."""
    has_earlier_run: bool
    """Whether the run was resumed from a copy of the model, so that some counts only begin there.
    """


def worded_for(status: Status, audience: Audience) -> Status:
    """The status, with the advice in its health's `why` worded for this audience.

    The wording is final: the result has no `problems` left, so a caller may replace its `why`.
    """
    if "health" not in status:
        return status
    health = status["health"].copy()
    found = [problems.decode(encoded) for encoded in health.pop("problems", ())]
    if found and all(found):  # another version of Atoll may have other problems, or none
        health["why"] = "\n".join(explain(problem, audience) for problem in found if problem)
    return status | {"health": health}


def is_at_rest(status: Status) -> bool:
    """Whether the run has ended or is suspended, so that its status no longer changes by itself."""
    return status.get("phase") in (ENDED, SUSPENDED)


def outcome_in(status: Status) -> Outcome | None:
    """How the run has ended; None if it hasn't."""
    if "outcome" in status or status.get("phase") != ENDED:
        return status.get("outcome")
    # A status from Atoll 0.6 has no outcome, so derive it from the merged work. The run is
    # complete if at least the fraction `ENOUGH` of its length was merged.
    merged, length = status.get("merged_steps", 0), status.get("budget_steps", 0)
    if not length:  # the run is counted in tokens
        merged, length = status.get("merged", 0), status.get("budget", 0)
    return "complete" if length > 0 and merged >= ENOUGH * length else "incomplete"


def training_in_model(status: Status) -> str:
    """Describe how much of the training is in the model, to complete "This model has ..."."""
    if "share_in_model" not in status:
        return UNKNOWN_SHARE
    steps = f"{status['merged_steps']:,}"
    if status["length"] == "unknown":
        return f"{steps} steps of training, and the run's length is unknown"
    percent = math.floor(round(100 * status["share_in_model"], 1))  # 99.7 -> 99, 99.97 -> 100
    share = f"{percent}% of the run's training"
    if status["length"] == "estimated":
        return f"about {share}: a site has never joined, so the size of its data is an estimate"
    if not status["budget_steps"]:  # the run is counted in tokens
        return share
    return f"{share} ({steps} of {status['budget_steps']:,} steps)"


def save_status(blobs: Blobs, status: Status) -> None:
    """Save the status next to the run's log. Raises StoreError."""
    documents.save(blobs, documents.STATUS, msgspec.json.encode(status))


def load_status(blobs: Blobs) -> Status:
    """The last saved status; empty if there is none, or it can't be read."""
    try:
        return checked_status(msgspec.json.decode(documents.load(blobs, documents.STATUS)))
    except (ValueError, RecursionError):
        return {}


def checked_status(document: object) -> Status:
    """Check a status that has come from another machine, so that it is safe to show. Raises
    ValueError unless it has the keys and the types that a syncer gives it.
    """
    try:
        status: Status = msgspec.convert(_plain(document), _ResolvedStatus)
    except RecursionError:
        raise ValueError("its status is nested too deeply") from None
    late_keys = status.keys() - EARLY_KEYS - OPTIONAL_KEYS - {"learners"}  # a history adds those
    is_early = status.get("phase") == "starting" and not late_keys
    needed = EARLY_KEYS if is_early else Status.__annotations__.keys() - OPTIONAL_KEYS
    tables: list[tuple[Mapping[str, Any], Collection[str]]] = [
        (status, needed),
        (status.get("health", {}), HealthStatus.__annotations__),
        *((each, LearnerStatus.__annotations__) for each in status.get("learners", {}).values()),
    ]
    for table, keys in tables:
        if missing := {*keys} - table.keys():
            raise ValueError(f"its status lacks {min(missing)}")
    counts = status["counts"], status.get("tally", {"merges": 0})
    msgspec.convert(counts, tuple[_Counts, _Tally])
    account_in(status)
    return status


# msgspec can't resolve the annotations that a typed dictionary inherits from another module.
_ResolvedStatus = cast(Any, TypedDict)("_ResolvedStatus", get_type_hints(Status), total=False)


class _Counts(msgspec.Struct):
    bytes_in: int
    bytes_out: int


class _Tally(msgspec.Struct):
    merges: int


def _plain(value: Any) -> Any:
    """A JSON value without control codes, and without numbers that overflow when they are shown."""
    match value:
        case str():
            return printable(value)
        case dict():
            return {printable(key): _plain(each) for key, each in value.items()}
        case list():
            return [_plain(each) for each in value]
        case float() | int() if abs(value) > LARGEST:
            return type(value)(LARGEST if value > 0 else -LARGEST)
    return value
