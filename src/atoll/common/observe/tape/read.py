"""Reads tapes for `atoll verify`, and finds damage in them.

A tape records the events and decisions of one *party*: the syncer or a learner. Its files consist
of checksummed *frames* (`format.py`).

If a process was killed, its last frame may be incomplete. Such a tape is *torn*, but usable. If
anything else doesn't match its checksum, the tape is *damaged*.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate, islice
from pathlib import Path
from typing import Any
from zlib import crc32

import msgspec

from atoll.common.observe.tape.format import (
    END,
    ENTRY,
    FRAME,
    HEADER,
    STATE,
    Header,
    checksum,
    frame,
    tape_files,
)
from atoll.common.protocol.file_format import FORMAT, Formatted, written_by_other
from atoll.common.protocol.records import RecordError, unpack

_Pair = tuple[str, msgspec.Raw]
_entry_decoder = msgspec.msgpack.Decoder(tuple[float, str, msgspec.Raw, list[_Pair]])
"""Decodes an entry: the time, the event's class name, the event, and each effect with its name."""


class TapeError(ValueError):
    """A tape can't be read. The message says which file, and what is wrong with it."""

    retryable = False


class OtherVersionError(TapeError):
    """The tape comes from another version of Atoll, so it can't be checked."""


@dataclass(frozen=True, slots=True)
class TapedEvent:
    """An event that a core handled, with its time and its effects."""

    now_s: float
    event: Any
    effects: list[Any]


@dataclass(frozen=True, slots=True)
class Tape:
    """One file of a party's recording. Its entries stay on disk until `entries` reads them."""

    path: Path
    header: Header
    state: Any
    """The state of the party's core (its state machine) before the first entry."""
    num_entries: int
    """How many entries come before the first bad frame, if there is one."""
    torn: str = ""
    """A message if the last frame is incomplete; otherwise empty."""
    damage: str = ""
    """A message if the file is damaged; otherwise empty."""
    ended: bool = False
    """Whether the process closed the file, so that nothing is missing after the last entry."""

    @property
    def party(self) -> str:
        """Whose tape this is."""
        return self.header.party

    def entries(self) -> Iterator[TapedEvent]:
        """Read the entries one by one. Raises TapeError on a bad one."""
        payloads = (payload for kind, payload in _frames(self.path) if kind == ENTRY)
        for number, payload in enumerate(islice(payloads, self.num_entries)):
            try:
                now_s, event_class, event, packed = _entry_decoder.decode(payload)
                effects = [unpack(effect_class, data) for effect_class, data in packed]
                entry = TapedEvent(now_s, unpack(event_class, event), effects)
            except (RecordError, msgspec.MsgspecError) as error:
                raise TapeError(f"{self.path}, entry {number}: {error}") from error
            yield entry


@dataclass(frozen=True, slots=True)
class Tapes:
    """All tapes in a folder: first the syncer's, then the learners', each in order."""

    tapes: list[Tape]
    missing: list[str]
    """A message for each party whose oldest files were deleted to save space."""
    torn: list[str]
    """A message for each torn file."""
    damage: list[str]
    """A message for each damaged file, and for each party with a gap in its file numbers."""

    def of_syncer(self) -> Iterator[tuple[float, TapedEvent]]:
        """All of the syncer's entries, each with its time on the machine's monotonic clock."""
        for tape in self.tapes:
            if tape.header.role == "syncer":
                for entry in tape.entries():
                    yield tape.header.clock_s + entry.now_s, entry


def read_tapes(root: Path) -> Tapes:
    """Read the tapes of all parties. Raises TapeError if there are none."""
    if not root.is_dir():
        raise TapeError(f"there is no folder {root}: pass a run's folder")
    found = Tapes(tapes=[], missing=[], torn=[], damage=[])
    for directory in sorted(path for path in root.iterdir() if path.is_dir()):
        files = tape_files(directory)
        numbers = [number for number, _ in files]  # these count from 1
        paths = [path for _, path in files]
        first = numbers[0] if numbers else 1
        if first > 1:
            found.missing.append(f"tapes of {directory.name} before {paths[0].name} were deleted")
        if numbers != list(range(first, first + len(numbers))):
            found.damage.append(f"a file is missing in {directory}")
        for path in paths:
            try:
                tape = read_tape(path)
            except OtherVersionError:
                raise
            except TapeError as error:
                # A process killed right after starting may leave a partial first frame.
                if path == paths[-1]:
                    found.torn.append(str(error))
                else:
                    found.damage.append(str(error))
                continue
            found.tapes.append(tape)
            if tape.torn:
                found.torn.append(tape.torn)
            if tape.damage:
                found.damage.append(tape.damage)
    if not (found.tapes or found.torn or found.damage):
        raise TapeError(f"there are no tapes in {root}: pass a run's folder or its tapes folder")
    found.tapes.sort(key=lambda tape: tape.header.role == "learner")  # the syncer's first
    return found


