"""Reads and writes the model's values in a run's store, one tile at a time.

A *tile* is a piece of a fragment of the model. A version of a tile is a full copy plus the
*increments* (stored changes) since then. A `Stored` lists the files of one full copy or increment,
and a `Chain` lists all that lead to a fragment's newest version (`chain.py`). Tiles of *buffers*,
such as a norm's running mean, are an exception: each of their increments holds the new values.

    TileReader   reads and verifies a tile's files
    TileWriter   writes a new version's files

A *merger* is a worker of the syncer that merges and writes some of the tiles. `FASTEST` is the
fastest implementation of the tensor arithmetic on this machine.

`download.py` chooses which files a reader needs if it has an older version.

Learners, followers, exports and the syncer's merger processes all read in this way, from a folder,
a bucket or a merger's server, and so they all get the same bits. Each file is checked against its
digest before use.

The model's values exist only in the store, so one flipped bit there must not lose them. Each merger
therefore adds a parity file, the *spare*, to the tiles that it writes for a version: the XOR of
their files. If one file is damaged or missing, it equals the XOR of the spare and all the others.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import fsum

import torch
from torch import Tensor

from atoll.common.store import DiskFailed, StoreError
from atoll.common.store.interface import Blobs, Body
from atoll.common.store.log import TileDamaged
from atoll.common.store.log.chain import (
    Chain,
    Saved,
    Stored,
    folded_name,
    spare_name,
    tile_digest,
    tile_name,
)
from atoll.tensors.codecs import as_uint8
from atoll.tensors.fastest import FASTEST
from atoll.tensors.measure import Measured, measure_tile
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.start import is_varied
from atoll.tensors.tile_files import TileFile, checksum, codec_in
from atoll.tensors.tiles import HEADER_BYTES, Tile, file_bytes

Get = Callable[[str, int], Body | None]
"""`get(name, max_bytes)` reads a file, like `Blobs.get`. It returns None if there is none."""

INCREMENTS_AT_ONCE = 8
"""How many increments to add to a tile at once. Eight in int4 are as large as the tile in fp32."""

log = logging.getLogger("atoll.store")


@dataclass(frozen=True)
class TileReader:
    """Reads the tiles of one fragment. Raises TileDamaged, or whatever `get` raises."""

    get: Get
    tiles: Sequence[Tile]

    def file(self, stored: Stored, tile: Tile) -> TileFile:
        """One file of a version, restored from its spare if necessary."""
        name = tile_name(stored.name, tile.number)
        try:
            body = self.get(name, tile.file_bytes("fp32"))  # no codec gives a larger file
            defect = "it is missing" if body is None else "its content doesn't match its digest"
        except DiskFailed as error:  # such as a bad sector
            body, defect = None, f"it can't be read: {error.__cause__}"
        if body is None or tile_digest(body) != stored.tiles[tile.number]:
            body = self._restored(stored, tile)
            if body is None or tile_digest(body) != stored.tiles[tile.number]:
                raise TileDamaged(name, defect)
            log.warning("%s is damaged (%s), so its spare was used: check the disk", name, defect)
        return TileFile.read(body, tile)

    def _restored(self, stored: Stored, tile: Tile) -> Body | None:
        """Rebuild a tile's file from the spare and the merger's other tiles. None if that fails."""
        merger = tile.owner(stored.num_spares)  # each merger has written one spare
        others = [
            other
            for other in self.tiles
            if other.owner(stored.num_spares) == merger and other is not tile
        ]
        names = [tile_name(stored.name, other.number) for other in others]
        max_bytes = max(other.file_bytes("fp32") for other in self.tiles)
        spare = Spare()
        for name in (spare_name(stored.name, merger), *names):
            body = self.get(name, max_bytes)
            if not body:
                return None
            spare.add(as_uint8(body))
        try:
            codec = codec_in(bytes(spare.body[:HEADER_BYTES]))
        except ValueError:  # a second file is damaged
            return None
        # The XOR is as long as the longest file, so cut it to this file's length.
        return spare.body[: file_bytes(codec, tile.size)]

    def values(self, chain: Chain, tile: Tile) -> Tensor:
        """A tile's values in the newest version, including the zeros that pad the tile."""
        full, *increments = chain.needed  # the full copy, and the increments after it
        if tile.is_buffer and increments:  # the newest increment has all values
            return self.file(chain.newest, tile).values()
        values = self.file(full, tile).values()
        for first in range(0, len(increments), INCREMENTS_AT_ONCE):
            files = self.files(increments[first : first + INCREMENTS_AT_ONCE], tile)
            FASTEST.add_(values, [(file, 1.0) for file in files])  # in place, each with weight 1
        return values

    def files(self, increments: Sequence[Stored], tile: Tile) -> Iterator[TileFile]:
        """The files that apply these increments. A buffer's files contain values rather than
        changes, so only the newest is needed.
        """
        needed = increments[-1:] if tile.is_buffer else increments
        return (self.file(increment, tile) for increment in needed)

    def download_values(
        self, chain: Chain, tile: Tile, is_served: bool, in_bf16: bool = False
    ) -> Tensor:
        """Like `values`, but with the smallest download.

        If the files come from a merger (`is_served`), the merger adds up the increments for us.
        With `in_bf16` it also rounds the values, which halves the download.
        """
        needs_computing = in_bf16 or len(chain.needed) > 1
        if not (is_served and needs_computing):
            return self.values(chain, tile)
        # No such file is stored: the merger computes it when it is asked for this name.
        name = folded_name(chain.needed[-1].name, tile.number, in_bf16)
        try:
            return TileFile.read(self.get(name, tile.file_bytes("fp32")) or b"", tile).values()
        except ValueError:
            raise TileDamaged(name, "it is missing") from None


