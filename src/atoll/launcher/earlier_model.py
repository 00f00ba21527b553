"""Lets `atoll up --continue` find and read the model that `atoll down` fetched from an earlier run.

`atoll down` writes two small files for that:

    reef-model/atoll-continue.json    the *note*: how far the run got, and the model's layout
    reef-output/fetched-model.json    the *receipt*: where the model was saved, and when

The note moves with the model if the user renames its folder. The receipt reveals that the newest
model has gone missing, so that a run never silently continues from an older one.

`write_note` and `earlier_export` serve `atoll down`. `last_fetched` finds the model to continue
from, and `read_note` and `open_tensors` read it.

The new run keeps the weights (`model_upload.py`) and the earlier run's progress. The sites'
optimizer states and the syncer's outer momentum are lost.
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
from msgspec import structs

from atoll.common.observe.account import Account
from atoll.common.observe.status import UNKNOWN_SHARE
from atoll.common.protocol import WireError
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.protocol.sanitize import model_files_in
from atoll.common.store.disk import write_whole
from atoll.core.settings import SettingsError
from atoll.launcher.engines.part_files import digest_of
from atoll.tensors import Layout

if TYPE_CHECKING:  # it imports torch
    from atoll.launcher.model.parameters import Parameters

NOTE_FILE = "atoll-continue.json"
"""The name of the note, in the model's folder."""
RECEIPT = "fetched-model.json"
"""The name of the receipt, in the output folder. It can't clash with a site's folder there."""
STARTED_ANEW = "started-anew.txt"
"""An empty file beside a receipt: the run has since been started from scratch."""
T = TypeVar("T")


class EarlierRun(msgspec.Struct, frozen=True):
    """The contents of the note: what a new run needs to know to continue from the model."""

    run: str
    """The run's name."""
    fetched_at: float
    """The Unix time of the export. It also pairs the note with its receipt."""
    share_done: float
    """The fraction of the run that was done, from 0 to 1."""
    merges_as_new: bool
    """Whether the run was merged as a new model, rather than as a fine-tune."""
    layout: dict[str, Any]
    """The names and shapes of the model's tensors (`Layout.to_dict`)."""
    files: ModelFiles
    """Includes the folders and names under which the tensors are saved."""
    run_ids: tuple[str, ...] = ()
    """All IDs that the run has had. It gets a new ID whenever the syncer's state is lost."""
    training: str = ""
    """The kind of training with which the run began: a code from `core/scaling.py`."""
    account: Account = Account()
    """The time, the cost and the sites' shares so far."""
    training_in_model: str = UNKNOWN_SHARE
    """How much of the sites' training has reached the model, in words."""


class _Origin(msgspec.Struct, frozen=True):
    """The fields that this module needs from an export's `atoll.json`."""

    versions: tuple[int, ...]
    """The version of each fragment of the model."""


class Receipt(msgspec.Struct, frozen=True):
    """The contents of the receipt: where and when a run's model was saved."""

    run: str
    """The run's name."""
    fetched_at: float
    """The same Unix time as in the model's note."""
    folder: str
    """The folder in which the model was saved."""
    what: str = ""
    """The *export key*: the model's versions and the export's options, as text."""
    digests: dict[str, str] = {}
    """The digest of each file right after the export was verified."""


def write_note(
    model: Path, parameters: Parameters, export_key: str, run_ids: Sequence[str], account: Account
) -> str:
    """Write the note into the exported model's folder, and return the receipt's text.

    `export_key` identifies the export, so that `earlier_export` can recognize it.
    """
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
    write_whole(model / NOTE_FILE, msgspec.json.encode(note).decode())
    names = [str(path.relative_to(model)) for path in model.rglob("*") if path.is_file()]
    digests = {name: digest_of(model / name) for name in names}
    receipt = Receipt(note.run, note.fetched_at, str(model), export_key, digests)
    return msgspec.json.encode(receipt).decode()


def earlier_export(receipt_file: Path, export_key: str) -> Path | None:
    """The folder of an identical export, so that a repeated `atoll down` can skip the download.

    Returns None if the receipt is missing, if it has another export key, or if a file of that
    export has changed.
    """
    with suppress(SettingsError, OSError):
        receipt = _read(receipt_file, Receipt)
        model, digests = Path(receipt.folder), receipt.digests
        if receipt.what != export_key:
            return None
        if all(digest_of(model / name) == digests[name] for name in digests):
            return model
    return None


