"""One merger: holds the uploads of its tiles, merges them, and writes the results to the store.

A *tile* is a chunk of a fragment, and each tile belongs to one merger. The syncer calls the methods
of `MergerCalls` (`orders.py`). `server.py` calls the others, to receive and send tiles.

There are two kinds of upload. A pseudo-gradient stays in memory until it is merged. Version 0 (the
initial weights) goes straight to the store, under the name in `UploadId.into`. Each merge then
writes an *increment*, the change to the weights. A `Chain` lists a fragment's last full copy and
the increments since, and to *fold* it is to add them up.

Each thread works on one group of tiles (such as one matrix) at a time, so apart from the uploads,
memory use doesn't grow with a fragment's size. Groups don't affect each other, so the result is
bitwise identical for any number of threads or mergers.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import groupby
from math import fsum, inf
from typing import TypeVar

import torch
from torch import Tensor

from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.common.store import DiskFull, StoreError
from atoll.common.store.interface import Blobs, Body
from atoll.common.store.log import TileDamaged
from atoll.common.store.log.chain import Chain, Saved, tile_digest
from atoll.common.store.log.values import TileReader, TileWriter
from atoll.deleting import delete_stored
from atoll.syncer.merger import MergerFailed
from atoll.syncer.merger.momentum import OuterMomentum
from atoll.syncer.merger.orders import (
    FULL,
    NOT_FINITE,
    STORE,
    Checked,
    Measures,
    MergeOrder,
    MergerSetup,
    SendFolded,
    UploadId,
)
from atoll.tensors import Layout
from atoll.tensors.codecs import as_uint8, encode_range
from atoll.tensors.fastest import FASTEST
from atoll.tensors.measure import Measured, measure_tile, peak, products
from atoll.tensors.merge import (
    MergedTiles,
    MergeError,
    TiledPseudoGradient,
    merged_buffers,
    momentum_after,
)
from atoll.tensors.raw_bytes import fresh_bytes
from atoll.tensors.settings import uplink_codecs
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile
from atoll.threads import thread_pool

READERS = 16
"""How many files to read from a bucket at once."""
DROPPED_KEPT = 4096
"""How many dropped uploads are remembered."""
KEPT_VERSIONS = 2
"""How many of the newest increments stay in memory for downloads."""

log = logging.getLogger("atoll.syncer")

T = TypeVar("T")
R = TypeVar("R")


@dataclass
class _UploadState:
    """The tiles of one upload that have arrived so far."""

    writer: TileWriter | None
    """Writes the tiles of version 0 straight to the store. None for a pseudo-gradient."""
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


class Merger:
    """Implements `MergerCalls`. Its methods raise MergerFailed, and may be called from any
    thread.
    """

    def __init__(self, setup: MergerSetup, blobs: Blobs) -> None:
        # Parallelize over tiles instead of within operations. On busy cores, torch's threads would
        # spend a hundred times longer waiting for each other than computing.
        torch.set_num_threads(1)
        self.blobs = blobs
        self.number = setup.number
        self._uplink = setup.uplink
        layout = Layout.from_dict(setup.layout)
        self._tiles = layout.tiles
        self._own_tiles = [
            [tile for tile in tiles if tile.owner(setup.num_mergers) == self.number]
            for tiles in layout.tiles
        ]
        FASTEST.expect(layout.numel)
        self._momentum = OuterMomentum(setup.state_bytes, setup.scratch)
        # A task for tiles waits for tasks for products, so one shared pool could deadlock.
        self._threads = thread_pool("tiles", setup.num_threads)
        self._products = thread_pool("products", setup.num_threads)
        self._folding = thread_pool("fold", setup.num_threads)
        self._readers = thread_pool("read", READERS)
        self._lock = threading.Lock()
        """Guards changes to `_uploads`, `_dropped` and the state of each upload."""
        self._uploads: dict[int, _UploadState] = {}
        self._dropped: OrderedDict[int, None] = OrderedDict()
        """The recently dropped uploads. A tile that arrives just after the drop mustn't revive
        one.
        """
        self._recent_increments: deque[dict[str, TileFile]] = deque(maxlen=KEPT_VERSIONS)
        """The files of the newest increments. Every learner is about to download them."""

    def close(self) -> None:
        """Finish the work in progress."""
        for pool in (self._threads, self._products, self._folding, self._readers):
            pool.shutdown(cancel_futures=True)
        self._momentum.close()

    def ping(self) -> str:
        """Return why this merger is slower than it could be; empty if it isn't."""
        return FASTEST.trouble

    # ------------------------------------------------------------ uploads

    def has(self, upload: UploadId, tile: int) -> bool:
        """Whether a tile has already arrived, so that a second copy can be discarded."""
        return tile in self._state_of(upload).arrived

    @contextmanager
    def receiving(
        self, upload: UploadId, tile: int, num_bytes: int, stop: Callable[[], None]
    ) -> Iterator[Tensor]:
        """Provide a buffer to receive a tile into. `stop` is called if the upload is dropped
        meanwhile, or the same tile is sent again, so a slow sender can't hold more than the syncer
        has allowed.
        """
        state = self._state_of(upload)
        with self._lock:
            earlier = state.stop_receiving.get(tile)
            state.stop_receiving[tile] = stop
            is_dropped = upload.number in self._dropped
        if earlier is not None:
            earlier()
        if is_dropped:
            stop()
        try:
            yield fresh_bytes(num_bytes)
        finally:
            with self._lock:
                if state.stop_receiving.get(tile) is stop:
                    del state.stop_receiving[tile]

    def keep(self, upload: UploadId, number: int, raw: Tensor, is_protected: bool) -> None:
        """Store a tile that has arrived. Raises ValueError if it is malformed. `is_protected` means
        that TLS or a digest has already ruled out damage in transit.
        """
        state = self._state_of(upload)
        tile = self._tiles[upload.fragment][number]
        file = TileFile.read(raw, tile)
        uplink_allowed = {tile.codec(codec) for codec in uplink_codecs(self._uplink)}
        allowed = ["fp32", "bf16"] if upload.into else sorted(uplink_allowed)
        if file.codec not in allowed:
            raise ValueError(f"the codec has to be {' or '.join(allowed)}, not {file.codec}")
        if state.writer is not None:  # version 0
            with _as_merger_failed():
                if not file.is_finite():
                    state.is_finite = False
                elif upload.number not in self._dropped:
                    state.writer.full(tile, file)
            return
        found = measure_tile(FASTEST, tile, file)
        digest = "" if is_protected else tile_digest(file.body)
        with self._lock:
            if number in state.tiles:
                return  # the first copy stays
            state.tiles[number] = found
            if not is_protected:
                state.digests[number] = digest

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

        with _as_merger_failed():
            if files:
                _parallel_map(self._readers, fetch, missing())
            self._drop_damaged_tiles(state, digests)
            if not state.is_finite:
                return Checked(is_finite=False)
            absent = missing()
            if absent:
                return Checked(missing=tuple(tile.number for tile in absent))
            if state.writer is None:
                return _check_pseudo_gradient(state, own_tiles)
            saved = state.writer.finish(self.number)
        # Version 0 is already in the store, so its damaged tiles can't be replaced one by one.
        if any(digests[number] != digest for number, digest in saved.tiles.items()):
            raise MergerFailed(STORE, "version 0 was damaged on its way, and has to be sent again")
        return Checked(saved=saved)

    def _fetch_from_bucket(self, upload: UploadId, tile: Tile, name: str, digest: str) -> None:
        """Move an uploaded tile out of the bucket, and keep it if it is intact."""
        body = self.blobs.get(name, tile.file_bytes("fp32" if upload.into else self._uplink))
        if body is None:
            return
        if tile_digest(body) == digest:
            with suppress(ValueError):  # a malformed tile counts as missing
                self.keep(upload, tile.number, as_uint8(body), is_protected=True)
        delete_stored(self.blobs, [name])  # also a bad file, so that its name is free again

    def _drop_damaged_tiles(self, state: _UploadState, digests: tuple[str, ...]) -> None:
        """Forget the tiles that don't match the commit's digests, so that they are sent again."""
        with self._lock:
            for number, digest in list(state.digests.items()):
                if digest != digests[number]:
                    del state.digests[number], state.tiles[number]

    def drop(self, upload: int) -> None:
        """Free an upload's memory, and abort its transfers."""
        with self._lock:
            self._dropped[upload] = None
            if len(self._dropped) > DROPPED_KEPT:
                self._dropped.popitem(last=False)
            state = self._uploads.pop(upload, None) or _UploadState(None)
            stops = list(state.stop_receiving.values())
        for stop in stops:
            stop()

    def _state_of(self, upload: UploadId) -> _UploadState:
        """The state of an upload, created on first use. A dropped upload gets a throwaway state."""
        with self._lock:
            if upload.number in self._uploads:
                return self._uploads[upload.number]
            state = _UploadState(TileWriter(self.blobs, upload.into) if upload.into else None)
            if upload.number not in self._dropped:
                self._uploads[upload.number] = state
            return state

    # ------------------------------------------------------------ merges

    def measure(self, fragment: int, uploads: tuple[int, ...], sample: int | None) -> Measures:
        """Compute the norms and inner products of complete uploads, for `trust.judge`. If `sample`
        isn't None, the products only use the subset of the values with that number.
        """
        upload_tiles = [self._uploads[number].tiles for number in uploads]
        tiles = [tile.number for tile in self._own_tiles[fragment] if not tile.is_buffer]

        def compare(tile: int) -> list[list[float]]:
            return products(
                FASTEST, [upload[tile].file for upload in upload_tiles], sample
            ).tolist()

        squares = [[fsum(upload[tile].squares) for upload in upload_tiles] for tile in tiles]
        # Peaks are only needed to judge guests, whose merges are always measured in full.
        peaks = [
            [peak(upload[tile].file) for upload in upload_tiles] for tile in tiles if sample is None
        ]
        return Measures(squares, _parallel_map(self._threads, compare, tiles), peaks)

    def merge(self, order: MergeOrder) -> Saved:
        """Merge this merger's tiles of a fragment, and write the increment to the store."""
        writer = TileWriter(self.blobs, order.name)
        self._recent_increments.append(writer.increments)
        groups = [
            list(tiles)
            for _, tiles in groupby(self._own_tiles[order.fragment], lambda tile: tile.group)
        ]
        with _as_merger_failed():
            _parallel_map(
                self._threads, lambda tiles: self._merge_group(order, tiles, writer), groups
            )
            return writer.finish(self.number)

    def _merge_group(self, order: MergeOrder, tiles: Sequence[Tile], writer: TileWriter) -> None:
        """Merge one group of tiles, take the outer optimizer's step, and write the increments."""
        fragment, chain, settings = order.fragment, order.chain, order.settings
        upload_tiles = [(term, self._uploads[term.upload].tiles) for term in order.terms]
        if tiles[0].is_buffer:  # such as BatchNorm statistics: averaged, without the outer step
            (tile,) = tiles
            terms = [(arrived[tile.number].file, term.buffers) for term, arrived in upload_tiles]
            new = merged_buffers(self._reader(fragment).values(chain, tile), terms)
            writer.increment(tile, Measured(new, ()))
            return
        pseudo_gradients = [
            TiledPseudoGradient(
                [arrived[tile.number] for tile in tiles], term.parameters, term.is_guest
            )
            for term, arrived in upload_tiles
        ]
        merged = MergedTiles(FASTEST, settings.rule, tiles, pseudo_gradients, self._multiply)
        outer = settings.outer.at(chain.version + 1)
        for index, tile in enumerate(tiles):
            # The cached momentum is only valid if it belongs to the version that we build on.
            momentum, is_valid = self._momentum.take(fragment, tile, chain.newest.name)
            if not is_valid:
                momentum[:] = self._rebuild_momentum(order, tile)
            writer.increment(tile, merged.step_(index, momentum, outer, settings.downlink_codec))
            self._momentum.keep(fragment, tile, order.name)

    def _multiply(
        self, product: Callable[[Tensor], Tensor], parts: Sequence[Tensor]
    ) -> list[Tensor]:
        """Apply `product` to the parts of a large matrix in parallel, so that all cores work on
        it.
        """

        def on_one_core(part: Tensor) -> Tensor:
            # Called for its side effect: it applies `set_num_threads(1)` to a new thread's BLAS.
            torch.get_num_threads()
            return product(part)

        return _parallel_map(self._products, on_one_core, parts)

    def _rebuild_momentum(self, order: MergeOrder, tile: Tile) -> Tensor | float:
        """Estimate a tile's outer momentum from its last increments, such as after a restart."""
        reader = self._reader(order.fragment)
        increments = []
        for stored in order.chain.increments[-KEPT_INCREMENTS:]:
            outer = order.settings.outer.at(stored.version)
            try:
                increments.append((reader.file(stored, tile), outer))
            except TileDamaged as error:  # the estimate can do without it, so keep merging
                log.warning("%s", error)
        return momentum_after(FASTEST, tile.size, increments) if increments else 0.0

    # ------------------------------------------------------------ values

    def fold(self, fragment: int, chain: Chain, name: str) -> Saved:
        """Add up the chain's full copy and increments, and write the result as a new full copy."""
        reader = self._reader(fragment)
        writer = TileWriter(self.blobs, name)

        def fold_tile(tile: Tile) -> None:
            writer.full(tile, TileFile.of("fp32", reader.values(chain, tile)))

        with _as_merger_failed():
            _parallel_map(self._folding, fold_tile, self._own_tiles[fragment])
            return writer.finish(self.number)

    def file(self, name: str) -> Body | None:
        """Read one of the run's files for a download; None if it doesn't exist. Raises
        StoreError.
        """
        kept = next((files[name] for files in list(self._recent_increments) if name in files), None)
        return self.blobs.get(name) if kept is None else kept.body

    def folded(self, order: SendFolded) -> TileFile:
        """Compute a tile's values, for a reader that would otherwise have to download many
        increments.
        """
        full, *increments = order.files
        chain = Chain(full, tuple(increments))
        tile = self._tiles[order.fragment][order.tile]
        file = TileFile.empty(order.codec, tile.size)
        with _as_merger_failed():
            values = self._reader(order.fragment).values(chain, tile)
        encode_range(file.codec, values, file.arrays, 0)
        return file

    def _reader(self, fragment: int) -> TileReader:
        return TileReader(self.blobs.get, self._tiles[fragment])


def _check_pseudo_gradient(state: _UploadState, own_tiles: Sequence[Tile]) -> Checked:
    """Describe a complete pseudo-gradient. A huge or NaN value shows as an infinite norm."""
    is_finite = all(inf not in tile.squares for tile in state.tiles.values())
    codecs = {state.tiles[tile.number].file.codec for tile in own_tiles if not tile.is_buffer}
    return Checked(is_finite=is_finite, codecs=frozenset(codecs))


def _parallel_map(pool: ThreadPoolExecutor, work: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Map `work` over the items on a thread pool. Even after an error, no work is left running."""
    if len(items) < 2:
        return [work(item) for item in items]
    futures = [pool.submit(work, item) for item in items]
    try:
        return [future.result() for future in futures]
    finally:
        wait([future for future in futures if not future.cancel()])


@contextmanager
def _as_merger_failed() -> Iterator[None]:
    """Turn errors of a merge or of the store into MergerFailed, which can be sent to the syncer."""
    try:
        yield
    except MergeError as error:
        raise MergerFailed(NOT_FINITE, str(error)) from error
    except StoreError as error:
        raise MergerFailed(FULL if isinstance(error, DiskFull) else STORE, str(error)) from error
