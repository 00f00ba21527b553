"""The protocol: its version, paths, headers and sizes, and the file format version.

A learner and its syncer must use the same protocol version, and files must have the current format.
A mismatch is refused with an error that names both versions.
"""

from __future__ import annotations

import msgspec

from atoll.common.protocol import WireError

PROTOCOL = 12
"""The protocol version. Increment it if an older learner or syncer would no longer work."""
FORMAT = 16
"""The version of all files that Atoll reads back: invites, tapes, a run's log. Increment it if an
older Atoll could no longer read them.
"""
OLDEST_FORMAT = 14
"""The format of the previous minor version, whose runs this version still reads."""
EXPORTED_BY = {13: "0.6", 14: "0.6"}
"""For each earlier format, the newest version of Atoll that can export all of its runs."""

PROTOCOL_HEADER = "Atoll-Protocol"
"""In every request: the client's protocol version."""
LEARNER_HEADER = "Atoll-Learner"
"""The learner's name, so that its traffic can be counted."""

STATUS = "/api/status"
HISTORY = "/api/history"
ROOT = f"/atoll/v{PROTOCOL}"
"""The paths below are relative to `{ROOT}/{run}`."""
CONTROL = "control"
SETTINGS = "settings"
LAYOUT = "layout"
MODEL_FILES = "model-files"
STOP = "stop"
RETIRE = "retire"
REVOKE = "revoke"
SITES = "sites"
EVALUATION = "evaluation"
FINAL_LOSS = "final-loss"
DONE = "done"
GIVEN_UP = "given-up"
FRAGMENT = "fragments/{fragment}"
"""Which files make up a fragment's newest version. `?base=` is the version that the reader has."""
PSEUDO_GRADIENT = "pseudo-gradients/{id}/{fragment}"
INITIAL = "initial/{fragment}"
COMMIT = "commit"
"""Under a pseudo-gradient or an initial fragment: says that all its tiles were sent."""
LANE = "atoll-tiles-{lane}"
"""Tiles travel on connections of their own, which the syncer hands to a merger unread. This word
marks them: with TLS as the protocol that the client offers (ALPN), and in every path. Below it, PUT
`pseudo-gradients/{id}/{fragment}/5` or `initial/{fragment}/5` uploads tile 5, and GET
with the name of a file in the run's store downloads it.
"""
UPLOADS = "up"
"""In a bucket, learners write their tiles below this folder (`upload_name`)."""

LAYOUT_BYTES = 64 << 20
"""The size limit for a layout."""
LEARNER_FRAME_BYTES = 1 << 20
"""The largest control frame from a learner."""
SYNCER_FRAME_BYTES = 16 << 20
"""The largest one from the syncer. Real ones are far smaller."""
KEPT_INCREMENTS = 8
"""The syncer keeps this many recent changes of each fragment, so that learners can catch up
and mergers can rebuild their state.
"""

LONGEST_SHOWN = 20


def is_order(path: str) -> bool:
    """Whether this is the path of an order: a command that only operators may give."""
    return path.partition("?")[0].rpartition("/")[2] in (STOP, RETIRE, REVOKE, SITES)


class Commit(msgspec.Struct, frozen=True):
    """The body of a commit: each tile's digest, and the fields of the pseudo-gradient, if it is
    one.
    """

    tiles: tuple[str, ...]
    pseudo_gradient: msgspec.Raw = msgspec.Raw(b"null")


class Committed(msgspec.Struct, frozen=True):
    """The answer to a commit. It is empty if the upload is complete. After an interruption, a
    learner commits first, to learn what is `missing`.
    """

    missing: tuple[int, ...] = ()
    is_reading: bool = False
    """The mergers are still reading the tiles from the bucket: commit again."""


def upload_name(folder: str, learner: str, place: str, tile: int) -> str:
    """The file of an uploaded tile in a bucket. `folder` is that of the learner's invite
    (`letters.folder_of`), and `place` is `PSEUDO_GRADIENT` or `INITIAL`.
    """
    return f"{UPLOADS}/{folder}/{learner}.{place.replace('/', '-')}.{tile:04d}"


class Formatted(msgspec.Struct):
    """The one field that invites, tapes and log files have in every version of Atoll."""

    format: int


def other_format(file_format: int) -> str:
    """Why a run's file with this format is refused, and what to do; empty if it is accepted."""
    if OLDEST_FORMAT <= file_format <= FORMAT:
        return ""
    fix = "continue with that version"
    if file_format in EXPORTED_BY:
        fix = f"export the run with Atoll {EXPORTED_BY[file_format]}"
    return f"{written_by_other(file_format)}: {fix}, or start a new run in another folder"


def written_by_other(file_format: int) -> str:
    """Says that a file has another format than this version writes."""
    formats = f"format {file_format}; this version uses {FORMAT}"
    return f"was written by another version of Atoll ({formats})"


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
