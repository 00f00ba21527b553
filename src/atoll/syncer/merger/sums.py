"""Adds up what the mergers have measured in each tile, to get the sums for a whole fragment.

`trust.judge` uses these sums to decide how much each upload (a pseudo-gradient) counts in a merge.
The result is bitwise identical however the tiles are divided among the mergers.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum

from atoll.common.store.log.chain import Chain
from atoll.syncer.merger.orders import Measures
from atoll.tensors.trust_records import Sums


def total_sums(per_merger: Sequence[Measures], num_uploads: int, chain: Chain, lr: float) -> Sums:
    """Reduce the mergers' measurements over the tiles. `chain` lists the files of the fragment's
    newest version, and `lr` is the outer learning rate.

        squares    [tile][upload]           squared norms      sum     [upload]
        products   [tile][upload][upload]   inner products     sum     [upload][upload]
        peaks      [tile][upload]           largest |value|    max     [upload]
    """
    # One tile of zeros stands in for an empty list. Buffers aren't measured, and a fragment may
    # have nothing else. Peaks are also left out if only a subset of the values was measured.
    zeros = [0.0] * num_uploads
    zero_matrix = [zeros] * num_uploads
    squares = [tile for measures in per_merger for tile in measures.squares] or [zeros]
    peaks = [tile for measures in per_merger for tile in measures.peaks] or [zeros]
    products = [tile for measures in per_merger for tile in measures.products] or [zero_matrix]
    return Sums(
        squares=_column_sums(squares),
        products=_matrix_sum(products),
        peaks=tuple(max(of_upload) for of_upload in zip(*peaks, strict=True)),
        parameter_squares=chain.full.squares,  # the last full copy is close enough
        momentum_squares=_momentum_squares(chain, lr),
    )


def _momentum_squares(chain: Chain, lr: float) -> float:
    """Estimate the squared norm of the outer momentum from the last increment (change of weights).

    With Nesterov momentum m and pseudo-gradient g, an increment is lr * (g + mu * m). While g stays
    the same, m settles at g + mu * m. So the increment is lr * m, and |m|² = |increment|² / lr².
    """
    return chain.increments[-1].squares / lr**2 if chain.increments else 0.0


def _matrix_sum(matrices: Sequence[Sequence[Sequence[float]]]) -> tuple[tuple[float, ...], ...]:
    """The elementwise sum of matrices of the same shape."""
    return tuple(_column_sums(same_rows) for same_rows in zip(*matrices, strict=True))


def _column_sums(rows: Sequence[Sequence[float]]) -> tuple[float, ...]:
    """The sum of each column. It is rounded only once, so the order of the rows doesn't matter."""
    if len(rows) == 1:
        return tuple(rows[0])
    return tuple(_sum(column) for column in zip(*rows, strict=True))


def _sum(values: Sequence[float]) -> float:
    try:
        return fsum(values)
    except ValueError:  # products of huge values overflow in both directions
        return float("nan")
