"""The arithmetic of a merge: averages the learners' pseudo-gradients, and takes the outer step.

A merger (`syncer/merger/`) calls it for a few *tiles* (chunks of a fragment, see `tiles.py`) at a
time, after `measure.py` has measured the pseudo-gradients and `trust.py` has given each a
coefficient. It keeps no state and does no I/O. The change that it makes to the weights is called
an *increment*.

    `MergedTiles`      parameters: the merge rule, then the outer step
    `merged_buffers`   buffers: a plain weighted mean
    `momentum_after`   rebuilds the outer momentum from earlier increments

There are three merge rules:

* `mean`: the sum of the pseudo-gradients, each times its coefficient.
* `lifted`: the mean, with each matrix and embedding made about equally strong in all directions
  (`lifting.py`), but no longer than the pseudo-gradients are on average.
* `rda`, the paper's radial-directional average: for each tensor, the mean of the pseudo-gradients'
  lengths, in the mean of their directions. Two orthogonal changes of length 1 give length 1, where
  the mean has 0.71. So the outer learning rate doesn't depend on the number of learners.
  Embeddings get the mean.

If a matrix is split over several fragments, each part is treated as a separate matrix. So is each
tile of an embedding.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import fsum, sqrt
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.tensors.codecs import chunk_bounds
from atoll.tensors.kernels import Kernels, Rates, Term
from atoll.tensors.lifting import Map, lifted
from atoll.tensors.measure import STRIP_NUMEL, Measured, measure_tile
from atoll.tensors.pieces import FragmentPiece
from atoll.tensors.settings import Codec, OuterSettings, Rule
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import Tile, TileSpan

MAX_SQUARES = 1e60
"""The limit on an increment's squared norm. A larger increment could overflow when a reader adds it
to the weights, and the merger wouldn't notice, because it never does that addition.
"""


class MergeError(ValueError):
    """The result of a merge isn't finite."""


@dataclass(frozen=True, slots=True)
class TiledPseudoGradient:
    """One pseudo-gradient's files for a group of tiles, and its coefficient in the merge."""

    tiles: Sequence[Measured]
    coefficient: float
    is_guest: bool = False
    """Whether it comes from an untrusted learner."""


class _PlacedSpan(NamedTuple):
    """A span (the part of one tensor that is in one tile), and where it is in a group of tiles."""

    tile_index: int
    index_in_tile: int
    span: TileSpan