class Spare:
    """A parity file: the XOR of several files. Shorter files are padded with zeros."""

    def __init__(self) -> None:
        self._raw = torch.zeros(0, dtype=torch.uint8)

    def add(self, raw: Tensor) -> None:
        """Include a file's bytes."""
        if len(raw) > len(self._raw):  # XOR the shorter of the two into a copy of the longer
            raw, self._raw = self._raw, raw.clone()
        self._raw[: len(raw)] ^= raw

    @property
    def body(self) -> memoryview:
        return byte_view(self._raw)


class TileWriter:
    """Writes one merger's tiles of a version, from any threads. Raises StoreError."""

    def __init__(self, blobs: Blobs, name: str) -> None:
        self._blobs = blobs
        self._name = name
        """The `version_name`, with which the names of all files begin."""
        self._spare = Spare()
        self._lock = threading.Lock()
        self.saved: dict[int, Saved] = {}
        """The tiles that were written so far, by tile number."""
        self.increments: dict[str, TileFile] = {}
        """The increments that were written, by name, so that the merger can keep them in memory."""

    def write_increment(self, tile: Tile, increment: Measured) -> None:
        """Write a tile's increment. A `Measured` is a file with the squared norms of its values."""
        name = tile_name(self._name, tile.number)
        self._create(name, increment.file.body)
        self.increments[name] = increment.file
        self._record(tile, increment)

    def write_full_tile(self, tile: Tile, file: TileFile) -> None:
        """Write all values of a tile. If it was written before, the first file stays."""
        if tile.number in self.saved:
            return
        self._create(tile_name(self._name, tile.number), file.body)
        values = file.values()
        varied = _varied_tensors(tile, values)
        self._record(tile, measure_tile(FASTEST, tile, file), checksum(tile, values), varied)

    def _create(self, name: str, body: memoryview) -> None:
        # The name can be taken: if part of the log was lost, the next syncer reuses its file names.
        if not self._blobs.create(name, body) and self._blobs.get(name) != bytes(body):
            raise StoreError(f"{name} is left over from an earlier attempt: try again")

    def _record(
        self, tile: Tile, measured: Measured, values_checksum: int = 0, varied: tuple[str, ...] = ()
    ) -> None:
        """Record a written tile in `saved`, and add it to the spare.

        Only a full copy has `values_checksum` and `varied` (see `_varied_tensors`).
        """
        digest = tile_digest(measured.file.body)
        sum_of_squares = 0.0 if tile.is_buffer else fsum(measured.squares)
        saved = Saved(
            tiles={tile.number: digest},
            num_bytes=len(measured.file.raw),
            squares=(sum_of_squares,),
            checksum=values_checksum,
            varied=varied,
        )
        with self._lock:
            if tile.number not in self.saved:  # adding it twice would remove it from the spare
                self._spare.add(measured.file.raw)
                self.saved[tile.number] = saved  # last, since `finish` may follow at once

    def finish(self, merger: int) -> Saved:
        """Write the spare, and return what this merger has saved. Call this after the last tile."""
        if self.saved:
            self._create(spare_name(self._name, merger), self._spare.body)
        return sum(self.saved.values(), Saved())


def _varied_tensors(tile: Tile, values: Tensor) -> tuple[str, ...]:
    """The names of the tensors whose values in this tile vary enough to look trained."""
    names = []
    for span in tile.spans:  # the part of one tensor that lies in this tile
        lowest, highest = values[span.in_tile].aminmax()
        if is_varied(float(lowest), float(highest)):
            names.append(span.piece.name)
    return tuple(names)


def write_full(
    blobs: Blobs, name: str, tiles: Sequence[Tile], values_of: Callable[[Tile], Tensor]
) -> Saved:
    """Write a full copy of a fragment without any mergers."""
    writer = TileWriter(blobs, name)
    for tile in tiles:
        writer.write_full_tile(tile, TileFile.exact(values_of(tile)))
    return writer.finish(merger=0)
