"""The syncer leaves cores to a login node's other users, and memory to a trainer beside it."""

from __future__ import annotations

from pathlib import Path

import pytest
from torch import Tensor

from atoll.common import machine
from atoll.syncer.capacity import usable_cores
from atoll.syncer.merger.momentum import OuterMomentum
from atoll.syncer.settings import settings_from
from atoll.tensors import Layout, TensorSpec


@pytest.mark.parametrize(("job", "cores", "expected"), [("", 0, 16), ("", 40, 40), ("7", 0, 64)])
def test_syncer_takes_a_quarter_of_a_login_node(
    job: str, cores: int, expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sbatch").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SLURM_JOB_ID", job)
    if not job:
        monkeypatch.delenv("SLURM_JOB_ID")
    monkeypatch.setattr(machine, "num_cores", lambda: 64)
    settings = settings_from({"run": {"run": "reef"}, "service": {"cores": cores}})
    assert usable_cores(settings) == expected


@pytest.mark.parametrize(("free_bytes", "is_in_memory"), [(10**6 + 2048, True), (10**6, False)])
def test_momentum_goes_to_a_file_if_little_memory_is_free(
    free_bytes: int, is_in_memory: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "free_memory_bytes", lambda: free_bytes)
    ((tile,),) = Layout.from_specs([TensorSpec("w", (1024,), "vector")], 1).tiles
    momentum = OuterMomentum(10**9, str(tmp_path), spare_bytes=10**6)
    momentum.take(0, tile, "first")[0].fill_(3)
    momentum.keep(0, tile, "second")
    values, is_valid = momentum.take(0, tile, "second")
    assert is_valid and (values == 3).all()
    assert isinstance(momentum._locations[0, tile.number], Tensor) == is_in_memory
    momentum.close()
