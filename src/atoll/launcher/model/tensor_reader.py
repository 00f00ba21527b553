"""Reads a run's tensors one at a time, from the pieces in which the run stores them.

    fragment   a part of the model that is merged separately, and has its own version
    tile       the unit in which a fragment is stored and sent. It is checked against its digest
    span       a range of one tensor's values in a tile. A tensor may be spread over many tiles
    chain      the files of one version of a fragment: a full copy, and the increments after it

Reading a large model may take so long that the run deletes the files of a chain. That raises
MovedOnError, because tensors of two versions must never be mixed.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping

import torch
from torch import Tensor

from atoll.common.links import LinkError, RefusedError
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.store.log import TileDamaged
from atoll.common.store.log.chain import Chain
from atoll.launcher.model.parameters import (
    LazyTensors,
    MovedOnError,
    NotPublishedError,
    Parameters,
    Source,
)
from atoll.learner.follower import Follower
from atoll.tensors.tiles import Tile, TileSpan


class TensorReader:
    """Assembles tensors from the tiles that `follower` downloads. Raises NotPublishedError.

    It reads a snapshot's `chains`, by fragment number, or else the versions that are newest now.
    """

    def __init__(
        self,
        run_name: str,
        follower: Follower,
        model_files: ModelFiles,
        fp32: bool,
        timeout_s: float,
        chains: Mapping[int, Chain] | None = None,
    ):
        weakref.finalize(self, follower.close)
        self._run_name = run_name
        self._follower = follower
        self._is_snapshot = chains is not None
        self._model_files = model_files
        self._timeout_s = timeout_s
        """How long each request may wait for the syncer or the store."""
        self._dtypes = {} if fp32 else model_files.dtypes
        """The dtype in which to return each tensor, by name. The default is float32."""
        self._bf16_names = {name for name, dtype in self._dtypes.items() if dtype == "bfloat16"}
        """The tensors that may be sent in bf16, since they will be rounded to that anyway."""
        layout = follower.layout
        fragments = range(layout.num_fragments)
        self._chains = dict(
            chains or {each: follower.newest_chain(each, self._timeout_s) for each in fragments}
        )
        """The version of each fragment that is read, by fragment number. It never changes."""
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
        return Parameters(
            self._run_name, self._follower.layout, tensors, versions, source, self._model_files
        )

    def tensor(self, name: str) -> Tensor:
        """Read one tensor."""
        spec = self._specs[name]
        dtype = getattr(torch, self._dtypes.get(name, "float32"))
        flat = torch.empty(spec.numel, dtype=dtype, device="cpu")
        try:
            for fragment, spans_by_tile in self._spans[name].items():
                self._read(fragment, spans_by_tile, flat)
        except (LinkError, TileDamaged) as error:
            text = f"can't read {name} of run {self._run_name!r}: {error}"
            if isinstance(error, LinkError):
                text += "; export again, from the run's own folder if its syncer has exited"
            raise NotPublishedError(text) from error
        return flat.view(spec.shape)

    def _read(
        self, fragment: int, spans_by_tile: Mapping[int, list[TileSpan]], flat: Tensor
    ) -> None:
        """Copy the values that a tensor has in one fragment into `flat`, the flattened tensor."""

        def copy_from_tile(tile: Tile, values: Tensor) -> None:
            for span in spans_by_tile[tile.number]:
                flat[span.in_tensor] = values[span.in_tile]
            if len(tile.spans) > 1:
                self._cached_tiles[fragment] = (tile, values)

        tile_numbers = list(spans_by_tile)
        if fragment in self._cached_tiles:
            tile, values = self._cached_tiles[fragment]
            if tile_numbers == [tile.number]:  # a small tensor, in the previous one's tile
                copy_from_tile(tile, values)
                return
        chain = self._chains[fragment]
        try:
            self._follower.download_tiles(
                chain, fragment, tile_numbers, copy_from_tile, self._timeout_s, self._bf16_names
            )
        except (TileDamaged, RefusedError) as error:
            # The run deletes a chain's files once it has written a new full copy. If it hasn't,
            # the error has another cause.
            newest = chain
            if not self._is_snapshot:
                newest = self._follower.newest_chain(fragment, self._timeout_s)
            if newest.full.name == chain.full.name:
                raise
            raise MovedOnError(
                f"run {self._run_name!r} deleted version {chain.version} before it was read to the "
                "end: export nearer to its files, or when it has ended"
            ) from error
