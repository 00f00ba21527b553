"""Which files of a run are kept, also if the disk is full."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from atoll.common.store import DiskFailed
from atoll.common.store.disk import Disk
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.chain import ALL, Chain, Stored, version_name
from atoll.common.store.log.entries import Decided
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.retention import Retention, excess_milestones, make_room
from atoll.common.store.log.snapshots import Kept, Snapshot, write_snapshot
from atoll.common.store.log.writer import begin_run, take_over
from common.store.log.test_disk import snapshot_of
from common.store.log.test_owners import facts_of


def test_newest_snapshots_and_one_per_share_of_the_budget_are_kept() -> None:
    keep = Retention(num_permanent=4, budget=400)
    kept: tuple[Kept, ...] = ()
    for entry, spent in enumerate([40, 90, 130, 170, 210, 250, 290], start=1):
        before = kept[-1].spent if kept else 0
        kept = keep.kept([*kept, Kept(entry, 9 * spent, spent, keep.milestone(before, spent))])
    assert [each.spent for each in kept] == [130, 210, 250, 290]
    assert keep.reason(kept[0], kept) == "the first after 25% of the budget"


@pytest.mark.parametrize(
    ("free_bytes", "given_up"), [(9000, []), (5000, [2]), (1000, [1, 2]), (0, [1, 2, 3])]
)
def test_on_a_short_disk_undone_snapshots_go_first_and_then_the_oldest(
    tmp_path: Path, free_bytes: int, given_up: list[int]
) -> None:
    blobs = FolderBlobs(tmp_path)
    kept = [Kept(entry, 0, 0, f"{entry}0%", is_undone=entry == 2) for entry in (1, 2, 3)]
    for entry in (1, 2, 3):
        full = Stored(version_name(0, entry, 1, entry, ALL), "", ("",), 0, 1000, 0.0)
        write_snapshot(blobs, Snapshot(entry, "", 1, (), {}, None, {}, {0: Chain(full)}, b"", ()))
    assert [one.entry for one in excess_milestones(blobs, kept, {}, free_bytes)] == given_up


def test_long_run_keeps_few_files_but_all_facts(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    writer, snapshot, facts = begin_run(blobs, "run", {}), None, []
    for number in range(60):
        if number % 20 == 19:
            writer = take_over(blobs, read_run(blobs))
        writer.append([Decided(number, "number", ())])
        facts.append(number)
        if number % 5 == 4:
            snapshot = snapshot_of(blobs, writer, facts, snapshot)
    assert facts_of(read_run(blobs)) == facts
    assert len(blobs.names("snap")) == 2 and len(blobs.names("f")) == 2
    # Five since the older snapshot, and those with which the four owners began.
    assert len(blobs.names("log")) == 5 + 4


def test_run_survives_a_damaged_snapshot_after_a_full_disk(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    writer, snapshot = begin_run(blobs, "run", {}), None
    for number in range(2):
        writer.append([Decided(number, "number", ())])
        snapshot = snapshot_of(blobs, writer, list(range(number + 1)), snapshot)
    assert snapshot is not None
    assert make_room(blobs, snapshot).kept == snapshot.kept[-1:]
    assert len(blobs.names("f")) == 1, "the older snapshot's model has made room"
    (tmp_path / blobs.names("snap")[-1]).write_bytes(b"damaged")
    assert facts_of(read_run(blobs)) == [0, 1]


def test_run_with_a_missing_folder_does_not_start_again(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path / "run")
    writer = begin_run(blobs, "run", {})
    (tmp_path / "run").rename(tmp_path / "aside")
    with pytest.raises(DiskFailed):
        writer.append([])
    with pytest.raises(DiskFailed, match="has disappeared"):
        blobs.create("snap/000000000001", b"")
    assert not (tmp_path / "run").exists()
    (tmp_path / "aside").rename(tmp_path / "run")
    writer.append([])


def test_disk_without_hard_links_is_refused_with_the_fix(tmp_path: Path) -> None:
    class NoLinks(Disk):
        def link(self, source: Path, target: Path) -> None:
            raise OSError(errno.EOPNOTSUPP, "not supported")

    with pytest.raises(Exception, match="use a local disk or NFS"):
        begin_run(FolderBlobs(tmp_path, NoLinks()), "run", {})
