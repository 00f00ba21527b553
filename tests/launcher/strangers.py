"""Plants files that aren't Atoll's in every folder, to see that they survive."""

from __future__ import annotations

from pathlib import Path

STRANGERS = ("notes.txt", "train.log", "7", "other.invite")
"""Names that a careless pattern would take for Atoll's."""


def plant_strangers(root: Path, below: str = "") -> set[Path]:
    """Put the files into all folders that match `below`, and into all theirs. Each has its path."""
    paths = {folder / name for folder in root.glob(f"{below}**/") for name in STRANGERS}
    for path in paths:
        path.write_text(path.as_posix())
    return paths


def files_in(root: Path) -> set[Path]:
    return {path for path in root.rglob("*") if not path.is_dir()}
