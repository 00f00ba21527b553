"""Converts the cores' events, effects, messages and states to msgpack and back, losslessly.

The *cores* are the state machines of the learner and the syncer (`atoll.core`). Their records are
stored in tapes (recordings for `atoll verify`) and in the snapshots of a run's log. Atoll writes
these files itself, so decoding checks types, but not the limits for untrusted messages.

Only the classes in `RECORDS` are ever built. A field with a default may be missing, so records from
an older version can be read.
"""

from __future__ import annotations

from typing import Any, get_args

import msgspec

from atoll.core.effects import Effect
from atoll.core.events import LearnerEvent, SyncerEvent
from atoll.core.learner.state import LearnerState
from atoll.core.syncer.state import SyncerState


class RecordError(ValueError):
    """A record can't be encoded or decoded by this version of Atoll. The message says why."""

    retryable = False


_CLASSES = get_args(SyncerState | LearnerState | SyncerEvent | LearnerEvent | Effect)
RECORDS: dict[str, type] = {kind.__name__: kind for kind in _CLASSES}
"""Everything that can be stored, by class name."""


def kind_of(record: object) -> str:
    """The name of the record's class, under which it is stored."""
    kind = type(record).__name__
    if RECORDS.get(kind) is not type(record):
        raise RecordError(f"{type(record).__module__}.{kind} is not a record")
    return kind


def pack(record: object) -> tuple[str, bytes]:
    """Encode a record. Returns its kind and the bytes."""
    kind = kind_of(record)
    try:
        return kind, msgspec.msgpack.encode(record)
    except (UnicodeError, OverflowError) as error:
        raise RecordError(f"{kind} cannot be kept: {error}") from error


def unpack(kind: str, data: bytes | msgspec.Raw) -> Any:
    """Decode a record. Raises RecordError if that isn't possible."""
    if kind not in RECORDS:
        raise RecordError(f"{kind!r} is not a record of this version")
    try:
        return msgspec.msgpack.decode(data, type=RECORDS[kind])
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise RecordError(f"{kind} does not fit this version: {error}") from error
