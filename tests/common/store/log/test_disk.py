"""A run's log if the process dies, the power fails or the disk breaks at any operation."""

from __future__ import annotations

import errno
from collections.abc import Callable
from pathlib import Path

import pytest

from atoll.common.store import DiskFailed, DiskFull, StoreError
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log import Fenced, LogDamaged, RunNotFound
from atoll.common.store.log.chain import ALL, Chain, Stored, tile_name, version_name
from atoll.common.store.log.entries import Decided
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.retention import Retention, remove_unneeded
from atoll.common.store.log.snapshots import Kept, Snapshot, write_snapshot
from atoll.common.store.log.writer import Writer, begin_run, take_over
from common.store.log.test_owners import facts_of
from faulty_disk import Crashed, Faults, FaultyDisk

NUM_FACTS = 6
KEEP = Retention()


def snapshot_of(
    blobs: FolderBlobs, writer: Writer, facts: list[int], before: Snapshot | None
) -> Snapshot:
    """Write a snapshot with the run's state and one version of one fragment."""
    name = version_name(0, len(facts), writer.epoch, writer.number, ALL)
    blobs.create(tile_name(name, 0), b"all values")
    kept = KEEP.kept([*(before.kept if before else ()), Kept(writer.number, 0, 0, "")])
    chains = {0: Chain(Stored(name, "", ("",), 0, 0, 0.0))}
    at = (writer.number, writer.digest, writer.epoch, writer.owners)
    core = repr(facts).encode()
    found = Snapshot(*at, {}, None, {}, chains, core, kept)
    write_snapshot(blobs, found)
    remove_unneeded(blobs, found)
    return found


class Script:
    """Two owners write a run. `told` was acknowledged, `tried` may have been written."""

    def __init__(self, root: Path, disk: FaultyDisk) -> None:
        self.blobs = FolderBlobs(root, disk)
        self.told: list[int] = []
        self.tried: list[int] = []

    def run(self) -> None:
        writer = begin_run(self.blobs, "reef", {})
        self._work(writer, None)
        run = read_run(self.blobs)
        writer = take_over(self.blobs, run)
        self.blobs.remove_leftovers()
        assert facts_of(run) == self.told
        self._work(writer, run.snapshot)

    def _work(self, writer: Writer, before: Snapshot | None) -> None:
        for number in range(NUM_FACTS):
            self.tried = [len(self.told)]
            writer.append([Decided(len(self.told), "number", ())])
            self.told, self.tried = self.told + self.tried, []
            if number in (1, 3):
                before = snapshot_of(self.blobs, writer, self.told, before)


def check(root: Path, script: Script) -> None:
    """Check what the next owner reads, and that it can continue."""
    blobs = FolderBlobs(root)
    try:
        run = read_run(blobs)
    except RunNotFound:
        assert script.told == []
        return
    found = facts_of(run)
    assert found in (script.told, script.told + script.tried)
    writer = take_over(blobs, run)
    blobs.remove_leftovers()
    writer.append([Decided(77, "number", ())])
    snapshot_of(blobs, writer, [*found, 77], run.snapshot)
    assert facts_of(read_run(blobs)) == [*found, 77]
    assert blobs.names(".new") == []


def num_operations(tmp_path: Path) -> int:
    disk = FaultyDisk(tmp_path / "graveyard")
    (tmp_path / "graveyard").mkdir()
    Script(tmp_path / "count", disk).run()
    return disk.num_operations


def crash_everywhere(tmp_path: Path, after: Callable[[FaultyDisk], None]) -> None:
    total = num_operations(tmp_path)
    assert total > 100
    for at in range(1, total + 1):
        home = tmp_path / str(at)
        (home / "graveyard").mkdir(parents=True)
        disk = FaultyDisk(home / "graveyard", Faults(crash_at=at))
        script = Script(home / "run", disk)
        with pytest.raises(Crashed):
            script.run()
        after(disk)
        check(home / "run", script)


@pytest.mark.slow
def test_syncer_killed_at_any_disk_operation_loses_nothing(tmp_path: Path) -> None:
    crash_everywhere(tmp_path, FaultyDisk.give_back_descriptors)


@pytest.mark.parametrize("unsynced", ["lost", "garbage"])
@pytest.mark.slow
def test_power_loss_at_any_disk_operation_loses_nothing(tmp_path: Path, unsynced: str) -> None:
    crash_everywhere(tmp_path, lambda disk: disk.lose_power(unsynced))


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
def test_disk_error_during_an_entry_writes_all_or_nothing(tmp_path: Path, code: int) -> None:
    at, is_over = 0, False
    while not is_over:
        at += 1
        home = tmp_path / str(at)
        (home / "graveyard").mkdir(parents=True)
        disk = FaultyDisk(home / "graveyard")
        blobs = FolderBlobs(home / "run", disk)
        writer = begin_run(blobs, "reef", {})
        disk.faults.error_at, disk.faults.error_code = disk.num_operations + at, code
        try:
            writer.append([Decided(1, "number", ())])
            is_over = disk.num_operations < disk.faults.error_at
        except (DiskFull, DiskFailed):
            writer.append([Decided(1, "number", ())])
        disk.faults = Faults()
        writer.append([Decided(2, "number", ())])
        assert facts_of(read_run(FolderBlobs(home / "run"))) == [1, 2]
    assert at > 4


def damage(path: Path, how: str) -> None:
    body = bytearray(path.read_bytes())
    if how == "gone":
        path.unlink()
    elif how == "cut":
        path.write_bytes(body[: len(body) // 2])
    else:
        body[len(body) // 3] ^= 1
        path.write_bytes(body)


@pytest.mark.parametrize("how", ["flipped", "cut", "gone"])
def test_damaged_file_is_worked_around_or_refused_and_never_deleted(
    tmp_path: Path, how: str
) -> None:
    (tmp_path / "graveyard").mkdir()
    script = Script(tmp_path / "whole", FaultyDisk(tmp_path / "graveyard"))
    script.run()
    names = script.blobs.names("log") + script.blobs.names("snap")
    outcomes = []
    for name in names:
        run = tmp_path / "copy"
        copy = FolderBlobs(run)
        for each in names:
            copy.create(each, (tmp_path / "whole" / each).read_bytes())
        damage(run / name, how)
        before = {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}
        try:
            found = facts_of(read_run(copy))
            # The last entry can go without a trace, as if it had never been written.
            is_last = how == "gone" and name == script.blobs.names("log")[-1]
            assert found == (script.told[:-1] if is_last else script.told)
            outcomes.append("worked around")
        except LogDamaged as error:
            outcomes.append(f"refused, and {str(error).startswith(name)}")
        assert before == {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}
        copy.delete(copy.names("log") + copy.names("snap"))
    assert set(outcomes) == {"worked around", "refused, and True"}


def test_previous_owner_can_no_longer_write(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    first = begin_run(blobs, "reef", {})
    second = take_over(blobs, read_run(blobs))
    second.append([Decided(1, "number", ())])
    with pytest.raises(Fenced, match=r"process \d+ on .*, epoch 2"):
        first.append([Decided(1, "number", ())])
    with pytest.raises(StoreError):
        first.append([])
