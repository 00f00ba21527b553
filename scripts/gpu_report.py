"""Runs everything that needs a real GPU, and prints a report in Markdown to paste into an issue.

This is `make test-gpu`. The exit code is 1 if something has failed, and 2 without a GPU.
"""

from __future__ import annotations

import argparse
import platform
import subprocess
import sys
from pathlib import Path

import torch

import atoll

ROOT = Path(__file__).resolve().parents[1]
LIMIT_S = 900
SHOWN_LINES = 60


def checks(device: str, num_devices: int) -> dict[str, str]:
    """Each check's name, and the module that runs it, with its arguments."""
    doctor = f"atoll doctor --device {device} --params 7e9"
    found = {"one device": doctor}
    if num_devices > 1:
        torchrun = f"torch.distributed.run --standalone --nproc-per-node {num_devices}"
        found[f"{num_devices} devices"] = f"{torchrun} -m {doctor}"
    return found | {"tests": "pytest -q --tb=short tests/learner/distributed/test_cuda.py"}


def outcome(arguments: str) -> tuple[bool, str]:
    """Whether the check has passed, and the end of what it has printed."""
    command = [sys.executable, "-m", *arguments.split()]
    with subprocess.Popen(
        command, cwd=ROOT, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as process:
        try:
            output, _ = process.communicate(timeout=LIMIT_S)
        except subprocess.TimeoutExpired:
            process.terminate()  # torchrun passes this on to its processes
            return False, f"{process.communicate()[0]}\nstopped after {LIMIT_S} s"
    return process.returncode == 0, "\n".join(output.splitlines()[-SHOWN_LINES:])


def main() -> int:
    """Run the checks."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--on-cpu", action="store_true", help="try this script without a GPU")
    is_on_cpu = parser.parse_args().on_cpu
    names = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
    if is_on_cpu:
        names = ["no GPU"] * 2
    if not names:
        print(
            f"torch {torch.__version__} sees no CUDA device. If this machine has one, install "
            "torch's build for it: make test-gpu TORCH=default",
            file=sys.stderr,
        )
        return 2
    report = [
        f"### Atoll {atoll.__version__} on {len(names)} x {', '.join(sorted(set(names)))}",
        f"torch {torch.__version__}, Python {platform.python_version()}, {platform.platform()}",
    ]
    has_failed = False
    for name, arguments in checks("cpu" if is_on_cpu else "cuda", len(names)).items():
        print(f"running: {name}...", file=sys.stderr, flush=True)
        has_passed, output = outcome(arguments)
        has_failed = has_failed or not has_passed
        report.append(f"**{name}: {'passed' if has_passed else 'FAILED'}**\n```\n{output}\n```")
    print("\n" + "\n\n".join(report))
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
