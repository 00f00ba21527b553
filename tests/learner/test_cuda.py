"""Cuts, installs and checkpoints on a CUDA device. Skipped without one."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch.optim import AdamW

from atoll.core.ids import CutId
from atoll.learner import checkpoint
from atoll.learner.checkpoint import Checkpoint, restore
from atoll.learner.device_scalars import DeviceScalars
from atoll.learner.model_access import CutJob, InstallJob, ModelAccess, Received
from atoll.tensors import Layout
from learner.test_checkpoint import ABOUT, train, trained, write
from tiled import first_version

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")


def test_cuda_cut_and_install_use_another_stream() -> None:
    tensors = {"a": torch.randn(300, 70, device="cuda"), "b": torch.randn(70, device="cuda")}
    island = ModelAccess(Layout.from_tensors(tensors, 1), tensors)
    island.prepare()
    pointers = [tensor.data_ptr() for tensor in tensors.values()]
    version = first_version(torch.randn(300 * 70 + 70))
    received, ready = island.bring(Received("set", version.values))
    assert ready is not None
    ready.synchronize()
    done = island.carry_out(
        [InstallJob(0, version, received, ready), CutJob(0, CutId("ann", 1, 1))]
    )
    assert len(done.installs) == 1
    (taken,) = done.cuts
    assert torch.equal(taken.staging.values(), version.values)
    assert [tensor.data_ptr() for tensor in tensors.values()] == pointers


def test_keep_on_the_device_is_the_formula() -> None:
    tensors = {"a": torch.randn(64, 64, device="cuda")}
    island = ModelAccess(Layout.from_tensors(tensors, 1), tensors)
    island.prepare()
    held, newer, accepted = (torch.randn(64 * 64) for _ in range(3))
    before = tensors["a"].cpu().reshape(-1).clone()
    received, ready = island.bring(Received("keep", newer, held, accepted))
    assert ready is not None
    ready.synchronize()
    island.carry_out([InstallJob(0, first_version(newer), received, ready)])
    expected = ((before - held) - accepted) + newer
    assert torch.equal(tensors["a"].cpu().reshape(-1), expected)


def test_device_scalars_are_read_later() -> None:
    later = DeviceScalars()
    later.give({"": torch.tensor(7, device="cuda"), "loss": torch.tensor(1.5, device="cuda")})
    assert later.wait_and_take() == [{"": 7, "loss": 1.5}]


@pytest.mark.parametrize("options", [{}, {"fused": True}, {"foreach": True}, {"capturable": True}])
def test_optimizer_state_on_the_device_is_kept_and_comes_back(
    options: dict[str, bool], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "EVERY_S", 0.01)
    model, optimizer = trained(lambda p: AdamW(p, **options), 3, device="cuda")
    twin, other = trained(lambda p: AdamW(p, **options), 0, device="cuda")
    write(Checkpoint(tmp_path / "ann.optimizer", [optimizer], ABOUT))
    kept = Checkpoint(tmp_path / "ann.optimizer", [other], ABOUT)
    assert restore([other], kept, is_under_way=True).source == "checkpoint"
    twin.load_state_dict(model.state_dict())
    for each, its in ((model, optimizer), (twin, other)):
        train(each, its)
    for mine, theirs in zip(model.parameters(), twin.parameters(), strict=True):
        assert torch.equal(mine, theirs)
