"""The real DeepSpeed on its CPU accelerator, and transformers' own FSDP, beside a plain site.

Each site only sees half of the questions, and alone it gets none of the other half right.
"""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from atoll.common.store.folder import FolderBlobs
from atoll.launcher.model.sources import from_store
from learner.distributed.test_together import Islands, islands

SITE = Path(__file__).with_name("sharded_process.py")
RUN = {
    "run": {"budget_tokens": 45_000},
    "protocol": {"K": 2, "receipt": "keep", "silence_s": 60.0},
}
pytestmark = [
    pytest.mark.heavy,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not find_spec("deepspeed"), reason="needs the extra `deepspeed`"),
    pytest.mark.parametrize("islands", [RUN], indirect=True, ids=[""]),
]
__all__ = ["islands"]  # a fixture


@pytest.mark.parametrize(
    "how",
    [
        "unedited 1",
        "engine 3 bf16 offload frozen",
        "accelerate 2 bf16 offload",
        "trainer 3 bf16",
        "trainer fsdp",
    ],
)
def test_model_learns_from_a_sharded_and_a_plain_site(islands: Islands, how: str) -> None:
    from safetensors.torch import load_file

    from learner.distributed.sharded_process import accuracies, new_model

    (islands.home / "steps").touch()
    command = [str(SITE), str(islands.home), "a", *how.split()]
    if "unedited" in how:
        who = ["--invite", str(islands.home / "run.invite"), "--name", "a"]
        torchrun = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--nproc-per-node=2",
        ]
        islands._start("a-0", ["-m", "atoll", "run", *who, "--", *torchrun, *command])
    else:
        islands.start_each(command, "a", 2)
    if "fsdp" in how:  # only if the first site says how many rows it reads are batches divided
        islands.wait("a's first step", (islands.home / "steps").read_bytes, 400)
    islands._start("b-0", [str(SITE), str(islands.home), "b", "plain", *how.split()])
    islands.wait_for_all(["a", "b"], limit_s=800.0)
    model, folder = new_model([]), islands.home / "runs" / "reef"
    merged = dict(from_store(islands.invite, folder, FolderBlobs(folder)).tensors)
    model.load_state_dict(merged, strict=False)
    assert min(accuracies(model)) > 0.9
    ends = islands.ends("a")
    assert len(ends) == 2 * ("unedited" not in how), "`atoll run` ends a loop that it doesn't know"
    assert all(min(each["accuracies"]) > 0.9 for each in ends), ends
    if "trainer" in how:
        saved = load_file(islands.home / "saved" / "model.safetensors")
        assert all(torch.equal(saved[n], each.to(saved[n].dtype)) for n, each in merged.items())
    if "fsdp" in how:
        assert "a step has 32 of the config's 64 samples" in (islands.home / "a-0.log").read_text()


@pytest.mark.parametrize("stage", "23")
def test_killed_site_comes_back_and_learns(islands: Islands, stage: str) -> None:
    command = [str(SITE), str(islands.home), "a", "engine", stage, "bf16"]
    (islands.home / "steps").touch()
    islands.start_each(command, "a", 2)
    islands._start("b-0", [str(SITE), str(islands.home), "b", "plain"])
    files = [islands.home / f"a.{rank}.model" for rank in range(2)]
    islands.wait(
        "merges", lambda: min(islands.versions()) > 2 and all(map(Path.exists, files)), 400
    )
    islands.kill("a-1")
    with islands.processes.pop("a-0") as left:
        assert left.wait(400) != 0
    islands.start_each(command, "a", 2)
    islands.wait_for_all(["a", "b"], limit_s=400.0)
    for each in islands.ends("a"):
        assert each["warms_up"] and min(each["accuracies"]) > 0.9


def test_setups_that_would_lose_merges_are_refused_with_the_fix(islands: Islands) -> None:
    islands.start_each([str(SITE), str(islands.home), "a", "refusals"], "a", 1)
    islands.wait_for_all(["a"], limit_s=800.0)
    (said,) = islands.ends("a")
    assert "join after deepspeed.initialize" in said["late"]
    assert 'Set "zero_optimization": {"stage": 1}' in said["stage 0"]
