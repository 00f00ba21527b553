"""Opens a run's merged model: at its syncer, or in its *log* (the files that the syncer writes).

`parameters_at` takes the first of these rules that applies:

    if                                                           it reads from
    the user asks for a snapshot                                 that snapshot
    the log is in a shared store (a bucket or shared folder)     the log
    the user names the run's folder, and the syncer doesn't      the log
      answer, or the run is finishing or has ended
    the syncer has no model yet                                  nothing: that is an error
    otherwise                                                    the syncer

A *snapshot* is a point in the log whose weights are kept for a while. The model is divided into
*fragments*, and a *chain* lists the files with one fragment's weights. So a model is complete if
each fragment has a chain.

Reading never changes the run. The tensors themselves are read on demand, by `tensor_reader.py`.
It uses a *follower*: a client that downloads versions of the model without taking part in training.
The run keeps its model in fp32. Unless `fp32` is set, each tensor is cast to the dtype that it has
at the site that described the model.
"""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from atoll.common.links import LinkError, RefusedError
from atoll.common.links.endpoint import endpoint_of
from atoll.common.observe.dashboard.past import load_history
from atoll.common.observe.status import training_in_model
from atoll.common.protocol.invite import Invite
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.listing import own_names
from atoll.common.store.log import LogDamaged
from atoll.common.store.log.chain import VERSIONS
from atoll.common.store.log.reader import read_run, read_run_in
from atoll.common.store.log.snapshots import Kept, read_snapshot, snapshot_name
from atoll.common.store.log.versions import stored_model
from atoll.common.syncer_client import fetch_status
from atoll.core.reasons import ENDED
from atoll.core.states import FINISHING, INITIAL
from atoll.launcher.config.lookup import invite_at, run_log_at
from atoll.launcher.config.run_file import read_run_file
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.model.parameters import NotPublishedError, Parameters
from atoll.launcher.model.tensor_reader import TensorReader
from atoll.learner.first_contact import OTHER_INVITE, FirstContact
from atoll.learner.follower import follow_run
from atoll.syncer.model_files import load_model_files
from atoll.syncer.settings import SyncerSettings
from atoll.tensors import Layout

PATIENCE_S = 60.0
"""How long each request may wait for the syncer or the store."""


def parameters_at(run_path: Path, snapshot: int | None = None, fp32: bool = False) -> Parameters:
    """Get the newest model, or the one in `snapshot`. Raises NotPublishedError.

    `run_path` is the run's invite file, folder or bucket.
    """
    if snapshot is not None:
        return from_snapshot(RunFolder(run_path), snapshot, fp32)
    invite = invite_at(run_path)
    has_shared_store = bool(invite.store)
    status = {} if has_shared_store else fetch_status(invite)
    phase = status.get("phase")  # None if no syncer was asked, or none has answered
    # Prefer the log at the end of a run: the syncer may exit in the middle of the download.
    prefers_log = phase in (None, FINISHING, ENDED)
    blobs = run_log_at(run_path) if prefers_log else None  # None if we can't read the log here
    if blobs is not None:
        # A phrase that tells the user how much training the model has had.
        phrase = training_in_model(status or load_history(blobs).status)
        return replace(from_store(invite, run_path, blobs, fp32), training_in_model=phrase)
    if phase in ("starting", INITIAL):  # otherwise `from_syncer` would wait silently
        why = status.get("waiting") or "a site has to join first"
        raise NotPublishedError(f"run {invite.run!r} has no model yet: {why}. Try again later")
    return replace(from_syncer(invite, fp32), training_in_model=training_in_model(status))


def from_syncer(invite: Invite, fp32: bool = False) -> Parameters:
    """Download the model from the syncer."""
    try:
        until_s = time.monotonic() + PATIENCE_S
        with closing(FirstContact(endpoint_of(invite.watch_only()), until_s)) as contact:
            model_files = contact.model_files()  # such as its config and tokenizer
        follower = follow_run(invite, PATIENCE_S)
        reader = TensorReader(invite.run, follower, model_files, fp32, PATIENCE_S)
        return reader.parameters("syncer")
    except LinkError as error:
        http_status = error.status if isinstance(error, RefusedError) else 0
        fixes = {401: f"; {OTHER_INVITE}", 403: ""}  # a 403 message already includes a fix
        fix = fixes.get(http_status, "; start its syncer, or use the run's own folder")
        raise NotPublishedError(f"can't download run {invite.run!r}: {error}{fix}") from error


