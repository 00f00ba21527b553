"""The note that `atoll down` leaves with a model, so that a new run can go on from it.

The new run keeps the weights (`sent_model.py`), and how far the earlier run had come. The states of
the sites' optimizers are gone, and so is the syncer's momentum.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from atoll.control.wire.model_files import ModelFiles
from atoll.core.settings import SettingsError
from atoll.store.disk import write_whole

if TYPE_CHECKING:  # it imports torch
    from atoll.run.parameters import Parameters

NOTE = "atoll-continue.json"
LINK = "fetched.model"
"""In the output folder, it leads to a model that was saved elsewhere. No site has such a name."""


class EarlierRun(msgspec.Struct, frozen=True):
    """The note. `files` says under which names the tensors are saved."""

    run: str
    fetched_at: float
    share_done: float
    merges_as_new: bool
    layout: dict[str, Any]
    files: ModelFiles


def leave_note(model: Path, parameters: Parameters) -> None:
    """Make it possible to continue from the export in this folder."""
    note = EarlierRun(
        run=parameters.run,
        fetched_at=time.time(),
        share_done=parameters.share_done,
        merges_as_new=parameters.merges_as_new,
        layout=parameters.layout.to_dict(),
        files=parameters.files,
    )
    write_whole(model / NOTE, msgspec.json.encode(note).decode())


def note_in(model: Path) -> EarlierRun:
    """Read a fetched model's note. Raises SettingsError."""
    try:
        return msgspec.json.decode((model / NOTE).read_bytes(), type=EarlierRun)
    except (OSError, msgspec.DecodeError) as error:
        raise SettingsError(
            f"can't continue from {model} ({error}): restore that folder"
        ) from error


def last_fetched(run: str) -> Path | None:
    """The model of this run that was fetched last, in the working folder or linked from it."""
    paths = [*Path().glob(f"*/{NOTE}"), *Path().glob(f"*/{LINK}/{NOTE}")]
    notes = {path.parent.resolve(): note_in(path.parent) for path in paths}
    models = [model for model, note in notes.items() if note.run == run]
    return max(models, key=lambda model: notes[model].fetched_at, default=None)
