"""Reads version 0 from a safetensors file, for a run with `initial_file`."""

from __future__ import annotations

from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import load_file

from atoll.syncer.errors import SyncerError
from atoll.syncer.open_run import GlobalParameters
from atoll.tensors.canonical_names import canonical_names
from atoll.tensors.flat import gather
from atoll.tensors.merge import FragmentState


def check_initial_file(path: str) -> None:
    """Raise SyncerError if the file is missing."""
    if path and not Path(path).is_file():
        raise SyncerError(f"initial_file = {path!r} doesn't exist: use a safetensors file")


def states_in_file(path: str, parameters: GlobalParameters) -> list[tuple[int, FragmentState]]:
    """Version 0 of every fragment that has none yet. Raises SyncerError if the file doesn't fit."""
    layout = parameters.layout
    missing = [p for p in range(layout.num_fragments) if parameters.state(p) is None]
    if not missing:
        return []
    try:
        loaded = load_file(path)
    except (OSError, SafetensorError) as error:
        raise SyncerError(f"can't read the initial weights from {path}: {error}") from error
    names = list(loaded)
    tensors = {new: loaded[old] for old, new in zip(names, canonical_names(names), strict=True)}
    try:
        return [(p, parameters.mergers[p].initial(gather(layout, p, tensors))) for p in missing]
    except ValueError as error:
        raise SyncerError(f"the initial weights in {path} don't fit: {error}") from error
