"""A real syncer notices unlike data, and training that needs mild outer steps."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from atoll.cli.headline import data_seen
from atoll.core.syncer.causes import CONSTANT_RATE
from atoll.syncer.settings import settings_from
from syncer.client import Client, Merger, begun, layout_of, serving, settings_of, tables_of


@pytest.mark.slow
def test_work_that_is_opposed_makes_the_run_count_by_shares(tmp_path: Path) -> None:
    settings, layout = settings_of(M=2, P=1), layout_of(1)
    times = replace(settings.protocol, silence_s=60.0, min_round_s=60.0, busy_after_steps=1e6)
    with serving(tmp_path, replace(settings, protocol=times), new=True) as service:
        port = service.address.port
        a, b = begun(port, layout=layout), Client(port, "b", layout=layout)
        b.hello()
        assert "data is alike" in a.http.status()["counting"]
        for version in range(18):
            through = a.tokens
            a.train(2)
            b.train(2)
            for client, value in ((a, 0.1), (b, -0.1)):
                cut = client.cut(client.await_call(), 0, version, through)
                assert client.contribute(cut, torch.full((layout.numel,), value)).is_committed
            a.await_version(0, version + 1)
        status = a.http.status()
        assert "opposes" in status["counting"] and status["counting"] in status["notes"]
        assert [" of its training" in line for line in data_seen(status)] == [True, True]
        a.close()
        b.close()


def test_hint_makes_the_outer_steps_mild_for_good(tmp_path: Path) -> None:
    new = settings_of().with_table("run", start="new")
    settings = settings_from(tables_of(new) | {"merge": {}, "outer": {}})
    with serving(tmp_path / "run", settings, new=True) as service:
        merger = Merger(client := begun(service.address.port))
        merger.round()
        assert 'with rule = "isotropic"' in client.http.status()["merging"]
        client.standing = replace(client.standing, hint=CONSTANT_RATE)
        for _ in range(2):
            merger.round()
        chosen = client.http.status()["merging"]
        assert '"mean", outer lr 1 and momentum 0.3' in chosen and "at a is constant" in chosen
        shutil.copytree(tmp_path / "run", tmp_path / "killed")  # with a log and no snapshot
        client.close()
    for root in ("killed", "run"):
        with serving(tmp_path / root, settings) as service:
            reader = Client(service.address.port)
            assert reader.http.status()["merging"] == chosen
            reader.http.close()
