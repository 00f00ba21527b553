"""A learner that is disconnected from its model stops, and an honest one doesn't."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

import atoll
from atoll.learner import install_check
from atoll.learner.errors import JoinError, LearnerOverError
from atoll.learner.learner import Learner
from atoll.tensors import describe
from learner.scripted_syncer import ScriptedSyncer
from learner.test_learner import LIMIT_S, SOON, syncer, tiny

__all__ = ["syncer"]  # a fixture


def publish(syncer: ScriptedSyncer, learner: Learner, size: float = 0.1) -> None:
    """Publish other sites' work in a fragment, and wait until the next step can install it."""
    fragment, chain = min(syncer.chains.items(), key=lambda each: each[1].published.version)
    values = chain.published.values
    chain.move_to(values + size * torch.randn_like(values), "fp32")
    syncer.publish(fragment)
    deadline_s = time.monotonic() + LIMIT_S
    while not learner._runtime._processes.operations.ready:
        assert time.monotonic() < deadline_s, "the versions never arrived"
        time.sleep(0.001)


def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    inputs = torch.randn(16, 6, dtype=next(model.parameters()).dtype)
    optimizer.zero_grad()
    (model(inputs) - inputs[:, :4]).square().mean().backward()
    optimizer.step()


def run(
    syncer: ScriptedSyncer, learner: Learner, step: Callable[[], object], size: float = 0.1
) -> None:
    """Take 60 steps, with a merge at every fourth."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(install_check, "REST_STEPS", 1)
        try:
            for number in range(60):
                step()
                if number % 4 == 0:
                    publish(syncer, learner, size)
                learner.step(tokens=16)
        finally:
            learner.close(0.0)


def join(syncer: ScriptedSyncer, *given: Any, **more: Any) -> Learner:
    return atoll.join(*given, invite=syncer.invite, name="ann", options=SOON, **more)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("copied", ["0.weight", "1.weight"])
def test_master_weights_that_overwrite_merges_stop_the_learner(
    syncer: ScriptedSyncer, dtype: torch.dtype, copied: str
) -> None:
    model = tiny().to(dtype)
    learner = join(syncer, model)
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    weight = model.get_parameter(copied)
    master = weight.detach().float().clone()

    def step() -> None:
        before = weight.detach().clone()
        train(model, optimizer)
        weight.data.copy_(master.add_(weight.data - before))

    with pytest.raises(LearnerOverError, match=f"{copied} returned to its old values"):
        run(syncer, learner, step)


@pytest.mark.slow
@pytest.mark.parametrize("size", [0.0, 1e-3, 0.1])
@pytest.mark.parametrize("how", ["plain", "bf16", "large steps", "clipped", "pruned"])
def test_honest_training_passes(
    syncer: ScriptedSyncer, how: str, size: float, caplog: pytest.LogCaptureFixture
) -> None:
    model = tiny().to(torch.bfloat16 if how == "bf16" else torch.float32)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.3 if how == "large steps" else 1e-3)
    weight = model.get_parameter("0.weight").data
    mask = torch.rand(weight.shape) < 0.1

    def step() -> None:
        train(model, optimizer)
        if how == "clipped":
            weight.clamp_(-0.01, 0.01)
        if how == "pruned":
            weight.mul_(mask)

    run(syncer, join(syncer, model, optimizer), step, size)
    assert "don't seem to change" not in caplog.text


def test_parameters_that_are_replaced_after_joining_stop_the_learner(
    syncer: ScriptedSyncer,
) -> None:
    model = tiny()
    learner = join(syncer, model)
    model.load_state_dict(tiny().state_dict(), assign=True)
    with pytest.raises(
        LearnerOverError, match=r"0\.weight is trained, but .* replaced after joining"
    ):
        run(syncer, learner, lambda: None)


def test_tensors_that_die_when_the_model_moves_stop_the_learner(syncer: ScriptedSyncer) -> None:
    model = tiny()
    optimizer = torch.optim.Adam(model.parameters())
    learner = join(syncer, None, optimizer, params=model.state_dict())
    model.double().float()
    with pytest.raises(LearnerOverError, match="parameter 0 of Adam is trained, but"):
        run(syncer, learner, lambda: train(model, optimizer))


def test_weight_that_is_mistaken_for_a_tied_one_is_noticed(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(describe, "_identity", lambda tensor: tensor.dim())
    with pytest.raises(JoinError, match=r"1\.weight is trained, but isn't among"):
        join(syncer, tiny())


def test_loop_that_trains_a_copy_stops_the_learner(syncer: ScriptedSyncer) -> None:
    model = tiny()
    learner = join(syncer, model, torch.optim.Adam(model.parameters()))
    twin = copy.deepcopy(model)
    optimizer = torch.optim.Adam(twin.parameters())
    with pytest.raises(LearnerOverError, match="optimizer that it joined with isn't taking steps"):
        run(syncer, learner, lambda: train(twin, optimizer))


def test_steps_that_change_nothing_cause_a_warning(
    syncer: ScriptedSyncer, caplog: pytest.LogCaptureFixture
) -> None:
    model = tiny()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.0)
    run(syncer, join(syncer, model, optimizer), lambda: train(model, optimizer))
    assert "this site sends no training. Is the learning rate 0" in caplog.text
