"""A scaled optimizer steps like one with other settings, and shows only its own."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adafactor, Adam, AdamW, Muon, Optimizer
from torch.optim.lr_scheduler import ExponentialLR

from atoll.core.job import Job
from atoll.core.plans import Plan
from atoll.core.scaling import FINE_TUNE, NEW_GAME, NEW_MODEL, REWARDS, UNCHECKED, Scaling
from atoll.learner.optimizer_facts import kind_of_training
from atoll.learner.scaled_steps import REWARM_STEPS, ScaledSteps, rate_ceiling
from atoll.tensors.layout import Layout
from atoll.tensors.pieces import TensorSpec

Make = Callable[[Any], Optimizer]
ROWS = torch.linspace(-1, 1, 24).view(6, 4)


class Lion(AdamW):
    """Its second beta means something else."""


def backward(model: nn.Module) -> None:
    model.zero_grad()
    model(ROWS).square().mean().backward()


@pytest.mark.parametrize(
    ("own", "same"),
    [
        (lambda p: AdamW(p, 0.01), lambda p: AdamW(p, 0.028, betas=(0.9**4, 0.999))),
        (
            lambda p: AdamW(p, torch.tensor(0.01), fused=True),
            lambda p: AdamW(p, 0.028, betas=(0.9**4, 0.999)),
        ),
        (lambda p: SGD(p, 0.01, momentum=0.9), lambda p: SGD(p, 0.028, momentum=0.9)),
    ],
)
def test_steps_are_scaled_but_the_scheduler_and_saved_state_are_not(own: Make, same: Make) -> None:
    model = nn.Linear(4, 2)
    models = model, copy.deepcopy(model), copy.deepcopy(model)
    optimizers = [make(m.parameters()) for make, m in zip((own, same, own), models, strict=True)]
    schedulers = [ExponentialLR(each, 0.9) for each in optimizers]  # it builds on the last rate
    ScaledSteps(optimizers[0], lambda: Scaling(2.8, 4)).hook()
    for _ in range(10):
        for trained, optimizer, scheduler in zip(models, optimizers, schedulers, strict=True):
            backward(trained)
            optimizer.step()
            scheduler.step()
    torch.testing.assert_close(models[0].weight, models[1].weight)
    assert optimizers[0].state_dict()["param_groups"] == optimizers[2].state_dict()["param_groups"]


@pytest.mark.parametrize("by_name", [True, False])
def test_closure_sees_the_configs_rate(by_name: bool) -> None:
    weight = nn.Parameter(torch.zeros(1))
    optimizer, seen = SGD([weight], 1.0), []
    ScaledSteps(optimizer, lambda: Scaling(2.0)).hook()

    def closure() -> float:
        seen.append(optimizer.param_groups[0]["lr"])
        weight.grad = torch.ones(1)
        return 7.0

    assert (optimizer.step(closure=closure) if by_name else optimizer.step(closure)) == 7.0
    assert seen == [1.0] and weight.item() == -2.0


def test_step_that_raises_does_not_scale_the_rate_twice() -> None:
    weight = nn.Parameter(torch.zeros(1))
    optimizer = Adam([weight], 1.0)
    ScaledSteps(optimizer, lambda: Scaling(2.0)).hook()
    weight.grad = torch.ones(1).to_sparse()
    with pytest.raises(RuntimeError, match="sparse"):
        optimizer.step()
    weight.grad = torch.ones(1)
    optimizer.step()
    assert weight.item() == pytest.approx(-2.0) and optimizer.param_groups[0]["lr"] == 1.0


def test_optimizer_that_lost_its_state_starts_with_short_steps() -> None:
    weight = nn.Parameter(torch.zeros(1))
    optimizer, went = SGD([weight], 1.0), []
    steps = ScaledSteps(optimizer, lambda: Scaling(3.0))
    steps.hook()
    steps.warm_up()
    for rate in [1.0, 2.0, *[1.0] * REWARM_STEPS]:
        optimizer.param_groups[0]["lr"] = rate
        before, weight.grad = weight.item(), torch.ones(1)
        optimizer.step()
        assert optimizer.param_groups[0]["lr"] == rate
        went.append(before - weight.item())
    assert went[:3] == pytest.approx([0.15, 0.6, 0.45], abs=1e-5)
    assert went[REWARM_STEPS - 1 :] == pytest.approx([3.0] * 3, abs=1e-5)


@pytest.mark.parametrize("in_tensor", [False, True])
@pytest.mark.parametrize(
    ("rate", "factor", "went"), [(0.1, 3, 0.3), (0.2, 3, 0.5), (0.8, 3, 0.8), (0.8, 0.5, 0.4)]
)
def test_factor_never_lifts_adam_above_the_ceiling(
    rate: float, factor: float, went: float, in_tensor: bool
) -> None:
    weight = nn.Parameter(torch.zeros(1))
    optimizer = Adam([weight], torch.tensor(rate) if in_tensor else rate)
    ScaledSteps(optimizer, lambda: Scaling(factor), ceiling=0.5).hook()
    weight.grad = torch.ones(1)
    optimizer.step()
    assert -weight.item() == pytest.approx(went)


@pytest.mark.parametrize(("limit", "went"), [(2.0, (1.0, 0.5)), (0.2, (0.2, 0.1))])
def test_late_site_lowers_all_of_its_rates_alike(limit: float, went: tuple[float, float]) -> None:
    weights = [nn.Parameter(torch.zeros(1)) for _ in range(2)]
    groups: list[dict[str, Any]] = [{"params": weights[:1]}, {"params": weights[1:], "lr": 0.5}]
    optimizer = SGD(groups, 1.0)
    ScaledSteps(optimizer, lambda: Scaling(learning_rate_limit=limit)).hook()
    for weight in weights:
        weight.grad = torch.ones(1)
    optimizer.step()
    assert [-weight.item() for weight in weights] == pytest.approx(went)


def test_muon_has_the_same_ceiling() -> None:
    def length_of_step(factor: float) -> float:
        weight = nn.Parameter(torch.zeros(2, 2))
        optimizer = Muon([weight], 0.2)
        ScaledSteps(optimizer, lambda: Scaling(factor), ceiling=0.5).hook()
        weight.grad = torch.eye(2)
        optimizer.step()
        return weight.norm().item()

    assert length_of_step(3.0) / length_of_step(1.0) == pytest.approx(0.5 / 0.2, rel=0.01)


@pytest.mark.parametrize(
    ("shapes", "ceiling"),
    [
        ([(768, 768), (3072, 768), (768, 3072), (2, 768)], 1.56e-4),
        ([(8, 768), (768, 8)], 1.56e-3),
        ([(64, 1536, 768)], 1.56e-4),
        ([(256, 256, 3, 3)], 4.69e-4),
    ],
    ids=["encoder", "LoRA", "experts", "convolution"],
)
def test_ceiling_follows_the_width(shapes: list[tuple[int, ...]], ceiling: float) -> None:
    specs = [TensorSpec(f"m{number}", shape, "matrix") for number, shape in enumerate(shapes)]
    layout = Layout.from_specs([*specs, TensorSpec("table", (50_000, 8), "embedding")], 1)
    assert rate_ceiling(layout) == pytest.approx(ceiling, rel=0.01)


def test_only_checked_training_counts_as_a_fine_tune(monkeypatch: pytest.MonkeyPatch) -> None:
    weights = [nn.Parameter(torch.zeros(2, 2))]
    adam = AdamW(weights)
    lookalikes = [type(name, (AdamW,), {})(weights) for name in ("DAdaptAdam", "Lion", "Prodigy")]
    for checked in (adam, SGD(weights), type("PagedAdamW8bit", (AdamW,), {})(weights)):
        assert kind_of_training("adapter", [checked], Plan()) == FINE_TUNE
    assert kind_of_training("trained", [Muon(weights), adam], None) == FINE_TUNE
    for other in (Adafactor(weights), Muon(weights), *lookalikes):
        assert kind_of_training("trained", [other], None) == UNCHECKED
        assert kind_of_training("trained", [Muon(weights), other], None) == UNCHECKED
    assert kind_of_training("trained", [], None) == UNCHECKED
    assert kind_of_training("trained", [adam, adam], None) == UNCHECKED
    assert kind_of_training("new", [adam], None) == NEW_MODEL
    assert kind_of_training("trained", [adam], Plan.of(Job(training="reinforcement"))) == REWARDS
    assert kind_of_training("trained", [adam], None, is_reinforcement=True) == REWARDS
    monkeypatch.setitem(sys.modules, "gymnasium", ModuleType("gymnasium"))
    assert kind_of_training("unknown", [adam], None) == FINE_TUNE, "an import is no evidence"
    assert kind_of_training("trained", [], Plan.of(Job(optimizer="adam"))) == FINE_TUNE


@pytest.mark.parametrize(
    ("kinds", "training"),
    [((Adam,), NEW_MODEL), ((Muon, AdamW), NEW_MODEL), ((Adam, Adam), NEW_GAME)],
)
def test_new_model_with_two_optimizers_is_a_game_unless_one_is_muon(
    kinds: tuple[Make, ...], training: str
) -> None:
    optimizers = [make([nn.Parameter(torch.zeros(2, 2))]) for make in kinds]
    assert kind_of_training("new", optimizers, None) == training


@pytest.mark.parametrize(
    ("kind", "beta2", "power", "applied"),
    [
        (AdamW, 0.95, 0.5, 0.95**0.5),
        (AdamW, 0.98, 0.125, 0.995),
        (AdamW, 0.999, 0.125, 0.999),
        (Lion, 0.95, 0.5, 0.95),
    ],
)
def test_low_beta2_is_raised_during_a_step(
    kind: type[AdamW], beta2: float, power: float, applied: float
) -> None:
    model = nn.Linear(4, 2)
    optimizer = kind(model.parameters(), betas=(0.9, beta2))
    ScaledSteps(optimizer, lambda: Scaling(beta2_power=power)).hook()
    backward(model)
    optimizer.step()
    squares = optimizer.state[model.weight]["exp_avg_sq"]
    assert model.weight.grad is not None
    torch.testing.assert_close(squares, (1 - applied) * model.weight.grad**2)
    assert optimizer.param_groups[0]["betas"] == (0.9, beta2)
