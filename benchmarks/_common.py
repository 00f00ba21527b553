"""Shared by the benchmarks: timing, the machine's description, and result files."""

from __future__ import annotations

import json
import os
import platform
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

RESULTS = Path(__file__).parent / "results"


@dataclass(frozen=True)
class Spread:
    """The range of several times, in seconds."""

    min_s: float
    median_s: float
    max_s: float


def spread(times: Sequence[float]) -> Spread:
    return Spread(min(times), median(times), max(times))


def processor() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    if cpuinfo.exists():
        found = re.search(r"model name\s*:\s*(.+)", cpuinfo.read_text())
        if found:
            return found[1]
    return platform.processor() or platform.machine()


def instructions() -> str:
    """The CPU's best instructions for multiplying matrices."""
    cpuinfo = Path("/proc/cpuinfo")
    flags = set(cpuinfo.read_text().split()) if cpuinfo.exists() else set()
    known = {"amx_bf16": "AMX", "avx512_bf16": "AVX-512 with bf16", "avx512f": "AVX-512"}
    known |= {"avx2": "AVX2", "bf16": "bf16 (Arm)", "asimd": "NEON"}
    return next((name for flag, name in known.items() if flag in flags), platform.machine())


def machine() -> dict[str, Any]:
    """The machine behind the measured times."""
    load = os.getloadavg()[0] if hasattr(os, "getloadavg") else -1.0
    return {
        "processor": processor(),
        "cores": os.cpu_count(),
        "load_before": round(load, 2),
        "python": platform.python_version(),
    }


def write_results(benchmark: str, hardware: str, report: Mapping[str, Any]) -> Path:
    """Write a report to `results/`. `hardware` becomes part of the file name."""
    RESULTS.mkdir(exist_ok=True)
    path = RESULTS / f"{benchmark}-{re.sub(r'[^a-z0-9]+', '-', hardware.lower())}.json"
    path.write_text(json.dumps(report, indent=1) + "\n")
    print(f"written to benchmarks/results/{path.name}")
    return path
