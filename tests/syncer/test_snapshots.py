"""A real syncer's files, with several tiles per fragment: through folds, clean-ups, rollbacks and
moves, on disks that are short, and with readers and replaced syncers in between.
"""

from __future__ import annotations

import errno
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from atoll.common.protocol.invite import write_invite
from atoll.common.store import DiskFull
from atoll.common.store.disk import Disk
from atoll.common.store.interface import Blobs
from atoll.common.store.log import Fenced, RunNotFound, rollback
from atoll.common.store.log.chain import Chain
from atoll.common.store.log.moving import move_run
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.common.store.log.rollback import roll_back
from atoll.common.store.log.snapshots import read_snapshot
from atoll.common.store.log.versions import stored_model
from atoll.launcher.model import parameters
from atoll.launcher.model.parameters import NotPublishedError
from atoll.launcher.model.sources import from_store, from_syncer
from atoll.learner.follower import follow_run
from atoll.simulator.blobs import MemoryBlobs
from atoll.syncer.driver import SyncerDriver
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.snapshot_store import SNAPSHOT_DELETED
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.flat import gather
from cli.served import command
from syncer.client import (
    RUN,
    SECRET,
    Client,
    Merger,
    begun,
    layout_of,
    operators_invite,
    serving,
    settings_of,
    thetas,
    until,
)
from tiled import copy_of, digest_of

pytestmark = pytest.mark.slow
LAYOUT = replace(layout_of(rows=48), tile_numel=256)
SETTINGS = replace(settings_of(snapshot_every_merges=8), tile_numel=256)


class WatchedDisk(Disk):
    """Records each file that appears or disappears. `before` may delay or refuse a new one."""

    def __init__(self) -> None:
        self.changes: list[tuple[str, bytes | None]] = []
        self.before: Callable[[str], None] = lambda _: None
        self.room_bytes: Callable[[], int] = lambda: 1 << 40
        self._lock = threading.Lock()

    def link(self, source: Path, target: Path) -> None:
        self.before(name := str(target).rpartition(f"/{RUN}/")[2])
        with self._lock:
            super().link(source, target)
            self.changes.append((name, source.read_bytes()))

    def unlink(self, path: Path) -> None:
        with self._lock:
            super().unlink(path)
            if ".new" not in path.parts:
                self.changes.append((str(path).rpartition(f"/{RUN}/")[2], None))

    def fsync(self, fd: int) -> None:
        """Not needed here, and slow."""

    def fsync_dir(self, path: Path) -> None:
        """Not needed here, and slow."""

    def free_bytes(self, path: Path) -> int:
        return self.room_bytes()


class Site:
    """A learner. `seen` has the digest of the values of each version that it has downloaded."""

    def __init__(self, root: Path, settings: SyncerSettings = SETTINGS) -> None:
        self.settings = settings
        self.root, self.disk, self.blobs = root, WatchedDisk(), blobs_of(root, RUN)
        self.seen: dict[tuple[int, int], str] = {}

    @contextmanager
    def served(self) -> Iterator[SyncerService]:
        with serving(self.root, self.settings, new=not self.seen, disk=self.disk) as service:
            self.join(service)
            with closing(self.merger.client):
                yield service

    def join(self, service: SyncerService) -> None:
        self.service, port = service, service.address.port
        if self.seen:
            (client := Client(port, process=f"p{port}", layout=LAYOUT)).hello()
        else:
            client = begun(port, layout=LAYOUT)
        self.merger, self.held = Merger(client), {}
        for fragment in range(2):
            self.merger.versions[fragment] = self._download(fragment)

    def rounds(self, number: int = 1) -> None:
        for _ in range(number):
            self._download(self.merger.round().fragment)

    def until_folded(self, times: int = 1) -> None:
        """Do rounds until both fragments have new full copies, and their snapshot is written."""
        for _ in range(times):
            before = [chain.full for chain in self.chains().values()]
            for _ in range(30):
                if not any(chain.full in before for chain in self.chains().values()):
                    break
                self.rounds()
                self.settle()
            else:
                raise AssertionError("nothing is folded")

    def settle(self) -> None:
        driver = self.service.driver
        until(lambda: driver.context.control.ask(is_idle, driver).result(), "the snapshot")

    def chains(self) -> dict[int, Chain]:
        return self.service.driver.open_run().parameters.chains

    def _download(self, fragment: int) -> int:
        chain, base = self.chains()[fragment], self.held.get(fragment)
        held = self.held[fragment] = copy_of(self.blobs.get, LAYOUT.tiles[fragment], chain, base)
        found = digest_of(held.values)
        assert self.seen.setdefault((fragment, held.version), found) == found
        return held.version

    def check(self, blobs: Blobs, with_snapshots: bool = True) -> int:
        """The newest model, and that of each snapshot, is one that was seen. No spare is needed.
        Returns the sum of the newest versions.
        """
        try:
            found = stored_model(read_run(blobs))
        except RunNotFound:
            return 0
        names = blobs.names("snap") if with_snapshots else []
        snapshots = (read_snapshot(blobs, name).chains for name in names)
        for chains in [found.chains, *snapshots] if found else []:
            for fragment, chain in chains.items():
                assert all(blobs.get(file) for stored in chain.needed for file in stored.files)
                values = copy_of(blobs.get, LAYOUT.tiles[fragment], chain).values
                assert digest_of(values) == self.seen[fragment, chain.version]
        return sum(chain.version for chain in found.chains.values()) if found else 0


