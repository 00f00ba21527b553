"""A real syncer notices non-IID data, and training that needs mild outer steps."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from atoll.cli.headline import data_lines
from syncer.client import Client, begun, layout_of, serving, settings_of


@pytest.mark.slow
def test_work_that_is_opposed_makes_the_run_count_by_shares(tmp_path: Path) -> None:
    settings, layout = settings_of(M=2, P=1), layout_of(1)
    times = replace(settings.protocol, silence_s=60.0, min_round_s=60.0, busy_after_steps=1e6)
    with serving(tmp_path, replace(settings, protocol=times), new=True) as service:
        port = service.address.port
        a, b = begun(port, layout=layout), Client(port, "b", layout=layout)
        b.hello()
        assert "data is IID" in a.http.status()["counting"]
        for version in range(18):
            through = a.tokens
            a.train(2)
            b.train(2)
            for client, value in ((a, 0.1), (b, -0.1)):
                pseudo_gradient = client.cut(client.await_call(), 0, version, through)
                assert client.contribute(
                    pseudo_gradient, torch.full((layout.numel,), value)
                ).is_committed
            a.await_version(0, version + 1)
        status = a.http.status()
        assert "opposes" in status["counting"] and status["counting"] in status["notes"]
        assert sum(" of its training" in line for line in data_lines(status)) == 2
        a.close()
        b.close()
