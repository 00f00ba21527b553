"""The syncer reports if it is too slow for its merges."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from atoll.observe import health
from atoll.observe.health import MergeLoad
from atoll.tensors.settings import MergeSettings
from syncer.client import Merger, begun, serving, settings_of


@pytest.mark.parametrize(
    ("every_s", "took_s", "is_too_high"), [(1.0, 0.95, True), (1.0, 0.5, False), (30.0, 29.0, True)]
)
def test_busy_mergers_are_reported(every_s: float, took_s: float, is_too_high: bool) -> None:
    load = MergeLoad()
    for number in range(100):
        load.merged(number * every_s, took_s)
        assert not load.is_too_high or number > 5, "a few merges say nothing yet"
    assert load.is_too_high == is_too_high


def test_load_near_the_limit_is_reported_once() -> None:
    load, now_s, found = MergeLoad(), 0.0, []
    for took_s in [0.9] * 100 + [0.7] * 100 + [0.9] * 100 + [0.3] * 100:
        now_s += 1.0
        load.merged(now_s, took_s)
        found.append(load.is_too_high)
    changes = [one for one, other in pairwise(found) if one != other]
    assert changes == [False, True]


def test_advice_for_slow_merges_fits_the_run() -> None:
    load = MergeLoad()
    assert 'rule = "mean"' in load.advice(MergeSettings("isotropic"))
    assert "rule" not in load.advice(MergeSettings("mean"))


def test_run_with_slow_merges_is_degraded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "BUSY_SHARE", 0.0)  # any merge is too much
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        for _ in range(health.MIN_MERGES + 1):
            merger.round()
        status = client.http.status()
        client.leave()
    assert status["health"]["state"] == "degraded"
    assert status["health"]["why"].startswith("merges are late because the syncer can't keep up")
    assert [note for note in status["notes"] if note.startswith("merges are late")]