def is_idle(driver: SyncerDriver) -> bool:
    return not driver.snapshots._under_way


def is_fold(name: str) -> bool:
    return ".all." in name and "/00000000-" not in name


def refuse() -> None:
    raise OSError(errno.ENOSPC, "no space left (on purpose)")


def test_kill_after_any_disk_operation_loses_nothing_and_files_do_not_pile_up(
    tmp_path: Path,
) -> None:
    """Files appear whole, so the store after a kill is the result of the first n changes."""
    site = Site(tmp_path)
    with site.served() as service:
        site.until_folded(4)
        kept = service.driver.snapshots.store.newest.kept
        oldest = read_snapshot(site.blobs, site.blobs.names("snap")[0])
        for fragment, chain in site.chains().items():
            versions = {name.rpartition(".")[0] for name in site.blobs.names(f"f/{fragment:02d}")}
            older = oldest.chains[fragment]
            assert versions == {
                e.name for e in (chain.full, older.full, *chain.increments, *older.increments)
            }
    roll_back(blobs_of(tmp_path, RUN, site.disk), kept[-1].entry)
    with site.served():
        site.until_folded()
    blobs, totals = MemoryBlobs(), [0]
    for name, body in site.disk.changes:
        blobs.delete([name]) if body is None else blobs.create(name, body)
        if body is None or name.startswith(("log", "snap")):  # other new files aren't used yet
            totals.append(site.check(blobs))
    assert totals == sorted(totals) and totals[-1] == sum(site.merger.versions.values())


@pytest.mark.parametrize("frozen_at", ["spare", "snap"])
@pytest.mark.parametrize("num_later_folds", [0, 2])
def test_replaced_syncer_that_wakes_up_in_a_snapshot_does_no_harm(
    tmp_path: Path, frozen_at: str, num_later_folds: int
) -> None:
    site, is_frozen, wakes = Site(tmp_path), threading.Event(), threading.Event()

    def freeze(name: str) -> None:
        if frozen_at in name and ".step." not in name:
            is_frozen.set()
        if is_frozen.is_set():
            wakes.wait()

    old = SyncerService(SETTINGS, SyncerOptions(tmp_path, SECRET, new=True, disk=site.disk))
    old.start()
    try:
        site.join(old)
        site.until_folded()
        site.rounds(7)
        site.disk.before = freeze
        site.rounds()
        assert is_frozen.wait(20)
        site.merger.client.close()
        site.disk.room_bytes, site.disk = lambda: 0, WatchedDisk()
        with site.served():
            site.until_folded(num_later_folds)
            site.settle()
            wakes.set()
            assert old.wait(20) and isinstance(old.error, Fenced)
            old.stop()
            site.rounds(2)
            site.check(site.blobs, with_snapshots=False)
            site.until_folded()
    finally:
        wakes.set()
        old.stop()
    assert site.check(site.blobs) == sum(site.merger.versions.values())


@pytest.mark.parametrize("how", ["short", "full"])
def test_without_room_for_a_full_copy_merges_continue_and_it_is_written_later(
    tmp_path: Path, how: str
) -> None:
    site = Site(tmp_path)
    with site.served() as service:
        if how == "short":
            site.disk.room_bytes = lambda: 5000
        else:
            site.disk.before = lambda name: refuse() if is_fold(name) and "spare" in name else None
        site.rounds(9)
        site.settle()
        assert "the run's files grow: disk full at" in service.driver.snapshots.trouble
        assert not any(map(is_fold, site.blobs.names("f")))
        site.disk.room_bytes, site.disk.before = lambda: 1 << 40, lambda _: None
        site.until_folded()
        assert not service.driver.snapshots.trouble
    site.check(site.blobs)


@pytest.mark.parametrize(("free_bytes", "num_rounds"), [(1 << 40, 4), (24_000, 2)])
def test_full_copy_is_written_once_it_pays_and_sooner_on_a_crowded_disk(
    tmp_path: Path, free_bytes: int, num_rounds: int
) -> None:
    """A step in bf16 is half as large as a full copy."""
    site = Site(tmp_path, replace(settings_of(snapshot_every_merges=2), tile_numel=256))
    site.disk.room_bytes = lambda: free_bytes
    with site.served():
        site.until_folded()
        assert site.chains()[0].full.version == num_rounds


