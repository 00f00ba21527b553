"""Shared by the studies: their options, links, result files and charts."""

from __future__ import annotations

import argparse
import gc
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.tensors.sizes import encoded_bytes

if TYPE_CHECKING:  # the studies without tensors don't import torch
    from torch import nn

    from atoll import SimulatedSite, Simulation, Task

HERE = Path(__file__).resolve().parent
SEEDS = [0, 1]

OURS = "#0b6e8f"
OTHERS = "#8c2d04"
THIRD = "#cc7a29"
QUIET = "#7a7a9e"
PALE = "#d9dde1"


def call(command: str, folder: Path) -> None:
    """Run a command of this environment, as a user would in that folder."""
    print(f"$ {command}", flush=True)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "HF_DATASETS_CACHE": str(folder.parent / "cache")}
    environment.setdefault("OMP_NUM_THREADS", "1")  # beside other work, threads only wait
    subprocess.run(command.split(), cwd=folder, env=environment, check=True)


def parser_of(doc: str | None) -> argparse.ArgumentParser:
    """A parser with the study's docstring as help, and the option --write."""
    parser = argparse.ArgumentParser(
        description=doc, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--write", action="store_true", help="store results and pictures")
    return parser


def write_results(study: str, results: Mapping[str, Any]) -> None:
    """Write to the study's file in `results/`. Its other entries stay."""
    path = HERE / "results" / f"{study}.json"
    path.write_text(json.dumps({**_stored(path), **results}, indent=1) + "\n", encoding="utf-8")
    print(f"written to {path.relative_to(HERE.parent)}")


def _stored(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


class Runs:
    """A study's runs. Each is stored when it ends, so several processes can share the work."""

    def __init__(self, study: str) -> None:
        self._path = HERE / "results" / f"{study}.jsonl"

    def stored(self, case: str, method: str) -> dict[int, dict[str, float]]:
        """The metrics of each seed so far."""
        lines = self._path.read_text().splitlines() if self._path.exists() else []
        runs = sorted((run for run in map(json.loads, lines) if run[:2] == [case, method]), key=str)
        return {seed: metrics for _, _, seed, metrics in runs}

    def get(
        self, case: str, method: str, seed: int, run: Callable[[], dict[str, float]]
    ) -> dict[str, float]:
        """A run's metrics. It only runs if none are stored."""
        if seed not in self.stored(case, method):
            metrics = {name: round(value, 4) for name, value in run().items()}
            line = json.dumps([case, method, seed, metrics])
            with self._path.open("a") as file:
                print(line, file=file)
            print(line, flush=True)
            gc.collect()  # a simulated world refers to itself, and may hold gigabytes
        return self.stored(case, method)[seed]


def metrics_of(run: Simulation) -> dict[str, float]:
    """`bits` are those of one direction, for a parameter and a step of a site."""
    site_steps = sum(run.site_steps) / len(run.site_steps)
    return {
        "score": run.curve.score,
        "steps": run.curve.steps[-1],
        "site_steps": site_steps,
        "seconds": run.curve.seconds[-1],
        "rounds": run.num_rounds,
        "bits": 4 * run.bytes_per_site / _num_trained(run.model) / site_steps,
    }


def thin_link(site: SimulatedSite, task: Task, round_s: float) -> SimulatedSite:
    """This site with a link that needs so long for the model in 4 bits."""
    mbit_s = 8e-6 * encoded_bytes("int4", _num_trained(task.first_model(0))) / round_s
    return replace(site, up_mbit_s=mbit_s, down_mbit_s=mbit_s)


def _num_trained(model: nn.Module) -> int:
    return sum(tensor.numel() for tensor in model.parameters() if tensor.requires_grad)


@contextmanager
def picture(name: str, size: tuple[float, float]) -> Iterator[Any]:
    """A matplotlib figure, saved in `pictures/`. Needs `pip install '.[plots]'`."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    with mpl.rc_context({"font.size": 11, "axes.spines.top": False, "axes.spines.right": False}):
        figure = Figure(figsize=size, layout="constrained")
        yield figure
        figure.savefig(HERE / "pictures" / f"{name}.png", dpi=160)
