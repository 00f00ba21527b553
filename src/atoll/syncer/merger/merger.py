"""One merger: merges the uploads of its tiles, and writes the results to the store.

A *tile* is a chunk of a fragment, and each tile belongs to one merger. The syncer calls the methods
of `MergerCalls` (`orders.py`). For downloads, `server.py` calls `read_file` and
`fold_for_download`. A `TileFile` is a tile's encoded values, held in memory.

Each merge writes an *increment*, the change to the weights. A `Chain` lists a fragment's last full
copy and the increments since, and to *fold* it is to add them up.

Each thread works on one group of tiles (such as one matrix) at a time, so apart from the uploads,
memory use doesn't grow with a fragment's size. Groups don't affect each other, so the result is
bitwise identical for any number of threads or mergers.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from itertools import groupby
from math import fsum

import torch
from torch import Tensor

from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.common.store.interface import Blobs, Body
from atoll.common.store.log import TileDamaged
from atoll.common.store.log.chain import Chain, Saved
from atoll.common.store.log.values import TileReader, TileWriter
from atoll.syncer.merger.momentum import OuterMomentum
from atoll.syncer.merger.orders import (
    Checked,
    Measures,
    MergeOrder,
    MergerSetup,
    SendFolded,
    UploadId,
)
from atoll.syncer.merger.tasks import as_merger_failed, parallel_map
from atoll.syncer.merger.uploaded_tiles import UploadedTiles
from atoll.tensors import Layout
from atoll.tensors.codecs import encode_range
from atoll.tensors.fastest import FASTEST
from atoll.tensors.measure import Measured, peak, products
from atoll.tensors.merge import MergedTiles, TiledPseudoGradient, merged_buffers, momentum_after
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile
from atoll.threads import thread_pool

INCREMENTS_IN_MEMORY = 2
"""How many of the newest increments stay in memory for downloads."""

log = logging.getLogger("atoll.syncer")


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
        layout = Layout.from_dict(setup.layout)
        self._tiles = layout.tiles
        self._own_tiles = [
            [tile for tile in tiles if tile.owner(setup.num_mergers) == self.number]
            for tiles in layout.tiles
        ]
        """For each fragment, the tiles that belong to this merger."""
        # `FASTEST` provides the tensor kernels. For a large model, it compiles faster ones.
        FASTEST.expect(layout.numel)
        self._momentum = OuterMomentum(setup.state_bytes, setup.scratch, setup.spare_bytes)
        # A tile's task waits for matrix products (`_multiply`), so a shared pool could deadlock.
        self._tile_pool = thread_pool("tiles", setup.num_threads)
        self._product_pool = thread_pool("products", setup.num_threads)
        self._fold_pool = thread_pool("fold", setup.num_threads)
        self.uploads = UploadedTiles(blobs, setup, layout.tiles, self._own_tiles)
        """Holds the tiles that learners have sent, until they are merged."""
        self._recent_increments: deque[dict[str, TileFile]] = deque(maxlen=INCREMENTS_IN_MEMORY)
        """The files of the newest increments. Every learner is about to download them."""

    def close(self) -> None:
        """Finish the work in progress."""
        for pool in (self._tile_pool, self._product_pool, self._fold_pool):
            pool.shutdown(cancel_futures=True)
        self.uploads.close()
        self._momentum.close()

    def ping(self) -> str:
        """Show that this merger is alive. Returns why it is slower than it could be, if it is."""
        return FASTEST.trouble

    # ------------------------------------------------------------ uploads

    def check(self, upload: UploadId, digests: tuple[str, ...], files: tuple[str, ...]) -> Checked:
        """Check whether an upload is complete and intact."""
        return self.uploads.check(upload, digests, files)

    def drop(self, upload: int) -> None:
        """Free the memory of the upload with this number, and abort its transfers."""
        self.uploads.drop(upload)

    # ------------------------------------------------------------ merges

    def measure(self, fragment: int, uploads: tuple[int, ...], sample: int | None) -> Measures:
        """Compute the norms and inner products of the complete uploads with these numbers, per
        tile. The products use only the part of each tile with the index `sample`, or all values if
        that is None.
        """
        upload_tiles = [self.uploads.tiles_of(number) for number in uploads]
        tiles = [tile.number for tile in self._own_tiles[fragment] if not tile.is_buffer]

        def inner_products(tile: int) -> list[list[float]]:
            files = [upload[tile].file for upload in upload_tiles]
            return products(FASTEST, files, sample).tolist()

        # An uploaded tile comes with `squares`: the squared norm of each tensor's part in it.
        squares = [[fsum(upload[tile].squares) for upload in upload_tiles] for tile in tiles]
        # Peaks (largest absolute values) are only needed to judge untrusted learners, whose merges
        # are measured in full.
        peaks = []
        if sample is None:
            peaks = [[peak(upload[tile].file) for upload in upload_tiles] for tile in tiles]
        return Measures(squares, parallel_map(self._tile_pool, inner_products, tiles), peaks)

    def merge(self, order: MergeOrder) -> Saved:
        """Merge this merger's tiles of a fragment, and write the increment to the store."""
        writer = TileWriter(self.blobs, order.name)
        self._recent_increments.append(writer.increments)  # the writer fills it as it goes
        groups = [
            list(tiles)
            for _, tiles in groupby(self._own_tiles[order.fragment], lambda tile: tile.group)
        ]
        with as_merger_failed():
            parallel_map(
                self._tile_pool, lambda tiles: self._merge_group(order, tiles, writer), groups
            )
            return writer.finish(self.number)

    def _merge_group(self, order: MergeOrder, tiles: Sequence[Tile], writer: TileWriter) -> None:
        """Merge one group of tiles, take the outer optimizer's step, and write the increments."""
        fragment, chain, settings = order.fragment, order.chain, order.settings
        # A term is an upload with two weights: `parameters` and `buffers`, for each kind of tile.
        upload_tiles = [(term, self.uploads.tiles_of(term.upload)) for term in order.terms]
        if tiles[0].is_buffer:  # such as BatchNorm statistics: averaged, without the outer step
            (tile,) = tiles
            terms = [(arrived[tile.number].file, term.buffers) for term, arrived in upload_tiles]
            new = merged_buffers(self._reader(fragment).values(chain, tile), terms)
            writer.write_increment(tile, Measured(new, squares=()))  # buffers have no norms
            return
        pseudo_gradients = [
            TiledPseudoGradient(
                [arrived[tile.number] for tile in tiles], term.parameters, term.is_guest
            )
            for term, arrived in upload_tiles
        ]
        merged = MergedTiles(FASTEST, settings.rule, tiles, pseudo_gradients, self._multiply)
        outer = settings.outer.at(chain.version + 1)  # the optimizer's settings vary by version
        for index, tile in enumerate(tiles):
            # Momentum is cached under its version's name, and only valid if we build on that one.
            momentum, is_valid = self._momentum.take(fragment, tile, chain.newest.name)
            if not is_valid:
                momentum[:] = self._rebuild_momentum(order, tile)
            increment = merged.step_(index, momentum, outer, settings.downlink_codec)
            writer.write_increment(tile, increment)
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

        return parallel_map(self._product_pool, on_one_core, parts)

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

    # ------------------------------------------------------------ downloads and full copies

    def fold(self, fragment: int, chain: Chain, name: str) -> Saved:
        """Add up the chain's full copy and increments, and write the result as a new full copy."""
        reader = self._reader(fragment)
        writer = TileWriter(self.blobs, name)

        def fold_tile(tile: Tile) -> None:
            writer.write_full_tile(tile, TileFile.of("fp32", reader.values(chain, tile)))

        with as_merger_failed():
            parallel_map(self._fold_pool, fold_tile, self._own_tiles[fragment])
            return writer.finish(self.number)

    def read_file(self, name: str) -> Body | None:
        """Read one of the run's files for a download; None if it doesn't exist. Raises
        StoreError.
        """
        recent = list(self._recent_increments)  # a copy, because a merge may append meanwhile
        kept = next((files[name] for files in recent if name in files), None)
        return self.blobs.get(name) if kept is None else kept.body

    def fold_for_download(self, order: SendFolded) -> TileFile:
        """Compute a tile's values, for a reader that would otherwise have to download many
        increments.
        """
        full, *increments = order.files
        chain = Chain(full, tuple(increments))
        tile = self._tiles[order.fragment][order.tile]
        file = TileFile.empty(order.codec, tile.size)
        with as_merger_failed():
            values = self._reader(order.fragment).values(chain, tile)
        encode_range(file.codec, values, file.arrays, 0)
        return file

    def _reader(self, fragment: int) -> TileReader:
        return TileReader(self.blobs.get, self._tiles[fragment])
