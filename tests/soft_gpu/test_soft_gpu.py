"""The software GPU is as strict as it claims. Otherwise the tests on it would show nothing."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

import soft_gpu
import warm

pytestmark = pytest.mark.slow
MISTAKES = """
import ctypes, pytest, soft_gpu, torch
waits = []
soft_gpu.watch_waits(waits.append)

on_gpu, pinned = torch.ones(4, device="cuda"), torch.zeros(4, pin_memory=True)
pinned.copy_(on_gpu, non_blocking=True)
assert pinned.sum() == 0 and not waits, "the copy hasn't arrived yet"
torch.cuda.synchronize()
assert pinned.sum() == 4

assert on_gpu.sum().item() == 4
assert waits == ["__main__:<module>: device", "__main__:<module>: aten::_local_scalar_dense"]
for elsewhere in ("cpu", "cuda:1"):
    with pytest.raises(RuntimeError, match="same device"):
        on_gpu + torch.ones(4, device=elsewhere)
print("so far, so good", flush=True)
ctypes.string_at(on_gpu.data_ptr(), 4)
"""


def test_copies_are_late_waits_are_seen_and_the_host_cannot_read_the_gpu(
    two_gpus: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "mistakes.py").write_text(MISTAKES)
    command = [sys.executable, "-m", soft_gpu.__name__, "mistakes.py"]
    variables = warm.cold() | two_gpus
    done = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, check=False)
    assert done.stdout == b"so far, so good\n", done.stderr.decode()
    assert done.returncode == -signal.SIGSEGV
