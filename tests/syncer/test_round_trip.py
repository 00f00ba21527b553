"""A whole round over real sockets."""

from __future__ import annotations

from pathlib import Path

import words
from atoll.tensors.published import Update, apply_update, first_version
from syncer.client import Merger, begun, bytes_of, layout_of, serving, settings_of, sha, thetas


def test_whole_round_from_hello_to_the_new_version(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        client = begun(service.address.port)
        merger = Merger(client)
        theta = thetas(layout_of())

        full = client.fetch(0)
        assert full.status == 200
        assert full.headers["atoll-form"] == "full"
        assert full.headers["atoll-version"] == "0"
        assert full.body == bytes_of(theta[0])
        assert full.headers["etag"] == f'"{sha(full.body)}"'

        held = {p: first_version(values) for p, values in theta.items()}
        for _ in range(6):
            published = merger.round()
            p = published.fragment
            update = client.fetch(p, base=held[p].version)
            assert update.headers["atoll-form"] == "increments"
            assert update.headers["etag"] == f'"{published.digest}"'
            body = (memoryview(update.body),)
            found = Update(published.version, published.digest, "increments", body)
            held[p] = apply_update(held[p], found, "bf16", held[p].values.numel())
            assert client.fetch(p).body == bytes_of(held[p].values)
            mark = published.mine
            assert (mark.learner, mark.version) == ("a", published.version)
        status = client.http.status()
        assert status["phase"] == "training"
        assert status["counts"]["merges"] == 6
        assert status["contributions"]["used_bytes"] == 0
        client.leave()


def test_learner_that_joins_later_is_merged_too(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(M=1), new=True) as service:
        first = begun(service.address.port)
        Merger(first).round()
        from syncer.client import Client

        second = Client(service.address.port, "b")
        assert second.bring_layout().status == 200
        welcome = second.hello()
        assert welcome.ready
        assert welcome.incarnation > first.incarnation
        second.expect(words.Published, fragment=0)
        assert second.http.status()["live"] == 2
        first.leave()
        second.leave()
