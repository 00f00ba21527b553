"""`make bench-gpu` at its small size, so that it still works when somebody has a GPU."""

from __future__ import annotations

import json
import os
import runpy
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
import pytest
import torch
from gpu import lockstep
from gpu.lockstep import Setup
from torch import Tensor, nn

import soft_gpu
import warm

ROOT = Path(__file__).resolve().parents[2]
TINY = Setup(width=64, layers=2, vocabulary=128, steps=40, batch_size=6, length=8, M=3, H=8)
IMPORTS: tuple[str, ...] = (
    "atoll",
    "transformers.trainer",
    "transformers.models.llama.modeling_llama",
)
DEVICES = [
    pytest.param("cpu", marks=pytest.mark.extended),
    pytest.param("software-gpu", marks=pytest.mark.heavy),
]


class OneSite(nn.Module):
    """The batched model for one site, with each matrix and vector as a parameter of its own."""

    def __init__(self, setup: Setup) -> None:
        super().__init__()
        self.model = lockstep.Model(setup, "cpu")
        stacks = lockstep.new_weights(setup, "cpu")
        self.stacks = nn.ModuleDict(
            {name: nn.ParameterList([*each]) for name, each in stacks.items()}
        )

    def forward(self, batch: Tensor) -> Tensor:
        return self.model.loss(self.weights(), batch)

    def weights(self) -> dict[str, Tensor]:
        return {
            name: torch.stack([*stack.parameters()])[None] for name, stack in self.stacks.items()
        }

    def fragments(self) -> list[list[str]]:
        names = [name for name, _ in self.named_parameters()]
        layers = [[name for name in names if f" {layer}." in name] for layer in range(TINY.layers)]
        *tables, last = [[name] for name in names if "table" in name]
        return [*layers, *tables, [*last, "stacks.last norm.0"]]


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "lr", "momentum"), [("lifted", 1, 0.5), ("mean", 0.7, 0.9)])
def test_batched_sites_train_the_same_model_as_the_example(
    rule: str, lr: float, momentum: float
) -> None:
    setup = replace(TINY, rule=rule, outer_lr=lr, momentum=momentum, lr=1e-3, is_compiled=False)
    shape = setup.steps, setup.batch_size, setup.length + 1
    batches = torch.randint(128, shape, generator=torch.Generator().manual_seed(0))
    sites = lockstep.Sites(setup, "cpu")
    for batch in batches:
        sites.step(batch)

    def optimizer_of(model: OneSite) -> Any:
        """The usual tools of torch, in place of the batched ones."""
        groups = [
            {"params": [each], "weight_decay": lockstep.WEIGHT_DECAY * (each.dim() - 1)}
            for each in model.parameters()
        ]
        adam = torch.optim.AdamW(groups, setup.lr, (0.9, 0.95 ** (1 / setup.M)))
        shares = [(step + 1) / (setup.steps + 1) for step in range(setup.steps + 1)]
        factors = [min(share / 0.1, (1 - share) / 0.9) for share in shares]
        schedule = torch.optim.lr_scheduler.LambdaLR(adam, factors.__getitem__)

        def clip(*_: object) -> None:
            nn.utils.clip_grad_norm_(model.parameters(), 1)

        adam.register_step_pre_hook(clip)
        adam.register_step_post_hook(lambda *_: schedule.step())
        return adam

    train = runpy.run_path(str(ROOT / "examples" / "decoupled_diloco.py"))["train"]
    example, first = train.__globals__, OneSite(setup)
    example["fragments_of"] = lambda *_: first.fragments()
    recipe = example["Recipe"](6, setup.H, lockstep.TAU, rule, lr, momentum, keeps_work=True)
    slices = iter(batches.flatten(0, 1).split(setup.batch_size // setup.M))
    always = [lambda _: True] * setup.M
    *_, shared = train(first, optimizer_of, lambda m: (m(next(slices)), 1), recipe, 40, always)

    for piece in (piece for fragment in sites.fragments for piece in fragment):
        piece.at_sites.copy_(piece.shared)
    for name, expected in shared.weights().items():
        moved = (expected - first.weights()[name]).norm()
        assert (sites.weights[name][:1] - expected).norm() < 0.01 * moved, name


def test_isotropic_rule_sets_all_singular_values_to_their_mean() -> None:
    deltas = torch.randn(3, 2, 48, 16) * torch.logspace(-2, -4, 16)
    U, strengths, V = torch.linalg.svd(deltas.mean(0), full_matrices=False)
    expected = strengths.mean(1)[:, None, None] * U @ V
    torch.testing.assert_close(lockstep.merged(deltas, "isotropic"), expected, rtol=0, atol=1e-7)


def results_in(folder: Path) -> dict[str, Any]:
    (path,) = folder.glob("*.jsonl")
    return {result["case"]: result for result in map(json.loads, path.read_text().splitlines())}


@pytest.mark.slow
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("part", ["works", "cost", "recipe"])
def test_part_runs_to_its_end(part: str, device: str, tmp_path: Path) -> None:
    variables, modules = {"CUDA_VISIBLE_DEVICES": ""}, IMPORTS
    if device == "software-gpu":
        variables, modules = soft_gpu.environment(), ("soft_gpu.installed", *IMPORTS)
    with patch.dict(os.environ, warm.cold(variables)), warm.server(*modules) as server:
        os.environ.update(server, PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        flags = f"FLAGS=--small --results {tmp_path}"
        subprocess.run(["make", "bench-gpu", f"PARTS={part}", flags], cwd=ROOT, check=True)
    assert [path.name for path in tmp_path.iterdir()] == [f"gpu_{part}-{device}-small.jsonl"]
    results = results_in(tmp_path)
    not_run = {case for case, result in results.items() if result["outcome"] != "passed"}
    assert not_run <= {"QLoRA", "8-bit Adam", "compile with CUDA graphs"} | (
        {"CPU offloading", "own stream"} if device == "cpu" else set()
    )
    if (part, device) == ("works", "software-gpu"):
        assert "atoll.learner.unedited.any_loop:AnyLoop._prepare_undo" in results["bf16"]["waits"]


@pytest.mark.slow
@pytest.mark.extended
def test_case_that_hangs_only_costs_its_own_time(tmp_path: Path) -> None:
    from gpu import corpus, cost
    from gpu.cases import Bench, Case, Hardware
    from gpu.job import Job

    hardware, job = Hardware.here(), Job("small", 20, 2, 16)
    cases = [
        Case("hangs", partial(cost.compare, replace(job, pace_s=1e6), hardware), 45),
        Case("next", partial(cost.compare, job, hardware), 200),
    ]
    Bench(hardware, corpus.build(is_small=True), True, tmp_path).run("cost", cases)
    hangs, following = results_in(tmp_path).values()
    assert (hangs["outcome"], following["outcome"]) == ("failed", "passed")
    commands = [" ".join(each.info["cmdline"] or ()) for each in psutil.process_iter(["cmdline"])]
    assert not [command for command in commands if '"pace_s": 1000000.0' in command]
