"""`atoll.simulate`, judged by its models."""

from __future__ import annotations

import math
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

import atoll
import warm
from atoll import Failure, SimulatedSite
from atoll.core.settings import SettingsError

INPUTS = torch.randn(1200, 8, generator=torch.Generator().manual_seed(0))
TARGETS = INPUTS[:, :2] * INPUTS[:, 2:4]
TASK = atoll.Task(
    lambda: nn.Sequential(nn.Linear(8, 32, False), nn.BatchNorm1d(32), nn.GELU(), nn.Linear(32, 2)),
    lambda model: torch.optim.AdamW(model.parameters(), 2e-2),
    data=TensorDataset(INPUTS[200:], TARGETS[200:]),
    loss=lambda model, batch: mse_loss(model(batch[0]), batch[1]),
    score=lambda model: mse_loss(model(INPUTS[:200]), TARGETS[:200]),
    steps=60,
    batch_size=64,
    schedule=lambda progress: 1 - progress,
)
SHORT = replace(TASK, steps=12)
EXACT = {
    "uplink": "fp32",
    "merge": {"rule": "mean", "downlink_codec": "fp32"},
    "protocol": {"P": 2},
}


def weights_of(model: nn.Module) -> Tensor:
    return torch.cat([each.detach().flatten() for each in model.parameters()])


def mean(pseudo_gradients: Tensor, weights: Tensor, name: str) -> Tensor:
    return torch.tensordot(weights, pseudo_gradients, 1)


@pytest.mark.slow
@pytest.mark.parametrize("rate", [2e-2, 8e-2], ids=["a low learning rate", "the best one"])
def test_two_sites_reach_data_parallel_loss_in_half_the_time(rate: float) -> None:
    task = replace(TASK, optimizer=lambda model: torch.optim.AdamW(model.parameters(), rate))
    run = atoll.simulate(task, 2, num_scores=4)
    ours, theirs = run.curve, run.data_parallel
    assert len(ours.scores) == len(theirs.scores) == 5 and ours.scores[0] == theirs.scores[0]
    assert ours.scores[0] - ours.score > 0.95 * (ours.scores[0] - theirs.score) > 0.7
    assert ours.steps[-1] == pytest.approx(60, abs=1) and theirs.steps[-1] == 60
    assert ours.seconds[-1] == pytest.approx(60 * 8 / 2, rel=0.1) == theirs.seconds[-1]
    assert TASK.score_of(run.model) == ours.score


@pytest.mark.slow
def test_seed_decides_the_run_and_neither_scoring_nor_the_callers_model_does() -> None:
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 2))
    task, before = replace(SHORT, model=model, data=list(TASK.data)), weights_of(model)
    task = replace(task, score=lambda model: torch.rand(1))
    options: tuple[dict[str, Any], ...] = ({"num_scores": 1}, {"num_scores": 9}, {"seed": 1})
    one, same, other = (weights_of(atoll.simulate(task, 2, **each).model) for each in options)
    assert one.equal(same) and not one.equal(other) and weights_of(model).equal(before)


@pytest.mark.parametrize("own", ["merge", "outer", "merge outer"])
def test_callers_mean_and_nesterov_step_give_the_model_of_atolls(own: str) -> None:
    functions = {
        "merge": mean,
        "outer": lambda parameters: torch.optim.SGD(parameters, 1.0, 0.3, nesterov=True),
    }
    options: dict[str, Any] = {name: functions[name] for name in own.split()}
    sites = [SimulatedSite(), SimulatedSite(step_s=5)]
    usual = atoll.simulate(SHORT, sites, settings=EXACT).model
    theirs = atoll.simulate(SHORT, sites, settings=EXACT, **options)
    torch.testing.assert_close(theirs.model.state_dict(), usual.state_dict(), atol=2e-3, rtol=0)
    assert ("your rule" in theirs.merging) == ("merge" in own)
    assert ("your outer optimizer" in theirs.merging) == ("outer" in own)


def test_merge_function_gets_a_name_for_each_part_of_a_parameter() -> None:
    sizes = {}

    def noting(pseudo_gradients: Tensor, weights: Tensor, name: str) -> Tensor:
        sizes[name] = pseudo_gradients[0].numel()
        return mean(pseudo_gradients, weights, name)

    model = atoll.simulate(SHORT, 2, merge=noting).model
    assert sum(sizes.values()) == len(weights_of(model))
    assert "3.bias" in sizes and any(name.startswith("0.weight[0:") for name in sizes)


