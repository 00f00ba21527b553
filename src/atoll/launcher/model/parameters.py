"""Reads a run's merged model: from its syncer, or from its log (the syncer's files).

`parameters_at` picks the source and returns `Parameters`, which `export.py` writes to a folder.
Reading never changes the run. Tensors are read lazily, so the model needn't fit into memory. Every
file is checked against its digest.

The model is divided into *fragments*, each with its own version. A fragment is stored and sent in
*tiles*, and a tile consists of *spans*: ranges of values from one tensor each. A `Follower`
downloads tiles. A *snapshot* is a point in the log whose versions are kept for a while.

The run keeps its model in fp32. Unless `fp32` is set, each tensor is cast to the dtype that it has
at the site that described the model.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor

from atoll.common.links import LinkError, RefusedError
from atoll.common.links.endpoint import endpoint_of
from atoll.common.observe.dashboard.past import load_history
from atoll.common.observe.status import UNKNOWN_SHARE, training_in_model
from atoll.common.protocol.invite import Invite
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.listing import own_names
from atoll.common.store.log import LogDamaged, TileDamaged
from atoll.common.store.log.chain import VERSIONS, Chain
from atoll.common.store.log.reader import read_run, read_run_in
from atoll.common.store.log.snapshots import Kept, read_snapshot, snapshot_name
from atoll.common.store.log.versions import stored_model
from atoll.common.watcher import fetch_status
from atoll.core.reasons import ENDED
from atoll.core.states import FINISHING, INITIAL
from atoll.launcher.config.run_file import read_run_file
from atoll.launcher.config.run_folder import RunFolder, invite_at, store_of
from atoll.learner.first_contact import OTHER_INVITE, FirstContact
from atoll.learner.follower import Follower, follow_run
from atoll.syncer.model_files import load_model_files
from atoll.syncer.settings import SyncerSettings
from atoll.tensors import Layout
from atoll.tensors.tiles import Tile, TileSpan

PATIENCE_S = 60.0
"""How long each request may wait for the syncer or the store."""
Source = Literal["syncer", "store", "snapshot", "site's copy", "fetched model"]


class NotPublishedError(ValueError):
    """The model can't be downloaded or read. The message says why, and what to do."""

    retryable = False


class MovedOnError(NotPublishedError):
    """The run has deleted a version while it was being read. Reading a newer one may work."""

    retryable = True


