"""The entries of a run's log: the kinds of facts that they record, and their file format.

The syncer appends an `Entry` before it announces anything that has to survive a restart, such as a
merge. An entry's file has two lines: a SHA-256 digest, and the JSON that the digest covers. These
classes are stored by field name, so renaming a field changes the file format.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any, TypeVar

import msgspec

from atoll.common.protocol.file_format import (
    EXPORTED_BY,
    FORMAT,
    OLDEST_FORMAT,
    Formatted,
    why_format_is_refused,
)
from atoll.common.store.log import LogDamaged, OtherVersion
from atoll.common.store.log.chain import Stored
from atoll.core.effects import Merge
from atoll.tensors.settings import Merging

T = TypeVar("T")

DIGEST_LENGTH = 64
"""The characters of a SHA-256 digest in hex."""
_RUN_NAME = re.compile(r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z")


class Owner(msgspec.Struct, frozen=True):
    """A process that writes the log."""

    host: str
    pid: int
    token: str
    """A random string that identifies the process, since process IDs get reused."""
    is_rollback: bool = False
    """Whether the process is `atoll rollback`, which gives the run back to its syncer afterwards.
    """

    def __str__(self) -> str:
        return f"process {self.pid} on {self.host}"


class Begun(msgspec.Struct, frozen=True, tag="begun"):
    """The first fact of a run."""

    run: str
    """The run's name."""
    numbers: dict[str, Any]
    """The settings that can't change, by name."""


class LaidOut(msgspec.Struct, frozen=True, tag="layout"):
    """Records how the model is split into fragments (`Layout.to_dict`)."""

    layout: dict[str, Any]


class Decided(msgspec.Struct, frozen=True, tag="decision"):
    """A decision of the syncer's core that has to survive a restart, such as a new phase of the
    run.
    """

    number: int
    """Counts the run's decisions. It isn't the number of the entry."""
    kind: str
    """What kind of decision this is (`core/method/journal.py`)."""
    fields: tuple[tuple[str, str], ...]
    """Its details, as (name, value) pairs."""


class NewVersion(msgspec.Struct, frozen=True, tag="merge"):
    """A fragment has a new version. `merge` says whose work it contains, and `stored` lists its
    files.

    The files only count once this fact is in the log, so all tiles of a version commit together.
    """

    merge: Merge
    stored: Stored


class Folded(msgspec.Struct, frozen=True, tag="folded"):
    """A snapshot has made a full copy of a version, so readers can skip the earlier increments."""

    stored: Stored


class Chosen(msgspec.Struct, frozen=True, tag="chosen"):
    """The run's settings for merging. If the log has several of these facts, the newest applies.

    They depend on the initial weights, so they are saved with version 0 of the last fragment.
    """

    merging: Merging


class Revoked(msgspec.Struct, frozen=True, tag="revoked"):
    """Passes (credentials) for this name are invalid if they were issued at or before `at_ms`."""

    name: str
    at_ms: int
    """In milliseconds since 1970."""


class Moved(msgspec.Struct, frozen=True, tag="moved"):
    """The run was moved to this place, and continues only there."""

    place: str
    """The address of the run's new store."""


class Stopped(msgspec.Struct, frozen=True, tag="stopped"):
    """The owner has stopped normally, so a standby can take over immediately."""

    has_ended: bool
    """Whether the run is over, too."""


Fact = Begun | LaidOut | Decided | NewVersion | Folded | Chosen | Revoked | Moved | Stopped


class Usage(msgspec.Struct, frozen=True):
    """The money and time that a run had used by the time `at`, for `max_cost` and `max_hours`.

    Times are in seconds since 1970.
    """

    at: float
    cost: float
    price_per_hour: float
    """The rate at which `cost` was growing at that time."""
    training_since: float | None
    """When training began; None if it hasn't yet."""


class Entry(msgspec.Struct, frozen=True):
    """One file of the log."""

    after: str
    """The digest of the previous entry; empty in the first."""
    epoch: int
    """Increases whenever a new owner takes over the run."""
    owner: Owner
    facts: tuple[Fact, ...] = ()
    format: int = FORMAT
    """The version of the file format."""
    usage: Usage | None = None
    """A syncer adds this to every entry. It isn't a `Fact`, so that older readers can skip it."""


def checked_name(run: str) -> str:
    """Return the run name unchanged. Raises ValueError if it isn't usable as a folder name."""
    if not _RUN_NAME.match(run):
        raise ValueError(
            f"run name {run!r}: use 1 to 64 letters, digits, '.', '_' or '-', starting with a "
            "letter or digit"
        )
    return run


def entry_name(number: int) -> str:
    """An entry's file name."""
    return f"log/{number:012d}"


def number_in(name: str) -> int:
    """The number in the name of an entry or a snapshot."""
    return int(name.rpartition("/")[2])


def seal(value: msgspec.Struct) -> tuple[str, bytes]:
    """Encode a value as JSON. Returns its digest, and the file content: digest, then JSON."""
    text = msgspec.json.encode(value)
    digest = hashlib.sha256(text).hexdigest()
    return digest, b"%s\n%s\n" % (digest.encode(), text)


def unseal(name: str, body: bytes) -> tuple[str, bytes]:
    """Verify a file that `seal` has made, and return its digest and its JSON.

    Raises LogDamaged or OtherVersion.
    """
    digest = body[:DIGEST_LENGTH].decode("ascii", "replace")
    text = body[DIGEST_LENGTH + 1 : -1]  # each of the two ends with a newline
    if hashlib.sha256(text).hexdigest() != digest or len(body) != DIGEST_LENGTH + len(text) + 2:
        raise LogDamaged(name, "its content doesn't match its digest")
    why_unreadable = why_format_is_refused(msgspec.json.decode(text, type=Formatted).format)
    if why_unreadable:
        raise OtherVersion(name, why_unreadable)
    return digest, text


def decoded(name: str, text: bytes, kind: type[T]) -> T:
    """Decode the JSON that `unseal` has returned. Raises OtherVersion."""
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.ValidationError as error:
        raise uses_removed_feature(name, error) from error


def uses_removed_feature(name: str, error: Exception) -> OtherVersion:
    """The error for an undamaged file in an accepted format whose values this version rejects."""
    return OtherVersion(
        name,
        f"uses a feature that this version of Atoll no longer has ({error}): export the run with "
        f"Atoll {EXPORTED_BY[OLDEST_FORMAT]}, or start a new run in another folder",
    )
