"""The note that `atoll down` leaves with a model, so that a new run can go on from it.

The new run keeps the weights (`model_upload.py`), and how far the earlier run had come.
The states of the sites' optimizers are gone, and so is the syncer's momentum.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from atoll.common.observe.account import Account
from atoll.common.observe.status import UNKNOWN_SHARE
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.store.disk import write_whole
from atoll.core.settings import SettingsError
from atoll.launcher.engines.part_files import digest_of
from atoll.tensors import Layout

if TYPE_CHECKING:  # it imports torch
    from atoll.launcher.model.parameters import Parameters

NOTE = "atoll-continue.json"
RECEIPT, STARTED_ANEW = "fetched-model.json", "started-anew.txt"
"""Files in the output folder. No site's folder has such a name."""
T = TypeVar("T")


class EarlierRun(msgspec.Struct, frozen=True):
    """The note. `files` says under which names the tensors are saved."""

    run: str
    fetched_at: float
    share_done: float
    merges_as_new: bool
    layout: dict[str, Any]
    files: ModelFiles
    run_ids: tuple[str, ...] = ()
    """The run's IDs so far. Each loss of its log has given it a new one."""
    training: str = ""
    account: Account = Account()
    """The time, the cost and the sites' shares so far."""
    training_in_model: str = UNKNOWN_SHARE


class _Origin(msgspec.Struct, frozen=True):
    """What we need of an export's `atoll.json`."""

    versions: tuple[int, ...]


class Receipt(msgspec.Struct, frozen=True):
    """In the output folder, it says where the model was saved."""

    run: str
    fetched_at: float
    folder: str
    what: str = ""
    """The model's versions, and the options of the export."""
    digests: dict[str, str] = {}
    """The digest of each file, as it was verified."""


def leave_note(
    model: Path, parameters: Parameters, what: str, run_ids: Sequence[str], account: Account
) -> str:
    """Make it possible to continue from the export in this folder. Returns the receipt's text."""
    note = EarlierRun(
        run=parameters.run,
        fetched_at=time.time(),
        share_done=parameters.share_done,
        merges_as_new=parameters.merges_as_new,
        layout=parameters.layout.to_dict(),
        files=parameters.files,
        run_ids=tuple(run_ids),
        training=parameters.training,
        account=account,
        training_in_model=parameters.training_in_model,
    )
    write_whole(model / NOTE, msgspec.json.encode(note).decode())
    names = [str(path.relative_to(model)) for path in model.rglob("*") if path.is_file()]
    digests = {name: digest_of(model / name) for name in names}
    receipt = Receipt(note.run, note.fetched_at, str(model), what, digests)
    return msgspec.json.encode(receipt).decode()


def earlier_export(path: Path, what: str) -> Path | None:
    """The folder in this receipt, if it has the same export, and all of its files are unchanged."""
    with suppress(SettingsError, OSError):
        receipt = _read(path, Receipt)
        model, digests = Path(receipt.folder), receipt.digests
        if receipt.what == what and all(
            digest_of(model / name) == digests[name] for name in digests
        ):
            return model
    return None


def read_note(model: Path) -> EarlierRun:
    """Read a fetched model's note. Raises SettingsError."""
    return _read(model / NOTE, EarlierRun)


def open_tensors(model: Path, note: EarlierRun, stack: ExitStack) -> dict[str, Any]:
    """A fetched model's tensors by their names in the run, as slices that are read on demand."""
    from safetensors import SafetensorError, safe_open

    saved: dict[tuple[Path, str], Any] = {}
    for path in model.rglob("*.safetensors"):
        try:
            file = stack.enter_context(safe_open(path, "pt"))
        except (OSError, SafetensorError) as error:
            raise SettingsError(f"can't read {path} ({error}): restore it") from error
        saved |= {(path.parent, name): file.get_slice(name) for name in file.keys()}  # noqa: SIM118
    tensors = {}
    for spec in Layout.from_dict(note.layout).tensors:
        folder = model / note.files.folders.get(spec.name, "")
        tensor = saved.get((folder, note.files.names.get(spec.name, spec.name)))
        if tensor is None or tuple(tensor.get_shape()) != spec.shape:
            raise SettingsError(f"{model} no longer has the run's {spec.name}: restore that folder")
        tensors[spec.name] = tensor
    return tensors


@contextmanager
def fetched_parameters(model: Path) -> Iterator[Parameters]:
    """Read a fetched model, to export it again. Its run is gone."""
    from atoll.launcher.model.parameters import (  # deferred: torch takes seconds
        LazyTensors,
        Parameters,
    )

    note, origin = read_note(model), _read(model / "atoll.json", _Origin)
    with ExitStack() as stack:
        slices = open_tensors(model, note, stack)
        tensors = LazyTensors(slices, lambda name: slices[name][...])
        layout = Layout.from_dict(note.layout)
        found = Parameters(note.run, layout, tensors, origin.versions, "fetched model", note.files)
        yield replace(found, training_in_model=note.training_in_model)


def record_new_start(run: str) -> None:
    """The models that were fetched so far belong to an earlier experiment.

    A run that crashes at once leaves nothing else behind. Without this mark, `--continue` after
    fixing the typo would silently train the earlier experiment's model.
    """
    for path in _receipts_of(run):
        path.with_name(STARTED_ANEW).touch()


def last_fetched(run: str) -> Path | None:
    """The model of this run that was fetched last. Raises SettingsError if that is in doubt.

    Users rename and move models, and delete output folders. So notes and receipts both count.
    """
    receipts = _receipts_of(run)
    folders = [*Path().glob("*/"), *(Path(receipt.folder) for receipt in receipts.values())]
    # os.path doesn't raise for another user's folder.
    notes = {folder: read_note(folder) for folder in folders if os.path.exists(folder / NOTE)}  # noqa: PTH110
    models = {note.fetched_at: folder for folder, note in notes.items() if note.run == run}
    newest_at = max(models, default=0.0)
    for path, receipt in receipts.items():
        if receipt.fetched_at > newest_at:
            raise SettingsError(
                f"the model of run {run!r} is no longer in {receipt.folder}: move it back or link "
                f"to it, or remove --continue. To go on from an older model, delete {path}"
            )
    for path, receipt in receipts.items():
        mark = path.with_name(STARTED_ANEW)
        if receipt.fetched_at == newest_at and mark.exists():
            raise SettingsError(
                f"run {run!r} was started anew, and has left no model: remove --continue to start "
                f"it again. To go on from the earlier {models[newest_at]} instead, delete {mark}"
            )
    return models.get(newest_at)


def fetched_from(run_ids: Collection[str]) -> Path | None:
    """The last model in this folder that was fetched from a run that has had one of these IDs."""
    notes = {path.parent: read_note(path.parent) for path in Path().glob(f"*/{NOTE}")}
    models = [model for model, note in notes.items() if {*note.run_ids} & {*run_ids}]
    return max(models, key=lambda model: notes[model].fetched_at, default=None)


def _receipts_of(run: str) -> dict[Path, Receipt]:
    receipts = {path: _read(path, Receipt) for path in Path().glob(f"*/{RECEIPT}")}
    return {path: receipt for path, receipt in receipts.items() if receipt.run == run}


def _read(path: Path, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, msgspec.DecodeError) as error:
        raise SettingsError(
            f"can't continue from {path.parent} ({error}): restore that folder"
        ) from error
