"""The run's dashboard over HTTP: anybody gets the dashboard, but its data needs a pass."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from atoll.common.observe.dashboard.past import load_history
from atoll.common.store.log.reader import blobs_of
from syncer.client import ROOT, RUN, Http, Merger, begun, serving, settings_of, until

NOBODY = {"Authorization": "", "Atoll-Protocol": ""}


def test_local_dashboard_gets_merges_and_the_end_of_the_run(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        http = Http(service.address.port)
        dashboard = http.ask("GET", "/", headers=NOBODY)
        assert dashboard.status == 200 and b"<html" in dashboard.body
        assert "default-src 'none'" in dashboard.headers["content-security-policy"]
        client = begun(service.address.port)
        Merger(client).round()

        def news() -> Any:
            past = http.ask("GET", "/api/history", headers=NOBODY).plain
            return past if past["contributed"] else None

        past = until(news, "the merge on the dashboard")
        assert past["status"]["learners"]["a"]["merged"] > 0
        later = http.ask("GET", f"/api/history?after={past['at']}", headers=NOBODY).plain
        assert later["at"] > past["at"] and later["figures"]
        for kind in ("figures", "events"):  # how many are new depends on the machine's load
            new = [each for each in news()[kind] if past["at"] < each[0] <= later["at"]]
            assert later[kind] == new
        assert http.ask("GET", "/api/history?after=noon", headers=NOBODY).status == 422
        evaluation = f"{ROOT}/evaluation?loss="
        assert http.ask("POST", evaluation + "nan").status == 422
        assert http.ask("POST", evaluation + "2.5", headers=NOBODY).status == 401
        assert http.ask("POST", evaluation + "2.5").status == 202
        until(lambda: 2.5 in news()["figures"][-1], "the evaluation on the dashboard")
        client.close()
        http.close()
    assert load_history(blobs_of(tmp_path, RUN)).at > past["at"]


def test_dashboard_with_another_host_name_gets_no_data(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        http = Http(service.address.port)
        port = service.address.port
        for host, status in [
            (f"localhost:{port}", 200),
            (f"evil.example:{port}", 401),
            ("[:", 401),
        ]:
            assert http.ask("GET", "/api/history", headers=NOBODY | {"Host": host}).status == status
        http.close()