def test_snapshots_for_rollbacks_leave_most_of_the_disk_to_the_trainer(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "atoll.syncer")
    settings = settings_of(snapshot_every_merges=8, keep_snapshots=10**9)
    site = Site(tmp_path, replace(settings, tile_numel=256))

    def used_bytes() -> int:
        return sum(path.stat().st_size for path in (tmp_path / RUN / "f").rglob("*.*"))

    with site.served() as service:
        site.until_folded(4)
        before, roomy_bytes = service.driver.snapshots.store.newest.kept, used_bytes()
        site.disk.room_bytes = lambda: 100_000  # the trainer has saved a checkpoint
        site.rounds()
        site.settle()
        assert before[0] in service.driver.snapshots.store.newest.kept, (
            "it may delete an older one soon"
        )
        assert read_run(site.blobs).snapshot.kept[-1].free_bytes == 100_000, "for a next syncer"
        site.rounds(2)
        site.settle()
        permanent = [kept for kept in service.driver.snapshots.store.newest.kept if kept.milestone]
        assert before[0] not in permanent and 1 < len(permanent) < len(before)
        assert used_bytes() < roomy_bytes
        assert SNAPSHOT_DELETED.format(before[0].milestone) in caplog.text
        assert not site.merger.client.http.status().get("warnings"), "the run fits"
    site.check(site.blobs)


