"""A whole round over real sockets."""

from __future__ import annotations

from pathlib import Path

import torch

from atoll.core.states import TRAINING
from syncer.client import Merger, begun, layout_of, serving, settings_of, thetas


def test_whole_round_from_hello_to_the_new_version(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        theta = thetas(layout_of())

        held = {p: client.download(p) for p in theta}
        assert all(held[p].version == 0 and torch.equal(held[p].values, theta[p]) for p in theta)
        for _ in range(6):
            published = merger.round()
            p, before = published.fragment, held[published.fragment]
            held[p] = client.download(p, before)
            assert (held[p].version, held[p].digest) == (published.version, published.digest)
            assert (held[p].values > before.values).all()
            assert torch.equal(client.download(p).values, held[p].values)
            assert (published.merged_number, published.merged_in) == (
                client.num_sent,
                published.version,
            )
        status = client.http.status()
        assert status["phase"] == "training"
        assert status["counts"]["merges"] == 6
        assert status["uploads"]["used_bytes"] == 0
        client.leave()


def test_learner_that_joins_later_is_merged_too(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(M=1), new=True) as service:
        first = begun(service.address.port)
        Merger(first).round()
        from syncer.client import Client

        second = Client(service.address.port, "b")
        assert second.bring_layout().status == 200
        welcome = second.hello()
        assert welcome.phase == TRAINING
        assert welcome.incarnation > first.incarnation
        second.await_version(0)
        assert second.http.status()["live"] == 2
        first.leave()
        second.leave()
