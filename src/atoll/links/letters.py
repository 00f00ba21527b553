"""Letters: messages between learners and the syncer when they share only a store, such as a bucket.

    in/site-a/5f3c91/00000017      from site-a: its status and its requests
    in/site-a/5f3c91/parts/…       a contribution in parts, which a letter names
    to/5f3c91/00000042             to that process: news and answers

A learner's letter has everything that it still wants. So only the newest one matters, and a syncer
that takes over needs nothing from the one before. Replies are read one by one, and each letter says
which one was read last. The syncer deletes letters and replies that have been read.

Both sides sign with the learner's pass: a letter is the pass's claim, a signature, and the content.
So write access to the store isn't enough to pose as another learner.
"""

from __future__ import annotations

import hmac
import re
from typing import NamedTuple, TypeVar

import msgspec

from atoll.access.passes import Pass

IN, TO = "in", "to"
NOBODY = "-"
"""Replaces the learner's name for others, such as `atoll watch`."""
PARTS = "parts"
LETTER = re.compile(rf"{IN}/([A-Za-z0-9_-]{{1,64}})/([0-9a-f]{{1,32}})/[0-9]{{8,}}")
"""The name of a letter, with its learner and token."""
LONGEST_BYTES = 32 << 20
"""The limit for a letter or a part. Each part costs two requests, so parts are larger than on the
network."""
_Letter = TypeVar("_Letter", bound=msgspec.Struct)


class Asked(msgspec.Struct, frozen=True):
    """A request, as it would be sent over the network, but without credentials.

    `parts` are the blobs with an upload that this request commits.
    """

    number: int
    method: str
    path: str
    headers: dict[str, str] = {}
    body: bytes = b""
    parts: tuple[str, ...] = ()


class Letter(msgspec.Struct, frozen=True):
    """From a learner. `heard` is the last reply that it has read. `link` is the number of its
    control connection (0: it wants none), and `frame` the newest frame for that.
    """

    heard: int
    link: int = 0
    frame: str = ""
    asked: tuple[Asked, ...] = ()


class Answered(msgspec.Struct, frozen=True):
    """The answer to the request with this number."""

    number: int
    status: int
    body: bytes = b""


class Reply(msgspec.Struct, frozen=True):
    """From the syncer. The control connection `link` is up until `down` says why it was lost.
    `refused` is the answer if the syncer doesn't accept this pass.
    """

    link: int = 0
    frames: tuple[str, ...] = ()
    down: str = ""
    refused: Answered | None = None
    answered: tuple[Answered, ...] = ()


class Postbox(NamedTuple):
    """The names of one process's letters in the store."""

    learner: str
    token: str

    def letter(self, number: int) -> str:
        """The name of its letter with this number."""
        return f"{IN}/{self.learner}/{self.token}/{number:08d}"

    def parts(self, what: str) -> str:
        """The folder for the parts of an upload."""
        return f"{IN}/{self.learner}/{self.token}/{PARTS}/{what.replace('/', '-')}"

    def is_part(self, name: str) -> bool:
        """Whether a name in a letter really is one of the sender's own parts."""
        return name.startswith(self.parts("")) and ".." not in name.split("/")

    def reply(self, number: int) -> str:
        """The name of the reply with this number."""
        return f"{TO}/{self.token}/{number:08d}"


def seal(pass_: Pass, name: str, letter: msgspec.Struct) -> bytes:
    """Sign and encode a letter, to be stored under this name."""
    text = msgspec.msgpack.encode(letter)
    return f"{pass_.claim}\n{_signature(pass_, name, text)}\n".encode() + text


def claim_in(body: bytes) -> str:
    """The claim of the pass that a letter says it is signed with."""
    return body[:200].partition(b"\n")[0].decode("ascii", "replace")


def open_letter(pass_: Pass, name: str, body: bytes, kind: type[_Letter]) -> _Letter | None:
    """Decode a letter. None if it isn't signed with this pass, or isn't a letter."""
    _, _, rest = body.partition(b"\n")
    signature, _, text = rest.partition(b"\n")
    if not hmac.compare_digest(signature, _signature(pass_, name, text).encode()):
        return None
    try:
        return msgspec.msgpack.decode(text, type=kind)
    except msgspec.MsgspecError:
        return None


def _signature(pass_: Pass, name: str, text: bytes) -> str:
    return pass_.sign(name.encode() + b"\n" + text)
