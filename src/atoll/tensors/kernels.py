"""The element-wise loops of encoding and merging, in torch. This is the reference implementation.

They work on *tiles*, the chunks in which a fragment is sent. A learner uses them to *cut* (encode
its change since the last published version) and to *install* (apply a new version). A merger uses
them to add up pseudo-gradients, and to take the outer optimizer's step.

`fused.py` has the same loops for numba, several times as fast, with bitwise identical results. That
works because every multiplication and addition is rounded separately in fp32, in a fixed order.
`fastest.py` chooses between the two.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from atoll.tensors.codecs import chunk_bounds, decode_range, encode_range, unpacked_codes
from atoll.tensors.settings import OuterSettings
from atoll.tensors.tile_files import TileFile

Term = tuple[TileFile, float]
"""One term of a weighted sum: an encoded tile, and the factor for its values."""


class Rates(NamedTuple):
    """The three coefficients of the outer optimizer's step. The optimizer's state is one number per
    value: the outer momentum, stored as the change that has yet to reach the published model. D is
    the merged pseudo-gradient.

        increment = encode(now * D + applied * momentum)
        momentum  = ever * D + momentum - decode(increment)

    With lr 1 and mu 0.5, a D of 1 moves the model by 2 in the end (`ever`), and by 1.5 at once
    (`now`). So 0.5 is left. The next merge applies half of that (`applied`), and so on. Without
    rounding, this is exactly Nesterov momentum. What the codec rounds away is left too, which is
    error feedback.
    """

    now: float
    """The factor by which D moves the model in this merge."""
    applied: float
    """The fraction of the momentum that moves the model in this merge."""
    ever: float
    """The factor by which D moves the model in this merge and all later ones together."""

    @classmethod
    def of(cls, outer: OuterSettings) -> Rates:
        """The coefficients for this outer learning rate and momentum."""
        lr, mu = outer.lr, outer.momentum
        return cls(lr * (1 + mu), 1 - mu, lr / (1 - mu))


class Kernels(Protocol):
    """The interface of this module and of `fused.py`. Ranges of values begin and end at multiples
    of `tiles.ALIGN`.

    A `TileFile` is one encoded tile in memory. If it is quantized, it has an integer code for each
    value, and a scale for each block of values. `start` is the position in that tile of the first
    value of the tensors that are passed.
    """

    def code_squares(self, file: TileFile) -> Tensor:
        """For each block of a quantized file, the sum of its squared integer codes, in int32."""

    def add_(self, out: Tensor, terms: Sequence[Term], start: int = 0) -> None:
        """Add each file's values from `start` on, times its factor, to `out`."""

    def cut_(self, model: Tensor, published: Tensor, out: TileFile, start: int) -> None:
        """Round the `published` values to the model's dtype, subtract them from the model's in that
        dtype, and write the result to a file from `start` on. If a value isn't finite,
        `out.is_finite` says so.
        """

    def install_(
        self, out: Tensor, base: Tensor, terms: Sequence[Term], start: int, published: Tensor | None
    ) -> None:
        """Write `base` plus the terms to `out`. If `published` is given, round it to the dtype of
        `out` too, and subtract it in that dtype. `out` is then the change from the old version to
        the new, which a learner can add to its model without losing its unmerged work.
        """

    def step_(
        self, momentum: Tensor, terms: Sequence[Term], rates: Rates, out: TileFile, span: range
    ) -> None:
        """Take the outer step for a range of a tile. D is the sum of the terms. Updates the tile's
        `momentum` (bf16), and writes the increment to `out`.
        """


def code_squares(file: TileFile) -> Tensor:
    """See `Kernels`."""
    _scales, packed_codes = file.arrays
    codes = unpacked_codes(file.codec, packed_codes).float()
    return codes.mul_(codes).sum(-1).int()  # whole numbers below 2^24, so any order is exact


def add_(out: Tensor, terms: Sequence[Term], start: int = 0) -> None:
    """See `Kernels`."""
    encoded_terms = [(file.codec, file.arrays, factor) for file, factor in terms]
    for first, stop in chunk_bounds(len(out)):
        chunk = out[first:stop]
        for codec, arrays, factor in encoded_terms:
            chunk.add_(decode_range(codec, arrays, start + first, start + stop, factor))


def cut_(model: Tensor, published: Tensor, out: TileFile, start: int) -> None:
    """See `Kernels`."""
    arrays = out.arrays
    for first, stop in chunk_bounds(len(model)):
        change = change_of(model[first:stop], published[first:stop])
        encode_range(out.codec, change, arrays, start + first)


def change_of(model: Tensor, published: Tensor) -> Tensor:
    """The fp32 values that `cut_` encodes."""
    return (model - published.to(model.dtype)).float()


def install_(
    out: Tensor, base: Tensor, terms: Sequence[Term], start: int, published: Tensor | None
) -> None:
    """See `Kernels`."""
    for first, stop in chunk_bounds(len(out)):
        new = base[first:stop].clone()
        add_(new, terms, start + first)
        out[first:stop] = new
        if published is not None:
            out[first:stop] -= published[first:stop].to(out.dtype)


def step_(
    momentum: Tensor, terms: Sequence[Term], rates: Rates, out: TileFile, span: range
) -> None:
    """See `Kernels`."""
    arrays = out.arrays
    for first, stop in chunk_bounds(len(span)):
        at = slice(span.start + first, span.start + stop)
        merged = torch.zeros(stop - first)  # D in the formulas of `Rates`
        add_(merged, terms, at.start)
        old_momentum = momentum[at].float()
        increment = (merged * rates.now).add_(old_momentum * rates.applied)
        encode_range(out.codec, increment, arrays, at.start)
        increment = decode_range(out.codec, arrays, at.start, at.stop)  # as the codec rounded it
        momentum[at] = merged.mul_(rates.ever).add_(old_momentum).sub_(increment)
