"""Describes which files make up a version of a fragment: a full copy, and the increments since.

A *fragment* is a part of the model, and every merge gives it a new version. A merge stores only its
change to the values, an *increment*. Now and then, a snapshot stores a *full copy*. Both are
written by the syncer's *merger* processes, as one file for each *tile* (piece) of the fragment:

    f/03/00000016-0002-000028.all.0005      tile 5 of fragment 3: all its values in version 16
    f/03/00000017-0002-000031.step.0005     that tile's change from version 16 to 17
    f/03/00000017-0002-000031.step.spare0   parity: restores any one of merger 0's tiles above

`0002-000031` is attempt 31 of the second syncer that has owned the run. A syncer may die before its
log entry is written, and the next syncer may merge that version again, so only the log says which
files count. The log also has each tile's digest. A version's digest is a hash of the previous
version's digest and of its tiles' digests.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from math import fsum

import msgspec
from msgspec.structs import replace

from atoll.common.protocol.constants import KEPT_INCREMENTS

VERSIONS = "f"
"""The folder for all of these files."""
INCREMENT, ALL = "step", "all"
"""The endings of a version's name: an increment, or a full copy."""
FOLDED, ROUNDED = "folded", "rounded"
"""To *fold* is to add increments to a full copy, which gives a newer full copy. These words are in
the names of files that a merger folds on request (`folded_name`): exactly, or rounded to bf16.
"""
FEW_INCREMENTS = 2
"""A reader that is at most this far behind always reads the increments, and never a full copy."""


class Stored(msgspec.Struct, frozen=True, omit_defaults=True):
    """The files of one version: a full copy or an increment."""

    name: str
    """The `version_name`, such as `f/03/00000017-0002-000031.step`."""
    digest: str
    """The version's digest (`version_digest`)."""
    tiles: tuple[str, ...]
    """Each file's `tile_digest`."""
    num_spares: int
    """The number of parity files: one for each merger that has written this version."""
    num_bytes: int
    """The size of all tiles, without the parity files."""
    squares: float
    """The sum of the squared values in the files, leaving out the model's buffers."""
    checksum: int = 0
    """For a full copy: `tile_files.checksum` of the values, to compare a reader's own copy with."""
    varied: tuple[str, ...] = ()
    """For version 0: the tensors whose values look trained (`tensors/start.py`)."""

    @property
    def version(self) -> int:
        _, version = fragment_and_version_of(self.name)
        return version

    @property
    def is_full(self) -> bool:
        return self.name.endswith(ALL)

    @property
    def files(self) -> list[str]:
        return files_of(self.name, len(self.tiles), self.num_spares)


class Saved(msgspec.Struct, frozen=True):
    """The tiles that one merger has written of a version.

    Add up the `Saved` of all mergers with `+`, and call `stored` on the sum.
    """

    tiles: dict[int, str] = {}
    """The digest of each tile, by tile number."""
    num_bytes: int = 0
    """The size of these tiles' files."""
    squares: tuple[float, ...] = ()
    """Each tile's sum of squares, kept apart so that rounding is the same for any number of
    mergers.
    """
    checksum: int = 0
    """These tiles' contribution to `Stored.checksum`."""
    varied: tuple[str, ...] = ()
    """These tiles' contribution to `Stored.varied`."""

    def __add__(self, other: Saved) -> Saved:
        return Saved(
            tiles=self.tiles | other.tiles,
            num_bytes=self.num_bytes + other.num_bytes,
            squares=self.squares + other.squares,
            checksum=(self.checksum + other.checksum) % 2**32,
            varied=self.varied + other.varied,
        )

    def stored(self, name: str, num_mergers: int, before: Stored | None = None) -> Stored:
        """Describe the complete version, once this object has all of its tiles.

        `before` is the version that an increment follows, or the version whose values a full copy
        has; None for version 0.
        """
        tiles = tuple(self.tiles[number] for number in range(len(self.tiles)))
        if before is None:
            digest = version_digest("", tiles)
        elif name.endswith(ALL):  # the same values, in another form
            digest = before.digest
        else:
            digest = version_digest(before.digest, tiles)
        return Stored(
            name=name,
            digest=digest,
            tiles=tiles,
            num_spares=num_mergers,
            num_bytes=self.num_bytes,
            squares=fsum(self.squares),
            checksum=self.checksum,
            varied=tuple(sorted(set(self.varied))) if before is None else (),
        )


