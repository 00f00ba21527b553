"""The status of a run: what `/api/status`, the page, the metrics and `atoll watch` all show.

`syncer/status.py` fills it in. It is plain JSON, so its types are typed dictionaries. Before a run
has a model, most keys are missing, and without a syncer or a saved status, all of them.

Whenever the phase changes, it is saved next to the run's log, to be read while no syncer runs.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, TypedDict, cast

import msgspec

from atoll.common.store.interface import Blobs
from atoll.common.store.log import documents
from atoll.core import problems
from atoll.core.advice import Audience, explain
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.states import Outcome
from atoll.core.syncer.status import CoreStatus
from atoll.core.workload.seats import ENOUGH

UNKNOWN_SHARE = "an unknown share of the run's training"


class HealthStatus(TypedDict, total=False):
    """The verdict of `health.py`."""

    state: str
    why: str
    problems: list[str]
    """The problem behind each line of `why` (`problems.encode`). See `worded_for`."""
    for_s: float
    last_merge_s: float | None
    progress: float
    tokens_per_s: float
    left_s: float | None


class FragmentStatus(TypedDict):
    """One fragment."""

    fragment: int
    version: int
    doing: str
    refused: Any


class LearnerStatus(TypedDict, total=False):
    """One learner."""

    incarnation: int
    process: str
    in_place_of: str
    state: str
    connected: bool
    step: int
    tokens: int
    merged: int
    in_model: int
    step_s: float
    figures: Mapping[str, float]
    """The loss, and whatever the loop shows."""
    arrive_s: float
    fetch_s: float
    up_mbit_s: float
    """The speed of its link while bytes move; 0 until measured."""
    down_mbit_s: float
    bytes_in: int
    bytes_out: int
    merged_in: int
    trouble: str


class Status(CoreStatus, total=False):
    """A whole run."""

    version: str
    health: HealthStatus
    learners: dict[str, LearnerStatus]
    fragments: list[FragmentStatus]
    trouble: str
    """Why the syncer can't write."""
    warnings: list[str]
    """What is wrong with the syncer's machine, but doesn't harm the model."""
    degraded: str
    degraded_problems: list[str]
    """The problem behind each line of `degraded` (`problems.encode`)."""
    troubles: dict[str, str]
    """What is wrong with each site that has a problem."""
    missing: list[str]
    expected: int
    participation: float
    tally: dict[str, Any]
    counts: dict[str, Any]
    connections: int
    uploads: dict[str, int]
    merging: str
    merging_why: str
    merges_as_new: bool
    training: str
    """With which the run has begun: a code from `core/scaling.py`."""
    entry: int
    notes: list[str]
    events: list[tuple[float, str, str, str]]
    """The page's latest events: when, their kind, who, and what."""
    now_s: float
    times: dict[str, float]
    """When each phase began."""
    wall_times: dict[str, float]
    cost: float
    price_per_hour: float
    account: dict[str, Any]
    """An `Account`."""
    has_earlier_run: bool
    """Whether the run goes on from a copy of the model, so that some counts only begin there."""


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
    # Atoll 0.6 had no verdict, and only its counts can be trusted.
    merged, length = status.get("merged_steps", 0), status.get("budget_steps", 0)
    if not length:
        merged, length = status.get("merged", 0), status.get("budget", 0)
    return "complete" if merged >= ENOUGH * length > 0 else "incomplete"


def training_in_model(status: Status) -> str:
    """How much of the training is in the run's model, as in "This model has ..."."""
    if "share_in_model" not in status:
        return UNKNOWN_SHARE
    steps = f"{status['merged_steps']:,}"
    if status["length"] == "unknown":
        return f"{steps} steps of training, and the run's length is unknown"
    share = f"{math.floor(round(100 * status['share_in_model'], 1))}% of the run's training"
    if status["length"] == "estimated":
        return f"about {share}: a site has never joined, so the size of its data is an estimate"
    return (
        f"{share} ({steps} of {status['budget_steps']:,} steps)"
        if status["budget_steps"]
        else share
    )


def save_status(blobs: Blobs, status: Status) -> None:
    """Save the status next to the run's log. Raises StoreError."""
    documents.save(blobs, documents.STATUS, msgspec.json.encode(status))


def load_status(blobs: Blobs) -> Status:
    """The last saved status; empty if there is none, or it can't be read."""
    try:
        body = documents.load(blobs, documents.STATUS)
        return cast(Status, msgspec.json.decode(body, type=dict))
    except msgspec.DecodeError:
        return {}
