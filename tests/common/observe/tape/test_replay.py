"""Replaying tapes: any change is found, and torn ends are reported."""

from __future__ import annotations

import random
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from atoll.common.observe.tape.format import FRAME, HEADER, STATE, frame, tape_files
from atoll.common.observe.tape.read import TapeError, read_tape
from atoll.common.observe.tape.verify import REPLAY, WHOLE, VerifyReport, verify
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.reasons import Reason
from common.observe.tape.edit import Change, edit, encode, on_effect, on_event, on_news_sent, once
from common.observe.tape.recorded import stormy_run


@pytest.fixture(scope="module")
def good(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("good")
    stormy_run(root, seed=11)
    return root


@pytest.fixture
def tape(good: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(good, tmp_path / "tape"))


def detail(report: VerifyReport, rule: str) -> str:
    return next(each.detail for each in report.checks if each.name == rule)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_runs_with_other_settings_verify(tmp_path: Path, seed: int) -> None:
    chosen: dict[str, Any] = [
        {"receipt": "overwrite", "unmerged": "drop", "K": 2},
        {"receipt": "keep", "tau": 3},
        {"K": "all", "look_ahead": 2},
        {"on_quorum_loss": "degrade", "K": 3, "max_staleness": 0, "silence_s": 10, "beat_s": 1},
    ][seed]
    stormy_run(tmp_path, seed, **chosen)
    report = verify(tmp_path)
    assert report.ok, [check for check in report.checks if not check.ok]


CHANGES: dict[str, tuple[str, Change]] = {
    "tokens of a merge": ("syncer", on_effect(fx.Merge, lambda m: replace(m, merged_tokens=1))),
    "a reason code": ("l0", on_effect(fx.CutOrder, lambda o: replace(o, reason=Reason("whim")))),
    "tau of a call": ("syncer", on_news_sent(lambda each: replace(each, tau=each.tau + 1))),
    "steps of a boundary": ("l0", on_event(ev.StepBoundary, lambda b: replace(b, step=b.step + 1))),
    "an effect less": ("l2", lambda e: replace(e, effects=e.effects[:-1])),
    "an event less": ("syncer", lambda e: None if isinstance(e.event, ev.Merged) else e),
    "an epoch that goes back": ("syncer", on_event(ev.Restarted, lambda r: replace(r, epoch=0))),
}


@pytest.mark.parametrize("what", CHANGES)
@pytest.mark.slow
def test_changed_entry_is_found(tape: Path, what: str) -> None:
    party, change = CHANGES[what]
    assert edit(tape, party, once(change)) == 1
    assert party in detail(verify(tape), REPLAY)


@pytest.mark.slow
def test_flipped_byte_is_found(good: Path, tmp_path: Path) -> None:
    dice = random.Random(7)
    path = Path(shutil.copytree(good / "syncer", tmp_path / "syncer")) / "00000001.tape"
    data = path.read_bytes()
    for _ in range(10):
        changed = bytearray(data)
        at = dice.randrange(len(data))
        changed[at] ^= 1 << dice.randrange(8)
        path.write_bytes(changed)
        report = verify(tmp_path)
        assert not report.ok, at


@pytest.mark.slow
def test_wrong_length_in_a_killed_syncers_tape_is_not_a_torn_end(tape: Path) -> None:
    path = tape / "syncer" / "00000001.tape"
    assert not read_tape(path).ended
    data, at = bytearray(path.read_bytes()), 0
    for _ in range(5):
        at += FRAME.size + FRAME.unpack_from(data, at)[0]
    data[at + 3] = 1  # the highest byte of the sixth frame's length
    path.write_bytes(data)
    assert read_tape(path).damage


def test_tape_of_another_format_is_refused(tape: Path) -> None:
    """Its run can't be checked, so `verify` must not report success."""
    (_, path), *_ = tape_files(tape / "l0")
    header = encode({"party": "l0", "role": "shard", "format": 2})
    path.write_bytes(frame(HEADER, header) + frame(STATE, b""))
    with pytest.raises(TapeError, match=r"another version of Atoll \(format 2"):
        verify(tape)


@pytest.mark.slow
def test_tape_with_a_torn_last_entry_is_valid_up_to_there(tape: Path) -> None:
    _, path = tape_files(tape / "l3")[-1]
    whole, before = path.read_bytes()[:-9], read_tape(path)
    assert before.ended
    for pseudo_gradient in (1, 5, 20):
        path.write_bytes(whole[:-pseudo_gradient])
        verified = verify(tape)
        assert verified.ok
        assert str(path) in verified.torn[0]
        assert f"after entry {before.num_entries - 1}" in verified.torn[0]


def test_a_first_frame_that_was_half_written_is_torn(tape: Path) -> None:
    _, path = tape_files(tape / "l3")[-1]
    (path.parent / "00000002.tape").write_bytes(path.read_bytes()[:20])
    report = verify(tape)
    assert report.ok and "has no header" in report.torn[0]


def test_zeros_at_the_end_are_a_torn_tail(tape: Path) -> None:
    _, path = tape_files(tape / "l3")[-1]
    path.write_bytes(path.read_bytes() + bytes(64))
    report = verify(tape)
    assert report.ok and report.torn


@pytest.mark.parametrize(
    ("data", "says"),
    [(None, "a file is missing"), (b"not a tape at all, whatever its name says", "no header")],
)
def test_missing_files_and_other_files_are_damage(
    tape: Path, data: bytes | None, says: str
) -> None:
    (_, path), (_, last) = tape_files(tape / "syncer")
    if data:
        path.write_bytes(data)
    else:
        last.rename(last.with_name("00000003.tape"))
    assert says in detail(verify(tape), WHOLE)
