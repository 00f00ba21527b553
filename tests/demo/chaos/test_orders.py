"""Simulated full disks, torn files and clock jumps."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest

from atoll.common.store import DiskFull
from atoll.common.store.folder import TEMPORARY, FolderBlobs
from atoll.common.store.log.entries import Decided
from atoll.common.store.log.reader import read_run
from atoll.common.store.log.writer import begin_run
from atoll.demo.chaos.faults import tear_log, tear_snapshot
from atoll.demo.chaos.orders import DISK_FULL, DiskOnOrders, order_for
from common.store.log.test_disk import snapshot_of
from common.store.log.test_owners import facts_of


def test_ordered_full_disk_loses_nothing(tmp_path: Path) -> None:
    orders = tmp_path / "orders"
    orders.mkdir()
    disk = DiskOnOrders(orders)
    blobs = FolderBlobs(tmp_path / "run", disk)
    assert blobs.create("log/1", b"before")
    (orders / DISK_FULL).touch()
    assert disk.free_bytes(tmp_path) == 0
    with pytest.raises(DiskFull):
        blobs.create("log/2", b"during")
    (orders / DISK_FULL).unlink()
    assert blobs.create("log/2", b"after")
    assert [blobs.get(name) for name in blobs.names("log")] == [b"before", b"after"]


def test_half_written_entry_is_ignored_and_removed_at_the_next_start(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    begin_run(blobs, "run", {}).append([Decided(1, "number", ())])
    assert "bytes of an entry after 000000000002" in tear_log(tmp_path)
    run = read_run(blobs)
    assert run.end.number == 2
    blobs.remove_leftovers()
    assert blobs.names(TEMPORARY) == []


def test_torn_snapshot_is_skipped_and_only_one_is_torn(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    writer, snapshot = begin_run(blobs, "run", {}), None
    assert "no damage" in tear_snapshot(tmp_path)
    for number in range(3):
        writer.append([Decided(number, "number", ())])
        snapshot = snapshot_of(blobs, writer, list(range(number + 1)), snapshot)
    assert "is gone" in tear_snapshot(tmp_path)
    assert "no damage" in tear_snapshot(tmp_path)
    run = read_run(blobs)
    assert facts_of(run) == [0, 1, 2]
    assert run.snapshot is not None and run.snapshot.entry == 3
    assert "is damaged" in run.notes[0] and "instead" in run.notes[0]


def test_wall_clock_of_one_process_jumps_on_orders(tmp_path: Path) -> None:
    """This takes place in another process, so that our clock stays right."""
    program = (
        "import sys, pathlib, time; from atoll.demo.chaos.orders import jump_on_orders\n"
        "jump_on_orders(pathlib.Path(sys.argv[1]), 'site-1')\n"
        "for line in sys.stdin: print(time.time(), time.time_ns(), time.monotonic(), flush=True)\n"
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdin is not None and process.stdout is not None
        jumps = []
        for order in ("", "clock", "clock_syncer", "noise", ""):
            if order:
                order_for(tmp_path, "site-1").write_text(order)
            else:
                order_for(tmp_path, "site-1").unlink(missing_ok=True)
            order_for(tmp_path, "site-2").write_text("clock")
            process.stdin.write("now\n")
            process.stdin.flush()
            time_s, time_ns, monotonic_s = map(float, process.stdout.readline().split())
            assert abs(time_ns / 1e9 - time_s) < 60
            assert abs(monotonic_s - time.monotonic()) < 60
            jumps.append(round((time_s - time.time()) / 3600))
        process.stdin.close()
    assert jumps == [0, 1, 1, 0, 0]
