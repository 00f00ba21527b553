"""Merges pseudo-gradients for `atoll.simulate`, in memory and without a syncer process.

`SharedModel` has one `FragmentMerger` for each fragment of the model. It uses the same arithmetic
(`tensors/merge.py`) as a real run, and a merge has the same stages:

1. Split each *pseudo-gradient* (a site's values minus the shared model's) into *tiles*, which are
   pieces of a fragment. A `Measured` is a tile's values (`file`, in the format in which they are
   stored) together with their squared norms (`squares`).
2. Run the trust checks (`tensors/trust.py`). They give each pseudo-gradient its coefficient in the
   average, which is reduced for an outlier.
3. Merge the parameters' tiles and apply the outer optimizer. Tiles of buffers, such as BatchNorm
   statistics, are only averaged.

A merge returns a new state and doesn't modify the old state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from math import fsum

import torch
from torch import Tensor

from atoll.common.store.log.chain import tile_digest, version_digest
from atoll.core.ids import USUAL, Coding
from atoll.tensors import kernels
from atoll.tensors.codecs import Payload, decode
from atoll.tensors.measure import Measured, measure_tile, peak, products
from atoll.tensors.merge import MergedTiles, MergeError, TiledPseudoGradient, merged_buffers
from atoll.tensors.pieces import FragmentLayout
from atoll.tensors.published import Published
from atoll.tensors.settings import Codec, MergeSettings, OuterSettings, Rule, codec_of
from atoll.tensors.tile_files import TileFile, packed, unpack_
from atoll.tensors.tiles import Tile, tiles_of
from atoll.tensors.trust import judge
from atoll.tensors.trust_records import Claim, Sums, WorkHistory


@dataclass(frozen=True, slots=True)
class EncodedPseudoGradient:
    """A pseudo-gradient of a whole fragment in one codec, ready to be merged."""

    name: str
    """The pseudo-gradient's ID."""
    codec: Codec
    payload: Payload
    """The values, encoded in `codec`."""
    weight: float
    """Its weight in the average, before the weights are normalized."""
    scale: float = 1.0
    """A factor for its values, on top of its share of the average."""
    rounds: float = 1.0
    """How many rounds' worth of steps it contains."""
    is_guest: bool = False
    """Whether its site is untrusted."""
    has_share: bool = False
    """Whether the sites' data is non-IID, so that work is weighted by each site's share of it."""

    @property
    def claim(self) -> Claim:
        """What the trust checks need to know, besides the values."""
        coding: Coding = "int2" if self.codec == "int2" else USUAL
        return Claim(
            name=self.name,
            weight=self.weight,
            scale=self.scale,
            rounds=self.rounds,
            is_guest=self.is_guest,
            has_share=self.has_share,
            coding=coding,
        )


@dataclass(frozen=True, slots=True)
class FragmentState:
    """A fragment's published version, and the merge state that belongs to it."""

    published: Published
    """The version's number, its digest, and its flat fp32 values: parameters, then buffers."""
    momentum: tuple[Tensor, ...]
    """The outer momentum of each tile."""
    last_step: tuple[Measured, ...] = ()
    """For each tile, the change that produced this version. Empty for version 0."""

    @property
    def version(self) -> int:
        return self.published.version


@dataclass(frozen=True, slots=True)
class MergeResult:
    """The fragment's next state, and the results of the trust checks."""

    state: FragmentState
    outliers: tuple[str, ...] = ()
    """The IDs of the pseudo-gradients that failed a check."""
    cosines: tuple[tuple[str, float], ...] = ()
    """How well each pseudo-gradient agreed with the others, as a cosine."""


@dataclass(frozen=True, slots=True)
class Step:
    """The inputs of a fragment's outer step. Each pseudo-gradient has all of its tiles."""

    outer: OuterSettings
    rule: Rule
    pseudo_gradients: Sequence[TiledPseudoGradient]

    def merged_tiles(self, group: Sequence[Tile]) -> MergedTiles:
        """Merge one group of tiles by the step's rule."""
        pseudo_gradients = [
            replace(each, tiles=[each.tiles[tile.number] for tile in group])
            for each in self.pseudo_gradients
        ]
        return MergedTiles(kernels, self.rule, group, pseudo_gradients)


