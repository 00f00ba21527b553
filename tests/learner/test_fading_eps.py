"""An Adam that starts in the middle of a pre-training gets a larger `eps`, which fades."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW, Muon, Optimizer

from atoll.core.scaling import Scaling
from atoll.learner.scaled_steps import ScaledSteps

pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute")


def restarted(optimizer: Optimizer, is_new_model: bool = True, **options: Any) -> list[float]:
    """Treat the optimizer as restarted. Returns a list that gets the `eps` of each step."""
    steps, used = ScaledSteps(optimizer, lambda: Scaling(is_new_model=is_new_model)), []
    steps.hook()
    steps.warm_up(**options)
    note = torch.compiler.disable(
        lambda *_: used.append(float(optimizer.param_groups[0].get("eps", 0)))
    )
    optimizer.register_step_pre_hook(note)
    return used


def step(optimizer: Optimizer, gradient: float) -> None:
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.grad = torch.full_like(parameter, gradient)
    optimizer.step()


def weights() -> list[nn.Parameter]:
    return [nn.Parameter(torch.zeros(2, 2))]


def test_rare_tokens_row_hardly_moves() -> None:
    moved = {}
    for is_new_model in (False, True):
        table = nn.Parameter(torch.zeros(2, 4))
        optimizer = AdamW([table], 1.0, weight_decay=0)
        restarted(optimizer, is_new_model)
        for _ in range(50):
            table.grad = torch.tensor([[1e-2], [1e-6]]).repeat(1, 4)
            optimizer.step()
        moved[is_new_model] = table[:, 0].tolist()
    (usual, usual_rare), (frequent, rare) = moved[False], moved[True]
    assert usual_rare / usual > 0.9, "a fine-tune is left alone"
    assert frequent / usual > 0.8 and rare / usual < 0.01


@pytest.mark.parametrize(("beta2", "fades_with"), [(0.95, 0.95), (0.999, 0.995)])
def test_eps_fades_and_is_never_saved(beta2: float, fades_with: float) -> None:
    optimizer = AdamW(weights(), betas=(0.9, beta2))
    used = restarted(optimizer)
    for gradient in (0.0, 2.0, *[7.0] * 99):  # an unedited loop's first step has no gradient
        step(optimizer, gradient)
    assert used[0] == 1e-8 and used[-1] == pytest.approx(0.6 * fades_with**50, rel=1e-4)
    assert optimizer.state_dict()["param_groups"][0]["eps"] == 1e-8


def test_optimizer_that_is_restored_after_joining_is_left_alone() -> None:
    earlier, optimizer = AdamW(weights()), AdamW(weights())
    step(earlier, 1.0)
    used = restarted(optimizer)
    optimizer.load_state_dict(earlier.state_dict())
    step(optimizer, 1.0)
    assert used == [1e-8]


@pytest.mark.parametrize("kind", [Muon, SGD])
def test_other_optimizers_are_left_alone(kind: Any) -> None:
    optimizer = kind(weights())
    used = restarted(optimizer)
    step(optimizer, 1.0)
    assert used == [optimizer.defaults.get("eps", 0)]


@pytest.mark.parametrize("fused", [False, True])
def test_loss_scale_and_overflows_do_not_count(fused: bool) -> None:
    (weight,) = parameters = weights()
    optimizer, scaler = AdamW(parameters, betas=(0.9, 0.99), fused=fused), torch.GradScaler("cpu")
    used = restarted(optimizer)
    for gradient in (math.inf, 2.0):
        optimizer.zero_grad()
        scaler.scale((gradient * weight).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    assert used[-1] == pytest.approx(0.6 * 0.99**0.5, rel=1e-4) and weight.isfinite().all()


def test_all_processes_use_the_gradients_of_all() -> None:
    optimizer = AdamW(weights(), betas=(0.9, 0.99))
    used = restarted(optimizer, exchange=lambda own: [own, (0.0, 12)])
    step(optimizer, 2.0)
    assert used == pytest.approx([0.3 * 0.99**0.5], rel=1e-4)


@pytest.mark.slow
def test_compiled_step_is_not_compiled_again() -> None:
    torch.compiler.reset()
    graphs = []

    def backend(graph: Any, _inputs: Any) -> Any:
        graphs.append(graph)
        return graph

    parameters, same = weights(), weights()
    optimizer, eager = AdamW(parameters, torch.tensor(0.1)), AdamW(same, 0.1)
    used = restarted(optimizer)
    restarted(eager)
    compiled = torch.compile(lambda: optimizer.step(), backend=backend)
    counts = []
    for _ in range(30):
        parameters[0].grad = torch.ones(2, 2)
        compiled()
        step(eager, 1.0)
        counts.append(len(graphs))
    assert 0 < counts[1] == counts[-1] and len(set(used)) == 30
    torch.testing.assert_close(parameters, same)
