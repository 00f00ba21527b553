"""The `lifted` merge rule: evens out the singular values of the averaged change to a weight matrix.

Learners agree on a few directions much more than on the rest, so the mean of their work is much
larger in those. Of 64 singular values, the largest may be ten times the mean, and half below a
third of it. An outer step would overshoot in a few directions, and barely move in the others.

`lifted` raises all singular values to about the level of the strong ones. AdamW's changes have a
few strong directions, so their norm grows. Muon's changes already have a flat spectrum, and stay
nearly as they are. So the rule works without knowing the optimizer (docs/decisions/recipe.md).

A full SVD would be slow. So only the leading directions are set one by one, and the rest is scaled
as a whole. That takes three large matrix products. The directions come from one power iteration
that starts with evenly spaced rows, so nothing is random.

Products are in fp32, because torch is 3 to 50 times slower with bf16 on most CPUs. The result may
differ between machines. That doesn't matter: only the syncer computes it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import frexp

import torch
from torch import Tensor

ONE_IN = 4
"""The leading quarter of the directions is adjusted one by one. It is a share rather than a fixed
number, because the share is what matters for the result.
"""
WEAKEST = 0.01
"""Directions weaker than this fraction of the root mean square are rounding noise, and are left
unchanged.
"""
STRIP = 1024
"""Products are done in strips of this many rows or columns, so that they can run in parallel. On
one core, a matrix of a 12B model would hold up its fragment for ten seconds.
"""

Map = Callable[[Callable[[Tensor], Tensor], Sequence[Tensor]], Iterable[Tensor]]
"""`map`, or something like it that uses several threads."""


@torch.no_grad()
def lifted(matrix: Tensor, map_strips: Map = map) -> Tensor:
    """Return the matrix with its singular values s evened out to their energy-weighted mean,
    sum(s ** 3) / sum(s ** 2).

    The leading singular values are set to that level, and the others reach it on average.
    """
    num_rows, num_columns = matrix.shape
    if num_rows > num_columns:
        return lifted(matrix.T, map_strips).T
    num_leading = max(1, num_rows // ONE_IN)
    largest = max(abs(float(bound)) for bound in matrix.aminmax())
    if largest == 0:
        return matrix
    # Scale by a power of two, which is exact, so that no product can overflow.
    unit = 2.0 ** max(-100, frexp(largest)[1] - 1)
    dtype = matrix.dtype
    matrix = matrix.float() / unit

    # A truncated SVD. `basis` spans the leading left singular vectors, and `leading` is the matrix
    # projected onto it. Those vectors are then `basis @ axes`, with singular values `strengths`.
    sample = matrix[torch.arange(num_leading) * num_rows // num_leading]
    spanned = torch.cat([*map_strips(lambda rows: rows @ sample.T, torch.split(matrix, STRIP))])
    basis = torch.linalg.qr(spanned).Q  # [num_rows, num_leading]
    strips = torch.split(matrix, STRIP, dim=1)
    leading = [*map_strips(lambda strip: basis.T @ strip, strips)]  # [num_leading, STRIP] each
    squares, axes = torch.linalg.eigh(sum(map_strips(lambda part: part @ part.T, leading)))
    strengths = squares.clamp(min=0).sqrt()

    # Of the other directions, only the root mean square is known: `typical`.
    all_squares = float(torch.linalg.vector_norm(matrix, dim=1).square().sum())
    floor = WEAKEST * (all_squares / num_rows) ** 0.5
    num_rest = num_rows - num_leading
    typical = (max(0.0, all_squares - float(squares.sum())) / max(1, num_rest)) ** 0.5
    cubes = float(strengths.pow(3).sum()) + num_rest * typical**3
    level = cubes / (float(strengths.square().sum()) + num_rest * typical**2)

    # Scale the whole matrix by the gain for the rest, and correct the leading directions:
    # result = rest_gain * (matrix + inner @ leading). The strips are views of `matrix`.
    rest_gain = level / typical if typical > floor else 1.0
    gains = torch.where(strengths > floor, level / strengths, 1.0)
    inner = basis @ (axes * (gains / rest_gain - 1) @ axes.T)
    corrections = map_strips(lambda part: inner @ part, leading)
    for strip, correction in zip(strips, corrections, strict=True):
        strip.add_(correction)
    return matrix.mul_(rest_gain * unit).to(dtype)
