"""Holds the tiles that learners send to one merger, and checks that an upload is complete.

An *upload* is one fragment, sent in chunks called *tiles*. Each tile belongs to one merger. After
the last tile, the learner sends a *commit* with the digests of all tiles.

    upload of                         its tiles                        when it is dropped
    a pseudo-gradient                 stay in memory until the merge   they are freed
    version 0 (the initial weights)   go straight to the run's store   the files stay

`server.py` calls `has`, `receiving` and `keep` for each tile. The syncer calls `check` after the
commit, and `drop` once it no longer needs the upload.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from math import inf

from torch import Tensor

from atoll.common.store.interface import Blobs
from atoll.common.store.log.chain import tile_digest
from atoll.common.store.log.values import TileWriter
from atoll.deleting import delete_stored
from atoll.syncer.merger import MergerFailed
from atoll.syncer.merger.orders import STORE_FAILED, Checked, MergerSetup, UploadId
from atoll.syncer.merger.tasks import as_merger_failed, parallel_map
from atoll.tensors.codecs import as_uint8
from atoll.tensors.fastest import FASTEST
from atoll.tensors.measure import Measured, measure_tile
from atoll.tensors.raw_bytes import fresh_bytes
from atoll.tensors.settings import Codec, uplink_codecs
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile
from atoll.threads import thread_pool

READERS = 16
"""How many files to read from a bucket at once."""
DROPPED_KEPT = 4096
"""How many dropped uploads are remembered."""


@dataclass
class _UploadState:
    """The tiles of one upload that have arrived so far."""

    writer: TileWriter | None
    """Writes the tiles of version 0 to the store. It is set if and only if `upload.is_initial`."""
    tiles: dict[int, Measured] = field(default_factory=dict)
    """A pseudo-gradient's tiles with their norms, by tile number."""
    digests: dict[int, str] = field(default_factory=dict)
    """The digests of the tiles that came without TLS, and so may have been damaged in transit."""
    is_finite: bool = True
    """False once a tile of version 0 had an infinite or NaN value."""
    stop_receiving: dict[int, Callable[[], None]] = field(default_factory=dict)
    """For each tile that is being received, a callback that aborts its transfer."""

    @property
    def arrived(self) -> Container[int]:
        """The numbers of the tiles that have arrived."""
        return self.tiles if self.writer is None else self.writer.saved


