"""The arithmetic of a merge: averages the learners' pseudo-gradients, and takes the outer step.

A merger (`syncer/merger/`) calls it for a few *tiles* (chunks of a fragment, see `tiles.py`) at a
time. It keeps no state and does no I/O. A merge has three stages:

    a pseudo-gradient arrives     `measure_tile`  its squared norm, tensor by tensor
    the round has closed          `products`      inner products: how well the learners agree
    `trust.py` has weighted them  `MergedTiles`   the merge rule, then the outer step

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
from math import fsum, inf, sqrt
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from atoll.tensors.codecs import LARGEST_CODE, chunk_bounds
from atoll.tensors.kernels import Kernels, Rates, Term
from atoll.tensors.lifting import Map, lifted
from atoll.tensors.pieces import Piece
from atoll.tensors.settings import Codec, OuterSettings, Rule
from atoll.tensors.sizes import BLOCK_NUMEL
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import ALIGN, HEADER_BYTES, SAMPLES, Tile, TileSpan

STRIP_NUMEL = 1 << 16
"""Pseudo-gradients are compared this many values at a time."""
FLOAT32_MAX = torch.finfo(torch.float32).max
MAX_SQUARES = 1e60
"""The limit on an increment's squared norm. A larger increment could overflow when a reader adds it
to the weights, and the merger wouldn't notice, because it never does that addition.
"""


class MergeError(ValueError):
    """The result of a merge isn't finite."""


@dataclass(frozen=True, slots=True)
class Measured:
    """A tile's file, and the squared norm of each of its spans (the parts of tensors in it)."""

    file: TileFile
    squares: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class TiledPseudoGradient:
    """One pseudo-gradient's files for a group of tiles, and its coefficient in the merge."""

    tiles: Sequence[Measured]
    coefficient: float
    is_guest: bool = False