class Chain(msgspec.Struct, frozen=True):
    """A fragment's newest full copy, and the increments up to its newest version.

    `increments` may begin before the full copy. Learners use these earlier increments to catch up,
    and mergers to rebuild their state. With a full copy of version 16 and the increments 15 to 19:

        newest      increment 19
        needed      the full copy, and the increments 17 to 19
        after(17)   the increments 18 and 19
        after(13)   None, because increment 14 is gone
        until(17)   a chain of the full copy and the increments 15 to 17
    """

    full: Stored
    increments: tuple[Stored, ...] = msgspec.field(default=(), name="steps")  # its name in files

    @property
    def newest(self) -> Stored:
        """The files of the newest version."""
        return self.increments[-1] if self.increments else self.full

    @property
    def version(self) -> int:
        return self.newest.version

    def after(self, version: int) -> tuple[Stored, ...] | None:
        """The increments from this version to the newest; None if not all of them exist."""
        num_increments = self.version - version
        if not 0 <= num_increments <= len(self.increments):
            return None
        return self.increments[len(self.increments) - num_increments :]

    @property
    def needed(self) -> tuple[Stored, ...]:
        """What the newest values are made of: the full copy, and the increments after it."""
        increments = self.after(self.full.version)
        if increments is None:
            raise ValueError(f"the increments after version {self.full.version} aren't listed")
        return (self.full, *increments)

    @property
    def num_unfolded(self) -> int:
        """How many increments have to be added to the full copy to get the newest version."""
        return len(self.needed) - 1

    def until(self, version: int) -> Chain:
        """This chain as it was at a version, which mustn't be older than the full copy."""
        return Chain(
            self.full,
            tuple(increment for increment in self.increments if increment.version <= version),
        )

    def for_reader(self, base: int) -> Chain:
        """This chain without the parts that a reader with version `base` (-1: none) doesn't need.

        For a small model, the list of files would otherwise be larger than the files to download.
        With a full copy of version 16 and the increments 12 to 19, these increments remain:

            base 19   19         none is needed, but the last one says which version is the newest
            base 18   19         the reader won't consider the full copy (`FEW_INCREMENTS`)
            base 14   15 to 19   it may read these, or the full copy and 17 to 19
            base 3    17 to 19   it has to read the full copy
        """
        # A reader without a version may find that its own initial weights equal version 0.
        increments = self.after(max(0, base))
        may_read_full_copy = increments is None or len(increments) > FEW_INCREMENTS
        if may_read_full_copy:
            # The reader chooses between two lists that both end at the newest version, so the
            # longer list contains the shorter.
            after_full_copy = self.needed[1:]
            increments = max(increments or (), after_full_copy, key=len)
        if not increments:  # the reader is up to date, but `newest` must still give its version
            increments = self.increments[-1:]
        return Chain(replace(self.full, varied=()), increments)  # a download doesn't use `varied`

    def folded(self, full: Stored) -> Chain:
        """This chain with `full` as its full copy, and without the obsolete increments.

        `full` must be a newer copy of a version in the chain. Otherwise the chain is unchanged.
        """
        if not self.full.version < full.version <= self.version:
            return self  # a rollback came in between, or this copy is known
        # Keep some increments from before the new copy: for a reader that is behind, up to
        # `num_cheaper` of them are a smaller download than the copy.
        num_cheaper = full.num_bytes // self.newest.num_bytes
        num_after_copy = self.version - full.version
        num_kept = max(KEPT_INCREMENTS, num_cheaper, num_after_copy)
        return Chain(full, self.increments[-num_kept:])


def extended(chain: Chain | None, new: Stored) -> Chain:
    """The chain with `new` as its next version. A full copy, as after a rollback, restarts it."""
    if chain is None or new.is_full:
        return Chain(new)
    return Chain(chain.full, (*chain.increments, new))


def version_name(fragment: int, version: int, epoch: int, attempt: int, form: str) -> str:
    """The common prefix of the names of a version's files. `form` is `INCREMENT` or `ALL`.

    `epoch` is the number of the run's owner. With `attempt`, it keeps two tries at the same version
    from using the same name.
    """
    return f"{VERSIONS}/{fragment:02d}/{version:08d}-{epoch:04d}-{attempt:06d}.{form}"


def fragment_and_version_of(name: str) -> tuple[int, int]:
    """The fragment number and the version in a file's name."""
    _, fragment, file = name.split("/")
    return int(fragment), int(file.partition("-")[0])


def tile_name(name: str, tile: int) -> str:
    """The name of one tile's file. `name` is the `version_name`."""
    return f"{name}.{tile:04d}"


def spare_name(name: str, merger: int) -> str:
    """The name of the parity file from which any one of a merger's tiles can be restored."""
    return f"{name}.spare{merger}"


def folded_name(name: str, tile: int, in_bf16: bool = False) -> str:
    """The name under which a merger serves all values of a tile after the increment `name`.

    This file isn't stored. The merger computes it on request.
    """
    return f"{name}.{ROUNDED if in_bf16 else FOLDED}{tile:04d}"


def files_of(name: str, num_tiles: int, num_spares: int) -> list[str]:
    """The names of all files of a version: its tiles, then its parity files."""
    tiles = [tile_name(name, tile) for tile in range(num_tiles)]
    return [*tiles, *(spare_name(name, merger) for merger in range(num_spares))]


def tile_digest(body: bytes | bytearray | memoryview) -> str:
    """The first 128 bits of a file's sha256, in hex."""
    return hashlib.sha256(body).hexdigest()[:32]


def version_digest(previous: str, tiles: Sequence[str]) -> str:
    """A version's digest. For version 0, `previous` is empty."""
    return hashlib.sha256(" ".join((previous, *tiles)).encode()).hexdigest()
