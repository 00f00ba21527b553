"""`atoll remove`: a lost site no longer counts as missing."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from atoll.common.protocol.invite import write_invite
from cli.served import command
from syncer.client import Client, Merger, begun, operators_invite, serving, settings_of, until


def test_lost_site_is_missing_until_it_is_retired(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("atoll.core.syncer.causes.RECONNECTS_S", 0.1)
    usual = settings_of()
    for_two = replace(usual, protocol=replace(usual.protocol, M=2))
    with serving(tmp_path, for_two, new=True) as service:
        invite = tmp_path / "run.invite"
        write_invite(invite, operators_invite(service.address.port))
        ann = begun(service.address.port, "ann")
        ben = Client(service.address.port, "ben")
        ben.hello()
        Merger(ann).round()
        assert command("remove", invite, "ben") == 2
        assert "stop it first, or throw it out with --revoke" in capsys.readouterr().err
        ben.close()

        def health() -> Any:
            status = ann.http.status()
            return status["health"] if status["missing"] else None

        found = until(health, "ben, missing")
        assert found["state"] == "degraded" and "atoll remove RUN ben" in found["why"]
        metrics = ann.http.ask("GET", "/metrics").body.decode()
        assert "atoll_sites_expected 2.0" in metrics and "atoll_sites_missing 1.0" in metrics
        assert command("remove", invite, "ben") == 0
        printed = capsys.readouterr().out
        assert "no longer waits for ben" in printed and "healthy" in printed
        assert command("remove", invite, "ben") == 2
        assert "no missing site is named 'ben'" in capsys.readouterr().err
        ann.leave()
