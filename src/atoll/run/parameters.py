"""Gets a run's merged model: from its syncer, or from its log if no syncer is running.

This never changes the run. Versions that are rebuilt from the log are checked against their
recorded digests.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor

from atoll.access.invite import Invite
from atoll.blobs import StoreError
from atoll.blobs.interface import Blobs
from atoll.core.reasons import ENDED
from atoll.core.syncer_state import FINISHING, INITIAL
from atoll.learner.follower import follow_run
from atoll.learner.run_terms import OTHER_INVITE, FirstContact
from atoll.links import LinkError, RefusedError
from atoll.links.endpoint import endpoint_of
from atoll.run.run_file import read_run_file
from atoll.run.run_folder import RunFolder, invite_at
from atoll.run.watcher import fetch_status, store_of
from atoll.run_log.reader import read_run, read_run_in
from atoll.run_log.snapshots import read_snapshot, snapshot_name
from atoll.run_log.versions import read_full, read_parameters
from atoll.syncer.model_files import load_model_files
from atoll.syncer.settings import SyncerSettings
from atoll.tensors import Layout
from atoll.tensors.flat import scatter_
from atoll.tensors.published import Published
from atoll.wire.model_files import ModelFiles

FOLLOW_S = 60.0
Source = Literal["syncer", "store", "snapshot"]


class NotPublishedError(ValueError):
    """The model can't be downloaded or read. The message says why, and what to do."""


@dataclass(frozen=True, slots=True)
class Parameters:
    """All merged tensors by canonical name, and the version of each fragment."""

    run: str
    layout: Layout
    tensors: Mapping[str, Tensor]
    """An export asks for each once, in the layout's order, and keeps few of them."""
    versions: tuple[int, ...]
    source: Source
    files: ModelFiles
    """The model's configuration and tokenizer, if a learner has sent them."""


@dataclass(frozen=True, slots=True)
class KeptSnapshot:
    """A snapshot of the run. `why` is the reason it hasn't been deleted."""

    number: int
    tokens: int
    written_s: float
    num_bytes: int
    why: str


def parameters_at(run: Path, snapshot: int | None = None) -> Parameters:
    """Get the newest model, or the one in `snapshot`. `run` is an invite, folder or bucket."""
    if snapshot is not None:
        return from_snapshot(RunFolder(run), snapshot)
    invite = invite_at(run)
    status = {} if invite.store else fetch_status(invite)  # with a store, the syncer isn't needed
    phase = status.get("phase")
    # Prefer the log at the end of a run: the syncer may exit in the middle of the download.
    if phase in (None, FINISHING, ENDED) and (blobs := store_of(run)) is not None:
        return from_store(invite.run, run, blobs)
    if phase in ("starting", INITIAL):  # otherwise `from_syncer` would wait silently
        raise NotPublishedError(f"run {invite.run!r} has no model yet: a learner has to join first")
    return from_syncer(invite)


def from_syncer(invite: Invite) -> Parameters:
    """Download the model from the syncer."""
    try:
        with follow_run(invite, FOLLOW_S) as follower:
            follower.poll(FOLLOW_S)
            layout = follower.layout
            parts = [follower.published(fragment) for fragment in range(layout.num_fragments)]
        until_s = time.monotonic() + FOLLOW_S
        with closing(FirstContact(endpoint_of(invite.watch_only()), until_s)) as contact:
            return _assemble(invite.run, layout, parts, "syncer", contact.model_files())
    except LinkError as error:
        status = error.status if isinstance(error, RefusedError) else 0
        fixes = {401: f"; {OTHER_INVITE}", 403: ""}  # a 403 message already includes a fix
        fix = fixes.get(status, "; start its syncer, or use the run's own folder")
        raise NotPublishedError(f"can't download run {invite.run!r}: {error}{fix}") from error


def from_store(name: str, run: Path, blobs: Blobs) -> Parameters:
    """Read the model from the run's log. This works whether or not a syncer is running."""
    try:
        _, found = read_parameters(blobs, read_run(blobs))
    except StoreError as error:
        raise NotPublishedError(f"can't read run {name!r} in {run}: {error}") from error
    held = {} if found is None else found.held
    if found is None or len(held) < found.layout.num_fragments:
        raise NotPublishedError(
            f"run {name!r} has no complete model yet ({len(held)} fragments): a learner "
            "has to join first"
        )
    parts = [held[fragment].published for fragment in range(len(held))]
    return _assemble(name, found.layout, parts, "store", load_model_files(blobs))


def snapshots_of(folder: RunFolder) -> list[KeptSnapshot]:
    """The snapshots of a run, oldest first."""
    settings = _settings(folder)
    name, retention = settings.run.run, settings.retention
    try:
        _, run = read_run_in(folder.place, name)
    except StoreError as error:
        raise NotPublishedError(f"can't read run {name!r} in {folder.root}: {error}") from error
    kept = () if run.snapshot is None else run.snapshot.kept
    found = []
    for each in kept:
        why = retention.reason(each, kept) or "will be deleted at the next snapshot"
        found.append(KeptSnapshot(each.entry, each.tokens, each.written_s, each.num_bytes, why))
    return found


def from_snapshot(folder: RunFolder, number: int) -> Parameters:
    """Read the model from a snapshot."""
    name, blobs = _settings(folder).run.run, folder.blobs()
    try:
        snapshot = read_snapshot(blobs, snapshot_name(number))
        if snapshot is None:
            raise NotPublishedError(
                f"run {name!r} has no snapshot {number}: `atoll export {folder.root} "
                "--list` shows the available ones"
            )
        layout = Layout.from_dict(snapshot.layout)
        if len(snapshot.versions) < layout.num_fragments:
            text = f"snapshot {number} of run {name!r} was taken before the model was complete"
            raise NotPublishedError(text)
        versions = [snapshot.versions[fragment] for fragment in range(layout.num_fragments)]
        parts = [read_full(blobs, layout, *each).published for each in enumerate(versions)]
    except StoreError as error:
        text = f"can't read snapshot {number} of run {name!r}: {error}"
        raise NotPublishedError(text) from error
    return _assemble(name, layout, parts, "snapshot", load_model_files(blobs))


def _settings(folder: RunFolder) -> SyncerSettings:
    if not folder.run_file.exists():
        raise NotPublishedError(
            f"no run has started in {folder.root}: start its syncer, or use another folder"
        )
    invite_at(folder.root)  # raises if another version of Atoll created this run
    return read_run_file(folder.run_file).syncer


def _assemble(
    run: str, layout: Layout, parts: list[Published], source: Source, files: ModelFiles
) -> Parameters:
    tensors = {spec.name: torch.empty(spec.shape) for spec in layout.tensors}
    for fragment, part in enumerate(parts):
        scatter_(layout, fragment, part.values, tensors)
    return Parameters(run, layout, tensors, tuple(part.version for part in parts), source, files)
