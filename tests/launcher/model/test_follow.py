"""`atoll.follow` with a real syncer: it sees exactly the published versions, up to the last."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from torch import nn

import atoll
from atoll.common.syncer_client import ask_to_stop, fetch_status
from atoll.launcher.model.sources import from_syncer
from syncer.client import Merger, begun, operators_invite, serving, settings_of, until


def model_of_the_run() -> nn.Module:
    """The model of `layout_of`, but in float64."""
    return nn.ParameterDict({f"t{i}": nn.Parameter(torch.zeros(8, 16)) for i in range(2)}).double()


def test_follower_evaluates_versions_until_it_stops_the_run(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        invite = operators_invite(service.address.port)
        merger, model, judged = Merger(begun(service.address.port)), model_of_the_run(), []
        run = atoll.follow(model, invite=invite)
        for tokens in run:
            published = from_syncer(invite)
            for name, tensor in model.named_parameters():
                assert torch.equal(tensor, published.tensors[name].double())
            judged.append((tokens, sum(published.versions)))
            if len(judged) < 3:
                merger.round()
            else:
                merger.client.stop_loop()
                run.stop()
        assert [versions for _, versions in judged] == [0, 1, 2]
        assert judged[0][0] == 0 < judged[1][0] < judged[2][0]
        assert "stopped by the operator" in str(fetch_status(invite))
        merger.client.leave()


def test_last_version_is_evaluated_even_if_the_syncer_is_gone(tmp_path: Path) -> None:
    with ExitStack() as stack:
        service = stack.enter_context(serving(tmp_path, settings_of(), new=True))
        invite = operators_invite(service.address.port)
        merger, model, judged = Merger(begun(service.address.port)), model_of_the_run(), []
        run = atoll.follow(model, invite=invite)
        for _ in run:
            judged.append({name: each.detach().clone() for name, each in model.named_parameters()})
            if len(judged) == 1:
                merger.round()
                ask_to_stop(invite)
                merger.client.leave()
                until(lambda: run.has_ended, "the thread beside has fetched it")
                last = dict(from_syncer(invite).tensors)
                stack.close()
        assert len(judged) == 2
        assert all(torch.equal(judged[1][name], last[name].double()) for name in last)


def test_refresh_gets_the_newest_version(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        invite = operators_invite(service.address.port)
        merger, model = Merger(begun(service.address.port)), model_of_the_run()
        run = atoll.follow(model, invite=invite)
        assert run.refresh() == run.refresh() == 0
        merger.round()
        assert run.refresh() == 1
        published = from_syncer(invite)
        for name, tensor in model.named_parameters():
            assert torch.equal(tensor, published.tensors[name].double())
        merger.client.leave()
    assert run.refresh() == 1 and not run.has_ended, "it goes on generating without a syncer"
    with serving(tmp_path, settings_of(port=service.address.port)):
        ask_to_stop(invite)
        until(lambda: run.refresh() >= 1 and run.has_ended, "the end")
    run.close()


def test_follower_refuses_another_model_with_the_first_difference(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        invite = operators_invite(service.address.port)
        client = begun(service.address.port)
        with pytest.raises(ValueError, match="t0 is missing"):
            next(iter(atoll.follow(nn.Linear(16, 8), invite=invite)))
        client.leave()
