"""Saving the optimizer's state, and restoring it after a restart."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adagrad, AdamW, NAdam, Optimizer, RMSprop

from atoll.learner import checkpoint
from atoll.learner.checkpoint import Checkpoint, restore
from full_disk import no_room


class Growing(SGD):
    """Finds its own learning rate and keeps it in its parameter groups, like Prodigy."""

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            group["d"] = 2 * group.get("d", 1e-4)
            group["lr"] = group["d"]
        return super().step(closure)


class Counting(SGD):
    """Keeps a number that belongs to no parameter, like MADGRAD."""

    def step(self, closure: Any = None) -> Any:
        self.state["k"] = self.state.get("k", torch.tensor([0])) + 1
        return super().step(closure)


class Nesting(SGD):
    """Saves its state one level deeper, like the optimizers of bitsandbytes."""

    def state_dict(self) -> dict[str, Any]:
        plain = super().state_dict()
        return {**plain, "state": {at: {"inner": each} for at, each in plain["state"].items()}}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        state = {at: each["inner"] for at, each in saved["state"].items()}
        super().load_state_dict({**saved, "state": state})


ABOUT = {"run": "reef", "learner": "ann"}
Make = Callable[[Iterable[Tensor]], Optimizer]


def trained(make: Make, num_steps: int, device: str = "cpu") -> tuple[nn.Module, Optimizer]:
    torch.manual_seed(num_steps)
    layers = nn.Embedding(100, 8), nn.Conv2d(1, 4, 3), nn.Linear(6, 2)
    model = nn.Sequential(*layers).to(device, memory_format=torch.channels_last)
    optimizer = make(model.parameters())
    for _ in range(num_steps):
        train(model, optimizer)
    return model, optimizer


def train(model: nn.Module, optimizer: Optimizer) -> None:
    optimizer.zero_grad()
    device = next(model.parameters()).device
    model(torch.arange(16, device=device).view(2, 1, 8)).square().mean().backward()
    optimizer.step()


def write(kept: Checkpoint) -> None:
    """Wait until a file is complete."""
    kept.start()
    until_s = time.monotonic() + 30
    while not kept.path.exists():
        assert time.monotonic() < until_s
        time.sleep(0.001)
    kept.stop(5.0)


@pytest.fixture(autouse=True)
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint, "EVERY_S", 0.01)


@pytest.mark.parametrize(
    "make",
    [
        AdamW,
        lambda p: AdamW(p, amsgrad=True, foreach=True),
        lambda p: AdamW(p, fused=True),
        lambda p: SGD(p, lr=1e-3, momentum=0.9),
        NAdam,
        lambda p: RMSprop(p, centered=True, momentum=0.9),
        Adagrad,
        lambda p: Growing(p, momentum=0.9),
        lambda p: Nesting(p, momentum=0.9),
    ],
    ids=["adamw", "amsgrad", "fused", "sgd", "nadam", "rmsprop", "adagrad", "growing", "nested"],
)
def test_step_with_restored_state_equals_the_original_step(make: Make, tmp_path: Path) -> None:
    model, optimizer = trained(make, 3)
    twin, other = trained(make, 0)
    write(Checkpoint(tmp_path / "deep" / "ann.optimizer", [optimizer], ABOUT))
    other.param_groups[0]["weight_decay"] = 0.5
    kept = Checkpoint(tmp_path / "deep" / "ann.optimizer", [other], ABOUT)
    assert restore([other], kept, is_under_way=True).source == "checkpoint"
    assert other.param_groups[0]["weight_decay"] == 0.5, "settings stay the island's own"
    optimizer.param_groups[0]["weight_decay"] = 0.5
    twin.load_state_dict(model.state_dict())
    for each, its in ((model, optimizer), (twin, other)):
        train(each, its)
    for mine, theirs in zip(model.parameters(), twin.parameters(), strict=True):
        assert torch.equal(mine, theirs)


def test_existing_optimizer_state_is_kept() -> None:
    _, optimizer = trained(AdamW, 2)
    before = {key: dict(value) for key, value in optimizer.state.items()}
    assert restore([optimizer], None, is_under_way=True).source == "kept"
    assert {key: dict(value) for key, value in optimizer.state.items()} == before


def test_missing_checkpoint_starts_without_state_and_says_why(tmp_path: Path) -> None:
    _, optimizer = trained(AdamW, 0)
    assert restore([optimizer], None, is_under_way=False).source == "first"
    kept = Checkpoint(tmp_path / "ann.optimizer", [optimizer], ABOUT)
    found = restore([optimizer], kept, is_under_way=True)
    assert found.source == "fresh" and f"{kept.path} doesn't exist yet" in found.sentence
    others = restore([optimizer], None, True, agreed=lambda why: why and "the second has none")
    assert others.source == "fresh" and "the second has none" in others.sentence


def test_damaged_or_foreign_checkpoint_is_ignored(tmp_path: Path) -> None:
    _, optimizer = trained(AdamW, 2)
    path = tmp_path / "ann.optimizer"
    write(Checkpoint(path, [optimizer], ABOUT))
    whole = path.read_bytes()

    def why(data: bytes, about: dict[str, str] = ABOUT) -> str:
        path.write_bytes(data)
        _, mine = trained(AdamW, 0)
        found = restore([mine], Checkpoint(path, [mine], about), is_under_way=True)
        assert found.source == "fresh" and not mine.state
        return found.sentence

    assert "for learner 'ann', not 'bob'" in why(whole, {**ABOUT, "learner": "bob"})
    assert "not finite" in why(whole[:-4] + b"\xff\xff\xff\xff")
    for harm in (whole[:-1], whole + b"x", whole[:9], b"", b"x" * 100):
        assert "can't read" in why(harm)
    for part, damaged in ((b'"plain": "[', b'"plain": "{'), (b'"0/0/step"', b'"0/0.step"')):
        assert part in whole
        assert "can't read" in why(whole.replace(part, damaged))


def keep_until_it_says(
    words: str, optimizer: torch.optim.Optimizer, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    kept = Checkpoint(path / "ann.optimizer", [optimizer], ABOUT)
    kept.start()
    until_s = time.monotonic() + 30
    while words not in caplog.text:
        assert time.monotonic() < until_s
        time.sleep(0.001)
    kept.stop(5.0)


def test_unsupported_optimizer_state_is_not_saved_but_training_continues(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, optimizer = trained(Counting, 1)
    assert restore([optimizer], None, is_under_way=True).source == "kept"
    keep_until_it_says("Counting has no parameter for 'k'", optimizer, tmp_path, caplog)


def test_failed_save_on_a_full_disk_leaves_nothing_behind(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, optimizer = trained(AdamW, 2)
    path = tmp_path / "ann.optimizer"
    kept = Checkpoint(path, [optimizer], ABOUT)
    until_s = time.monotonic() + 30
    with no_room():
        kept.start()
        while "too large" not in caplog.text or any(tmp_path.iterdir()):
            assert time.monotonic() < until_s
            time.sleep(0.001)
    while not path.exists():
        assert time.monotonic() < until_s
        time.sleep(0.001)
    kept.stop(5.0)
    assert list(tmp_path.iterdir()) == [path]


def test_checkpoint_that_would_fill_the_disk_is_not_started(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, optimizer = trained(AdamW, 1)
    next(iter(optimizer.state.values()))["exp_avg"] = torch.zeros(1).expand(1 << 50)
    keep_until_it_says("no space for", optimizer, tmp_path, caplog)
