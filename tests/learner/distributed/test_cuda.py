"""Skipped without a GPU. `make test-gpu` runs these on a real one, and CI on the software GPU."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import nn

import atoll
from atoll.learner.device_scalars import DeviceScalars
from atoll.learner.errors import LearnerOverError
from atoll.learner.optimizers import CopySearch
from learner.distributed.test_boundary import cut_and_keep, mixed
from learner.distributed.test_lifeline import kill_one_and_await_the_rest
from learner.distributed.test_together import Islands, islands
from learner.scripted_syncer import ScriptedSyncer
from learner.test_learner import SOON, syncer

__all__ = ["islands", "syncer"]  # fixtures
pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")


def test_cuts_and_installs_on_the_device() -> None:
    cut_and_keep(mixed("cuda"))


def test_device_scalars_are_read_later() -> None:
    later = DeviceScalars()
    later.give({"": torch.tensor(7, device="cuda"), "loss": torch.tensor([1.5], device="cuda")})
    assert later.wait_and_take() == [{"": 7, "loss": 1.5}]


def test_optimizer_with_layers_on_several_devices_is_checked() -> None:
    weights = [torch.randn(64, device=device, requires_grad=True) for device in ("cuda", "cpu")]
    optimizer = torch.optim.AdamW(weights)
    for weight in weights:
        weight.sum().backward()
    optimizer.step()
    CopySearch([optimizer]).check_and_wait()


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two CUDA devices")
def test_process_that_waits_for_nccl_exits_when_another_dies(islands: Islands) -> None:
    kill_one_and_await_the_rest(islands, "cuda", 2, killed=1)


def captured(step: Callable[[], object]) -> torch.cuda.CUDAGraph:
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        step()
    return graph


def model_with_gradients() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 4)).cuda()
    model(torch.ones(6, device="cuda")).sum().backward()
    return model, torch.optim.SGD(model.parameters(), 0.1)


def test_captured_optimizer_step_is_refused_whoever_has_joined(syncer: ScriptedSyncer) -> None:
    """Every adapter, such as torchtitan's, passes its optimizers to `join`."""
    model, optimizer = model_with_gradients()
    learner = atoll.join(model, optimizer, invite=syncer.invite, name="ann", options=SOON)
    with pytest.raises(LearnerOverError, match="CUDA graph"), learner:
        captured(optimizer.step)


def test_captured_step_works_if_join_gets_no_optimizer(syncer: ScriptedSyncer) -> None:
    """That is the refusal's advice. Nothing then relies on the optimizer's hooks."""
    model, optimizer = model_with_gradients()
    *_, bias = model.parameters()
    with atoll.join(model, invite=syncer.invite, name="ann", options=SOON) as learner:
        graph, before = captured(optimizer.step), bias.detach().clone()
        for _ in range(3):
            graph.replay()
            assert learner.step(tokens=1)
        assert not learner._runtime._processes.operations.model.overlaps
        torch.testing.assert_close(bias, before - 0.3)
