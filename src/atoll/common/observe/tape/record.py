"""Writes a tape: a recording of every event that a core handles, with its time and effects.

A *core* is the state machine of the syncer or of a learner, and its *effects* are its decisions.
`atoll verify` replays tapes to check a run.

The code that runs the core creates a writer before the core's first event, and calls `record` after
each `handle`. About once a second, the recorded events are written to disk. Long tapes are split
into files, and the oldest files are deleted.

A tape must never disturb the run. If something can't be recorded, for example because the disk is
full, recording stops and one error is logged. Only one thread may use a writer at a time.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import BinaryIO

import msgspec

from atoll import __version__
from atoll.common.observe.tape.format import END, ENTRY, HEADER, STATE, Header, frame, tape_files
from atoll.common.protocol.records import RecordError, kind_of, pack
from atoll.core.effects import Effect
from atoll.deleting import delete_file

BUFFER_BYTES = 64 << 10
FLUSH_S = 1.0
FILE_BYTES = 64 << 20
KEPT_BYTES = 8 * FILE_BYTES
"""The space limit for all tape files of the syncer, or of one learner."""
_WRITE_ERRORS = (OSError, RecordError, msgspec.MsgspecError, UnicodeError, OverflowError, TypeError)

log = logging.getLogger("atoll.observe.tape")


class TapeWriter:
    """Writes the tape for one process.

    `state` must be the core's own object, not a copy: each new file begins with its current value.
    """

    def __init__(self, root: Path, header: Header, state: object):
        self.stopped = ""
        """Why the tape has ended. Empty while it is recording."""
        self._directory = root / header.party
        self._header = msgspec.structs.replace(header, atoll_version=__version__)
        self._state = state
        self._file: BinaryIO | None = None
        self._file_bytes = 0
        self._buffer = bytearray()
        self._encode = msgspec.msgpack.Encoder().encode
        self._flushed_s = 0.0
        self._guarded(self._begin)

    def record(self, now_s: float, event: object, effects: Sequence[Effect]) -> None:
        """Record an event and its effects."""

        def write() -> None:
            packed = [(kind_of(effect), effect) for effect in effects]
            self._buffer += frame(ENTRY, self._encode((now_s, kind_of(event), event, packed)))
            if len(self._buffer) >= BUFFER_BYTES or now_s >= self._flushed_s + FLUSH_S:
                self._flushed_s = now_s
                self._flush()
            if self._file_bytes >= FILE_BYTES:
                self._end()
                self._begin()

        self._guarded(write)

    def close(self) -> None:
        """End the tape, and mark it as complete."""
        self._guarded(self._end)
        self._stop("closed")

    def _begin(self) -> None:
        """Start the next file, and delete the oldest ones if there are too many."""
        self._directory.mkdir(parents=True, exist_ok=True)
        files = tape_files(self._directory)
        number = files[-1][0] + 1 if files else 1
        self._file = (self._directory / f"{number:08d}.tape").open("xb", buffering=0)
        self._file_bytes = 0
        self._buffer += frame(HEADER, self._encode(self._header))
        self._buffer += frame(STATE, self._encode(pack(self._state)))
        self._flush()
        left_bytes = KEPT_BYTES - FILE_BYTES
        for _, path in reversed(files):
            left_bytes -= path.stat().st_size
            if left_bytes < 0:
                delete_file(path)

    def _end(self) -> None:
        self._buffer += frame(END, b"")
        self._flush()
        if self._file is not None:
            self._file.close()

    def _flush(self) -> None:
        while self._buffer and self._file is not None:
            written = self._file.write(self._buffer)
            self._file_bytes += written
            del self._buffer[:written]

    def _guarded(self, action: Callable[[], None]) -> None:
        """Run `action` unless the tape has ended. If it fails, log the error and end the tape."""
        if self.stopped:
            return
        try:
            action()
        except _WRITE_ERRORS as error:
            self._stop(
                f"the tape for {self._header.party} ends here, but the run continues: {error}"
            )
            log.error("%s", self.stopped)

    def _stop(self, why: str) -> None:
        self.stopped = self.stopped or why
        file, self._file = self._file, None
        if file is not None:
            try:
                file.close()
            except OSError as error:
                log.error("can't close the tape for %s: %s", self._header.party, error)
