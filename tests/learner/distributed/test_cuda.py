"""Skipped without a GPU. `make test-gpu` runs these on a real one, and CI on the software GPU."""

from __future__ import annotations

import pytest
import torch

from atoll.learner.device_scalars import DeviceScalars
from atoll.learner.optimizers import CopySearch
from learner.distributed.test_boundary import cut_and_keep, mixed
from learner.distributed.test_lifeline import kill_one_and_await_the_rest
from learner.distributed.test_together import Islands, islands

__all__ = ["islands"]  # a fixture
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
