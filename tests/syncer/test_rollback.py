"""Returning to an older model."""

from __future__ import annotations

from concurrent.futures import CancelledError
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from atoll.common.store import StoreError
from atoll.common.store.log import Fenced, RunNotFound, rollback
from atoll.common.store.log.entries import Revoked
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.common.store.log.rollback import roll_back
from atoll.common.store.log.snapshots import read_snapshot, snapshot_name
from atoll.common.store.log.versions import stored_model
from atoll.syncer.options import SyncerOptions
from atoll.syncer.service import SyncerService
from syncer.client import (
    RUN,
    SECRET,
    Client,
    Http,
    Merger,
    begun,
    place,
    serving,
    settings_of,
    until,
)
from tiled import copy_of


def values(root: Path, number: int = 0) -> list[torch.Tensor]:
    """The newest values of each fragment, or those of a snapshot."""
    blobs = blobs_of(root, RUN)
    found, snapshot = stored_model(read_run(blobs)), read_snapshot(blobs, snapshot_name(number))
    assert found is not None
    chains = sorted((snapshot or found).chains.items())
    return [copy_of(blobs.get, found.layout.tiles[p], chain).values for p, chain in chains]


def merger_of(port: int) -> Merger:
    """Join a running run with a new learner."""
    client = Client(port)
    client.hello()
    versions = {each["fragment"]: each["version"] for each in client.http.status()["fragments"]}
    return Merger(client, versions=versions)


@pytest.mark.slow
@pytest.mark.parametrize("budget", ["budget_tokens", "budget_steps"])
def test_rollback_makes_an_older_model_the_next_version(tmp_path: Path, budget: str) -> None:
    settings = settings_of(snapshot_every_merges=2, keep_snapshots=1000)
    budgets: dict[str, Any] = {"budget_tokens": 0, budget: 1000}
    run = replace(settings.run, **budgets)
    settings = replace(settings, run=run)
    with serving(tmp_path, settings, new=True) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        for _ in range(3):
            merger.round()
        client.leave()
    newest = read_run(blobs_of(tmp_path, RUN)).snapshot
    assert newest is not None
    early = next(each.entry for each in newest.kept if each.milestone)
    with serving(tmp_path, settings) as service:
        merger = merger_of(service.address.port)
        for _ in range(3):
            merger.round()
        merger.client.leave()
    then, ruined = values(tmp_path, early), values(tmp_path)
    assert not torch.equal(ruined[0], then[0])
    tokens = roll_back(blobs_of(tmp_path, RUN), early)
    assert all(map(torch.equal, values(tmp_path), then))
    with serving(tmp_path, settings) as service:
        merger = merger_of(service.address.port)
        status = merger.client.http.status()
        assert status["merged"] == tokens
        assert min(each["version"] for each in status["fragments"]) > 2, "versions only rise"
        until(lambda: service.counts.snapshots, "a snapshot of the older model")
        merger.round()
        merger.client.leave()
    after = read_run(blobs_of(tmp_path, RUN)).snapshot
    assert after is not None and not after.kept[-1].is_undone
    undone = [each.entry for each in after.kept if each.is_undone]
    assert undone and min(undone) > early


def test_work_on_the_abandoned_model_is_not_merged_after_a_rollback(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        published = Merger(client).round()
        client.close()
    snapshot = read_run(blobs_of(tmp_path, RUN)).snapshot
    assert snapshot is not None
    roll_back(blobs_of(tmp_path, RUN), snapshot.entry)
    with serving(tmp_path, settings_of()) as service, closing(Http(service.address.port)) as http:
        pseudo_gradient = client.cut(None, published.fragment, published.version, client.tokens)
        assert http.commit(place(pseudo_gradient), [b""], pseudo_gradient).status == 409
        assert http.status()["missing"] == ["a"], "until it has joined again"


def test_rollback_stops_a_running_syncer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = settings_of(snapshot_every_merges=1)
    service = SyncerService(settings, SyncerOptions(tmp_path, SECRET, new=True))
    client = begun(service.start().port)
    Merger(client).round()
    blobs = blobs_of(tmp_path, RUN)
    snapshot = until(lambda: read_run(blobs).snapshot, "a snapshot")

    def read_slowly(*run: Any) -> Any:
        with suppress(TimeoutError, CancelledError, StoreError):  # the syncer writes meanwhile
            service.driver.context.log.write([Revoked("x", 1)], lambda: None).result(2.0)
        return stored_model(*run)

    monkeypatch.setattr(rollback, "stored_model", read_slowly)
    roll_back(blobs, snapshot.entry)
    assert service.wait(20.0) and isinstance(service.error, Fenced)
    client.close()
    service.stop()


def test_rollback_to_a_missing_snapshot_changes_nothing(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True), pytest.raises(RunNotFound, match="--list"):
        roll_back(blobs_of(tmp_path, RUN), 7)
