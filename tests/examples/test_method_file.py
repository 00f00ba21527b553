"""`examples/decoupled_diloco.py` and the engine compute the same model from the same events."""

from __future__ import annotations

import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

import atoll
from atoll.core.effects import InstallOrder, Merge
from atoll.simulator.training import run
from atoll.simulator.training.tensors import RunTensors

FILE = Path(__file__).resolve().parents[2] / "examples" / "decoupled_diloco.py"
plain = SimpleNamespace(**runpy.run_path(str(FILE)))
ROWS = torch.randint(16, (400, 2), generator=torch.Generator().manual_seed(0))


class Model(nn.Module):
    """Each of four fragments has whole tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(16, 16)
        self.layers = nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh())
        self.head = nn.Linear(16, 16)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        logits = self.head(self.layers(self.embed(rows[:, 0])))
        return nn.functional.cross_entropy(logits, (rows[:, 0] + rows[:, 1] // 4) % 16)


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 3e-3)


def both_models(recipe: Any, settings: dict[str, Any], patch: pytest.MonkeyPatch) -> list[Any]:
    """The first model, the engine's and the file's. The file follows the engine event by event."""
    first, batches = Model(), []
    file = SimpleNamespace(sent={}, versions={})

    class Followed(RunTensors):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            names = [[piece.name for piece in each.pieces] for each in self.shared.layout.fragments]
            file.syncer = plain.Syncer(first, names, recipe)
            file.learners = {m: plain.Learner(first, optimizer_of, names, recipe) for m in "abc"}

        def step(self, learner: str) -> int:
            num_rows = super().step(learner)
            file.learners[learner].step(file.learners[learner].model(batches[-1]), num_rows)
            return num_rows

        def cut(self, learner: str, fragment: int, number: int) -> None:
            super().cut(learner, fragment, number)
            file.sent[learner, number] = file.learners[learner].send(fragment)

        def merge(self, order: Merge, pseudo_gradients: dict[str, bytes]) -> str:
            cuts = [each.pseudo_gradient.id for each in order.terms]
            sent = [file.sent[cut.learner, cut.number] for cut in cuts]
            file.versions[order.fragment, order.version] = file.syncer.merge(order.fragment, sent)
            return super().merge(order, pseudo_gradients)

        def install(self, learner: str, order: InstallOrder) -> None:
            super().install(learner, order)
            if order.version:
                shared = file.versions[order.fragment, order.version]
                file.learners[learner].receive(order.fragment, shared)

    def loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
        batches.append(batch)
        return model(batch)

    patch.setattr(run, "RunTensors", Followed)
    task = atoll.Task(first, optimizer_of, ROWS, loss, lambda _: 0.0, 200, 32, loop="endless")
    sites = [atoll.SimulatedSite(), atoll.SimulatedSite(9), atoll.SimulatedSite(6, batch_size=48)]
    engine = atoll.simulate(task, sites, settings=settings, num_scores=1)
    assert engine.num_rounds > 5
    return [first, engine.model, file.syncer.model]


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["rda", "mean", "lifted"])
def test_engine_agrees_with_the_file(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The paper's recipe has RDA, and Atoll's the others."""
    settings: dict[str, Any] = {
        "recipe": "paper" if rule == "rda" else "default",
        "uplink": "fp32",
        "protocol": {"P": 4, "H": 12, "first_H": "H"},
        "merge": {"rule": rule, "downlink_codec": "fp32"},
        "outer": {"ramp_merges": 0},
    }
    recipes = {
        "rda": plain.Recipe(),
        "mean": plain.Recipe(rule="mean", lr=1.0, momentum=0.3, keeps_work=True),
        "lifted": plain.ATOLL,
    }
    torch.manual_seed(0)
    models = both_models(recipes[rule], settings, monkeypatch)
    for first, engine, file in zip(*(model.parameters() for model in models), strict=True):
        assert (engine - file).norm() < 0.01 * (engine - first).norm()


@pytest.mark.parametrize("recipe", ["Recipe()", "ATOLL"])
def test_file_trains_by_itself(recipe: str) -> None:
    torch.manual_seed(0)
    first, is_stepping = Model(), [lambda _: True, lambda t: t % 2, lambda t: t < 20]
    own = plain.ATOLL if recipe == "ATOLL" else plain.Recipe()
    short = type(own)(**vars(own) | {"P": 4, "H": 8})
    *_, last = plain.train(first, optimizer_of, lambda m: (m(ROWS), 400), short, 64, is_stepping)
    assert last(ROWS) < 0.7 * first(ROWS)