class UploadedTiles:
    """The uploads in one merger. Its methods raise MergerFailed, and may be called from any thread.

    `tiles` lists all tiles of each fragment, and `own_tiles` those that belong to this merger.
    """

    def __init__(
        self,
        blobs: Blobs,
        setup: MergerSetup,
        tiles: Sequence[Sequence[Tile]],
        own_tiles: Sequence[Sequence[Tile]],
    ) -> None:
        self._blobs = blobs
        self._merger_number = setup.number
        self._uplink = setup.uplink
        """The usual codec of pseudo-gradients."""
        self._tiles = tiles
        self._own_tiles = own_tiles
        self._readers = thread_pool("read", READERS)
        self._lock = threading.Lock()
        """Guards changes to `_uploads`, `_dropped` and the dicts in each upload's state. Single
        lookups don't take it, nor does `is_finite`, which only ever changes to False."""
        self._uploads: dict[int, _UploadState] = {}
        """By the upload's number."""
        self._dropped: OrderedDict[int, None] = OrderedDict()
        """The recently dropped uploads. A tile that arrives just after the drop mustn't revive
        one.
        """

    def close(self) -> None:
        """Finish the reads from the bucket that are in progress."""
        self._readers.shutdown(cancel_futures=True)

    def tiles_of(self, upload_number: int) -> dict[int, Measured]:
        """A checked pseudo-gradient's tiles with their norms, by tile number."""
        return self._uploads[upload_number].tiles

    def has(self, upload: UploadId, tile_number: int) -> bool:
        """Whether a tile has already arrived, so that a second copy can be discarded."""
        return tile_number in self._state_of(upload).arrived

    @contextmanager
    def receiving(
        self, upload: UploadId, tile_number: int, num_bytes: int, stop: Callable[[], None]
    ) -> Iterator[Tensor]:
        """Provide a buffer to receive a tile into. `stop` is called if the upload is dropped
        meanwhile, or the same tile is sent again, so a slow sender can't hold more than the syncer
        has allowed.
        """
        state = self._state_of(upload)
        with self._lock:
            stop_earlier = state.stop_receiving.get(tile_number)
            state.stop_receiving[tile_number] = stop
            is_dropped = upload.number in self._dropped
        if stop_earlier is not None:
            stop_earlier()
        if is_dropped:
            stop()
        try:
            yield fresh_bytes(num_bytes)
        finally:
            with self._lock:
                if state.stop_receiving.get(tile_number) is stop:
                    del state.stop_receiving[tile_number]

    def keep(self, upload: UploadId, tile_number: int, raw: Tensor, is_protected: bool) -> None:
        """Store a tile that has arrived. Raises ValueError if it is malformed. `is_protected` means
        that TLS or a digest has already ruled out damage in transit.
        """
        state = self._state_of(upload)
        tile = self._tiles[upload.fragment][tile_number]
        file = TileFile.read(raw, tile)
        allowed = self._allowed_codecs(upload, tile)
        if file.codec not in allowed:
            raise ValueError(f"the codec has to be {' or '.join(allowed)}, not {file.codec}")
        if state.writer is not None:  # version 0
            with as_merger_failed():
                if not file.is_finite():
                    state.is_finite = False
                elif upload.number not in self._dropped:
                    state.writer.write_full_tile(tile, file)
            return
        measured = measure_tile(FASTEST, tile, file)
        digest = "" if is_protected else tile_digest(file.body)
        with self._lock:
            if tile_number in state.tiles:
                return  # the first copy stays
            state.tiles[tile_number] = measured
            if not is_protected:
                state.digests[tile_number] = digest

    def _allowed_codecs(self, upload: UploadId, tile: Tile) -> Sequence[str]:
        """The codecs in which this tile of an upload may arrive."""
        if upload.is_initial:
            return ["fp32", "bf16"]  # the initial weights must be exact
        # `tile.codec` returns its argument, except that tiles of buffers always use fp32.
        return sorted({tile.codec(codec) for codec in uplink_codecs(self._uplink)})

    def check(self, upload: UploadId, digests: tuple[str, ...], files: tuple[str, ...]) -> Checked:
        """Check whether an upload is complete and intact. `digests` has the digest of each tile,
        from the learner's commit. If the learner has put its tiles into a bucket, `files` has their
        names; otherwise it is empty.
        """
        state = self._state_of(upload)
        own_tiles = self._own_tiles[upload.fragment]

        def missing() -> list[Tile]:
            arrived = state.arrived
            return [tile for tile in own_tiles if tile.number not in arrived]

        def fetch(tile: Tile) -> None:
            self._fetch_from_bucket(upload, tile, files[tile.number], digests[tile.number])

        with as_merger_failed():
            if files:
                parallel_map(self._readers, fetch, missing())
            self._drop_damaged_tiles(state, digests)
            if not state.is_finite:
                return Checked(is_finite=False)
            absent = missing()
            if absent:
                return Checked(missing=tuple(tile.number for tile in absent))
            if state.writer is None:  # a pseudo-gradient
                return _check_pseudo_gradient(state, own_tiles)
            saved = state.writer.finish(self._merger_number)
        # Version 0 is already in the store, so its damaged tiles can't be replaced one by one.
        if any(digests[number] != digest for number, digest in saved.tiles.items()):
            raise MergerFailed(
                STORE_FAILED, "version 0 was damaged on its way, and has to be sent again"
            )
        return Checked(saved=saved)

    def _fetch_from_bucket(self, upload: UploadId, tile: Tile, name: str, digest: str) -> None:
        """Move an uploaded tile out of the bucket, and keep it if it is intact."""
        largest_codec: Codec = "fp32" if upload.is_initial else self._uplink
        body = self._blobs.get(name, tile.file_bytes(largest_codec))
        if body is None:
            return
        if tile_digest(body) == digest:
            with suppress(ValueError):  # a malformed tile counts as missing
                self.keep(upload, tile.number, as_uint8(body), is_protected=True)
        delete_stored(self._blobs, [name])  # also a bad file, so that its name is free again

    def _drop_damaged_tiles(self, state: _UploadState, digests: tuple[str, ...]) -> None:
        """Forget the tiles that don't match the commit's digests, so that they are sent again."""
        with self._lock:
            for number, digest in list(state.digests.items()):
                if digest != digests[number]:
                    del state.digests[number], state.tiles[number]

    def drop(self, upload_number: int) -> None:
        """Free an upload's memory, and abort its transfers."""
        with self._lock:
            self._dropped[upload_number] = None
            if len(self._dropped) > DROPPED_KEPT:
                self._dropped.popitem(last=False)
            state = self._uploads.pop(upload_number, None) or _UploadState(writer=None)
            stops = list(state.stop_receiving.values())
        for stop in stops:
            stop()

    def _state_of(self, upload: UploadId) -> _UploadState:
        """The state of an upload, created on first use. A dropped upload gets a throwaway state."""
        with self._lock:
            if upload.number in self._uploads:
                return self._uploads[upload.number]
            writer = TileWriter(self._blobs, name=upload.into) if upload.is_initial else None
            state = _UploadState(writer)
            if upload.number not in self._dropped:
                self._uploads[upload.number] = state
            return state


def _check_pseudo_gradient(state: _UploadState, own_tiles: Sequence[Tile]) -> Checked:
    """Describe a complete pseudo-gradient. A huge or NaN value shows as an infinite norm."""
    squared_norms = (norm for measured in state.tiles.values() for norm in measured.squares)
    is_finite = inf not in squared_norms
    # Buffers, such as BatchNorm statistics, are always fp32, whichever codec the learner chose.
    codecs = {state.tiles[tile.number].file.codec for tile in own_tiles if not tile.is_buffer}
    return Checked(is_finite=is_finite, codecs=frozenset(codecs))