def from_store(invite: Invite, run_path: Path, blobs: Blobs, fp32: bool = False) -> Parameters:
    """Read the model from the run's log in `blobs`, whether or not a syncer is running.

    `run_path` only appears in messages.
    """
    run_name = invite.run
    try:
        model = stored_model(read_run(blobs))
        num_stored = 0 if model is None else len(model.chains)
        if model is None or num_stored < model.layout.num_fragments:
            raise NotPublishedError(
                f"run {run_name!r} has no complete model yet ({num_stored} fragments): a site "
                "has to join first"
            )
        follower = follow_run(invite, files=blobs)
        reader = TensorReader(run_name, follower, load_model_files(blobs), fp32, PATIENCE_S)
        return reader.parameters("store")
    except (StoreError, LinkError) as error:
        raise NotPublishedError(f"can't read run {run_name!r} in {run_path}: {error}") from error


def snapshots_of(folder: RunFolder) -> dict[Kept, str]:
    """The snapshots of a run, oldest first, each with the reason why it hasn't been deleted."""
    settings = _settings(folder)
    run_name, retention = settings.run.run, settings.retention
    try:
        blobs, run_log = read_run_in(folder.place, run_name)
        weight_files = own_names(blobs, folder=VERSIONS)
        weight_file_stems = {file.rpartition(".")[0] for file in weight_files}
        # The log's newest snapshot has a summary (`Kept`) of each snapshot that is kept.
        kept = () if run_log.snapshot is None else run_log.snapshot.kept
        readable = [each for each in kept if _has_model(blobs, each.entry, weight_file_stems)]
    except StoreError as error:
        raise NotPublishedError(f"can't read run {run_name!r} in {folder.root}: {error}") from error
    doomed = "will be deleted at the next snapshot"
    return {snapshot: retention.reason(snapshot, kept) or doomed for snapshot in readable}


def _has_model(blobs: Blobs, number: int, weight_file_stems: set[str]) -> bool:
    """Whether a snapshot's model can still be read. On a full disk, some are deleted early.

    `weight_file_stems` has the names of the weight files that exist, without their extensions.
    """
    try:
        snapshot = read_snapshot(blobs, snapshot_name(number))
    except LogDamaged:
        return False
    if snapshot is None:
        return False
    needed = (file.name for chain in snapshot.chains.values() for file in chain.needed)
    return all(stem in weight_file_stems for stem in needed)


def from_snapshot(folder: RunFolder, number: int, fp32: bool = False) -> Parameters:
    """Read the model from a snapshot. Its `number` is that of the last log entry that it covers."""
    run_name, blobs = _settings(folder).run.run, folder.blobs()
    try:
        snapshot = read_snapshot(blobs, snapshot_name(number))
        if snapshot is None:
            raise NotPublishedError(
                f"run {run_name!r} has no snapshot {number}: `atoll export {folder.root} "
                "--list` shows the available ones"
            )
        layout = Layout.from_dict(snapshot.layout)
        if len(snapshot.chains) < layout.num_fragments:
            text = f"snapshot {number} of run {run_name!r} was taken before the model was complete"
            raise NotPublishedError(text)
        follower = follow_run(invite_at(folder.root), files=blobs, layout=layout)
        reader = TensorReader(
            run_name, follower, load_model_files(blobs), fp32, PATIENCE_S, snapshot.chains
        )
        return reader.parameters("snapshot")
    except (StoreError, LinkError) as error:
        text = f"can't read snapshot {number} of run {run_name!r}: {error}"
        raise NotPublishedError(text) from error


def _settings(folder: RunFolder) -> SyncerSettings:
    """The settings in force, from the file `resolved`, which Atoll writes when the run starts."""
    if not folder.resolved.exists():
        raise NotPublishedError(
            f"no run has started in {folder.root}: start its syncer, or use another folder"
        )
    invite_at(folder.root)  # raises if another version of Atoll created this run
    return read_run_file(folder.resolved)