class LazyTensors(Mapping[str, Tensor]):
    """A mapping that calls `read` on every access to a tensor, and caches nothing."""

    def __init__(self, names: Collection[str], read: Callable[[str], Tensor]) -> None:
        self._names, self._read = names, read

    def __getitem__(self, name: str) -> Tensor:
        return self._read(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def __contains__(self, name: object) -> bool:
        return name in self._names


@dataclass(frozen=True, slots=True)
class Parameters:
    """A run's merged model, with what is known about its origin."""

    run: str
    """The run's name."""
    layout: Layout
    tensors: Mapping[str, Tensor]
    """The merged tensors by canonical name. They may be read lazily, so access each only once, in
    the layout's order."""
    versions: tuple[int, ...]
    """The version of each fragment."""
    source: Source
    files: ModelFiles
    """The model's configuration and tokenizer, if a learner has sent them."""
    share_done: float = 1.0
    """The run's progress from 0 to 1, if that is known. See `RunSettings.done_before`."""
    merges_as_new: bool = False
    """Whether the run is known to have begun with random weights."""
    training: str = ""
    """The kind of training that produced the model. See `RunSettings.training_before`."""
    training_in_model: str = UNKNOWN_SHARE
    """A phrase for messages that says how much of the run's training these tensors contain."""


def parameters_at(run: Path, snapshot: int | None = None, fp32: bool = False) -> Parameters:
    """Get the newest model, or the one in `snapshot`. `run` is an invite, folder or bucket."""
    if snapshot is not None:
        return from_snapshot(RunFolder(run), snapshot, fp32)
    invite = invite_at(run)
    status = {} if invite.store else fetch_status(invite)  # with a store, the syncer isn't needed
    phase = status.get("phase")  # None if no syncer was asked, or none has answered
    # Prefer the log at the end of a run: the syncer may exit in the middle of the download.
    blobs = store_of(run) if phase in (None, FINISHING, ENDED) else None
    if blobs is not None:
        share = training_in_model(status or load_history(blobs).status)
        return replace(from_store(invite, run, blobs, fp32), training_in_model=share)
    if phase in ("starting", INITIAL):  # otherwise `from_syncer` would wait silently
        why = status.get("waiting") or "a site has to join first"
        raise NotPublishedError(f"run {invite.run!r} has no model yet: {why}. Try again later")
    return replace(from_syncer(invite, fp32), training_in_model=training_in_model(status))


def from_syncer(invite: Invite, fp32: bool = False) -> Parameters:
    """Download the model from the syncer."""
    try:
        until_s = time.monotonic() + PATIENCE_S
        with closing(FirstContact(endpoint_of(invite.watch_only()), until_s)) as contact:
            files = contact.model_files()
        reader = _TensorReader(invite.run, follow_run(invite, PATIENCE_S), files, fp32)
        return reader.parameters("syncer")
    except LinkError as error:
        status = error.status if isinstance(error, RefusedError) else 0
        fixes = {401: f"; {OTHER_INVITE}", 403: ""}  # a 403 message already includes a fix
        fix = fixes.get(status, "; start its syncer, or use the run's own folder")
        raise NotPublishedError(f"can't download run {invite.run!r}: {error}{fix}") from error


def from_store(invite: Invite, run: Path, blobs: Blobs, fp32: bool = False) -> Parameters:
    """Read the model from the run's log. This works whether or not a syncer is running."""
    name = invite.run
    try:
        found = stored_model(read_run(blobs))
        num_stored = 0 if found is None else len(found.chains)
        if found is None or num_stored < found.layout.num_fragments:
            raise NotPublishedError(
                f"run {name!r} has no complete model yet ({num_stored} fragments): a site "
                "has to join first"
            )
        reader = _TensorReader(name, follow_run(invite, files=blobs), load_model_files(blobs), fp32)
        return reader.parameters("store")
    except (StoreError, LinkError) as error:
        raise NotPublishedError(f"can't read run {name!r} in {run}: {error}") from error


def snapshots_of(folder: RunFolder) -> dict[Kept, str]:
    """The snapshots of a run, oldest first, each with the reason why it hasn't been deleted."""
    settings = _settings(folder)
    name, retention = settings.run.run, settings.retention
    try:
        blobs, run = read_run_in(folder.place, name)
        files = {file.rpartition(".")[0] for file in own_names(blobs, VERSIONS)}
        kept = () if run.snapshot is None else run.snapshot.kept
        whole = [snapshot for snapshot in kept if _has_model(blobs, snapshot.entry, files)]
    except StoreError as error:
        raise NotPublishedError(f"can't read run {name!r} in {folder.root}: {error}") from error
    doomed = "will be deleted at the next snapshot"
    return {snapshot: retention.reason(snapshot, kept) or doomed for snapshot in whole}


def _has_model(blobs: Blobs, entry: int, files: set[str]) -> bool:
    """Whether a snapshot's model can still be read. On a full disk, some are deleted early."""
    try:
        snapshot = read_snapshot(blobs, snapshot_name(entry))
    except LogDamaged:
        return False
    if snapshot is None:
        return False
    return all(file.name in files for chain in snapshot.chains.values() for file in chain.needed)


def from_snapshot(folder: RunFolder, number: int, fp32: bool = False) -> Parameters:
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
        if len(snapshot.chains) < layout.num_fragments:
            text = f"snapshot {number} of run {name!r} was taken before the model was complete"
            raise NotPublishedError(text)
        follower = follow_run(invite_at(folder.root), files=blobs, layout=layout)
        reader = _TensorReader(name, follower, load_model_files(blobs), fp32, snapshot.chains)
        return reader.parameters("snapshot")
    except (StoreError, LinkError) as error:
        text = f"can't read snapshot {number} of run {name!r}: {error}"
        raise NotPublishedError(text) from error


def _settings(folder: RunFolder) -> SyncerSettings:
    if not folder.resolved.exists():
        raise NotPublishedError(
            f"no run has started in {folder.root}: start its syncer, or use another folder"
        )
    invite_at(folder.root)  # raises if another version of Atoll created this run
    return read_run_file(folder.resolved)


class _TensorReader:
    """Assembles tensors from the run's tiles. Raises NotPublishedError.

    A *chain* lists the files of one version of a fragment: a full copy and the increments after it.
    Without `chains`, the newest versions are read. Reading a large model may take so long that the
    run deletes their files. That raises MovedOnError, because tensors of two versions must never be
    mixed.
    """

    def __init__(
        self,
        run: str,
        follower: Follower,
        files: ModelFiles,
        fp32: bool,
        chains: Mapping[int, Chain] | None = None,
    ):
        weakref.finalize(self, follower.close)
        self._run = run
        self._follower = follower
        self._is_snapshot = chains is not None
        self._files = files
        self._dtypes = {} if fp32 else files.dtypes
        self._bf16_names = {name for name, dtype in self._dtypes.items() if dtype == "bfloat16"}
        layout = follower.layout
        fragments = range(layout.num_fragments)
        self._chains = dict(
            chains or {each: follower.chain(each, PATIENCE_S) for each in fragments}
        )
        self._specs = {spec.name: spec for spec in layout.tensors}
        self._spans: dict[str, dict[int, dict[int, list[TileSpan]]]] = {
            name: {} for name in self._specs
        }
        """Where each tensor's values are: by tensor name, fragment number and tile number. A tile
        may have several spans of one tensor."""
        for fragment, tiles in enumerate(layout.tiles):
            for tile in tiles:
                for span in tile.spans:
                    by_tile = self._spans[span.piece.name].setdefault(fragment, {})
                    by_tile.setdefault(tile.number, []).append(span)
        self._cached_tiles: dict[int, tuple[Tile, Tensor]] = {}
        """For each fragment, the last tile read that holds several spans, with its values. The next
        tensor may be in the same tile."""

    def parameters(self, source: Source) -> Parameters:
        """Return the model as `Parameters` whose tensors are read on demand."""
        versions = tuple(chain.version for _, chain in sorted(self._chains.items()))
        tensors = LazyTensors(self._specs, self.tensor)
        return Parameters(self._run, self._follower.layout, tensors, versions, source, self._files)

    def tensor(self, name: str) -> Tensor:
        """Read one tensor."""
        spec = self._specs[name]
        dtype = getattr(torch, self._dtypes.get(name, "float32"))
        flat = torch.empty(spec.numel, dtype=dtype, device="cpu")
        try:
            for fragment, spans in self._spans[name].items():
                self._read(fragment, spans, flat)
        except (LinkError, TileDamaged) as error:
            text = f"can't read {name} of run {self._run!r}: {error}"
            if isinstance(error, LinkError):
                text += "; export again, from the run's own folder if its syncer has exited"
            raise NotPublishedError(text) from error
        return flat.view(spec.shape)

    def _read(self, fragment: int, spans: Mapping[int, list[TileSpan]], flat: Tensor) -> None:
        """Copy a tensor's `spans` in one fragment, by tile number, into `flat`."""

        def copy_from_tile(tile: Tile, values: Tensor) -> None:
            for span in spans[tile.number]:
                flat[span.in_tensor] = values[span.in_tile]
            if len(tile.spans) > 1:
                self._cached_tiles[fragment] = (tile, values)

        if fragment in self._cached_tiles:
            tile, values = self._cached_tiles[fragment]
            if list(spans) == [tile.number]:  # a small tensor, in the same tile as the previous one
                copy_from_tile(tile, values)
                return
        chain = self._chains[fragment]
        try:
            self._follower.tiles(
                chain, fragment, list(spans), copy_from_tile, PATIENCE_S, self._bf16_names
            )
        except (TileDamaged, RefusedError) as error:
            # The run deletes a chain's files once it has written a new full copy. If it hasn't,
            # the error has another cause.
            newest = chain if self._is_snapshot else self._follower.chain(fragment, PATIENCE_S)
            if newest.full.name == chain.full.name:
                raise
            raise MovedOnError(
                f"run {self._run!r} deleted version {chain.version} before it was read to the end: "
                "export nearer to its files, or when it has ended"
            ) from error