class FragmentMerger:
    """Merges fragment `number` of a model.

    `history` is what the trust checks remember of each site. All fragments of a run share it.
    """

    def __init__(
        self,
        fragment: FragmentLayout,
        settings: MergeSettings,
        history: WorkHistory | None = None,
        number: int = 0,
    ) -> None:
        self.fragment = fragment
        self.settings = settings
        self.tiles = tiles_of(fragment)
        self._history = history or WorkHistory()
        self._fragment_number = number

    def initial(self, values: Tensor) -> FragmentState:
        """Create the state of version 0 from flat fp32 values."""
        digests = [tile_digest(TileFile.exact(packed(tile, values)).body) for tile in self.tiles]
        momentum = tuple(torch.zeros(tile.size, dtype=torch.bfloat16) for tile in self.tiles)
        digest = version_digest("", digests)  # there is no previous version's digest to chain to
        return FragmentState(Published(0, digest, values.clone()), momentum)

    def merge(
        self,
        state: FragmentState,
        pseudo_gradients: Sequence[EncodedPseudoGradient],
        coding: Coding = USUAL,
    ) -> MergeResult:
        """Compute the next version. Raises MergeError if there are infinite or NaN values.

        `coding` is how the syncer wants the change compressed: as usual, or with fewer bits.
        """
        ordered = sorted(pseudo_gradients, key=lambda each: each.name)  # for reproducible sums
        numel = self.fragment.numel
        outer = self.settings.outer.at(state.version + 1)  # the settings for this merge
        site_tiles = [
            self._split_into_tiles(decode(each.codec, each.payload, numel)) for each in ordered
        ]
        claims = [each.claim for each in ordered]
        sums = self._measure_for_trust_checks(state, site_tiles, outer)
        verdict = judge(self._fragment_number, numel, claims, sums, self._history, outer)
        # The verdict has two coefficients for each pseudo-gradient: for parameters and buffers.
        weighted = [
            TiledPseudoGradient(tiles, coefficient, claim.is_guest)
            for tiles, coefficient, claim in zip(
                site_tiles, verdict.parameters, claims, strict=True
            )
        ]
        step = self._adjust_step(Step(outer, self.settings.rule, weighted))
        codec = codec_of(coding, self.settings.downlink_codec)
        merged = self._next_state(state, step, codec, site_tiles, verdict.buffers)
        return MergeResult(merged, verdict.outliers, verdict.cosines)

    def _adjust_step(self, step: Step) -> Step:
        """A hook for `OwnMerger`, which substitutes the caller's merge rule or outer optimizer."""
        return step

    def _measure_for_trust_checks(
        self, state: FragmentState, site_tiles: Sequence[Sequence[Measured]], outer: OuterSettings
    ) -> Sums:
        """Compute norms, inner products and largest values of the parameters, without buffers.

        `site_tiles[i][t]` is tile t of pseudo-gradient i.
        """
        parameter_tiles = [tile.number for tile in self.tiles if not tile.is_buffer]
        inner_products = torch.zeros(len(site_tiles), len(site_tiles), dtype=torch.float64)
        for number in parameter_tiles:
            files = [tiles[number].file for tiles in site_tiles]
            inner_products += products(kernels, files, sample=None)  # over all values
        # For each pseudo-gradient: its squared norm, and its largest absolute value.
        squares = [
            fsum(fsum(tiles[number].squares) for number in parameter_tiles) for tiles in site_tiles
        ]
        peaks = [
            max((peak(tiles[number].file) for number in parameter_tiles), default=0.0)
            for tiles in site_tiles
        ]
        parameters = state.published.values[: self.fragment.first_buffer]
        last_step_squares = fsum(fsum(change.squares) for change in state.last_step)
        return Sums(
            squares=tuple(squares),
            products=tuple(map(tuple, inner_products.tolist())),
            peaks=tuple(peaks),
            parameter_squares=float(parameters.double().square().sum()),
            # An estimate: the last step was about the momentum times the learning rate.
            momentum_squares=last_step_squares / outer.lr**2,
        )

    def _split_into_tiles(self, flat: Tensor) -> list[Measured]:
        """Split a fragment's flat values into fp32 tiles."""
        try:
            files = [TileFile.of("fp32", packed(tile, flat)) for tile in self.tiles]
        except ValueError as error:
            raise MergeError("a change has infinite or NaN values") from error
        return [
            measure_tile(kernels, tile, file) for tile, file in zip(self.tiles, files, strict=True)
        ]

    def _next_state(
        self,
        state: FragmentState,
        step: Step,
        codec: Codec,
        site_tiles: Sequence[Sequence[Measured]],
        buffer_coefficients: Sequence[float],
    ) -> FragmentState:
        """Apply `step` to the parameters, and average the buffers in `site_tiles`.

        The parameters change by exactly what the sites will download: the step, rounded to `codec`.
        `packed` reads a tile's values from the flat fragment, and `unpack_` writes them back.
        """
        values = state.published.values.clone()
        momentum = tuple(map(torch.clone, state.momentum))
        changes: list[Measured] = []
        for group in self._tile_groups():
            if group[0].is_buffer:
                tile = group[0]
                files = [tiles[tile.number].file for tiles in site_tiles]
                terms = list(zip(files, buffer_coefficients, strict=True))
                # Buffers are published as their new values, not as a difference.
                buffers = merged_buffers(packed(tile, values), terms)
                unpack_(tile, buffers.values(), values)
                changes.append(Measured(buffers, squares=()))
            else:
                merged = step.merged_tiles(group)
                for index, tile in enumerate(group):
                    # This also updates the tile's momentum, in place.
                    change = merged.step_(index, momentum[tile.number], step.outer, codec)
                    unpack_(tile, packed(tile, values) + change.file.values(), values)
                    changes.append(change)
        digests = [tile_digest(change.file.body) for change in changes]
        digest = version_digest(state.published.digest, digests)
        return FragmentState(Published(state.version + 1, digest, values), momentum, tuple(changes))

    def _tile_groups(self) -> list[list[Tile]]:
        """The fragment's tiles in the groups that are merged together, such as a matrix's tiles."""
        return [list(tiles) for _, tiles in groupby(self.tiles, lambda tile: tile.group)]
