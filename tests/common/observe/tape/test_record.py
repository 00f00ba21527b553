"""Writing tapes. Errors never stop the run."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from atoll.common.observe.tape.format import Header
from atoll.common.observe.tape.read import TapeError, read_tapes
from atoll.common.observe.tape.record import TapeWriter
from atoll.core import events as ev
from atoll.core.messages import LearnerReport
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.core import SyncerCore

SETTINGS = ProtocolSettings(P=2, H=4)
RUN = RunSettings("run", "layout", 10**9)
HEADER = Header(party="syncer", role="syncer", settings=SETTINGS, run=RUN)


def begin(root: Path) -> tuple[SyncerCore, TapeWriter]:
    core = SyncerCore(SETTINGS, RUN)
    return core, TapeWriter(root, HEADER, core.state)


def test_recorded_entries_read_back_in_order(tmp_path: Path) -> None:
    for _ in range(2):
        core, writer = begin(tmp_path)
        seen = []
        for now_s, event in (
            (0.1, LearnerReport("lab", "p1", "layout", 1)),
            (1 / 3, ev.InitialStored(1, "x")),
        ):
            effects = core.handle(now_s, event)
            seen.append((now_s, event, effects))
            writer.record(now_s, event, effects)
        writer.close()
    tapes = read_tapes(tmp_path).tapes
    assert [tape.path.name for tape in tapes] == ["00000001.tape", "00000002.tape"]
    for tape in tapes:
        assert [(e.now_s, e.event, e.effects) for e in tape.entries()] == seen
        assert tape.ended and not tape.torn and tape.header.settings == SETTINGS


def test_buffered_entries_are_written_after_a_second(tmp_path: Path) -> None:
    _, writer = begin(tmp_path)
    for now_s, written in ((5.0, 1), (5.5, 1), (6.0, 3)):
        writer.record(now_s, ev.Tick(), [])
        (tape,) = read_tapes(tmp_path).tapes
        assert (tape.num_entries, tape.ended, tape.torn) == (written, False, "")
    writer.close()


class FullDisk:
    """A file on a full disk."""

    def write(self, data: bytes) -> int:
        raise OSError(28, "No space left on device")

    def close(self) -> None:
        raise OSError(5, "Input/output error")


def test_failing_disk_ends_the_tape_with_one_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, writer = begin(tmp_path)
    writer._stop("")
    writer._file = FullDisk()  # type: ignore[assignment]
    with caplog.at_level(logging.ERROR):
        for now_s in (1.0, 2.0):
            writer.record(now_s, ev.Tick(), [])
        writer.close()
    assert "No space left" in writer.stopped and "the run continues" in writer.stopped
    assert caplog.messages.count(writer.stopped) == 1


def test_entry_that_cannot_be_encoded_ends_the_tape(tmp_path: Path) -> None:
    for event in (object(), LearnerReport("lab", "p1", "layout", 1 << 70)):
        _, writer = begin(tmp_path)
        writer.record(0.0, event, [])
        assert "ends here" in writer.stopped
    (tmp_path / "file").write_text("")
    _, writer = begin(tmp_path / "file")
    assert "ends here" in writer.stopped


def test_no_tape_is_an_error_that_says_what_to_name(tmp_path: Path) -> None:
    with pytest.raises(TapeError, match="no folder"):
        read_tapes(tmp_path / "nowhere")
    with pytest.raises(TapeError, match="pass a run's folder"):
        read_tapes(tmp_path)
