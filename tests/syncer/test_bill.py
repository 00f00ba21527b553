"""What the machines of a run have cost."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from atoll.common.observe.account import Account
from atoll.core.workload.state import TrustedSite
from atoll.syncer import SyncerError, bill
from atoll.syncer.service_settings import ServiceSettings
from syncer.client import RUN, begun, serving, settings_of, until


@pytest.mark.parametrize("has_log", [True, False])
def test_sites_count_while_they_are_in_the_run_and_downtime_counts_too(
    has_log: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hours = [0.0]
    clock = SimpleNamespace(time=lambda: 3600 * hours[0], monotonic=lambda: 3600 * hours[0])
    monkeypatch.setattr(bill, "time", clock)
    service = ServiceSettings(
        price_per_gb=0.5,
        price_per_hour=1.0,
        machine_prices={"box": 0.75},
        site_prices={"lab": 10.0},
    )
    driver = mock.Mock(phase="training", phase_began_at={})
    context, everybody = driver.context, driver.run.state.roster.everybody
    context.settings.service, context.in_bucket = service, False
    context.counts.bytes_out = 4 * 10**9
    first = bill.Bill(driver, None, Account(), Account())
    for hours[0], learners in ((2, ["lab", "guest"]), (3, ["lab"])):
        everybody.return_value = [SimpleNamespace(name=name) for name in learners]
        first.charge()
    driver.run.state.workload.sites = {
        "box": TrustedSite(merged_work=3.0),
        "lab": TrustedSite(merged_work=1.0),
    }
    driver.wall_clock_s = clock.time
    saved, account = context.log.usage, first.account()
    assert (saved.cost, saved.price_per_hour) == (2 + 11 + 2, 11)

    hours[0], context.counts.bytes_out, everybody.return_value = 5, 0, []
    before, from_log = ((account, Account()), saved) if has_log else ((Account(), account), None)
    second = bill.Bill(driver, from_log, *before)
    for hours[0], driver.phase in ((5, "training"), (6, "ended"), (99, "ended")):
        second.charge()
    assert second.cost == 15 + 2 * 11 + 1
    sites = second.account().sites
    assert (sites["box"].cost, sites["lab"].cost) == (6 * 0.75, 10)
    assert sites["box"].work == (3 if has_log else 6), "a new log counts from 0"


def test_syncer_that_nobody_joins_stops_at_the_cost_limit(tmp_path: Path) -> None:
    settings = settings_of(price_per_hour=3600.0, max_cost=0.5)
    with (
        pytest.raises(SyncerError, match="no site has brought a model yet, and its cost"),
        serving(tmp_path, settings, new=True) as service,
    ):
        until(lambda: service.error, "its end")


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["a stop", "a kill"])
def test_cost_and_hours_survive_without_the_history_and_the_status(
    tmp_path: Path, ending: str
) -> None:
    settings, root = settings_of(price_per_gb=1e6), tmp_path / "first"
    with serving(root, settings, new=True) as service:
        client = begun(service.address.port)
        client.download(0)
        until(lambda: service.monitor.bill.cost, "the bill for the download")
        before = client.http.status()
        until(lambda: service.driver.context.log.last_entry.entry > before["entry"] + 1, "the log")
        shutil.copytree(root, tmp_path / "killed", ignore=shutil.ignore_patterns(".new"))
        client.close()
    root = root if ending == "a stop" else tmp_path / "killed"
    shutil.rmtree(root / RUN / "doc")
    with serving(root, settings) as service:
        assert service.monitor.bill.cost == pytest.approx(before["cost"]) and before["cost"] > 0
        assert service.driver.phase_began_at["training"] == before["times"]["training"]


def test_syncer_stops_if_it_can_no_longer_enforce_its_limits(tmp_path: Path) -> None:
    with (
        pytest.raises(ZeroDivisionError),
        serving(tmp_path, settings_of(max_hours=1.0, upload_idle_s=0.1), new=True) as service,
        mock.patch.object(service.monitor.bill, "over_limit", side_effect=ZeroDivisionError),
    ):
        assert service.wait(5)


def test_limits_hold_after_an_error_in_the_dashboards_history(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with serving(tmp_path, settings_of(max_hours=1.0, upload_idle_s=0.5), new=True) as service:
        client = begun(service.address.port)
        with mock.patch.object(service.monitor.history, "add", side_effect=ZeroDivisionError):
            until(lambda: "ZeroDivisionError" in caplog.text, "that the error is logged")
        service.driver.phase_began_at["training"] -= 3600
        until(lambda: service.driver.phase != "training", "that the run is ending")
        client.leave()
