"""Letters: messages between learners and the syncer when they share only a store, such as a bucket.

    in/site-a/5f3c91/00000017      a letter from site-a: its state and its requests
    in/site-a/5f3c91/parts/…       the parts of an upload, which a letter refers to by name
    to/5f3c91/00000042             a reply to that process: news and answers

`5f3c91` is a random token that identifies one process.

Each letter repeats all unanswered requests, so only the newest letter matters, and a syncer that
takes over needs nothing from its predecessor. Replies are read in order, and each letter names the
last one read. The syncer deletes letters and replies once they have been read.

Both sides sign with the learner's pass: a file holds the pass's claim, a signature and the content.
This means that write access to the store isn't enough to impersonate another learner.
"""

from __future__ import annotations

import hmac
import re
from typing import NamedTuple, TypeVar

import msgspec

from atoll.access.passes import Pass

IN, TO = "in", "to"
NOBODY = "-"
"""Used in place of a learner's name by other clients, such as `atoll watch`."""
PARTS = "parts"
LETTER = re.compile(rf"{IN}/([A-Za-z0-9_-]{{1,64}})/([0-9a-f]{{1,32}})/[0-9]{{8,}}")
"""Matches the name of a letter, and captures its learner and token."""
LONGEST_BYTES = 32 << 20
"""The maximum size of a letter or a part. Each part costs a write and a read, so parts are larger
than on the network."""
_Letter = TypeVar("_Letter", bound=msgspec.Struct)


class Asked(msgspec.Struct, frozen=True):
    """A request, as it would be sent over the network, but without credentials.

    If the request commits an upload, `parts` names the files that hold its data.
    """

    number: int
    method: str
    path: str
    headers: dict[str, str] = {}
    body: bytes = b""
    parts: tuple[str, ...] = ()


class Letter(msgspec.Struct, frozen=True):
    """A message from a learner. `heard` is the number of the last reply it has read. `link` is the
    number of its control connection, or 0 if it wants none. `frame` is the newest frame for that
    connection.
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
    """A message from the syncer. `frames` arrived on control connection number `link`. If that
    connection was lost, `down` says why. `refused` is set if the syncer doesn't accept the
    learner's pass.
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
        """The name of the letter with this number."""
        return f"{IN}/{self.learner}/{self.token}/{number:08d}"

    def parts(self, what: str) -> str:
        """The folder for the parts of an upload."""
        return f"{IN}/{self.learner}/{self.token}/{PARTS}/{what.replace('/', '-')}"

    def is_part(self, name: str) -> bool:
        """Whether a filename given in a letter really refers to one of the sender's own parts."""
        return name.startswith(self.parts("")) and ".." not in name.split("/")

    def reply(self, number: int) -> str:
        """The name of the reply with this number."""
        return f"{TO}/{self.token}/{number:08d}"


def seal(pass_: Pass, name: str, letter: msgspec.Struct) -> bytes:
    """Sign and encode a letter, to be stored under this name."""
    text = msgspec.msgpack.encode(letter)
    return f"{pass_.claim}\n{_signature(pass_, name, text)}\n".encode() + text


def claim_in(body: bytes) -> str:
    """Which pass a letter claims to be signed with. `open_letter` verifies that."""
    return body[:200].partition(b"\n")[0].decode("ascii", "replace")


def open_letter(pass_: Pass, name: str, body: bytes, kind: type[_Letter]) -> _Letter | None:
    """Decode a letter. None if it isn't signed with this pass, or isn't a letter."""
    _, _, rest = body.partition(b"\n")
    signature, _, text = rest.partition(b"\n")
    if not hmac.compare_digest(signature, _signature(pass_, name, text).encode()):
        return None
    try:
        return msgspec.msgpack.decode(text, type=kind)
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        return None


def _signature(pass_: Pass, name: str, text: bytes) -> str:
    # The name is signed too, so that a letter can't be copied to another postbox or number.
    return pass_.sign(name.encode() + b"\n" + text)