@pytest.mark.parametrize(
    "options",
    [
        {"merge": lambda pseudo_gradients, weights, name: 0 * pseudo_gradients[0]},
        {"outer": lambda parameters: torch.optim.SGD(parameters, 0.0)},
    ],
)
def test_callers_functions_decide_the_model(options: dict[str, Any]) -> None:
    model = atoll.simulate(SHORT, 2, **options).model
    assert weights_of(model).equal(weights_of(SHORT.first_model(0)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["killed", "replaced", "cut off", "hung"])
def test_failing_site_comes_back_and_the_others_make_up_for_it(kind: Any) -> None:
    sites = [SimulatedSite(), SimulatedSite(failures=[Failure(kind, 40, 100)])]
    run = atoll.simulate(TASK, sites, syncer_failures=[Failure("killed", 200, 10)], num_scores=1)
    assert run.curve.score < 0.4 and run.status["epoch"] == 2
    assert 20 < run.site_steps[1] < (99 if kind == "cut off" else run.site_steps[0] - 20)


@pytest.mark.slow
def test_only_a_site_without_its_disk_downloads_the_whole_model() -> None:
    def num_bytes(kind: Any) -> float:
        sites = [SimulatedSite(), SimulatedSite(failures=[Failure(kind, 200, 1)])]
        return 2 * atoll.simulate(TASK, sites, num_scores=1).bytes_per_site

    fp32_bytes = 4 * len(weights_of(TASK.first_model(0)))
    assert num_bytes("replaced") - num_bytes("killed") >= 0.8 * fp32_bytes


@pytest.mark.slow
def test_only_a_site_that_comes_back_warms_up() -> None:
    first_rates = []

    class Noting(torch.optim.AdamW):
        def step(self, closure: Any = None) -> Any:
            if not self.state:
                first_rates.append(self.param_groups[0]["lr"])
            return super().step(closure)

    task = replace(TASK, optimizer=lambda model: Noting(model.parameters(), 0.02), schedule=None)
    sites = [SimulatedSite(), SimulatedSite(failures=[Failure("killed", 40, 10)])]
    atoll.simulate(task, sites, settings={"run": {"rate_factor": 1}}, num_scores=1)
    assert first_rates == pytest.approx([0.02, 0.02, 0.001])


@pytest.mark.slow
def test_thin_link_gets_fewer_rounds_and_slows_data_parallel_training() -> None:
    thin = [SimulatedSite(up_mbit_s=2e-5, down_mbit_s=2e-5)] * 2
    fast, slow = (atoll.simulate(TASK, sites, num_scores=1) for sites in (2, thin))
    assert slow.num_rounds < fast.num_rounds / 2 and slow.bytes_per_site < fast.bytes_per_site / 2
    assert slow.data_parallel.seconds[-1] > 10 * slow.curve.seconds[-1]


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["endless", "sliced", "marked batch", "marked length"])
def test_every_kind_of_loop_trains_the_rows_of_one_machine(loop: Any) -> None:
    run = atoll.simulate(replace(TASK, loop=loop, steps=30), 2, num_scores=1)
    assert run.curve.steps[-1] == pytest.approx(30, rel=0.1)
    assert run.curve.score < 0.9 * run.curve.scores[0]


def test_run_that_diverges_or_loses_all_sites_ends_and_says_so() -> None:
    task = replace(SHORT, optimizer=lambda model: torch.optim.SGD(model.parameters(), 1e30))
    run = atoll.simulate(task, 2)
    assert math.isnan(run.curve.score) and "diverged" in run.why
    run = atoll.simulate(SHORT, [SimulatedSite(failures=[Failure("killed", 50)])])
    assert run.curve.steps[-1] == 5 and "can't continue" in run.why


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"merge": lambda deltas, weights, name: deltas}, "return a tensor of shape"),
        ({"settings": {"protocol": {"h": 3}}}, "did you mean 'H'"),
        ({"settings": {"outer": {"rate": 3}}}, "unknown setting 'rate'"),
        ({"settings": {"H": 3}}, "settings has no 'H'"),
        ({"sites": 0}, "a site"),
        ({"merge": "rda"}, "goes into settings"),
        ({"outer": 0.7}, "outer isn't a function"),
        ({"outer": torch.optim.Adam, "settings": {"outer": {"lr": 0.1}}}, "optimizer: remove one"),
    ],
)
def test_mistake_is_named(options: dict[str, Any], says: str) -> None:
    with pytest.raises(SettingsError, match=says):
        atoll.simulate(SHORT, **options)


@pytest.mark.parametrize("data", [(INPUTS, TARGETS), {"x": INPUTS}, DataLoader(TASK.data)])
def test_data_that_has_no_rows_to_index_is_refused(data: object) -> None:
    with pytest.raises(SettingsError, match="TensorDataset"):
        replace(TASK, data=data, batch_size=1)


ON_A_GPU = """
import atoll, torch
rows = torch.randn(200, 8)
task = atoll.Task(
    torch.nn.Linear(8, 8).cuda(),
    lambda model: torch.optim.SGD(model.parameters(), 0.5),
    rows,
    loss=lambda model, batch: model(batch.cuda()).square().mean(),
    score=lambda model: model(rows.cuda()).square().mean(),
    steps=20,
    batch_size=16,
)
run = atoll.simulate(task, 2)
assert run.model.weight.is_cuda and run.curve.score < 0.1 * run.curve.scores[0]
"""


@pytest.mark.slow
@pytest.mark.extended
def test_model_may_be_on_a_gpu(two_gpus: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "on_a_gpu.py").write_text(ON_A_GPU)
    command = [sys.executable, "-m", "soft_gpu", "on_a_gpu.py"]
    subprocess.run(command, env=warm.cold() | two_gpus, cwd=tmp_path, check=True)
