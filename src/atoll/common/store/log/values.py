"""Reads and writes the model's values in a run's store, one tile at a time.

A *tile* is a piece of a fragment of the model. A version of a tile is a full copy plus the
*increments* (stored changes) since then. A `Stored` lists the files of one full copy or increment,
and a `Chain` lists all that lead to a fragment's newest version (`chain.py`). Tiles of *buffers*,
such as a norm's running mean, are an exception: each of their increments holds the new values.

    TileReader   reads and verifies a tile's files
    Download     chooses the fewest bytes that bring a reader to the newest version
    TileWriter   writes a new version's files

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
    FEW_INCREMENTS,
    Chain,
    Saved,
    Stored,
    folded_name,
    spare_name,
    tile_digest,
    tile_name,
    version_digest,
)
from atoll.tensors.codecs import as_uint8
from atoll.tensors.fastest import FASTEST
from atoll.tensors.measure import Measured, measure_tile
from atoll.tensors.published import TileUpdate, Update, Version
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.start import is_varied
from atoll.tensors.tile_files import TileFile, checksum, codec_in
from atoll.tensors.tiles import HEADER_BYTES, Tile, bytes_of, file_bytes

Arrivals = dict[int, tuple[Version, TileUpdate]]
"""The progress of a download, by tile number: which version of the tile the reader can compute so
far, and the files that it has to apply for that.
"""
Get = Callable[[str, int], Body | None]
"""Reads a file of at most this many bytes, like `Blobs.get`."""

INCREMENTS_AT_ONCE = 8
"""How many increments to add to a tile at once. Eight in int4 are as large as the tile in fp32."""

log = logging.getLogger("atoll.store")


class CopyDiffers(ValueError):
    """A reader's own copy differs from the published version, so it has to read a full copy."""


@dataclass(frozen=True)
class TileReader:
    """Reads the tiles of one fragment. Raises TileDamaged, or whatever `get` raises."""

    get: Get
    tiles: Sequence[Tile]

    def file(self, stored: Stored, tile: Tile) -> TileFile:
        """One file of a version, restored from its spare if necessary."""
        name = tile_name(stored.name, tile.number)
        try:
            body = self.get(name, tile.file_bytes("fp32"))
            what = "it is missing" if body is None else "its content doesn't match its digest"
        except DiskFailed as error:  # such as a bad sector
            body, what = None, f"it can't be read: {error.__cause__}"
        if body is None or tile_digest(body) != stored.tiles[tile.number]:
            body = self._restored(stored, tile)
            if body is None or tile_digest(body) != stored.tiles[tile.number]:
                raise TileDamaged(name, what)
            log.warning("%s is damaged (%s), so its spare was used: check the disk", name, what)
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
        most_bytes = max(other.file_bytes("fp32") for other in self.tiles)
        spare = Spare()
        for name in (spare_name(stored.name, merger), *names):
            body = self.get(name, most_bytes)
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
        full, *increments = chain.needed
        if tile.is_buffer and increments:  # the newest increment has all values
            return self.file(chain.newest, tile).values()
        values = self.file(full, tile).values()
        for first in range(0, len(increments), INCREMENTS_AT_ONCE):
            files = self.files(increments[first : first + INCREMENTS_AT_ONCE], tile)
            FASTEST.add_(values, [(file, 1.0) for file in files])
        return values

    def files(self, increments: Sequence[Stored], tile: Tile) -> Iterator[TileFile]:
        """The files that apply these increments. A buffer's files contain values rather than
        changes, so only the newest is needed.
        """
        needed = increments[-1:] if tile.is_buffer else increments
        return (self.file(increment, tile) for increment in needed)

    def latest(self, chain: Chain, tile: Tile, is_served: bool, in_bf16: bool = False) -> Tensor:
        """A tile's values in the newest version, with the smallest download.

        If the files come from a merger (`is_served`), the merger adds up the increments for us.
        With `in_bf16` it also rounds the values, which halves the download.
        """
        needs_work = in_bf16 or len(chain.needed) > 1
        if not (is_served and needs_work):
            return self.values(chain, tile)
        name = folded_name(chain.needed[-1].name, tile.number, in_bf16)
        try:
            return TileFile.read(self.get(name, tile.file_bytes("fp32")) or b"", tile).values()
        except ValueError:
            raise TileDamaged(name, "it is missing") from None


