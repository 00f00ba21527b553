"""A process changes over to the fused kernels without waiting, or says why it can't."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from atoll.tensors import fastest, kernels
from atoll.tensors.fastest import BUSY_NUMEL, PASSES_PER_ROUND, FastestKernels
from atoll.tensors.tile_files import TileFile

LARGE = BUSY_NUMEL // PASSES_PER_ROUND


def adds_correctly(use: FastestKernels) -> bool:
    total = torch.ones(256)
    use.add_(total, [(TileFile.of("bf16", torch.ones(256)), 2.0)])
    return bool((total == 3).all())


def test_work_that_is_spread_thinly_starts_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fastest, "_Compiler", lambda: pytest.fail("it isn't worth it"))
    monkeypatch.setattr(fastest, "PERIOD_S", -1.0)  # each call is in a period of its own
    use = FastestKernels()
    for _ in range(10):
        use.expect(LARGE - 1)
    assert adds_correctly(use)


def test_nobody_waits_for_the_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fastest, "COMPILE", ["sleep", "600"])
    use = FastestKernels()
    for _ in range(2):
        use.expect(LARGE // 2)
    assert adds_correctly(use) and not use.trouble
    use._child.process.kill()
    use.settle()
    assert "exit code -9" in use.trouble


@pytest.mark.slow
def test_much_work_brings_the_fused_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", [*sys.path, Path("scripts do this, and Python ignores it")])
    use = FastestKernels()
    use.expect(LARGE)
    assert use._kernels_for(0) is kernels
    use.settle()
    assert use._kernels_for(0) is sys.modules["atoll.tensors.fused"] and adds_correctly(use)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["too new", "no locator available", "NUMBA_DISABLE_JIT"])
def test_broken_numba_only_costs_speed(
    why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    if why == "too new":
        (tmp_path / "numba.py").write_text("raise ImportError('your numpy is too new')")
        monkeypatch.syspath_prepend(tmp_path)
    elif why == "no locator available":  # root can write anywhere, except below a file
        monkeypatch.setenv("NUMBA_CACHE_LOCATOR_CLASSES", "UserProvidedCacheLocator")
        monkeypatch.setenv("NUMBA_CACHE_DIR", f"{__file__}/cache")
    else:
        monkeypatch.setenv("NUMBA_DISABLE_JIT", "1")
    use = FastestKernels()
    use.expect(LARGE)
    use.settle()
    assert adds_correctly(use) and why in use.trouble
    assert caplog.messages == [use.trouble]


@pytest.mark.slow
def test_compiler_exits_with_its_parent(tmp_path: Path) -> None:
    environment = os.environ | {"NUMBA_CACHE_DIR": str(tmp_path)}
    done = subprocess.run(fastest.COMPILE, stdin=subprocess.DEVNULL, env=environment, check=False)
    assert done.returncode == 1 and not list(tmp_path.rglob("*.nbc"))
