"""The snippets about split models run in two real processes, until the run is over.

Megatron's snippet is the function `train` in examples/megatron_core, which `make test-split` runs.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from docs.test_pages import blocks
from learner.distributed.test_together import Islands, islands

__all__ = ["islands"]  # a fixture


BEFORE = """
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage

import atoll

torch.distributed.init_process_group("gloo")
mesh = init_device_mesh("cpu", (2,), mesh_dim_names=("pp",))
layers = nn.ModuleDict({f"layer{mesh.get_rank()}": nn.Linear(4, 4)})
stage = PipelineStage(layers, mesh.get_rank(), 2, torch.device("cpu"))
model = nn.ModuleDict({"up": nn.Linear(1024, 2048), "norm": nn.LayerNorm(1024)}).bfloat16()
master_up, master_norm = nn.Parameter(model.up.weight.float()), nn.Parameter(torch.ones(1024))
trained = TRAINED
optimizer = torch.optim.SGD(trained, lr=0.1)
tokens_in_batch = 8


def train_step():
    for parameter in trained:
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
"""
AFTER_PIECES = """
with learner:
    while learner.step(tokens=tokens_in_batch):
        train_step()
assert master_norm.max() < 1 and torch.equal(model.norm.weight, master_norm.bfloat16())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "islands", [{"run": {"budget_tokens": 400}, "protocol": {"M": 1}}], indirect=True
)
@pytest.mark.parametrize(
    ("has", "trained", "after"),
    [
        ("SplitModel([stage.submod])", "[*layers.parameters()]", ""),
        ("atoll.Piece(", "[master_up, master_norm]", AFTER_PIECES),
    ],
    ids=["stages", "pieces"],
)
def test_snippet_runs(
    islands: Islands, has: str, trained: str, after: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (snippet,) = [block.text for block in blocks("python") if has in block.text]
    script = Path(islands.home, "script.py")
    script.write_text(BEFORE.replace("TRAINED", trained) + snippet + after)
    monkeypatch.setenv("ATOLL_INVITE", str(islands.home / "run.invite"))
    monkeypatch.setenv("ATOLL_NAME", "ann")
    islands.start_each([str(script)], "ann", 2)
    islands.wait_for_all(["ann"])
