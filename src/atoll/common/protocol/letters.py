"""The files through which learners and the syncer talk if they share only a bucket or a folder.

A client process writes *letters*, and the syncer writes *replies* (`common/links/conversation.py`
and `syncer/api/mailbox.py`):

    in/gpu-.any/gpu-3.5f3c91.00000017     letter 17 of a process of the learner gpu-3
    to/gpu-.any/gpu-3.5f3c91.00000042     reply 42 to that process

`5f3c91` is a random token that identifies the process. The folder is named after the invite, here
`gpu-*`, and operators have a separate folder. So the bucket credentials of a guest (an untrusted
site) need access to just one folder for its letters, and its files there affect nobody else.

A letter holds the process's newest control message and all its unanswered commands. Only the newest
letter matters, and a syncer that takes over needs nothing from its predecessor. A reply holds the
syncer's newest control message and the answers that are ready. Replies are numbered without gaps,
so a learner finds the next one without a listing, which costs twelve times as much as a read.

Both sides sign with the learner's pass (its credential, see `passes.py`): a file holds the pass's
public part, a signature and the content. This means that write access to the store isn't enough to
impersonate another learner.

**An order runs once.** Repeating a learner's command does no harm, but repeating an *order* such as
`stop` or `revoke` would. Each reply has a random `ticket`, which the syncer only keeps in memory,
and an order has to include it. A replayed copy of an old letter has a ticket that no syncer knows.
"""

from __future__ import annotations

import hmac
import re
from typing import Annotated, NamedTuple, TypeVar

import msgspec

from atoll.common.protocol.constants import PROTOCOL
from atoll.common.protocol.passes import ANYBODY, Pass, Role

IN, TO = "in", "to"
OPERATORS, WILDCARD = ".operators", ".any"
"""The operators' folder, and the replacement for `*` in a folder's name. An invite's name has no
dots, so these can't collide with another invite's folder.
"""
LONGEST_BYTES = 32 << 20
"""The maximum size of a letter. Only letters with a layout or a tokenizer are large."""
MAX_OPEN = 16
"""The limit on unanswered commands in a letter. A learner has at most one per transfer thread."""
ALIVE_S = 5.0
"""A process that waits for something gets a reply at least this often, even an empty one."""
OLD_TICKET = "old_ticket"
"""The error code with which the syncer refuses an order whose ticket it doesn't know."""

_NAME = re.compile(r"[a-z]+/([^/]+)/([A-Za-z0-9_-]{0,64})\.([0-9a-f]{1,32})\.([0-9]{8,12})")
_Letter = TypeVar("_Letter", bound=msgspec.Struct)


class Asked(msgspec.Struct, frozen=True):
    """A command, with the method, path and body that it would have over the network."""

    number: int
    method: Annotated[str, msgspec.Meta(max_length=8)]
    path: Annotated[str, msgspec.Meta(max_length=1024)]
    body: bytes = b""
    ticket: str = ""
    """The syncer's ticket, which only orders need. While it is empty, the order isn't executed."""


class Letter(msgspec.Struct, frozen=True):
    """A file from a client process to the syncer."""

    heard: Annotated[int, msgspec.Meta(ge=0, lt=10**11)] = 0
    """The process has read all replies up to this number."""
    frame: str = ""
    """The newest control message (`frames.py`); empty if there is none."""
    asked: Annotated[tuple[Asked, ...], msgspec.Meta(max_length=MAX_OPEN)] = ()
    is_last: bool = False
    """Whether the process is disconnecting."""
    protocol: int = PROTOCOL


class Answered(msgspec.Struct, frozen=True):
    """The answer to the command with this number."""

    number: int
    status: int
    body: bytes = b""


class Reply(msgspec.Struct, frozen=True):
    """A file from the syncer to a client process.

    `frame` is the newest control message. If the syncer has rejected the letter's control message,
    `refused` says why.
    """

    ticket: str
    frame: str = ""
    answered: tuple[Answered, ...] = ()
    refused: Answered | None = None


class Postbox(NamedTuple):
    """Names one process's letters and replies. `learner` is empty for `atoll watch` and such."""

    folder: str
    learner: str
    token: str

    def letter(self, number: int) -> str:
        """The name of the letter with this number."""
        return f"{IN}/{self.folder}/{self.learner}.{self.token}.{number:08d}"

    def reply(self, number: int) -> str:
        """The name of the reply with this number."""
        return f"{TO}/{self.folder}/{self.learner}.{self.token}.{number:08d}"


def folder_of(pass_: Pass) -> str:
    """The only folder in which the syncer accepts letters that are signed with this pass."""
    return OPERATORS if pass_.allows(Role.OPERATOR) else pass_.name.replace(ANYBODY, WILDCARD)


def postbox_in(name: str) -> tuple[Postbox, int] | None:
    """Parse the file name of a letter or reply into postbox and number. None for other names."""
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    folder, learner, token, number = found.groups()
    return Postbox(folder, learner, token), int(number)


def seal(pass_: Pass, name: str, letter: msgspec.Struct) -> bytes:
    """Sign and encode a letter, to be stored under this name."""
    text = msgspec.msgpack.encode(letter)
    return f"{pass_.claim}\n{_signature(pass_, name, text)}\n".encode() + text


def claim_in(body: bytes) -> str:
    """The `Pass.claim` that a letter says it is signed with. `open_letter` verifies that."""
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


for _kind in (Letter, Reply):  # msgspec may crash if two threads race to first use a class
    msgspec.msgpack.Decoder(_kind)
