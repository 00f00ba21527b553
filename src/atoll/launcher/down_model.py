"""Saves the model that `atoll down` has found (`model_search.py`) in a folder on this machine.

Two small files are saved along with it (`earlier_model.py`). The *note*, in the model's folder,
lets a new run continue from the model. The *receipt*, in the run's output folder, says which export
was made and where it is, so that a repeated `atoll down` doesn't download the model again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.common.observe.account import Account
from atoll.core.settings import SettingsError
from atoll.launcher.config.new_folder import refuse_taken
from atoll.launcher.earlier_model import NOTE_FILE, RECEIPT, earlier_export, write_note
from atoll.launcher.found_run import FoundRun
from atoll.launcher.outputs import OutputFolder, numbered_paths

if TYPE_CHECKING:  # it imports torch
    from atoll.launcher.model.parameters import Parameters


@dataclass(frozen=True)
class ExportOptions:
    """Where and how to save the model: the options of `atoll export`."""

    out: Path | None = None
    """The folder for the model. By default `NAME-model`, with a number if that is taken."""
    base: str = ""
    """The model from which frozen tensors are copied: a folder, or a name on the Hub."""
    partial: bool = False
    """Whether to leave out the frozen tensors."""
    fp32: bool = False
    """Whether to save the exact float32 weights, instead of using the first site's dtype."""


def check_model_folder(run: FoundRun, out: Path) -> None:
    """Raise SettingsError if the model can't be saved in the folder `out`."""
    may_have_model = run.syncer is not None or run.store or run.is_by_hand
    # A folder with a note is fine: an earlier `down` may have saved the model there.
    if may_have_model and not (out / NOTE_FILE).exists():
        refuse_taken(out, "--out")
    if run.folder.root.resolve() in (out.resolve(), *out.resolve().parents):
        raise SettingsError(f"{run.folder.root} will be deleted: use another --out")


def save_model(
    run: FoundRun,
    parameters: Parameters,
    account: Account,
    options: ExportOptions,
    output: OutputFolder,
    say: Callable[[str], None],
) -> Path:
    """Export and verify the model, unless an earlier `atoll down` has. Returns the model's folder.

    `account` has the run's time and cost, for the note.
    """
    from atoll.launcher.model.export import write_verified  # deferred: torch takes seconds

    export_key = repr((parameters.versions, options.base, options.partial, options.fp32))
    earlier = earlier_export(output.root / RECEIPT, export_key)
    if earlier is not None and options.out in (None, earlier):
        return earlier
    default_paths = numbered_paths(f"{run.name}-model")
    out = options.out or next(path for path in default_paths if not path.exists())
    say(f"downloading the model to {out}")
    write_verified(out, parameters, options.base, options.partial)
    receipt = write_note(out, parameters, export_key, run.folder.run_ids, account)
    output.save(RECEIPT, receipt)
    return out
