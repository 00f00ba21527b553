"""Cuts, installs and checkpoints on a CUDA device. Skipped without one."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch.optim import AdamW

from atoll.learner import checkpoint
from atoll.learner.checkpoint import Checkpoint, restore
from atoll.learner.device_scalars import DeviceScalars
from learner.island.test_boundary import cut_and_keep, mixed
from learner.test_checkpoint import ABOUT, train, trained, write

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")


def test_cuts_and_installs_on_the_device() -> None:
    cut_and_keep(mixed("cuda"))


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
