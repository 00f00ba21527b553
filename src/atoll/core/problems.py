"""Errors as facts without text: one dataclass for each problem whose advice depends on the reader.

A user of `atoll up` fixes a run by changing that command and repeating it. Someone who started the
run by hand edits the run file and restarts the syncer. The code that finds a problem doesn't know
which of them will read about it, so it only records the facts. `explain.py` writes the message
later. A problem reaches its reader in one of three ways:

* The syncer sends it to a site, such as one that it refuses. The site words it, and also leaves it
  in its state file for `atoll up`.
* The syncer lists it in the run's status. The syncer itself, `atoll up`, `watch` and `ls` word it.
* A site finds it, and words it for its own log or exception.

Snapshots, messages and files hold a problem as JSON (`encode`), because their decoders can't tell
the members of a union of dataclasses apart. Problems compare by value, which is how `atoll up`
prints each problem once. Fields named `first` and `second` are the names of two sites.

To add a problem, add its class to `Problem`, and its text to `explain.py`. Its fields may have the
types `str`, `bool`, `int`, `float` and `tuple[str, ...]`.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, fields
from typing import get_args

from atoll.core.wording import printable

# ---------------------------------------------------------------- why the syncer refuses a site


@dataclass(frozen=True, slots=True)
class NoLength:
    """Neither the run nor the site's training loop says how long to train."""


@dataclass(frozen=True, slots=True)
class OtherData:
    """Two sites have different datasets, and the user hasn't said whether that is intended."""

    first: str
    second: str
    first_samples: int
    second_samples: int


@dataclass(frozen=True, slots=True)
class SameBatches:
    """Two sites train on identical batches."""

    first: str
    second: str
    suggestion: str = ""
    """A site's own suggestion for its script; empty if it has none."""


@dataclass(frozen=True, slots=True)
class OtherOrder:
    """Two sites divide a stream, but don't read it in the same order."""

    first: str
    second: str


@dataclass(frozen=True, slots=True)
class ShortenedTwice:
    """A placeholder has lowered the epochs or samples of a stream at which the sites take turns."""


@dataclass(frozen=True, slots=True)
class SavesNoTime:
    """Atoll can't divide a training loop, so each site would do all of the work."""

    because: str
    """Why the loop can't be divided, as a clause that follows "because"."""
    suggestion: str
    """The site's own suggestion for its command; empty if it has none."""


@dataclass(frozen=True, slots=True)
class UnevenLoops:
    """Two sites have different data, and the loop of one would end long before the other's."""

    first: str
    second: str
    first_steps: int
    second_steps: int


# ---------------------------------------------------------------- why a run makes no progress


@dataclass(frozen=True, slots=True)
class SitesMissing:
    """Sites that the run expects aren't connected."""

    sites: tuple[str, ...]
    labels: tuple[str, ...]
    """How to show each site, such as its name with the time at which it went missing."""
    can_remove: bool
    """Whether other sites are left, so that the run could go on without the missing sites."""


@dataclass(frozen=True, slots=True)
class SitesAwaited:
    """The run can't advance until these sites arrive."""

    sites: tuple[str, ...]
    left_s: float
    """The seconds from now until the run is suspended."""
    is_merging_paused: bool
    can_remove: bool
    """Whether the run could go on without `sites[0]`."""


@dataclass(frozen=True, slots=True)
class AllLoopsEnded:
    """Every site has left, but the run isn't over."""


@dataclass(frozen=True, slots=True)
class CannotSave:
    """The syncer can't write to its store, so nothing can be merged."""

    why: str


@dataclass(frozen=True, slots=True)
class RunSuspended:
    """The run is suspended, and continues when its sites are started again."""

    why: str


@dataclass(frozen=True, slots=True)
class SiteSuspended:
    """A site has to exit, because its run is suspended."""

    why: str


# ---------------------------------------------------------------- why a site can't take part


@dataclass(frozen=True, slots=True)
class SyncerUnreachable:
    """A site can't connect to the syncer's port."""

    error: str


@dataclass(frozen=True, slots=True)
class SyncerSilent:
    """No syncer has replied to a site that talks to it through a store."""

    silent_s: float


@dataclass(frozen=True, slots=True)
class InviteRefused:
    """An invite has expired, was revoked, or is for another name."""

    why: str


@dataclass(frozen=True, slots=True)
class ModelMismatch:
    """A site's model has other tensors than the run's."""

    difference: str


@dataclass(frozen=True, slots=True)
class SamplesUnreadable:
    """A site can't read samples from its dataset, to compare them with the other sites'."""

    error: str


@dataclass(frozen=True, slots=True)
class ModelNotSaved:
    """The run has the final model, but this site's command may not have saved it."""

    why: str


# ---------------------------------------------------------------- all others


@dataclass(frozen=True, slots=True)
class SameForAll:
    """A message that is the same for every audience, where a `Problem` is expected."""

    text: str


Problem = (
    NoLength
    | OtherData
    | SameBatches
    | OtherOrder
    | ShortenedTwice
    | SavesNoTime
    | UnevenLoops
    | SitesMissing
    | SitesAwaited
    | AllLoopsEnded
    | CannotSave
    | RunSuspended
    | SiteSuspended
    | SyncerUnreachable
    | SyncerSilent
    | InviteRefused
    | ModelMismatch
    | SamplesUnreadable
    | ModelNotSaved
    | SameForAll
)

_TYPES = {kind.__name__: kind for kind in get_args(Problem)}
LARGEST_FACT = 1e18
"""`decode` rejects a problem with a larger number in any field."""


def encode(problem: Problem | None) -> str:
    """A problem as JSON; empty for None."""
    return "" if problem is None else json.dumps([type(problem).__name__, asdict(problem)])


def decode(encoded: str) -> Problem | None:
    """The problem that `encode` has written. None if the text is empty or isn't valid.

    The text may come from another machine or another version of Atoll, so this never raises.
    """
    try:
        name, facts = json.loads(encoded)
        kind = _TYPES[name]
        values = [_checked(facts[field.name], str(field.type)) for field in fields(kind)]
        problem: Problem = kind(*values)
    except (ValueError, TypeError, KeyError, RecursionError):
        return None
    return problem


def _checked(value: object, annotation: str) -> object:
    """Check a decoded JSON value against a field's type annotation, which is given as a string.

    Returns the value, with a list turned into a tuple. Raises TypeError for a wrong type, a number
    that is negative or huge, or an empty list.
    """
    match annotation, value:
        case "str", str(text):
            return printable(text)
        case "bool", bool():
            return value
        case ("int", int(number)) | ("float", int(number) | float(number)) if (
            0 <= number <= LARGEST_FACT
        ):
            return number
        case "tuple[str, ...]", [_, *_] as items:  # a list with at least one item
            return tuple(_checked(item, "str") for item in items)
    raise TypeError(f"expected {annotation}")
