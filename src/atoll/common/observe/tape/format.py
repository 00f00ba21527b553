"""The file format of tapes: recordings of the events and decisions of a core (a state machine).

Each *party* (the syncer or a learner) has numbered files: PARTY/00000001.tape and so on.

    file  = header frame, state frame, an entry frame for each event, and an end frame
    frame = length u32 | crc32 u32 | type u8 | msgpack, little-endian; crc over type and msgpack

A party starts a new file on every restart. Each file can be replayed on its own: the header holds
the core's settings, and the state frame holds its state at the start of the file. If there is no
end frame, the process was killed, and its last second may be missing. Nothing in a tape is
executable.
"""

from __future__ import annotations

import re
import struct
import zlib
from pathlib import Path
from typing import Literal

import msgspec

from atoll.common.protocol.file_format import FORMAT
from atoll.core.settings import ProtocolSettings, RunSettings

HEADER, STATE, ENTRY, END = range(1, 5)
FRAME = struct.Struct("<IIB")
_FILE = re.compile(r"(\d{8})\.tape\Z")

Role = Literal["syncer", "learner"]


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """The first frame of a file: whose tape this is, and the settings of its core.

    `clock_s` is the machine's monotonic clock at the core's time 0.
    """

    party: str
    role: Role
    settings: ProtocolSettings
    layout: str = ""
    run: RunSettings | None = None
    clock_s: float = 0.0
    atoll_version: str = ""
    format: int = FORMAT


def frame(kind: int, payload: bytes) -> bytes:
    """Encode a frame."""
    return FRAME.pack(len(payload), checksum(kind, payload), kind) + payload


def checksum(kind: int, payload: bytes) -> int:
    """The checksum of a frame."""
    return zlib.crc32(payload, zlib.crc32(bytes((kind,))))


def tape_files(directory: Path) -> list[tuple[int, Path]]:
    """A party's tape files as (number, path) pairs, in order."""
    found = [(_FILE.match(path.name), path) for path in directory.iterdir()]
    return sorted((int(match[1]), path) for match, path in found if match)
