"""Measures the CPU time of `make test`, in units of `python -c "import torch"`.

    make setup && .venv/bin/python scripts/time_tests.py

It counts the whole machine, so that no detached process is missed. So it needs Linux, and nothing
else may run. The exit code is 1 above the limit.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LIMIT = 60


def busy_s() -> float:
    """The time that all cores have worked since the machine started."""
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def cost_s(*command: str) -> float:
    """The CPU time of a command."""
    before_s = busy_s()
    subprocess.run(command, cwd=ROOT, check=True)
    return busy_s() - before_s


def main() -> int:
    """Print both times and their ratio."""
    unit_s = statistics.median(cost_s(sys.executable, "-c", "import torch") for _ in range(5))
    tests_s = cost_s("make", "test")
    ratio = tests_s / unit_s
    print(f"make test: {tests_s:.0f} s, import torch: {unit_s:.2f} s, ratio {ratio:.0f} of {LIMIT}")
    return int(ratio > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
