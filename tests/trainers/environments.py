"""Gives each trainer an environment of its own, with the versions that it asks for, and Atoll.

Only torch isn't installed there. A `.pth` file leads to a folder of links: to the torch that
runs this script, to the probe, and to the software GPU.
"""

from __future__ import annotations

import re
import subprocess
import sys
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from trainers.row import BUILD, HERE, Row

ROOT = HERE.parents[1]
FITS_TORCH = ["torchvision==0.28.0"]
"""uv can't choose this by itself, because it isn't told of torch."""
NOT_NEEDED = re.compile(r"extra ==|^(cuda|nvidia|triton)")
"""torch's optional dependencies, and the CUDA libraries, which it finds beside its own files."""


@dataclass(frozen=True)
class Environment:
    folder: Path
    pins: str
    """Every package in it, as in a requirements file."""

    @property
    def python(self) -> Path:
        return self.folder / "bin/python"

    def version_of(self, package: str) -> str | None:
        name = re.escape(package.partition("[")[0].lower().replace("_", "-"))  # as uv writes it
        found = re.search(rf"^{name}==(\S+)", self.pins, re.MULTILINE)
        return found[1] if found else None


def installed(row: Row, is_newest: bool) -> Environment:
    """Make the row's environment, or bring it up to date. A row without pins gets the newest."""
    pins = _newest_pins(row) if is_newest or not row.pins.exists() else row.pins.read_text()
    environment = Environment(BUILD / "environments" / row.folder.name, pins)
    _uv("venv", "--allow-existing", "--python", sys.executable, environment.folder)
    _uv("pip", "sync", "--python", environment.python, "-", given=f"{pins}-e {ROOT}\n")
    (packages,) = environment.folder.glob("lib/*/site-packages")
    (packages / "suite.pth").write_text(f"{_links()}\n{row.folder}\nimport probe, without_gpu\n")
    torchrun = environment.folder / "bin/torchrun"
    torchrun.write_text(f'#!/bin/sh\nexec {environment.python} -m torch.distributed.run "$@"\n')
    torchrun.chmod(0o755)
    return environment


def _newest_pins(row: Row) -> str:
    """The trainer's newest release, and the newest packages that it and Atoll allow.

    uv would rather take an old trainer than an old dependency, so it chooses the trainer first.
    """
    trainer = _compiled(row.packages[:1], "--no-deps").splitlines()
    for_torch = [need for need in metadata.requires("torch") or () if not NOT_NEEDED.search(need)]
    options: list[object] = [ROOT / "pyproject.toml"]
    lists = {"excludes": ["torch", *row.left_out], "overrides": row.overrides}
    for option, lines in (lists | {"constraints": FITS_TORCH}).items():
        file = BUILD / f"{option}.txt"
        file.write_text("\n".join(lines))
        options += [f"--{option}", file]
    return _compiled([*trainer, *row.packages, *for_torch], *options)


def _compiled(requirements: list[str], *options: object) -> str:
    plain = "--no-header", "--no-annotate", "--python", sys.executable
    return _uv("pip", "compile", "-", *options, *plain, given="\n".join(requirements))


def _links() -> Path:
    """A link in the environment itself would be dangerous: an installer writes through it."""
    torch = metadata.distribution("torch")
    names = {file.parts[0] for file in torch.files or ()} - {".."}
    targets = [Path(str(torch.locate_file(name))) for name in names]
    folder = BUILD / "links"
    folder.mkdir(exist_ok=True)
    for target in (*targets, *HERE.glob("inside/*.py"), HERE.parent / "soft_gpu"):
        if not (folder / target.name).is_symlink():
            (folder / target.name).symlink_to(target)
    return folder


def _uv(*words: object, given: str = "") -> str:
    command = [sys.executable, "-m", "uv", "--quiet", *map(str, words)]
    return subprocess.run(
        command, input=given, stdout=subprocess.PIPE, text=True, check=True
    ).stdout
