"""Runs the parts of the GPU benchmark, and appends each result to `benchmarks/results/`."""

from __future__ import annotations

import argparse
import shlex
import signal
import sys
from importlib.util import find_spec
from pathlib import Path

from _common import RESULTS

PARTS = ("works", "cost", "recipe")
PACKAGES = ("atoll", "torch", "transformers", "accelerate", "psutil")


def main() -> int:
    usage = "make bench-gpu [PARTS='PART ...'] [FLAGS='OPTION ...']"
    parser = argparse.ArgumentParser(prog="make bench-gpu", usage=usage, description=__doc__)
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; default: all"
    )
    only = "run these cases. A wrong name lists all of them"
    parser.add_argument("--only", nargs="+", default=[], metavar="CASE", help=only)
    parser.add_argument("--small", action="store_true", help="tiny models, which a CPU can train")
    parser.add_argument("--results", type=Path, default=RESULTS, help="the folder to append to")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"there is no part {min(unknown)!r}: choose from {', '.join(PARTS)}")
    if missing := [name for name in PACKAGES if find_spec(name) is None]:
        parser.error(f"{sys.executable} lacks {', '.join(missing)}: run pip install '.[hf]'")

    from gpu import corpus, cost, recipe, works
    from gpu.cases import Bench, Hardware

    hardware = Hardware.here()
    if not (hardware.gpu or options.small):
        parser.error("torch sees no CUDA GPU. To try the benchmark itself, add FLAGS=--small")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    bench = Bench(hardware, corpus.build(options.small), options.small, options.results)
    bench.only = options.only
    for part in options.parts or PARTS:
        {"works": works, "cost": cost, "recipe": recipe}[part].run(bench)
    if unknown := set(options.only) - set(bench.outcomes):
        parser.error(f"there is no case {min(unknown)!r}: choose from {shlex.join(bench.names)}")
    return int("failed" in bench.outcomes.values())


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
