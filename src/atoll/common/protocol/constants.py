"""The constants that learners and the syncer must agree on: versions, HTTP paths and size limits.

A learner and its syncer must use the same `PROTOCOL`, which `check_protocol` enforces. Files have
their own version number (`file_format.py`). docs/contributing/protocol.md describes each request.

The model is split into *fragments*, which are merged one at a time. A fragment is transferred in
*tiles* of a few million values each. The syncer's *merger* processes do the arithmetic.
"""

from __future__ import annotations

import msgspec

from atoll.common.protocol import WireError

PROTOCOL = 13
"""The protocol version. Increment it if an older learner or syncer would no longer work."""

PROTOCOL_HEADER = "Atoll-Protocol"
"""The header with the client's protocol version. Every request has it."""
LEARNER_HEADER = "Atoll-Learner"
"""The header with the learner's name, so that the syncer can count each learner's traffic."""

# For dashboards. These two paths are absolute.
STATUS = "/api/status"
HISTORY = "/api/history"

ROOT = f"/atoll/v{PROTOCOL}"
"""The prefix of a run's paths: the paths below are relative to `{ROOT}/{run}`."""
CONTROL = "control"
"""The WebSocket for a learner's control messages. Each message is one *frame*."""
SETTINGS = "settings"
LAYOUT = "layout"
MODEL_FILES = "model-files"
STOP = "stop"
RETIRE = "retire"
REVOKE = "revoke"
SITES = "sites"
EVALUATION = "evaluation"
NO_FILES = "no-files"
FINAL_LOSS = "final-loss"
DONE = "done"
GIVEN_UP = "given-up"
FRAGMENT = "fragments/{fragment}"
"""Lists the files of a fragment's newest version. `?base=` is the version that the reader has."""
PSEUDO_GRADIENT = "pseudo-gradients/{id}/{fragment}"
"""The upload of a pseudo-gradient: the change that a learner's training made to one fragment."""
INITIAL = "initial/{fragment}"
"""The upload of a fragment's initial weights (version 0)."""
COMMIT = "commit"
"""Appended to `PSEUDO_GRADIENT` or `INITIAL`, to tell the syncer that all tiles were sent."""
LANE = "atoll-tiles-{lane}"
"""Labels a connection that carries tiles. A *lane* is a group of tiles that one merger handles.

The syncer hands such a connection to that merger without reading it. The label is the first part of
every path, and with TLS it is also a protocol that the client offers (ALPN). Below the run's path,
PUT `pseudo-gradients/{id}/{fragment}/5` or `initial/{fragment}/5` uploads tile 5, and GET with the
name of a file in the run's store downloads that file.
"""
UPLOADS = "up"
"""In a bucket, learners write their tiles below this folder (`upload_name`)."""

LAYOUT_BYTES = 64 << 20
"""The size limit for a layout, which describes how the model is split into fragments."""
LEARNER_FRAME_BYTES = 1 << 20
"""The largest control frame from a learner."""
SYNCER_FRAME_BYTES = 16 << 20
"""The largest control frame from the syncer. Real frames are far smaller."""
KEPT_INCREMENTS = 8
"""The syncer keeps this many recent changes of each fragment, so that learners can catch up
and mergers can rebuild their state.
"""

LONGEST_SHOWN = 20
"""An error message quotes at most this many characters of the other side's protocol header."""


def is_order(path: str) -> bool:
    """Whether this is the path of an *order*: a command, such as `stop`, that only operators may
    give.
    """
    last_segment = path.partition("?")[0].rpartition("/")[2]
    return last_segment in (STOP, RETIRE, REVOKE, SITES)


class Commit(msgspec.Struct, frozen=True):
    """The body of a commit request, which ends an upload."""

    tiles: tuple[str, ...]
    """The digest of each tile."""
    pseudo_gradient: msgspec.Raw = msgspec.Raw(b"null")
    """The `PseudoGradient` as JSON; null if the upload has initial weights."""


class Committed(msgspec.Struct, frozen=True):
    """The answer to a commit. If both fields have their defaults, the upload is complete."""

    missing: tuple[int, ...] = ()
    """The tiles to send again. After an interruption, a learner commits first to get this list."""
    is_reading: bool = False
    """Whether the mergers are still reading the tiles from the bucket. If so, commit again."""


def upload_name(folder: str, learner: str, upload_path: str, tile: int) -> str:
    """The file name of an uploaded tile in a bucket.

    `folder` belongs to the learner's invite (`letters.folder_of`), and `upload_path` is
    `PSEUDO_GRADIENT` or `INITIAL`, filled in.
    """
    return f"{UPLOADS}/{folder}/{learner}.{upload_path.replace('/', '-')}.{tile:04d}"


def check_protocol(header: str | None) -> None:
    """Raise WireError unless the other side's `PROTOCOL_HEADER` matches our version."""
    if header == str(PROTOCOL):
        return
    if header is None:
        other = f"the {PROTOCOL_HEADER} header is missing"
    else:
        other = f"the other side speaks {header[:LONGEST_SHOWN]!r}"
    raise WireError(
        "protocol",
        f"this side speaks protocol {PROTOCOL}, {other}: install the same version of Atoll on both",
    )