def read_note(model: Path) -> EarlierRun:
    """Read the note in a fetched model's folder. Raises SettingsError."""
    note = _read(model / NOTE_FILE, EarlierRun)
    try:  # the folder may be among the files that a site has written
        return structs.replace(note, files=model_files_in(msgspec.json.encode(note.files)))
    except WireError as error:
        raise SettingsError(f"{model / NOTE_FILE} isn't Atoll's: {error}") from error


def open_tensors(model: Path, note: EarlierRun, stack: ExitStack) -> dict[str, Any]:
    """Open a fetched model's tensors as lazy safetensors slices, keyed by their names in the run.

    The files stay open until `stack` closes. Raises SettingsError if a tensor is missing or has the
    wrong shape.
    """
    from safetensors import SafetensorError, safe_open

    # The key is a tensor's folder and saved name. The note maps the run's names to these.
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
    """Open a fetched model for `atoll export`, which can convert it after its run is gone."""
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


def record_new_start(run_name: str) -> None:
    """Record that the run starts from scratch, so that its fetched models are no longer continued.

    A run that crashes at once leaves nothing else behind. Without this record, `--continue` after
    fixing a typo would silently train the previous experiment's model.
    """
    for path in _receipts_of(run_name):
        path.with_name(STARTED_ANEW).touch()


def last_fetched(run_name: str) -> Path | None:
    """The folder of this run's most recently fetched model; None if there is none.

    Users rename and move models, and delete output folders, so both notes and receipts are
    searched. Raises SettingsError if the newest model is missing, or if the run has since been
    started from scratch.
    """
    receipts = _receipts_of(run_name)
    by_time = _models_by_fetch_time(run_name, receipts.values())
    newest_at = max(by_time, default=0.0)
    for path, receipt in receipts.items():
        if receipt.fetched_at > newest_at:
            raise SettingsError(
                f"the model of run {run_name!r} is no longer in {receipt.folder}: move it back or "
                "link to it, or remove --continue. To continue from an older model, "
                f"delete {path}"
            )
    for path, receipt in receipts.items():
        flag_file = path.with_name(STARTED_ANEW)
        if receipt.fetched_at == newest_at and flag_file.exists():
            raise SettingsError(
                f"run {run_name!r} was started anew, and has left no model: remove --continue to "
                f"start it again. To continue from the earlier {by_time[newest_at]} instead, "
                f"delete {flag_file}"
            )
    return by_time.get(newest_at)


def _models_by_fetch_time(run_name: str, receipts: Collection[Receipt]) -> dict[float, Path]:
    """The run's models that still exist: in the working folder, or where a receipt says."""
    folders = [*Path().glob("*/"), *(Path(receipt.folder) for receipt in receipts)]
    # Unlike Path.exists, os.path.exists doesn't raise for a folder that we may not read.
    notes = {
        folder: read_note(folder)
        for folder in folders
        if os.path.exists(folder / NOTE_FILE)  # noqa: PTH110
    }
    return {note.fetched_at: folder for folder, note in notes.items() if note.run == run_name}


def fetched_from(run_ids: Collection[str]) -> Path | None:
    """The newest model in the working folder that came from a run with one of these IDs."""
    notes = {}
    for path in Path().glob(f"*/{NOTE_FILE}"):
        with suppress(SettingsError):  # a damaged note mustn't block the commands of every run
            notes[path.parent] = read_note(path.parent)
    models = [model for model, note in notes.items() if {*note.run_ids} & {*run_ids}]
    return max(models, key=lambda model: notes[model].fetched_at, default=None)


def refuse_replaced_syncer(run_id: str) -> None:
    """Raise SettingsError if the run with this ID was rescued, and its final model fetched.

    A *rescue* continues a run under a new ID, after its log was lost (`rescue.py`). The old
    syncer's machine may come back after that, with an outdated model.
    """
    model = fetched_from([run_id])
    if model is None:
        return
    newest_run_id = read_note(model).run_ids[-1]  # the note in a fetched model lists all the IDs
    if newest_run_id != run_id:
        raise SettingsError(
            f"the run went on without this syncer, and its model is in {model}. To clear the "
            "machine, add --discard. That keeps the files that your command has written there"
        )


def _receipts_of(run_name: str) -> dict[Path, Receipt]:
    """The run's receipts in all output folders in the working folder, by their paths."""
    receipts = {path: _read(path, Receipt) for path in Path().glob(f"*/{RECEIPT}")}
    return {path: receipt for path, receipt in receipts.items() if receipt.run == run_name}


def _read(path: Path, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, msgspec.DecodeError) as error:
        raise SettingsError(
            f"can't continue from {path.parent} ({error}): restore that folder"
        ) from error
