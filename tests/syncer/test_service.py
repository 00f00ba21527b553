"""The syncer as a service: TLS, full disks, slow clients, several learners."""

from __future__ import annotations

import errno
import json
import math
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from http.client import HTTPResponse
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
import torch
from websockets.exceptions import ConnectionClosed

from atoll.common.links import LinkBrokenError
from atoll.common.links.endpoint import endpoint_of
from atoll.common.observe.tape.verify import verify
from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import invite_to
from atoll.common.protocol.passes import Role
from atoll.common.protocol.sanitize import model_files_in
from atoll.common.protocol.tls import (
    client_context,
    make_certificate,
    server_context,
    write_credentials,
)
from atoll.common.store.disk import Disk
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.entries import LaidOut, NewVersion
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.core import effects as fx
from atoll.core.messages import FragmentNews
from atoll.core.reasons import ENDED
from atoll.core.states import TRAINING
from atoll.learner.first_contact import FirstContact
from atoll.syncer import log_thread
from atoll.syncer.model_files import SavedFiles, load_model_files
from atoll.syncer.open_run import OpenRun
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.syncer.settings import settings_from
from faulty_disk import Faults, FaultyDisk
from syncer.client import (
    LANE,
    ROOT,
    RUN,
    SECRET,
    Client,
    Http,
    Merger,
    Reply,
    announce,
    begun,
    layout_of,
    place,
    serving,
    settings_of,
    tables_of,
    thetas,
    until,
)
from tiled import files_of


def test_settings_for_learners_are_served(tmp_path: Path) -> None:
    settings = settings_of(M=1)
    with serving(tmp_path, settings, new=True) as service:
        http = Http(service.address.port)
        plain = http.ask("GET", f"{ROOT}/settings").plain
        assert plain["protocol"]["H"] == settings.protocol.H
        assert plain["uplink"] == "bf16"
        assert plain["epoch"] == 1
        http.close()
    assert settings_from(tables_of(settings)) == settings


def test_only_trusted_sites_get_the_key_for_checksums(tmp_path: Path) -> None:
    keys = []
    with serving(tmp_path, settings_of(M=1), new=True) as service:
        # The second is the pass in run.invite, and the third is a guest's.
        for role, name in (Role.TRUSTED, "a"), (Role.LEARNER, "*"), (Role.LEARNER, "a"):
            with closing(Http(service.address.port, role=role, name=name)) as http:
                keys.append(http.ask("GET", f"{ROOT}/settings").plain.get("checksum_key"))
    assert keys[0] and keys[1:] == [keys[0], None]


def test_whole_round_works_with_tls(tmp_path: Path) -> None:
    made = make_certificate("test", ["localhost", "127.0.0.1"])
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    write_credentials(made, certificate, key)
    tls = client_context(made.certificate_pem)
    options: dict[str, Any] = {"new": True, "tls": server_context(certificate, key)}
    with serving(tmp_path / "runs", settings_of(), **options) as service:
        client = Client(service.address.port, tls=tls)
        client.bring_layout()
        client.hello()
        client.await_initialise()
        client.initial(thetas(client.layout))
        client.await_phase(TRAINING)
        Merger(client).round()
        for role, status in ((Role.OBSERVER, 200), (None, 401)):
            said = {} if role else {"Authorization": ""}
            looker = Http(service.address.port, "localhost", role or Role.OBSERVER, tls)
            assert looker.ask("GET", "/api/history", headers=said).status == status
            looker.close()
        with socket.create_connection(("127.0.0.1", service.address.port)) as plain:
            plain.sendall(b"GET /healthz HTTP/1.1\r\n\r\n")
            assert not plain.recv(100).startswith(b"HTTP/1.1 200")
        client.leave()
        idle = Http(service.address.port, "localhost", tls=tls)
        assert idle.status()
    with closing(idle):
        plain = idle._connections["http/1.1"].sock
        assert plain.recv(1) == b""  # the syncer's goodbye
        assert socket.socket.recv(plain, 1) == b"", "it doesn't wait for ours"


def test_invite_of_another_run_fails_at_once(tmp_path: Path) -> None:
    certificate, key = tmp_path / "c.pem", tmp_path / "k.pem"
    write_credentials(make_certificate("test", ["127.0.0.1"]), certificate, key)
    other, options = (
        make_certificate("test", ["127.0.0.1"]).certificate_pem,
        {"tls": server_context(certificate, key)},
    )
    with serving(tmp_path, settings_of(), new=True, **options) as service:
        address = Address("127.0.0.1", service.address.port)
        invite = invite_to(RUN, (address,), other, SECRET)
        first_contact = FirstContact(endpoint_of(invite), math.inf)
        with closing(first_contact), pytest.raises(LinkBrokenError, match="not this run's syncer"):
            first_contact.terms()