def read_tape(path: Path) -> Tape:
    """Read one file. Raises TapeError if it doesn't start with a header and a state."""
    head: list[tuple[int, bytes]] = []  # the first two frames
    num_entries = 0
    last_kind = None
    torn = damage = ""
    why_no_head = "not a tape"
    try:
        for kind, payload in _frames(path):
            last_kind = kind
            if kind == ENTRY:
                num_entries += 1
            if len(head) < 2:
                head.append((kind, payload))
    except _BadFrame as error:
        why_no_head = str(error)
        text = f"{path}: {error}, after entry {num_entries}"
        if error.is_torn:
            torn = text
        else:
            damage = text
    if [kind for kind, _ in head] != [HEADER, STATE]:
        raise TapeError(f"{path} has no header and state: {why_no_head}")
    (_, header_bytes), (_, state_bytes) = head
    try:
        tape_format = msgspec.msgpack.decode(header_bytes, type=Formatted).format
        if tape_format != FORMAT:  # older cores have decided differently
            raise OtherVersionError(f"{path} {written_by_other(tape_format)}: use that version")
        header = msgspec.msgpack.decode(header_bytes, type=Header)
        state = unpack(*msgspec.msgpack.decode(state_bytes, type=tuple[str, bytes]))
    except (RecordError, msgspec.MsgspecError) as error:
        raise OtherVersionError(f"{path} is from another version of Atoll: {error}") from error
    return Tape(path, header, state, num_entries, torn, damage, ended=last_kind == END)


class _BadFrame(ValueError):
    """A frame is incomplete or damaged.

    `is_torn` means that nothing follows, so the process was probably killed while writing it.
    """

    def __init__(self, text: str, is_torn: bool):
        super().__init__(text)
        self.is_torn = is_torn


def _frames(path: Path) -> Iterator[tuple[int, bytes]]:
    """The type and payload of each frame. Raises _BadFrame at the first bad one."""
    with path.open("rb") as file:
        while frame_header := file.read(FRAME.size):
            if len(frame_header) < FRAME.size:
                raise _BadFrame(f"{len(frame_header)} bytes of a frame", is_torn=True)
            length, crc, kind = FRAME.unpack(frame_header)
            offset = file.tell()
            payload = file.read(length)
            if len(payload) < length:
                is_torn = not _has_wrong_length(kind, crc, payload)
                raise _BadFrame(f"{len(payload)} of {length} bytes of a frame", is_torn)
            if checksum(kind, payload) != crc:
                rest = file.read()
                # A power loss can garble the last frame, or leave zeros at the end of the file.
                is_all_zeros = not any(frame_header + payload + rest)
                is_torn = not rest or is_all_zeros
                raise _BadFrame(f"a checksum doesn't match at byte {offset}", is_torn)
            yield kind, payload


def _has_wrong_length(kind: int, crc: int, rest: bytes) -> bool:
    """Whether a frame that seems to be cut off really has a damaged length field.

    `rest` is the file after the frame's header. The length is wrong if the file was closed
    properly, or if some prefix of `rest` matches the frame's checksum.
    """
    was_closed = rest.endswith(frame(END, b""))
    return was_closed or crc in _prefix_checksums(kind, rest)


def _prefix_checksums(kind: int, data: bytes) -> Iterator[int]:
    """`checksum(kind, data[:n])` for n = 0, 1, ..., len(data), computed in one pass."""
    return accumulate(
        data, lambda so_far, byte: crc32(bytes((byte,)), so_far), initial=checksum(kind, b"")
    )
