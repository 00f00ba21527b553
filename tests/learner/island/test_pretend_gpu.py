"""Whole runs on the pretend GPU (`tests/pretend_gpu.py`), judged by the run's model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from atoll.runs.parameters import from_store
from atoll.store.folder import FolderBlobs
from learner.island.gpu_process import WAITS, loss_of, new_model
from learner.island.test_together import Islands, islands

SITE = Path(__file__).with_name("gpu_process.py")
RUN = {"run": {"budget_tokens": 150}, "protocol": {"M": 1, "receipt": "keep", "silence_s": 20.0}}
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("islands", [RUN], indirect=True, ids=[""])]
__all__ = ["islands"]  # a fixture


def train(islands: Islands, site: str) -> list[dict[str, Any]]:
    """Train at one site until the run is over. Returns what each of its processes saw."""
    command = [str(SITE), str(islands.home / "run.invite"), str(islands.home / "ann.jsonl")]
    if "ddp" in site or "fsdp" in site:
        islands.start_each([*command, *site.split()], "ann", 2)
    else:
        islands._start("ann-0", [*command, *site.split()])
    islands.wait_for_all(["ann"], limit_s=240.0)
    return islands.ends("ann")


@pytest.mark.parametrize(
    "site",
    ["cuda bf16 evaluates", "cuda:1", "cuda spread", "mps", "cuda ddp bf16", "cuda fsdp moved"],
)
def test_run_learns_from_a_site_with_a_gpu(islands: Islands, site: str) -> None:
    ends = train(islands, site)
    folder = islands.home / "runs" / "reef"
    model = new_model()
    assert loss_of(model) > 1.0
    model.load_state_dict(from_store(islands.invite, folder, FolderBlobs(folder)).tensors)
    assert loss_of(model) < 0.2
    for seen in ends:
        assert seen["faults"] == []
        assert seen["loss"] < 0.2, "the loss arrives from the device"
        dtype = torch.bfloat16 if "bf16" in site else torch.float32
        assert seen["model"] == [each.to(dtype).tolist() for each in model.parameters()]
        if site != "mps":  # which has no way to read a number without waiting
            assert seen["waits"] == []
            own = seen["device"] if ":" in seen["device"] else "cuda:0"
            assert seen["contexts"] == ([own, "cuda:1"] if "spread" in site else [own])


@pytest.mark.parametrize("removed", WAITS)
def test_pretend_gpu_notices_a_removed_wait(islands: Islands, removed: str) -> None:
    (seen,) = train(islands, f"cuda {removed}")
    assert any(fault.startswith("memory was") for fault in seen["faults"]), seen
