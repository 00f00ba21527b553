"""Shared by the studies: their options, result files and charts."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent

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
    parser.add_argument("--write", action="store_true", help="store figures and pictures")
    return parser


def write_results(study: str, results: Mapping[str, Any]) -> None:
    """Write to the study's file in `results/`. Its other entries stay."""
    path = HERE / "results" / f"{study}.json"
    path.write_text(json.dumps({**_stored(path), **results}, indent=1) + "\n", encoding="utf-8")
    print(f"written to {path.relative_to(HERE.parent)}")


def _stored(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


@contextmanager
def picture(name: str, size: tuple[float, float]) -> Iterator[Any]:
    """A matplotlib figure, saved in `pictures/`. Needs `pip install '.[plots]'`."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    with mpl.rc_context({"font.size": 11, "axes.spines.top": False, "axes.spines.right": False}):
        figure = Figure(figsize=size, layout="constrained")
        yield figure
        figure.savefig(HERE / "pictures" / f"{name}.png", dpi=160)
