"""What the machines of a run have cost."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from atoll.syncer import SyncerError, bill
from atoll.syncer.settings import ServiceSettings
from syncer.client import serving, settings_of, until


def test_sites_count_while_they_are_in_the_run_and_downtime_counts_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hours = [0.0]
    clock = SimpleNamespace(time=lambda: 3600 * hours[0], monotonic=lambda: 3600 * hours[0])
    monkeypatch.setattr(bill, "time", clock)
    service = ServiceSettings(price_per_gb=0.5, price_per_hour=1.0, site_prices={"lab": 10.0})
    first = bill.Bill(service)
    for hours[0], learners in ((2, ["lab", "guest"]), (3, ["lab"])):
        first.look("training", learners)
    saved = {"cost": first.total(4 * 10**9), "price_per_hour": first.per_hour}
    assert saved == {"cost": 2 + 11 + 2, "price_per_hour": 11}

    hours[0] = 5
    second = bill.Bill(service)
    second.resume(saved, 3 * 3600)
    for hours[0], phase in ((5, "training"), (6, "ended"), (99, "ended")):
        second.look(phase, [])
    assert second.total(0) == 15 + 2 * 11 + 1


def test_syncer_that_nobody_joins_stops_at_the_cost_limit(tmp_path: Path) -> None:
    settings = settings_of(price_per_hour=3600.0, max_cost=0.5)
    with (
        pytest.raises(SyncerError, match="no learner has brought a model yet, and its cost"),
        serving(tmp_path, settings, new=True) as service,
    ):
        until(lambda: service.error, "its end")