def test_fragments_are_folded_in_turn_if_there_is_room_for_only_one(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with site.served():
        copies = {*site.blobs.names("f")}

        def room_bytes() -> int:
            """Each snapshot may write one copy."""
            names = [name for name, body in site.disk.changes if body and name not in copies]
            last = next((e for e in reversed(names) if is_fold(e) or "snap" in e), "snap")
            return 1 << 40 if "snap" in last else 0

        site.disk.room_bytes = room_bytes
        site.until_folded()
        assert len({chain.full.version for chain in site.chains().values()}) == 2
    site.check(site.blobs)


def test_merge_on_a_full_disk_gets_the_room_of_the_older_snapshot(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with site.served():
        site.until_folded(2)
        older = tmp_path / RUN / next(filter(is_fold, site.blobs.names("f/01")))
        site.disk.before = lambda name: refuse() if ".step." in name and older.exists() else None
        site.rounds()
    site.check(site.blobs)


def test_rollback_on_a_full_disk_changes_nothing_and_leaves_no_files(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with site.served():
        site.rounds(2)
    before, entry = site.blobs.names("f"), read_run(site.blobs).snapshot.entry
    site.disk.before = lambda name: refuse() if name.startswith("f/01") else None
    with pytest.raises(DiskFull):
        roll_back(blobs_of(tmp_path, RUN, site.disk), entry)
    assert site.blobs.names("f") == before and site.check(site.blobs) == 2


def test_long_rollback_keeps_writing_entries_so_that_the_syncer_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = Site(tmp_path)
    with site.served():
        site.rounds(2)
    monkeypatch.setattr(rollback, "ALIVE_S", 0.0)
    roll_back(site.blobs, read_run(site.blobs).snapshot.entry)
    entries = [each for each in read_run(site.blobs).entries if each.owner.is_rollback]
    assert len(entries) == 2 + sum(map(len, LAYOUT.tiles))


def test_files_of_other_programs_are_left_alone(tmp_path: Path) -> None:
    site, names = Site(tmp_path), {"f/.DS_Store", "f/00/.nfs0001"}
    with site.served():
        for name in names:
            site.blobs.create(name, b"")
        site.until_folded(2)
    assert names <= {*site.blobs.names("f")}


def test_run_is_moved_in_the_middle_of_a_fold(tmp_path: Path) -> None:
    site, target = Site(tmp_path), MemoryBlobs()
    first = threading.Lock()

    def move(name: str) -> None:
        if is_fold(name) and name.startswith("f/01") and first.acquire(blocking=False):
            until(lambda: (1, 4) in site.seen and (0, 4) in site.seen, "the last download")
            move_run(site.blobs, target, "there", lambda *_: None)

    with pytest.raises(Fenced), site.served() as service:  # noqa: PT012  # it raises on leaving
        site.disk.before = move
        site.rounds(8)
        assert service.wait(20)
        until(lambda: target.names("log"), "the move")
    assert site.check(target) == 8


@pytest.mark.parametrize("source", ["syncer", "store"])
def test_readers_continue_after_snapshots_have_replaced_their_files(
    tmp_path: Path, source: str
) -> None:
    site = Site(tmp_path)
    with site.served() as service:
        site.rounds(2)
        invite, files = operators_invite(service.address.port), None
        if source == "store":
            export, files = from_store(invite, tmp_path, site.blobs), site.blobs
        else:
            export = from_syncer(invite)
        assert digest_of(export.tensors["t0"]) in site.seen.values()
        with follow_run(invite, files=files) as follower:
            for pause in (0, 0, 1, 6, None, 0, 7):
                site.until_folded(3) if pause is None else site.rounds(pause)
                site.settle()
                assert follower.poll() == tuple(site.held[p].version for p in range(2))
                for fragment, held in site.held.items():
                    assert torch.equal(follower._held[fragment].values, held.values)
            # A flipped bit is noticed at the next snapshot, and the copy is downloaded again.
            follower._held[0].values.view(torch.int32)[300] ^= 1 << 20
            full = site.chains()[0].full
            while site.chains()[0].full == full:
                site.rounds()
                site.settle()
                follower.poll()
            assert torch.equal(follower._held[0].values, site.held[0].values)
        with pytest.raises(NotPublishedError, match="before it was read to the end"):
            export.tensors["t1"]


@pytest.mark.parametrize("num_folds", [1, 4])
def test_export_has_the_versions_that_it_names_although_the_run_goes_on(
    tmp_path: Path, num_folds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    site, asked, read = Site(tmp_path / "state"), list[str](), parameters.LazyTensors.__getitem__

    def slowly(tensors: Any, name: str) -> torch.Tensor:
        asked.append(name)
        if len(asked) == 2:
            site.until_folded(num_folds)
        return read(tensors, name)

    with site.served() as service:
        site.rounds(2)
        write_invite(tmp_path / "run.invite", operators_invite(service.address.port))
        monkeypatch.setattr(parameters.LazyTensors, "__getitem__", slowly)
        assert command("export", tmp_path / "run.invite", "--out", tmp_path / "model") == 0
    assert len(asked) == (2 if num_folds == 1 else 4), "it only starts again if it has to"
    versions = json.loads((tmp_path / "model/atoll.json").read_text())["versions"]
    tensors = load_file(tmp_path / "model/model.safetensors")
    for fragment, version in enumerate(versions):
        assert digest_of(gather(LAYOUT, fragment, tensors)) == site.seen[fragment, version]


def test_last_good_snapshot_stays_while_damage_prevents_full_copies(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with site.served() as service:
        site.until_folded()
        good = service.driver.snapshots.store.newest.entry
        site.rounds(2)
        for file in site.chains()[0].newest.files[:2]:
            (tmp_path / RUN / file).write_bytes(b"damaged")
        goal = service.counts.snapshots + 3
        while service.counts.snapshots < goal:
            site.merger.round()
            site.settle()
        assert "is damaged" in site.merger.client.http.status()["health"]["why"]
    roll_back(site.blobs, good)
    for fragment, chain in stored_model(read_run(site.blobs)).chains.items():
        values = copy_of(site.blobs.get, LAYOUT.tiles[fragment], chain).values
        assert digest_of(values) in site.seen.values()


@pytest.mark.parametrize("source", ["syncer", "store"])
def test_export_reads_only_the_tiles_of_each_tensor_and_survives_a_bad_sector(
    tmp_path: Path, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shapes = {"split": (70, 21), "wide": (1, 600), "stack": (2, 17, 18), "bias": (7,), "one": ()}
    specs = [TensorSpec(n, s, "matrix" if len(s) > 1 else "vector") for n, s in shapes.items()]
    layout = replace(Layout.from_specs(specs, 2), tile_numel=512)
    read, bad, read_bytes = list[str](), {"0000"}, Path.read_bytes

    def watched(path: Path) -> bytes:
        if ".all." in path.name:
            read.append(path.name)
            if path.suffix[1:] in bad:
                raise OSError(errno.EIO, "Input/output error")
        return read_bytes(path)

    with serving(tmp_path, replace(SETTINGS, tile_numel=512), new=True) as service:
        begun(service.address.port, layout=layout).leave()
        monkeypatch.setattr(Path, "read_bytes", watched)
        invite, blobs = operators_invite(service.address.port), blobs_of(tmp_path, RUN)
        export = from_syncer(invite) if source == "syncer" else from_store(invite, tmp_path, blobs)
        assert not read
        assert export.tensors["bias"].shape == (7,) and len(read) == 1
        tensors = dict(export.tensors)
        for fragment, values in thetas(layout).items():
            assert torch.equal(gather(layout, fragment, tensors), values)
        bad.add("spare0")
        with pytest.raises(NotPublishedError, match=r"all\.0000 is damaged.*atoll rollback"):
            dict(export.tensors)
