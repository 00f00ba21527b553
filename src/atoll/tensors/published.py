"""Reconstructs a published version of a fragment from downloaded files, identically on every
machine.

The syncer publishes each merge as an *increment*, an encoded change. A *reader*, such as a learner
or an export, starts from a full copy or from the version that it already has, and adds them up:

    published(v + 1) = published(v) + decode(increment)

The multiplication (inside decode) and the addition are rounded separately, never fused, so every
device gets the same result. `common/store/log/download.py` reads an `Update`'s files, and checks
them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.tensors.kernels import add_
from atoll.tensors.tile_files import TileFile, checksum, packed, unpack_
from atoll.tensors.tiles import Tile

KEPT_CHECKSUMS = 256
"""How many checksums of its own values a reader remembers. The correct checksum comes with a
version's full copy, which is written some versions later, so the comparison has to wait.
"""


@dataclass(frozen=True)
class Version:
    """Which version of a fragment a reader has."""

    version: int
    digest: str
    checksums: dict[int, int] = field(default_factory=dict, kw_only=True)
    """Checksums of the reader's own values, by version. Successive updates share this dict."""

    def note_checksum(self, checksum: int) -> None:
        """Record the checksum of the values that the reader has computed for this version."""
        self.checksums[self.version] = checksum % 2**32
        if len(self.checksums) > KEPT_CHECKSUMS:
            del self.checksums[min(self.checksums)]


class TileUpdate(NamedTuple):
    """How to get a tile's new values: start from `full` or, if that is None, from the reader's own
    values, and add the increments.
    """

    full: TileFile | None = None
    increments: tuple[TileFile, ...] = ()

    def then(self, later: TileUpdate) -> TileUpdate:
        """Combine this update with a later one."""
        return later if later.full else TileUpdate(self.full, self.increments + later.increments)


@dataclass(frozen=True)
class Update(Version):
    """A downloaded version, still encoded."""

    tiles: Sequence[TileUpdate]
    checksum: int | None = None
    """The values' expected checksum; None unless the store has a full copy of this version."""

    def then(self, later: Update) -> Update:
        """Combine this update with a later one."""
        tiles = [mine.then(theirs) for mine, theirs in zip(self.tiles, later.tiles, strict=True)]
        return Update(later.version, later.digest, tiles, later.checksum, checksums=later.checksums)


@dataclass(frozen=True)
class Published(Version):
    """A version of a whole fragment, as flat fp32 values. Never write to them."""

    values: Tensor

    @classmethod
    def after(cls, update: Update, tiles: Sequence[Tile], base: Published | None) -> Published:
        """Return the result of applying an update to `base`, for which it was downloaded."""
        numel = sum(span.numel for tile in tiles for span in tile.spans)
        flat = torch.empty(numel, dtype=torch.float32, device="cpu")
        checksum_sum = 0
        for tile, (full, increments) in zip(tiles, update.tiles, strict=True):
            # A tile is a chunk of the fragment. Compute its values in its own padded layout, and
            # then move them to their positions in `flat`.
            values = packed(tile, flat, copy_values=False)
            if full is not None:
                values.copy_(full.values())
            else:
                assert base is not None, "increments need a base"
                values.copy_(packed(tile, base.values))
            add_(values, [(increment, 1.0) for increment in increments])
            unpack_(tile, values, flat)
            checksum_sum += checksum(tile, values)
        # Copy the checksums, because the caller may reject this version and keep `base`.
        found = cls(update.version, update.digest, flat, checksums=dict(update.checksums))
        found.note_checksum(checksum_sum)
        return found
