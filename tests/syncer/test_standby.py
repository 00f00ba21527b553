"""When a standby tries to take over. tests/runs has whole takeovers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from atoll.common.store.log import Fenced
from atoll.common.store.log.entries import Stopped, entry_name
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.common.store.log.snapshots import Snapshot, write_snapshot
from atoll.common.store.log.writer import Writer, begin_run, take_over
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.syncer.standby import EXIT, TAKE_OVER, WAIT, OwnerWatch
from syncer.client import RUN, SECRET, Http, serving, settings_of, until


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def watched(root: Path) -> tuple[OwnerWatch, Clock]:
    clock = Clock()
    return OwnerWatch(blobs_of(root, RUN), silence_s=5.0, clock=clock), clock


def owned(root: Path) -> Writer:
    return begin_run(blobs_of(root, RUN), RUN, {})


def test_standby_waits_until_the_owner_is_silent(tmp_path: Path) -> None:
    owner = owned(tmp_path)
    watch, clock = watched(tmp_path)
    for _ in range(5):
        owner.append([])
        decision = watch.poll()
        assert (decision.action, decision.entry) == (
            WAIT,
            owner.number,
        ) and "active syncer" in decision.why
        clock.now_s += 4.9
    assert watch.poll().action == WAIT
    clock.now_s += 5.0
    decision = watch.poll()
    assert decision.action == TAKE_OVER and "has been silent for 10 s" in decision.why


def test_standby_that_fell_behind_takes_over_at_the_real_end(tmp_path: Path) -> None:
    owner, blobs = owned(tmp_path), blobs_of(tmp_path, RUN)
    watch, clock = watched(tmp_path)
    watch.poll()
    owner.append([])
    at = (owner.number, owner.digest, owner.epoch, owner.owners)
    write_snapshot(blobs, Snapshot(*at, {}, None, {}, {}, b"", ()))
    blobs.delete([entry_name(2)])
    owner.append([])
    clock.now_s += 3600.0
    assert watch.poll().action == WAIT, "the owner may be alive"
    clock.now_s += 5.0
    decision = watch.poll()
    assert (decision.action, decision.entry) == (TAKE_OVER, owner.number)


def test_new_owner_gets_the_full_time_again(tmp_path: Path) -> None:
    old = owned(tmp_path)
    watch, clock = watched(tmp_path)
    watch.poll()
    clock.now_s += 60.0
    blobs = blobs_of(tmp_path, RUN)
    take_over(blobs, read_run(blobs))
    assert watch.poll().action == WAIT
    with pytest.raises(Fenced, match="epoch 2"):
        old.append([])
    clock.now_s += 5.0
    assert watch.poll().action == TAKE_OVER


@pytest.mark.parametrize(("has_ended", "do"), [(False, TAKE_OVER), (True, EXIT)])
def test_stopped_owner_tells_whether_the_run_is_over(
    tmp_path: Path, has_ended: bool, do: str
) -> None:
    owned(tmp_path).append([Stopped(has_ended)])
    decision = watched(tmp_path)[0].poll()
    assert decision.action == do and "has stopped" in decision.why


def test_standby_does_not_interrupt_a_long_rollback(tmp_path: Path) -> None:
    owned(tmp_path)
    blobs = blobs_of(tmp_path, RUN)
    take_over(blobs, read_run(blobs), is_rollback=True)
    watch, clock = watched(tmp_path)
    watch.poll()
    clock.now_s += 60.0
    assert watch.poll().action == WAIT
    clock.now_s += 600.0
    assert watch.poll().action == TAKE_OVER, "the rollback must have been killed"


def test_standby_waits_for_a_missing_run(tmp_path: Path) -> None:
    assert watched(tmp_path)[0].poll().action == WAIT


TOO_LONG = "x" * 300
"""A link to itself. Reading it is an error, not a missing file."""


@contextmanager
def out_of_sight(run: Path) -> Iterator[None]:
    aside = run.with_name("aside")
    run.rename(aside)
    run.symlink_to(TOO_LONG)
    try:
        yield
    finally:
        run.unlink()
        aside.rename(run)


def test_unreadable_disk_does_not_count_as_silence(tmp_path: Path) -> None:
    owned(tmp_path)
    watch, clock = watched(tmp_path)
    assert watch.poll().action == WAIT
    clock.now_s += 60.0
    with out_of_sight(tmp_path / RUN):
        decision = watch.poll()
    assert decision.action == WAIT and "can't read the run's log" in decision.why
    assert watch.poll().action == WAIT, "nobody could see whether it wrote"
    clock.now_s += 5.0
    assert watch.poll().action == TAKE_OVER


def test_standby_does_not_take_over_a_run_that_continued(tmp_path: Path) -> None:
    owner = owned(tmp_path)
    seen = owner.number
    owner.append([])
    options = SyncerOptions(tmp_path, SECRET, after_entry=seen)
    with pytest.raises(Fenced, match="came back while this standby"):
        SyncerService(settings_of(), options).start()
    owner.append([])


def test_idle_syncer_keeps_writing_signs_of_life(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        http = Http(service.address.port)
        first = http.status()["entry"]
        until(lambda: http.status()["entry"] > first, "a sign of life")
        http.close()
    assert read_run(blobs_of(tmp_path, RUN)).entries[-1].facts == (Stopped(has_ended=False),)


def test_idle_syncer_notices_that_its_run_was_taken_over(tmp_path: Path) -> None:
    service = SyncerService(settings_of(), SyncerOptions(tmp_path, SECRET, new=True))
    service.start()
    blobs = blobs_of(tmp_path, RUN)
    while True:
        try:
            take_over(blobs, read_run(blobs))
            break
        except Fenced:
            continue  # it has just written its sign of life
    assert service.wait(60.0)
    assert isinstance(service.error, Fenced)
    service.stop()