class Download:
    """Collects the cheapest files that give a reader a fragment's newest version.

    Call `read` for every tile, in any order and from any threads, and then `result`. Raises
    CopyDiffers.

    For example, the full copy has version 16, and the newest version is 19. A reader with version
    17 gets the increments 18 and 19. A reader with nothing gets the full copy and the increments 17
    to 19, or a merger's sum of these if that is smaller.

    * `base` is the version that the reader has, if any.
    * `own` returns the reader's initial weights as tile files, and is only used without `base`.
      Tiles that equal version 0 aren't downloaded, as when all sites load the same pretrained
      model.
    * `is_served` means that the files come from a merger, which can add up increments for us.
    * `kept` receives each tile as it arrives. Pass it again to resume, even with a newer chain.
    """

    def __init__(
        self,
        chain: Chain,
        tiles: Sequence[Tile],
        base: Version | None,
        own: Callable[[], Sequence[TileFile]] | None = None,
        is_served: bool = False,
        kept: Arrivals | None = None,
    ) -> None:
        self._chain = chain
        self._tiles = tiles
        self._is_served = is_served
        self._checksums = base.checksums if base else {}
        """The checksums of the reader's own values, by version."""
        self._arrivals: Arrivals = {} if kept is None else kept
        self._compare_checksum()
        if base is not None:
            self._start_from_base(base)
        elif own is not None and not self._arrivals and self._are_increments_cheaper(0):
            self._start_from_own_weights(own())

    def _compare_checksum(self) -> None:
        """Raise CopyDiffers if the reader has had the full copy's version, with other values."""
        full = self._chain.full
        if full.version in self._checksums and self._checksums[full.version] != full.checksum:
            raise CopyDiffers(
                f"this machine's copy of version {full.version} differs from the run's, so "
                "it is downloaded again. If this repeats, test this machine's memory"
            )

    def _start_from_base(self, base: Version) -> None:
        """Note that the reader has every tile in version `base`, unless it has a newer one."""
        if self._chain.after(base.version) is None:
            return  # the chain has no increments from that version, so a full copy is needed
        if self._increments_after(base) is None:
            raise CopyDiffers(f"the run's version {base.version} isn't the one that we have")
        for tile in self._tiles:
            self._arrivals.setdefault(tile.number, (base, TileUpdate()))

    def _start_from_own_weights(self, own: Sequence[TileFile]) -> None:
        """Reuse each of the reader's own tiles that equals the tile in version 0."""
        full = self._chain.full
        own_digests = [tile_digest(file.body) for file in own]
        # Once a snapshot has replaced version 0, the chain no longer lists its tiles' digests. Then
        # we guess that all our tiles are right. `_increments_after` tests this guess: only the true
        # digests of version 0 lead to the digest of the newest version.
        initial_digests = full.tiles if full.version == 0 else own_digests
        initial = Version(0, version_digest("", initial_digests))
        if self._increments_after(initial) is None:
            return
        for number, file in enumerate(own):
            if own_digests[number] == initial_digests[number]:
                self._arrivals[number] = (initial, TileUpdate(full=file))

    def _increments_after(self, start: Version) -> Sequence[Stored] | None:
        """The increments from `start` to the newest version.

        None if they are no longer listed, or if the digests show that `start` isn't the run's.
        """
        increments = self._chain.after(start.version)
        if increments is None:
            return None
        digest = start.digest
        for increment in increments:
            digest = version_digest(digest, increment.tiles)
        return increments if digest == self._chain.newest.digest else None

    def _are_increments_cheaper(self, version: int) -> bool:
        """Whether the increments after `version` take fewer bytes than a full copy.

        Up to `FEW_INCREMENTS` always count as cheaper, because a merger would have to compute that
        copy.
        """
        increments = self._chain.after(version)
        if increments is None:
            return False
        if len(increments) <= FEW_INCREMENTS:
            return True
        num_bytes = sum(increment.num_bytes for increment in increments)
        full_copy_bytes = self._stored_bytes()
        if self._is_served:
            full_copy_bytes = min(full_copy_bytes, self._summed_bytes())
        return num_bytes <= full_copy_bytes

    def _stored_bytes(self) -> int:
        """The size of the stored full copy, plus the increments after it."""
        return sum(stored.num_bytes for stored in self._chain.needed)

    def _summed_bytes(self) -> int:
        """The size of the newest version once it is added up to one fp32 file per tile."""
        return bytes_of(self._tiles, "fp32")

    def read(self, reader: TileReader, number: int) -> None:
        """Read one tile."""
        update = self._update_of(reader, self._tiles[number])
        self._arrivals[number] = (Version(self._chain.version, self._chain.newest.digest), update)

    def _update_of(self, reader: TileReader, tile: Tile) -> TileUpdate:
        """Read the files that bring one tile to the newest version."""
        chain = self._chain
        start, update = self._arrivals.get(tile.number, (None, TileUpdate()))
        increments = None
        if start is not None and self._are_increments_cheaper(start.version):
            increments = self._increments_after(start)
        if increments is None:  # the reader has no usable version of this tile
            if self._summed_bytes() < self._stored_bytes():
                # A merger sends us the sum. From a store we add it up now, which saves memory.
                values = reader.latest(chain, tile, self._is_served)
                return TileUpdate(full=TileFile.of("fp32", values))
            update = TileUpdate(full=reader.file(chain.full, tile))
            increments = chain.needed[1:]
        files = tuple(reader.files(increments, tile))
        if tile.is_buffer and files:  # this file replaces the values, instead of adding to them
            return TileUpdate(full=files[0])
        return update.then(TileUpdate(increments=files))

    def result(self) -> Update:
        """The update for the whole fragment. Every tile must have been read."""
        newest, full = self._chain.newest, self._chain.full
        arrivals = [self._arrivals[tile.number] for tile in self._tiles]
        assert all(reached.digest == newest.digest for reached, _ in arrivals), "all were read"
        updates = [update for _, update in arrivals]
        # Only full copies have a checksum, so other versions can't be compared with one.
        expected = full.checksum if full.version == newest.version else None
        return Update(newest.version, newest.digest, updates, expected, checksums=self._checksums)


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
        self._spare = Spare()
        self._lock = threading.Lock()
        self.saved: dict[int, Saved] = {}
        """The tiles that were written so far."""
        self.increments: dict[str, TileFile] = {}
        """The increments that were written, by name."""

    def increment(self, tile: Tile, increment: Measured) -> None:
        """Write a tile's increment."""
        name = tile_name(self._name, tile.number)
        self._create(name, increment.file.body)
        self.increments[name] = increment.file
        self._note(tile, increment)

    def full(self, tile: Tile, file: TileFile) -> None:
        """Write all values of a tile. If it was written before, the first file stays."""
        if tile.number in self.saved:
            return
        self._create(tile_name(self._name, tile.number), file.body)
        values = file.values()
        varied = []  # the names of the tensors whose values look trained (`Stored.varied`)
        for span in tile.spans:
            lowest, highest = values[span.in_tile].aminmax()
            if is_varied(float(lowest), float(highest)):
                varied.append(span.piece.name)
        self._note(tile, measure_tile(FASTEST, tile, file), checksum(tile, values), tuple(varied))

    def _create(self, name: str, body: memoryview) -> None:
        # The name can be taken: if part of the log was lost, the next syncer reuses its file names.
        if not self._blobs.create(name, body) and self._blobs.get(name) != bytes(body):
            raise StoreError(f"{name} is left over from an earlier attempt: try again")

    def _note(
        self, tile: Tile, new: Measured, values_checksum: int = 0, varied: tuple[str, ...] = ()
    ) -> None:
        """Record a written tile in `saved`, and add it to the spare."""
        digest = tile_digest(new.file.body)
        squares = 0.0 if tile.is_buffer else fsum(new.squares)
        saved = Saved(
            tiles={tile.number: digest},
            num_bytes=len(new.file.raw),
            squares=(squares,),
            checksum=values_checksum,
            varied=varied,
        )
        with self._lock:
            if tile.number not in self.saved:  # adding it twice would remove it from the spare
                self._spare.add(new.file.raw)
                self.saved[tile.number] = saved  # last, since `finish` may follow at once

    def finish(self, merger: int) -> Saved:
        """Write the spare, and return what this merger has saved. Call this after the last tile."""
        if self.saved:
            self._create(spare_name(self._name, merger), self._spare.body)
        return sum(self.saved.values(), Saved())


def write_full(
    blobs: Blobs, name: str, tiles: Sequence[Tile], values_of: Callable[[Tile], Tensor]
) -> Saved:
    """Write a full copy of a fragment without any mergers."""
    writer = TileWriter(blobs, name)
    for tile in tiles:
        writer.full(tile, TileFile.exact(values_of(tile)))
    return writer.finish(0)