class MergedTiles:
    """Applies a merge rule to the pseudo-gradients of a group of tiles, such as one large matrix.
    Call `step_` for each tile afterwards, to take the outer optimizer's step.

    `map_strips` is like `map`. Lifting uses it for the parts of a matrix, so it may run in threads.
    """

    def __init__(
        self,
        kernels: Kernels,
        rule: Rule,
        tiles: Sequence[Tile],
        pseudo_gradients: Sequence[TiledPseudoGradient],
        map_strips: Map = map,
    ):
        self._kernels = kernels
        self._tiles = tiles
        self._pseudo_gradients = [each for each in pseudo_gradients if each.coefficient]
        self._factors_by_piece: dict[FragmentPiece, list[float]] = {}
        """With `rda`: the factors that replace the coefficients, for each tensor."""
        self._lifted_tiles: list[TileFile] = []
        """With `lifted`: the result for each tile."""
        self._spans: dict[FragmentPiece, list[_PlacedSpan]] = {}
        """Where the values of each piece (a tensor's rows in this fragment) are in the tiles."""
        for index, tile in enumerate(tiles):
            for number, span in enumerate(tile.spans):
                self._spans.setdefault(span.piece, []).append(_PlacedSpan(index, number, span))
        if rule == "rda":
            pieces = [piece for piece in self._spans if piece.kind != "embedding"]
            self._factors_by_piece = {piece: self._rda_factors(piece) for piece in pieces}
        elif rule == "lifted":
            kinds = ("matrix", "embedding")
            matrices = [piece for piece in self._spans if piece.kind in kinds]
            self._lifted_tiles = self._lifted(matrices, map_strips) if matrices else []

    def step_(self, index: int, momentum: Tensor, outer: OuterSettings, codec: Codec) -> Measured:
        """Update `momentum` for the tile with this index, and return its increment. Raises
        MergeError, after which `momentum` is useless.
        """
        tile = self._tiles[index]
        rates = Rates.of(outer)
        out = TileFile.empty(codec, tile.size)
        if self._factors_by_piece:  # `rda`: each tensor has its own factors
            for span in tile.spans:
                terms = self._terms(index, self._factors_by_piece.get(span.piece))
                self._kernels.step_(momentum, terms, rates, out, range(span.at, span.end))
        elif self._lifted_tiles:  # `lifted`: the tile is merged already
            terms = [(self._lifted_tiles[index], 1.0)]
            self._kernels.step_(momentum, terms, rates, out, range(tile.size))
        else:  # the mean, which the kernel computes on the way
            self._kernels.step_(momentum, self._terms(index), rates, out, range(tile.size))
        increment = measure_tile(self._kernels, tile, out)
        if not fsum(increment.squares) < MAX_SQUARES:  # not `>=`, which would let a NaN pass
            raise MergeError("the merged work has huge, infinite or NaN values")
        return increment

    def _terms(self, index: int, factors: Sequence[float] | None = None) -> list[Term]:
        """The weighted sum for one tile. `factors` replaces the pseudo-gradients' coefficients."""
        factors = factors or [each.coefficient for each in self._pseudo_gradients]
        pairs = zip(self._pseudo_gradients, factors, strict=True)
        return [(each.tiles[index].file, factor) for each, factor in pairs if factor]

    def _norm(self, pseudo_gradient: TiledPseudoGradient, piece: FragmentPiece) -> float:
        """The norm of one tensor's part of a pseudo-gradient."""
        span_squares = (
            pseudo_gradient.tiles[placed.tile_index].squares[placed.index_in_tile]
            for placed in self._spans[piece]
        )
        return sqrt(fsum(span_squares))

    def _limit_norm_(self, values: Tensor, piece: FragmentPiece) -> None:
        """Scale lifted values down in place, to at most the weighted sum of the pseudo-gradients'
        norms. The weights are the coefficients of the mean, so late work counts as much here as it
        does there.
        """
        limit = fsum(each.coefficient * self._norm(each, piece) for each in self._pseudo_gradients)
        parts = torch.split(values, STRIP_NUMEL)
        length = sqrt(fsum(float(part.double().square_().sum()) for part in parts))
        if length > limit:
            values *= limit / length

    def _rda_factors(self, piece: FragmentPiece) -> list[float]:
        """The factors for which the weighted sum of the pseudo-gradients is their
        radial-directional average, for one tensor.

        Guests keep their coefficient. Otherwise a guest could turn a tensor's direction with
        changes too small for `trust.py` to notice.
        """
        target_norm = 0.0
        factors = []  # these turn each pseudo-gradient into its weighted unit vector
        for pseudo_gradient in self._pseudo_gradients:
            norm = self._norm(pseudo_gradient, piece)
            if norm > 1e-30 and not pseudo_gradient.is_guest:
                factors.append(pseudo_gradient.coefficient / norm)
                target_norm += pseudo_gradient.coefficient * norm
            else:
                factors.append(0.0)
        direction_squares = self._squared_norm_of_sum(piece, factors)
        # Opposite changes have no direction, only rounding errors. They give no change.
        stretch = target_norm / direction_squares**0.5 if direction_squares > 1e-10 else 0.0
        pairs = zip(self._pseudo_gradients, factors, strict=True)
        return [each.coefficient if each.is_guest else factor * stretch for each, factor in pairs]

    def _squared_norm_of_sum(self, piece: FragmentPiece, factors: Sequence[float]) -> float:
        """The squared norm of one tensor's part of sum(factor * pseudo-gradient)."""
        squares = 0.0
        for index, _, span in self._spans[piece]:
            terms = self._terms(index, factors)
            for start, stop in chunk_bounds(span.end - span.at):
                chunk = torch.zeros(stop - start)
                self._kernels.add_(chunk, terms, span.at + start)
                squares += float(chunk @ chunk)
        return squares

    def _lifted(self, matrices: Sequence[FragmentPiece], map_strips: Map) -> list[TileFile]:
        """The `lifted` rule: compute the mean for each tile, then lift each matrix in it."""
        files = [TileFile.empty("fp32", tile.size) for tile in self._tiles]
        means = [file.values().zero_() for file in files]
        for index, mean in enumerate(means):
            self._kernels.add_(mean, self._terms(index))
        if not all(file.is_finite() for file in files):
            return files  # `step_` refuses them
        for piece in matrices:
            parts = [means[index][span.in_tile] for index, _, span in self._spans[piece]]
            whole = torch.cat(parts)
            for matrix in _matrices_in(whole, piece):
                # With values close to underflow, `eigh` may not converge. Then keep the mean.
                with suppress(torch.linalg.LinAlgError):  # type: ignore[attr-defined]
                    matrix.copy_(lifted(matrix, map_strips))
            self._limit_norm_(whole, piece)
            results = torch.split(whole, [len(part) for part in parts])
            for part, result in zip(parts, results, strict=True):
                part.copy_(result)
        return files


def _matrices_in(values: Tensor, piece: FragmentPiece) -> Sequence[Tensor]:
    """Views of a piece's rows as a matrix, or as one for each expert in a stack."""
    num_rows, rest = divmod(len(values), piece.row_numel)
    if rest:  # a row of this embedding is larger than a tile
        return []
    columns = piece.stacked_columns
    return values.view((num_rows, -1, columns) if columns else (1, num_rows, -1)).unbind()


def merged_buffers(old: Tensor, terms: Sequence[Term]) -> TileFile:
    """The new values of a tile of buffers, such as BatchNorm statistics. They are a weighted mean
    of the old values and those that were sent, so a variance stays positive. The outer optimizer
    doesn't apply.
    """
    values = old * max(0.0, 1 - fsum(factor for _, factor in terms))
    for file, factor in terms:
        if factor:
            values += file.values() * factor
    try:
        return TileFile.of("fp32", values)
    except ValueError as error:
        raise MergeError("the merged buffers have infinite or NaN values") from error


def momentum_after(
    kernels: Kernels, size: int, increments: Sequence[tuple[TileFile, OuterSettings]]
) -> Tensor:
    """Estimate the outer momentum from a tile's last increments, oldest first, for example after a
    restart.

    With mu the momentum coefficient, eliminating the pseudo-gradient from the two equations of the
    outer step (`kernels.Rates`) gives

        momentum' = mu / (1 + mu) * momentum + mu^2 / (1 - mu^2) * increment

    The first `momentum` is unknown, but each increment at least halves its influence. The last
    increments' rounding errors are lost for good: in int4, the estimate is off by about a seventh.
    """
    terms: list[Term] = []
    for file, outer in increments:
        mu = outer.momentum
        terms = [(older, factor * mu / (1 + mu)) for older, factor in terms]
        terms.append((file, mu**2 / (1 - mu**2)))
    momentum = torch.zeros(size)
    kernels.add_(momentum, terms)
    return momentum.bfloat16()
