"""Real learners in a run that fits itself to its model and links: fragments, bits and dtypes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

import atoll
from atoll.common.store.log.entries import NewVersion
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.core.ids import USUAL, Coding
from atoll.core.method.links import SyncInterval
from atoll.launcher.model.sources import from_store, from_syncer
from atoll.syncer.settings import SyncerSettings
from syncer.client import RUN, operators_invite, serving, settings_of, until
from syncer.merger import counting
from syncer.merger.counting import Counter


@pytest.mark.slow
@pytest.mark.parametrize(("numels", "P"), [((4096, 10**9), 4), ((10**9, 4096), 2)])
def test_first_layout_settles_the_fragments_for_restarts_and_later_sites(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, numels: tuple[int, int], P: int
) -> None:
    """The second site would choose otherwise, as one with another version of Atoll does."""
    settings = replace(counting.settings(), tile_numel=4096).with_table("protocol", H=6, first_H=2)
    for name, numel in zip("ab", numels, strict=True):
        monkeypatch.setattr("atoll.core.settings.FRAGMENT_NUMEL", numel)
        with serving(tmp_path, settings, new=name == "a") as service:
            counter = Counter(operators_invite(service.address.port), name)
            with counter.learner:
                counter.train(2)
            assert len(from_syncer(counter.invite).versions) == P


def test_export_has_the_first_sites_dtypes_and_is_rounded_before_it_travels(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(256, 256, dtype=torch.bfloat16), nn.LayerNorm(256))

    def step() -> bool:
        for weight in model.parameters():
            weight.detach().add_(0.01 * torch.rand_like(weight))
        return learner.step(tokens=1) and learner.version >= 4

    with serving(tmp_path, replace(settings_of(), tile_numel=8192), new=True) as service:
        invite = operators_invite(service.address.port)
        with atoll.join(model, invite=invite, name="a") as learner:
            until(step, "merges")
        dtypes = {name: weight.dtype for name, weight in model.named_parameters()}
        atoll.join(model.float(), invite=invite, name="b").close()
    with serving(tmp_path, replace(settings_of(), tile_numel=8192)) as service:
        invite, counts = operators_invite(service.address.port), service.driver.context.counts
        served = dict(from_syncer(invite).tensors)
        assert 0 < counts.bytes_out < 2.2 * 256**2
        exact = dict(from_syncer(invite, fp32=True).tensors)
    stored = from_store(invite, tmp_path, blobs_of(tmp_path, RUN)).tensors
    assert {name: weight.dtype for name, weight in served.items()} == dtypes
    assert not exact["0.weight"].equal(served["0.weight"].float())
    for name, dtype in dtypes.items():
        assert served[name].equal(exact[name].to(dtype)) and served[name].equal(stored[name])


def in_int4() -> SyncerSettings:
    settings = replace(counting.settings(), uplink="int4", tile_numel=4096)
    return settings.with_table("merge", downlink_codec="int4")


@pytest.mark.slow
def test_bits_change_during_a_run_and_every_step_counts_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All weights move alike, so even two bits lose nothing."""
    interval = SyncInterval()
    monkeypatch.setattr("atoll.core.method.intervals.interval_for", lambda *_: interval)
    # Otherwise, if the syncer's disk stalls for a second, that much work would be scaled down.
    monkeypatch.setattr("atoll.core.method.weights.MANY_ROUNDS", 1 << 30)
    with serving(tmp_path, in_int4(), new=True) as service:
        counter, blobs = Counter(operators_invite(service.address.port)), blobs_of(tmp_path, RUN)
        codings: list[tuple[Coding, Coding]] = [(USUAL, "int2"), ("int2", USUAL), (USUAL, USUAL)]
        for up, down in codings:
            interval = SyncInterval(down_coding=down, up_codings={"a": up})
            counter.train(8)
        counter.finish(blobs)
        merges = [fact.merge for fact in read_run(blobs).facts if isinstance(fact, NewVersion)]
        steps = [blobs.get(name) for name in blobs.names("f") if name.endswith("step.0000")]
    assert {part.pseudo_gradient.coding for m in merges for part in m.terms} == {USUAL, "int2"}
    assert {bytes(step[4:8]) for step in steps} == {b"int4", b"int2"}


def test_pseudo_gradient_that_claims_fewer_bits_than_it_has_is_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    interval = SyncInterval(up_codings={"a": "int2"})
    monkeypatch.setattr("atoll.core.method.intervals.interval_for", lambda *_: interval)
    monkeypatch.setattr("atoll.learner.driver.codec_of", lambda _, usual: usual)
    with serving(tmp_path, in_int4(), new=True) as service:
        counter = Counter(operators_invite(service.address.port))
        dropped = service.driver.open_run().state.tally.dropped
        counter.train_until(lambda: "malformed" in dropped, "a refusal")
        counter.learner.close(0.0)
