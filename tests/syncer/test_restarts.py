"""Stopped and killed syncers: after a restart, all published versions are there again."""

from __future__ import annotations

import shutil
import threading
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed

from atoll.common.observe.tape.verify import verify
from atoll.common.store import DiskFull
from atoll.common.store.log import RunExists, RunNotFound, documents
from atoll.core.messages import FragmentNews, News
from atoll.core.states import TRAINING
from atoll.syncer import SyncerError
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from atoll.syncer.settings import SyncerSettings, settings_from
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.settings import MergeSettings, OuterSettings
from syncer.client import (
    SECRET,
    Client,
    Http,
    Merger,
    begun,
    serving,
    settings_of,
    tables_of,
    until,
)
from syncer.processes import doomed, running


def continue_as(client: Client, port: int) -> News:
    client.port, client.http = port, Http(port)
    return client.hello()


def test_restart_keeps_versions_and_incarnations(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        for _ in range(5):
            merger.round()
        before, life = client.model(), client.incarnation
        client.close()
    with serving(tmp_path, settings_of(budget_tokens=2 * 10**9)) as service:
        welcome = continue_as(client, service.address.port)
        assert (welcome.epoch, welcome.incarnation, welcome.phase) == (2, life, TRAINING)
        assert client.http.status()["budget"] == 2 * 10**9
        assert client.model() == before
        for p, version in sorted(merger.versions.items()):
            assert client.await_version(p).version == version
        for _ in range(3):
            merger.round()
        client.leave()


def test_after_a_restart_a_merge_can_need_fewer_learners(tmp_path: Path) -> None:
    both = settings_of(M=2)
    with serving(tmp_path, both, new=True, tapes=tmp_path / "tapes") as service:
        client = begun(service.address.port)
        client.train(20)
        text = "1 of 2 required sites are live"
        until(lambda: client.http.status()["waiting"] == text, "the reason")
        client.close()
    one = replace(both, protocol=replace(both.protocol, K=1))
    with serving(tmp_path, one, tapes=tmp_path / "tapes") as service:
        continue_as(client, service.address.port)
        Merger(client).round()
        client.leave()
    assert verify(tmp_path / "tapes").ok


def test_snapshots_shorten_the_replay(tmp_path: Path) -> None:
    settings = settings_of(snapshot_every_merges=2)
    with serving(tmp_path, settings, new=True) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        for _ in range(6):
            merger.round()
        until(lambda: client.http.status()["counts"]["snapshots"] >= 2, "two snapshots")
        client.close()
    with serving(tmp_path, settings) as service:
        continue_as(client, service.address.port)
        for p, version in sorted(merger.versions.items()):
            assert client.download(p).version == version
        merger.round()
        client.leave()


@pytest.mark.parametrize("when", ["torn", "before", "after"])
def test_syncer_killed_at_an_entry_loses_no_published_merge(tmp_path: Path, when: str) -> None:
    settings = settings_of()
    seen: dict[int, FragmentNews] = {}
    with running(doomed(tmp_path, settings, when, 3, "--new")) as process:
        client = begun(process.ready()["port"])
        merger = Merger(client)

        def rounds() -> None:
            for _ in range(20):
                published = merger.round()
                seen[published.fragment] = published

        with pytest.raises((ConnectionClosed, OSError, EOFError)):
            rounds()
        assert process.code() == -9
        client.close()
    with serving(tmp_path / "runs", settings) as service:
        life = client.incarnation
        assert continue_as(client, service.address.port).incarnation == life
        for p in range(2):
            copy = client.download(p)  # this checks every file's digest
            version = copy.version
            announced = seen[p].version if p in seen else 0
            # What has got its name counts, though nobody was told of it yet.
            assert version in (announced, announced + (when == "after"))
            if p in seen and version == announced:
                assert copy.digest == seen[p].digest
            merger.versions[p] = version
        status = client.http.status()
        assert status["phase"] == "training"
        client.leave()


def test_missing_run_is_refused_with_the_way_to_start_one(tmp_path: Path) -> None:
    with pytest.raises(RunNotFound, match="start a new run"):
        SyncerService(settings_of(), SyncerOptions(tmp_path, SECRET)).start()


def test_second_syncer_leaves_the_run_to_the_first(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        second = SyncerService(settings_of(port=client.port), SyncerOptions(tmp_path, SECRET))
        with pytest.raises(OSError, match="top the other process"):
            second.start()
        Merger(client).round()
        client.leave()


def test_syncer_that_fails_to_start_stops_writing_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would look alive, and no standby would ever take over."""
    with serving(tmp_path, settings_of(), new=True):
        pass

    def full(*_: object) -> None:
        raise DiskFull(tmp_path, 1, 0)

    monkeypatch.setattr(documents, "load", full)
    before = set(threading.enumerate())
    with pytest.raises(DiskFull):
        SyncerService(settings_of(), SyncerOptions(tmp_path, SECRET)).start()
    assert set(threading.enumerate()) <= before


def test_a_new_run_never_overwrites_one(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True):
        pass
    with pytest.raises(RunExists):
        SyncerService(settings_of(), SyncerOptions(tmp_path, SECRET, new=True)).start()


def test_version_0_decides_the_merge_settings_for_good(tmp_path: Path) -> None:
    """This survives a restart from the log, and from a snapshot without version 0."""
    specs = [TensorSpec(f"{i}.weight", (64,), "vector") for i in range(2)]
    layout = Layout.from_specs(specs, 2)
    explicit = settings_of(snapshot_every_merges=100)
    plain = tables_of(explicit) | {"merge": {}, "outer": {"momentum": 0.25}}
    settings = settings_from(plain)
    assert (settings.merge.rule, settings.merge.outer.lr) == ("lifted", 1.0)
    with serving(tmp_path, settings, new=True) as service:
        client = begun(service.address.port, layout=layout)
        chosen = client.http.status()["merging"]
        assert chosen == (
            'merges with rule = "mean", outer lr 1 and momentum 0.25: '
            "the model is already trained "
            "(2 of its 2 norm layers have changed)"
        )
        assert any(chosen in note for note in client.http.status()["notes"])
        merger = Merger(client)
        for _ in range(4):
            merger.round()
        before = client.model()
        # With a log and no snapshot. The syncer's temporary files come and go meanwhile.
        temporary = shutil.ignore_patterns(".new")
        shutil.copytree(tmp_path, tmp_path.with_name("killed"), ignore=temporary)
        client.close()
    for root in (tmp_path.with_name("killed"), tmp_path):
        with serving(root, settings) as service:
            reader = Client(service.address.port, layout=layout)
            assert reader.http.status()["merging"] == chosen
            assert reader.model() == before
            reader.http.close()


def test_run_says_when_its_rule_turns_off_the_settings_for_pretrained_models(
    tmp_path: Path,
) -> None:
    specs = [TensorSpec(f"{i}.weight", (64,), "vector") for i in range(2)]
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port, layout=Layout.from_specs(specs, 2))
        assert client.http.status()["merging"].endswith(
            'as set in the run file; the defaults for pretrained models need rule = "auto"'
        )
        client.close()


def test_run_cannot_continue_with_other_merge_settings(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True):
        pass
    kept = settings_of()
    other = SyncerSettings(
        kept.run, kept.protocol, MergeSettings(outer=OuterSettings(lr=1.0)), kept.service
    )
    with pytest.raises(SyncerError, match="started with"):
        SyncerService(other, SyncerOptions(tmp_path, SECRET)).start()


def test_status_remembers_since_when_a_site_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        client.say(leaving="it crashed", is_done=False)
        before = until(lambda: client.http.status()["degraded"], "that it is missing")
        client.close()
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() + 3600)
    with serving(tmp_path, settings_of()) as service, closing(Http(service.address.port)) as http:
        assert "since" in before and http.status()["degraded"] == before
