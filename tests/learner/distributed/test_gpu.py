"""Whole runs without a real GPU, judged by the run's model.

The software GPU (`tests/soft_gpu/`) runs torch's own CUDA code, and notes each wait. The pretend
GPU (`tests/pretend_gpu.py`) proves the order of the streams, and stands in for MPS.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import warm
from atoll.common.store.folder import FolderBlobs
from atoll.launcher.model.sources import from_store
from learner.distributed.gpu_process import WAITS, loss_of, new_model
from learner.distributed.test_together import Islands, islands

SITE = Path(__file__).with_name("gpu_process.py")
RUN = {"run": {"budget_tokens": 150}, "protocol": {"M": 1, "receipt": "keep", "silence_s": 20.0}}
ON_CUDA = [
    "cuda:1 bf16 evaluates",
    pytest.param("cuda:0 spread", marks=pytest.mark.extended),
    pytest.param("cuda ddp bf16", marks=pytest.mark.extended),
    "cuda fsdp moved",
]
pytestmark = pytest.mark.slow
one_site = pytest.mark.parametrize("islands", [RUN], indirect=True, ids=[""])
__all__ = ["islands"]  # a fixture


def train(islands: Islands, site: str, *start: str) -> list[dict[str, Any]]:
    """Train at one site until the run is over. Returns what each of its processes saw."""
    command = [*start, str(SITE), str(islands.home / "run.invite"), str(islands.home / "ann.jsonl")]
    if "ddp" in site or "fsdp" in site:
        islands.start_each([*command, *site.split()], "ann", 2)
    else:
        islands._start("ann-0", [*command, *site.split()])
    islands.wait_for_all(["ann"], limit_s=240.0)
    return islands.ends("ann")


def assert_learned(islands: Islands, site: str, ends: list[dict[str, Any]]) -> None:
    folder = islands.home / "runs" / "reef"
    model = new_model()
    assert loss_of(model) > 1.0
    model.load_state_dict(from_store(islands.invite, folder, FolderBlobs(folder)).tensors)
    assert loss_of(model) < 0.2
    dtype = torch.bfloat16 if "bf16" in site else torch.float32
    assert ends
    for seen in ends:
        assert seen["loss"] < 0.2, "the loss arrives from the device"
        assert seen["model"] == [weight.to(dtype).tolist() for weight in model.parameters()]


@one_site
@pytest.mark.parametrize("site", ON_CUDA)
def test_site_learns_on_its_own_gpus_and_never_waits_for_them(
    islands: Islands, site: str, two_gpus: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in warm.cold(two_gpus).items():
        monkeypatch.setenv(name, value)
    ends = train(islands, site, "-m", "soft_gpu")
    assert_learned(islands, site, ends)
    for seen in ends:
        assert seen["waits"] == []
        assert seen["contexts"] == (["cuda:0", "cuda:1"] if "spread" in site else [seen["device"]])


@one_site
@pytest.mark.parametrize("site", [*ON_CUDA, "mps"])
def test_no_stream_uses_memory_before_another_is_done_with_it(islands: Islands, site: str) -> None:
    ends = train(islands, f"{site} pretend")
    assert_learned(islands, site, ends)
    assert [seen["faults"] for seen in ends] == [[]] * len(ends)


@one_site
@pytest.mark.parametrize("removed", WAITS)
def test_pretend_gpu_notices_a_removed_wait(islands: Islands, removed: str) -> None:
    (seen,) = train(islands, f"cuda pretend {removed}")
    assert any(fault.startswith("memory was") for fault in seen["faults"]), seen


@pytest.mark.extended
def test_tests_for_a_real_gpu_pass_on_the_software_one(two_gpus: dict[str, str]) -> None:
    """Except for the one about NCCL, which is only gloo here."""
    tests = "-m", "pytest", str(SITE.with_name("test_cuda.py")), "-k", "not nccl"
    command = [sys.executable, "-m", "soft_gpu", *tests, "-p", "no:cacheprovider"]
    variables = warm.cold() | two_gpus
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and "skipped" not in done.stdout, done.stdout + done.stderr
