"""The data of one upload, which `Transport.upload` sends to the syncer.

An upload holds one *fragment* (part) of the model: either a *pseudo-gradient*, which is the change
that a learner's training has made to it, or its initial weights. It is sent as several files called
*tiles*. A final *commit* request lists their digests, so that the syncer can verify each tile.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from atoll.common.protocol.constants import INITIAL, PSEUDO_GRADIENT, Commit
from atoll.common.store.interface import Body
from atoll.common.store.log.chain import tile_digest
from atoll.core.ids import PseudoGradient
from atoll.tensors import Layout


@dataclass(frozen=True)
class TileUpload:
    """The data of one upload: a pseudo-gradient, or a fragment's initial weights (version 0)."""

    layout: Layout
    fragment: int
    pseudo_gradient: PseudoGradient | None
    """Describes the pseudo-gradient; None for initial weights."""
    file: Callable[[int], Body]
    """Returns the bytes of the tile with the given number. It may encode the tile on demand."""
    digests: dict[int, str] = field(default_factory=dict)
    """The digests of the tiles that have been encoded so far, by tile number."""

    @property
    def place(self) -> str:
        """The upload's path, relative to the run."""
        if self.pseudo_gradient is None:
            return INITIAL.format(fragment=self.fragment)
        return PSEUDO_GRADIENT.format(id=self.pseudo_gradient.id, fragment=self.fragment)

    def body(self, tile: int) -> Body:
        """The bytes of a tile. Also records their digest for the commit."""
        body = self.file(tile)
        if tile not in self.digests:
            self.digests[tile] = tile_digest(body)
        return body

    def commit(self) -> bytes:
        """The body of the commit request. Computes any digests that are still missing."""
        tiles = range(len(self.layout.tiles[self.fragment]))
        for tile in tiles:
            if tile not in self.digests:
                self.body(tile)
        pseudo_gradient = msgspec.Raw(msgspec.json.encode(self.pseudo_gradient))
        return msgspec.json.encode(
            Commit(tuple(self.digests[tile] for tile in tiles), pseudo_gradient)
        )
