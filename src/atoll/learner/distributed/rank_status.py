"""`RankStatus`: the message that a learner's processes exchange between every two steps.

It has a fixed size, so that one all-gather is enough (`ranks.py`). `together.py` fills it in and
acts on it.
"""

from __future__ import annotations

import math
import struct
from typing import NamedTuple

TEXT_BYTES = 400
"""The room for `RankStatus.text`."""
JSON_BYTES = 5000
"""The room for `RankStatus.json`: enough for the longest possible progress or metrics."""
RUNNING, ENDED, FAILED, CRASHED = range(4)
"""The values of `RankStatus.end`. `FAILED` means that the driver stopped with an error, such as a
refusal, and `CRASHED` that one of Atoll's threads has raised.
"""


class RankStatus(NamedTuple):
    """What each process tells the others at a boundary (between two steps).

    The fields from `stop` on are only read from the first process, except for `json`, and that any
    process may report a crashed thread in `end` and `text`.
    """

    num_ready: int = 0
    """How many operations the process has done or is ready to do, in total."""
    num_steps: int = 0
    """How many steps its optimizer has taken."""
    tokens: int = 0
    """The tokens that this process has counted since joining."""
    leaves_within_s: float = math.inf
    """How long the process may take to leave the run. Infinite until it is told to leave."""
    is_closing: bool = False
    """Whether the process's loop has ended."""
    stop: bool = False
    """Ends `Together.cross_until` in all processes."""
    joined: bool = False
    """Whether the learner has joined the run."""
    lacks_leases: bool = False
    """Whether the loop has to wait for more samples before its next step."""
    now_s: float = 0.0
    """The first process's monotonic clock."""
    incarnation: int = 0
    """A number that increases whenever the learner rejoins."""
    json: bytes = b""
    """From the first process: the `RunProgress`. From any other: its metrics, if it has a loss."""
    end: int = 0
    """Whether and how the learner has ended: `RUNNING`, `ENDED`, `FAILED` or `CRASHED`."""
    code: str = ""
    """Once the learner has ended: the `Reason.code` that belongs to `text`."""
    text: str = ""
    """Why the learner has ended or, while it is running, why it can't reach the syncer."""

    def pack(self, into: memoryview) -> None:
        """Serialize the status in a fixed-size format."""
        # Shorten the text without leaving half of a UTF-8 character.
        text = self.text.encode()[:TEXT_BYTES].decode(errors="ignore").encode()
        before_code = self[:-2]
        _STATUS.pack_into(into, 0, *before_code, self.code.encode(), text)

    @staticmethod
    def unpack(packed: memoryview) -> RankStatus:
        """The inverse of `pack`, except that `json` stays padded with zero bytes."""
        *before_code, code, text = _STATUS.unpack(packed)
        return RankStatus._make((*before_code, _text(code), _text(text)))


_STATUS = struct.Struct(f"<qqqd????dq{JSON_BYTES}sq32s{TEXT_BYTES}s")
"""The binary format of a `RankStatus`: one item for each field, in the same order."""
STATUS_BYTES = _STATUS.size


def _text(padded: bytes) -> str:
    return padded.rstrip(b"\0").decode()