def measure_tile(kernels: Kernels, tile: Tile, file: TileFile) -> Measured:
    """Compute the squared norm of each span in a tile's file. If a value is huge, infinite or NaN,
    at least one of the norms is infinite.
    """
    if file.codec in LARGEST_CODE:
        # A block's squared norm is its squared scale times the sum of its squared integer codes.
        # In numpy, because every call of torch makes a busy merger switch threads.
        numel = BLOCK_NUMEL[file.codec]
        scales = np.frombuffer(file.body, np.float32, tile.size // numel, HEADER_BYTES)
        if np.abs(scales).max() <= FLOAT32_MAX / (LARGEST_CODE[file.codec] + 1):
            scales = scales.astype(np.float64)
            blocks = scales * scales * kernels.code_squares(file).numpy()
        else:  # a value would overflow, or a scale is NaN
            blocks = np.full(len(scales), inf)
    else:
        numel = ALIGN
        rows = file.arrays[0].view(-1, ALIGN)
        norms = torch.linalg.vector_norm(rows, dim=1, dtype=torch.float32)
        blocks = norms.nan_to_num_(inf, inf).double().square_().numpy()
    # `blocks` has the squared norm of every `numel` values. Add them up for each span.
    sums = np.add.reduceat(blocks, [span.at // numel for span in tile.spans])
    return Measured(file, tuple(sums.tolist()))


def peak(file: TileFile) -> float:
    """The largest absolute value in a file, or a little more."""
    # The first array holds the values or, in an integer codec, the blocks' scales.
    return float(file.arrays[0].abs().max()) * (LARGEST_CODE.get(file.codec, 0) + 1)


def products(kernels: Kernels, files: Sequence[TileFile], sample: int | None) -> Tensor:
    """The matrix of inner products between all pairs of files. If `sample` isn't None, the files
    are divided into `SAMPLES` equal parts, and only the part with that number is used.
    """
    first, stop = 0, files[0].size
    if sample is not None:
        num_blocks = files[0].size // ALIGN
        first = num_blocks * sample // SAMPLES * ALIGN
        stop = num_blocks * (sample + 1) // SAMPLES * ALIGN
    found = torch.zeros(len(files), len(files), dtype=torch.float64)
    for start in range(first, stop, STRIP_NUMEL):
        values = torch.zeros(len(files), min(STRIP_NUMEL, stop - start))
        for row, file in zip(values, files, strict=True):
            kernels.add_(row, [(file, 1.0)], start)
        found += values @ values.T
    return found


class _PlacedSpan(NamedTuple):
    """A span, with the index of its tile in the group, and its own number in that tile."""

    tile: int
    number: int
    span: TileSpan


class MergedTiles:
    """Applies a merge rule to the pseudo-gradients of a group of tiles, such as one large matrix.
    Call `step_` for each tile afterwards, to take the outer optimizer's step.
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
        self._factors: dict[Piece, list[float]] = {}
        """With `rda`: the factors that replace the coefficients, for each tensor."""
        self._lifted_tiles: list[TileFile] = []
        """With `lifted`: the result for each tile."""
        self._spans: dict[Piece, list[_PlacedSpan]] = {}
        """Where the values of each piece (a tensor's rows in this fragment) are in the tiles."""
        for index, tile in enumerate(tiles):
            for number, span in enumerate(tile.spans):
                self._spans.setdefault(span.piece, []).append(_PlacedSpan(index, number, span))
        if rule == "rda":
            pieces = [piece for piece in self._spans if piece.kind != "embedding"]
            self._factors = {piece: self._rda_factors(piece) for piece in pieces}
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
        if self._factors:  # `rda`: each tensor has its own factors
            for span in tile.spans:
                terms = self._terms(index, self._factors.get(span.piece))
                self._kernels.step_(momentum, terms, rates, out, range(span.at, span.end))
        elif self._lifted_tiles:  # `lifted`: the tile is merged already
            terms = [(self._lifted_tiles[index], 1.0)]
            self._kernels.step_(momentum, terms, rates, out, range(tile.size))
        else:  # the mean, which the kernel computes on the way
            self._kernels.step_(momentum, self._terms(index), rates, out, range(tile.size))
        found = measure_tile(self._kernels, tile, out)
        if not fsum(found.squares) < MAX_SQUARES:  # not `>=`, which would let a NaN pass
            raise MergeError("the merged work has huge, infinite or NaN values")
        return found

    def _terms(self, index: int, factors: Sequence[float] | None = None) -> list[Term]:
        """The weighted sum for one tile. `factors` replaces the pseudo-gradients' coefficients."""
        factors = factors or [each.coefficient for each in self._pseudo_gradients]
        pairs = zip(self._pseudo_gradients, factors, strict=True)
        return [(each.tiles[index].file, factor) for each, factor in pairs if factor]

    def _norm(self, pseudo_gradient: TiledPseudoGradient, piece: Piece) -> float:
        """The norm of one tensor's part of a pseudo-gradient."""
        return sqrt(
            fsum(pseudo_gradient.tiles[at.tile].squares[at.number] for at in self._spans[piece])
        )

    def _limit_norm_(self, values: Tensor, piece: Piece) -> None:
        """Scale lifted values down in place, to at most the weighted sum of the pseudo-gradients'
        norms. The weights are the coefficients of the mean, so late work counts as much here as it
        does there.
        """
        limit = fsum(each.coefficient * self._norm(each, piece) for each in self._pseudo_gradients)
        parts = torch.split(values, STRIP_NUMEL)
        length = sqrt(fsum(float(part.double().square_().sum()) for part in parts))
        if length > limit:
            values *= limit / length

    def _rda_factors(self, piece: Piece) -> list[float]:
        """The factors for which the weighted sum of the pseudo-gradients is their
        radial-directional average, for one tensor.

        Guests keep their coefficient. Otherwise a guest could turn a tensor's direction with
        changes too small for `trust.py` to notice.
        """
        # `factors` turns each pseudo-gradient into its weighted unit vector. `length` is the
        # weighted sum of their norms, which the result should have.
        spans = self._spans[piece]
        length = 0.0
        factors = []
        for pseudo_gradient in self._pseudo_gradients:
            norm = self._norm(pseudo_gradient, piece)
            if norm > 1e-30 and not pseudo_gradient.is_guest:
                factors.append(pseudo_gradient.coefficient / norm)
                length += pseudo_gradient.coefficient * norm
            else:
                factors.append(0.0)
        squares = 0.0  # the squared norm of the sum of those unit vectors
        for index, _, span in spans:
            terms = self._terms(index, factors)
            for start, stop in chunk_bounds(span.end - span.at):
                direction = torch.zeros(stop - start)
                self._kernels.add_(direction, terms, span.at + start)
                squares += float(direction @ direction)
        # Opposite changes have no direction, only rounding errors. They give no change.
        stretch = length / squares**0.5 if squares > 1e-10 else 0.0
        pairs = zip(self._pseudo_gradients, factors, strict=True)
        return [each.coefficient if each.is_guest else factor * stretch for each, factor in pairs]

    def _lifted(self, matrices: Sequence[Piece], map_strips: Map) -> list[TileFile]:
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


def _matrices_in(values: Tensor, piece: Piece) -> Sequence[Tensor]:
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

    Solving the two equations in `Rates` for D gives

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
