"""Chooses the fewest bytes that bring a reader's copy of a fragment to its newest version.

A fragment of the model is stored in pieces called *tiles*. Its `Chain` lists a *full copy* of one
version, and the *increments* (stored changes) that lead to the newest. A *merger* is a process of
the syncer that serves these files. Each tile is read in one of three ways:

    increments   only the changes since the version that the reader has
    stored       the full copy and all increments after it
    summed       the same, but added up to one fp32 file, by the merger if there is one

A version's digest is a hash of the previous digest and of its tiles' digests. So the chain's newest
digest proves whether the reader's version is really the run's.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from atoll.common.store.log.chain import (
    FEW_INCREMENTS,
    Chain,
    Stored,
    tile_digest,
    version_digest,
)
from atoll.common.store.log.values import TileReader
from atoll.tensors.published import TileUpdate, Update, Version
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile, bytes_of

Arrivals = dict[int, tuple[Version, TileUpdate]]
"""The progress of a download, by tile number: which version of the tile the reader can compute so
far, and the files that it has to apply for that. An empty `TileUpdate()` has no files to apply.
"""


class CopyDiffers(ValueError):
    """A reader's own copy differs from the published version, so it has to read a full copy."""


class Download:
    """Collects the cheapest files that give a reader a fragment's newest version.

    Call `read` for every tile, in any order and from any threads, and then `result`. Raises
    CopyDiffers.

    For example, the full copy has version 16, and the newest version is 19. A reader with version
    17 gets the increments 18 and 19. A reader with nothing gets the full copy and the increments 17
    to 19, or a merger's sum of these if that is smaller.

    * `base` is the version that the reader has, if any.
    * `own_files` returns the reader's initial weights as tile files, and is only used without
      `base`. Tiles that equal version 0 aren't downloaded, as when all sites load the same
      pretrained model.
    * `is_served` means that the files come from a merger, which can add up increments for us.
    * `arrivals` receives each tile that is read. Pass it again to resume, even with a newer chain.
    """

    def __init__(
        self,
        chain: Chain,
        tiles: Sequence[Tile],
        base: Version | None,
        own_files: Callable[[], Sequence[TileFile]] | None = None,
        is_served: bool = False,
        arrivals: Arrivals | None = None,
    ) -> None:
        self._chain = chain
        self._tiles = tiles
        self._is_served = is_served
        self._checksums = base.checksums if base else {}
        """The checksums of the reader's values in versions that it has had. A digest only covers
        the files, so these are what reveals values that were damaged in the reader's memory.
        """
        self._arrivals: Arrivals = {} if arrivals is None else arrivals
        self._check_own_copy()
        if base is not None:
            self._start_from_base(base)
        elif (
            own_files is not None and not self._arrivals and self._are_increments_cheaper(version=0)
        ):
            self._start_from_own_weights(own_files())

    def _check_own_copy(self) -> None:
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
        if self._verified_increments(base) is None:
            raise CopyDiffers(f"the run's version {base.version} isn't the one that we have")
        for tile in self._tiles:
            self._arrivals.setdefault(tile.number, (base, TileUpdate()))

    def _start_from_own_weights(self, own: Sequence[TileFile]) -> None:
        """Reuse each of the reader's own tiles that equals the tile in version 0."""
        full = self._chain.full
        own_digests = [tile_digest(file.body) for file in own]
        # Once the full copy is newer than version 0, the chain no longer lists the digests of
        # version 0's tiles. Then we guess that all our tiles are right. `_verified_increments`
        # tests this guess: only the true digests lead to the digest of the newest version.
        initial_digests = full.tiles if full.version == 0 else own_digests
        initial = Version(0, version_digest(previous="", tiles=initial_digests))
        if self._verified_increments(initial) is None:
            return
        for number, file in enumerate(own):
            if own_digests[number] == initial_digests[number]:
                self._arrivals[number] = (initial, TileUpdate(full=file))

    def _verified_increments(self, start: Version) -> Sequence[Stored] | None:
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
        update = self._read_update(reader, self._tiles[number])
        self._arrivals[number] = (Version(self._chain.version, self._chain.newest.digest), update)

    def _read_update(self, reader: TileReader, tile: Tile) -> TileUpdate:
        """Read the files that bring one tile to the newest version."""
        chain = self._chain
        start, update = self._arrivals.get(tile.number, (None, TileUpdate()))
        increments = None
        if start is not None and self._are_increments_cheaper(start.version):
            increments = self._verified_increments(start)
        # The three ways from the top of this file. With `increments`, it is the first.
        if increments is None:  # the reader has no usable version of this tile
            if self._summed_bytes() < self._stored_bytes():  # "summed"
                # A merger sends us the sum. From a store we add it up now, which saves memory.
                values = reader.download_values(chain, tile, self._is_served)
                return TileUpdate(full=TileFile.of("fp32", values))
            update = TileUpdate(full=reader.file(chain.full, tile))  # "stored"
            increments = chain.needed[1:]  # those after the full copy
        files = tuple(reader.files(increments, tile))
        if tile.is_buffer and files:
            # For a module's buffers, an increment has the values themselves instead of a change,
            # so `reader.files` has only read the newest.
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