def test_full_disk_stops_merging_until_there_is_room(tmp_path: Path) -> None:
    disk = FaultyDisk(tmp_path / "graveyard")
    with serving(tmp_path / "runs", settings_of(), new=True, disk=disk) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        first = merger.round()
        disk.faults = replace(disk.faults, room_bytes=600)
        outcome: list[FragmentNews] = []
        waiting = Thread(target=lambda: outcome.append(merger.round()))
        waiting.start()
        other = Http(service.address.port)
        until(lambda: "disk full" in other.status()["waiting"], "the status says so")
        health = other.status()["health"]
        assert (health["state"], "disk full" in health["why"]) == ("stopped", True)
        assert not outcome
        disk.faults = Faults()
        waiting.join(20)
        assert outcome
        assert outcome[0].version >= first.version
        assert other.status()["waiting"] == ""
        other.close()
        client.leave()


def test_full_disk_is_logged_once_and_not_for_every_try(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    disk = FaultyDisk(tmp_path / "graveyard")
    with serving(tmp_path / "runs", settings_of(), new=True, disk=disk) as service:
        client = begun(service.address.port)
        disk.faults = replace(disk.faults, room_bytes=0)
        waiting = Thread(target=Merger(client).round)
        waiting.start()
        fragments, first_s = (
            service.driver.open_run().state.fragments,
            service.settings.protocol.retry_s,
        )
        until(lambda: any(each.retry_pause_s > first_s for each in fragments), "a second try")
        disk.faults = Faults()
        waiting.join(20)
        client.leave()
    said = [each for each in caplog.messages if ".step" in each and "the run is" not in each]
    assert len(said) == 1


def test_missing_room_for_a_snapshot_is_reported_until_it_is_written(tmp_path: Path) -> None:
    class NoSnapshots(Disk):
        """A disk with room for entries, but not for snapshots."""

        is_full = True

        def link(self, source: Path, target: Path) -> None:
            if self.is_full and target.parent.name == "snap":
                raise OSError(errno.ENOSPC, "no space left (on purpose)")
            super().link(source, target)

    disk = NoSnapshots()
    settings = settings_of(snapshot_every_merges=6)
    with serving(tmp_path / "runs", settings, new=True, disk=disk) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        status, driver = client.http.status, service.driver

        def is_writing() -> bool:
            return driver.context.control.ask(lambda: driver.snapshots._under_way).result()

        def merge() -> None:
            merger.round()
            until(lambda: not is_writing(), "the end of the snapshot")

        rounds = 0
        while not status()["trouble"]:
            merge()
            rounds += 1
            assert rounds < 20
        said = (
            "can't write a snapshot. Nothing is lost, because everything is in the log: disk full"
        )
        assert status()["trouble"].startswith(said)
        merge()
        assert status()["trouble"].startswith(said), "a merge does not take it back"
        disk.is_full = False
        while not status()["counts"]["snapshots"]:
            merge()
            rounds += 1
            assert rounds < 40
        until(lambda: not is_writing(), "the end of the snapshot")
        assert status()["trouble"] == ""
        client.leave()


@pytest.mark.slow
def test_client_that_stops_reading_a_download_is_disconnected_and_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout = layout_of(P=1, rows=1 << 18)
    num_bytes = layout.tiles[0][0].file_bytes("fp32")
    with serving(tmp_path, settings_of(P=1), new=True) as service:
        client = begun(service.address.port, layout=layout)
        name = client.chain(0).full.files[0]
        with monkeypatch.context() as patch:
            patch.setattr("atoll.syncer.merger.client.STALL_S", 0.2)
            with announce(client.port, f"GET {LANE}{ROOT}/{name}", 0, role=Role.OBSERVER):
                until(lambda: service.counts.bytes_out, "it is cut off")
        assert service.counts.bytes_out < num_bytes
        assert len(client.http.get(name)) == num_bytes
        client.leave()


def test_learner_that_reads_no_messages_is_disconnected(tmp_path: Path) -> None:
    settings = settings_of(M=1, queue_bytes=20_000)
    with serving(tmp_path, settings, new=True) as service:
        client = begun(service.address.port)
        control, driver = service.driver.context.control, service.driver
        link = control.ask(lambda: driver.link_of("a")).result()
        control.ask(link.send, "x" * 20_001).result()
        until(lambda: "unread" in link.why, "it is found out")
        until(lambda: not client.http.status()["learners"]["a"]["connected"], "it is away")
        assert client.http.status()["phase"] == "training"
        with pytest.raises((ConnectionClosed, EOFError)):
            client.await_phase(ENDED)
        client.close()


def test_learner_is_away_until_it_reconnects(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        merger.round()
        life = client.incarnation
        client.close()
        http = Http(service.address.port)
        until(lambda: http.status()["away"] == 1, "away")
        assert client.hello().incarnation == life
        # A second connection before the first is known to be gone takes its place.
        first = client._stack
        client.hello()
        client.await_version(1)
        until(lambda: http.status()["connections"] == 1, "only the newer one")
        assert http.status()["learners"]["a"]["connected"]
        first.close()
        merger.round()
        http.close()
        client.leave()


def test_two_learners_are_called_together_and_merged_into_one_version(tmp_path: Path) -> None:
    layout = layout_of(P=4)
    with serving(tmp_path, settings_of(M=2, P=4), new=True) as service:
        port = service.address.port
        both = [begun_of(port, name, layout) for name in "ab"]
        until(lambda: both[0].http.status()["live"] == 2, "both are live")
        for client in both:
            client.train(4)
        for calls in [[client.await_call() for client in both] for _ in range(2)]:
            assert calls[0] == calls[1]
            p = calls[0].fragment
            for client, call in zip(both, calls, strict=True):
                pseudo_gradient = client.cut(call, p, 0, 0)
                assert client.contribute(pseudo_gradient, torch.full((128,), 0.01)).is_committed
            published = [client.await_version(p, 1) for client in both]
            assert published[0].digest == published[1].digest
            assert [news.merged_in for news in published] == [1, 1]
        for client in both:
            client.close()


def test_merges_leave_torch_one_thread(tmp_path: Path) -> None:
    torch.set_num_threads(2)
    with serving(tmp_path, settings_of(), new=True) as service:
        merging = service.driver.context.workers.merge
        client = begun(service.address.port)
        Merger(client).round()
        assert merging.submit(torch.get_num_threads).result() == 1
        client.close()


def begun_of(port: int, name: str, layout: Any) -> Client:
    if name == "a":
        return begun(port, name, layout)
    client = Client(port, name, layout=layout)
    client.bring_layout()
    assert client.hello().phase == TRAINING
    return client


def test_only_one_of_several_uploads_of_model_files_is_kept(tmp_path: Path) -> None:
    blobs = FolderBlobs(tmp_path)
    bodies = [json.dumps({"texts": {"vocab.txt": "x" * n * 10**6}}).encode() for n in range(1, 5)]
    with ThreadPoolExecutor() as learners:
        taken = list(learners.map(SavedFiles(blobs).save, bodies))
    assert taken.count(True) == 1
    assert load_model_files(blobs) == model_files_in(bodies[taken.index(True)])


def test_every_event_of_the_core_is_recorded_and_replays(tmp_path: Path) -> None:
    tapes = tmp_path / "tapes"
    with serving(tmp_path / "runs", settings_of(), new=True, tapes=tapes) as service:
        client = begun(service.address.port)
        Merger(client).round()
        client.leave()
    report = verify(tapes)
    assert report.ok and not report.torn, report


def test_core_that_would_spin_fails_an_assertion() -> None:
    class Spinning:
        def handle(self, now_s: float, event: object) -> list[fx.Effect]:
            return []

        def next_deadline_s(self) -> float:
            return 1.0

    run = OpenRun(Spinning(), None, lambda: 2.0)  # type: ignore[arg-type]
    run.carry_out = lambda effect: None
    with pytest.raises(AssertionError, match="would spin"):
        run.tick()


def test_error_in_the_core_ends_the_service(tmp_path: Path) -> None:
    service = SyncerService(settings_of(), SyncerOptions(tmp_path, SECRET, new=True))
    service.start()

    def fail() -> None:
        raise KeyError("a mistake of ours")

    service.driver.context.control.ask(fail)
    assert service.wait(10)
    assert isinstance(service.error, KeyError)
    service.stop()


def test_hanging_client_does_not_delay_stopping(tmp_path: Path) -> None:
    service = SyncerService(settings_of(), SyncerOptions(tmp_path, SECRET, new=True))
    port = service.start().port
    with socket.create_connection(("127.0.0.1", port)) as silent:
        with socket.create_connection(("127.0.0.1", port)) as half:
            half.sendall(b"PUT /atoll/v13/x/layout HTTP/1.1\r\nContent-Length: 9\r\n\r\n")
            began_s = time.monotonic()
            service.stop()
            assert time.monotonic() - began_s < 10
        assert silent.recv(10) == b""


def test_upload_of_several_tiles_continues_where_it_was(tmp_path: Path) -> None:
    layout = layout_of(P=1, rows=48, tile_numel=256)
    with serving(tmp_path, replace(settings_of(P=1), tile_numel=256), new=True) as service:
        client = begun(service.address.port, layout=layout)
        client.train(2)
        pseudo_gradient, http = client.cut(client.await_call(), 0, 0, 0), client.http
        files = client.files(pseudo_gradient, torch.full((3 * 256,), 0.5))
        for tile in (2, 0):
            assert http.put_tile(place(pseudo_gradient), tile, files[tile]).status == 204
        assert http.commit(place(pseudo_gradient), files, pseudo_gradient).plain["missing"] == [1]
        # A connection that breaks in the middle of a tile leaves no trace of it.
        with announce(
            client.port, f"PUT {LANE}{place(pseudo_gradient)}/1", len(files[1])
        ) as broken:
            broken.sendall(files[1][:100])
            broken.shutdown(socket.SHUT_WR)
            assert broken.recv(1) == b""
        assert http.commit(place(pseudo_gradient), files, pseudo_gradient).plain["missing"] == [1]
        assert http.put_tile(place(pseudo_gradient), 1, files[1]).status == 204
        assert http.commit(place(pseudo_gradient), files, pseudo_gradient).is_committed
        assert client.await_version(0, 1).merged_number == pseudo_gradient.id.number
        client.leave()


def test_sender_hears_that_its_tile_is_still_arriving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind a proxy, that is all that keeps it from timing out."""
    monkeypatch.setattr("atoll.syncer.merger.client.PROGRESS_S", 0.0)
    with serving(tmp_path, settings_of(P=1), new=True) as service:
        client = begun(service.address.port, layout=layout_of(P=1, rows=1024))
        client.train(2)
        pseudo_gradient = client.cut(client.await_call(), 0, 0, 0)
        (file,) = client.files(pseudo_gradient, torch.full((1024 * 16,), 0.5))
        with announce(client.port, f"PUT {LANE}{place(pseudo_gradient)}/0", len(file)) as slow:
            slow.sendall(file[:-1])
            assert slow.recv(12, socket.MSG_PEEK | socket.MSG_WAITALL) == b"HTTP/1.1 100"
            slow.sendall(file[-1:])
            answer = HTTPResponse(slow)  # as a learner reads it
            answer.begin()
            assert answer.status == 204
        client.leave()


@pytest.mark.parametrize("what", ["layout", "initial weights"])
def test_request_that_is_repeated_while_the_log_hangs_is_applied_once(
    tmp_path: Path, what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Hanging(Disk):
        def link(self, source: Path, target: Path) -> None:
            if target.parent.name == "log":
                works.wait(60)
            super().link(source, target)

    works = Event()
    works.set()
    with serving(tmp_path, settings_of(), new=True, disk=Hanging()) as service:
        client, path = Client(service.address.port), f"{ROOT}/initial/0"
        files = files_of(client.layout.tiles[0], "fp32", thetas(client.layout)[0])

        def send_version_0() -> Reply:
            with suppress(ConnectionError):  # once version 0 is saved, later tiles are cut off
                client.http.put_tiles(path, files)
            return client.http.commit(path, files)

        ask = client.bring_layout if what == "layout" else send_version_0
        if what != "layout":
            client.bring_layout()
            client.hello()
            client.await_initialise()
        monkeypatch.setattr(log_thread, "PATIENCE_S", 0.1)
        works.clear()
        assert [ask().status, ask().status] == [507, 507]
        works.set()
        until(lambda: ask().status == 200, "that it is saved")
        (client.http if what == "layout" else client).close()
        facts = read_run(blobs_of(tmp_path, RUN)).facts
        assert sum(isinstance(e, LaidOut if what == "layout" else NewVersion) for e in facts) == 1
