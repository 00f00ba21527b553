"""Merges contributions to one fragment into its next version.

    average, rounded to bf16 -> outer step -> next published version

The core has chosen the contributions and their weights, but has never seen their values. So
the values are measured first, and `trust.judge` may leave some out. A merge returns a new state and
never changes the old one, so an error does no harm. The order of the contributions doesn't matter.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import frexp, isnan

import torch
from torch import Tensor

from atoll.tensors.codecs import (
    Payload,
    chunk_bounds,
    decode,
    decode_range,
    is_finite,
    sections,
    split,
)
from atoll.tensors.pieces import FragmentLayout
from atoll.tensors.published import Published, first_version, next_version
from atoll.tensors.settings import Codec, MergeSettings, OuterSettings, Rule
from atoll.tensors.trust import Claim, Sums, Verdict, WorkHistory, as_claimed, judge

CHEAP = 128
"""At least this many directions are adjusted individually (all of them, in a smaller matrix)."""
ONE_IN = 4
"""In large matrices, one direction in four is adjusted."""
FADING = 0.75**0.5
"""The ratio of mean to root mean square for values that decline linearly to zero."""
WEAKEST = 0.01
"""Directions weaker than this fraction of the root mean square are rounding noise, and are left
unchanged.
"""
NEARLY_ALL = 0.75
"""If more than this share of the directions is in use, count all of them, because any square matrix
has a few weak ones.
"""
LOOKS = 8
"""In a large fragment without guests, agreement is measured on only one chunk in this many."""


class MergeError(ValueError):
    """A merge failed. The state is unchanged."""


@dataclass(frozen=True, slots=True)
class Displacement:
    """A contribution's values, still encoded, with the fields of its `trust.Claim`."""

    name: str
    codec: Codec
    payload: Payload
    weight: float
    scale: float = 1.0
    rounds: float = 1.0
    is_guest: bool = False
    is_backed: bool = True

    @property
    def claim(self) -> Claim:
        return Claim(self.name, self.weight, self.scale, self.rounds, self.is_guest, self.is_backed)


@dataclass(frozen=True, slots=True)
class FragmentState:
    """The syncer's state of a fragment: 12 bytes per parameter."""

    theta: Tensor
    momentum: Tensor
    published: Published

    @property
    def version(self) -> int:
        return self.published.version


@dataclass(frozen=True, slots=True)
class MergeResult:
    """The next state, and the increment for learners with the previous version."""

    state: FragmentState
    increment: Tensor
    strays: tuple[str, ...] = ()
    """Contributions that broke a rule in `trust.py`, and were left out or given less influence."""


class FragmentMerger:
    """Merges one fragment. Its only state is the `WorkHistory`."""

    def __init__(
        self,
        fragment: FragmentLayout,
        settings: MergeSettings,
        history: WorkHistory | None = None,
        number: int = 0,
    ) -> None:
        self.fragment = fragment
        self.settings = settings
        self._history, self._number = history or WorkHistory(), number

    def initial(self, theta: Tensor) -> FragmentState:
        """Version 0, from flat fp32 values."""
        assert theta.shape == (self.fragment.numel,) and theta.dtype == torch.float32
        if not is_finite("fp32", theta.contiguous(), theta.numel()):
            raise ValueError("the initial weights have infinite or NaN values: check the model")
        return FragmentState(theta.clone(), torch.zeros_like(theta), first_version(theta))

    @torch.no_grad()
    def resumed(self, published: Published, increments: Sequence[Payload]) -> FragmentState:
        """The state after a restart. Only published versions are stored, so the momentum has to be
        reconstructed.

        `increments` are those that led to `published`, oldest first. A step moves the parameters by
        lr * (D + mu * m'), where m' = mu * m + D is the new momentum, so

            m' = (mu * m + moved / lr) / (1 + mu)

        The first m is unknown. Each version multiplies the resulting error by mu / (1 + mu), which
        is less than a half.
        """
        fragment, momentum = self.fragment, torch.zeros_like(published.values)
        codec, first = self.settings.downlink_codec, published.version - len(increments) + 1
        for version, increment in enumerate(increments, first):
            outer = self.settings.outer.at(version)
            moved = decode(codec, increment, fragment.numel, num_exact=fragment.num_exact)
            momentum.mul_(outer.momentum).add_(moved, alpha=1 / outer.lr).div_(1 + outer.momentum)
        momentum[fragment.first_buffer :] = 0.0
        return FragmentState(published.values, momentum, published)

    def merge(self, state: FragmentState, contributions: Sequence[Displacement]) -> MergeResult:
        """The next version. Raises MergeError if it isn't finite."""
        ordered = sorted(contributions, key=lambda each: each.name)
        outer = self.settings.outer.at(state.version + 1)
        fragment, claims = self.fragment, [each.claim for each in ordered]
        sums = measure(fragment, state, ordered)
        verdict = judge(self._number, fragment.numel, claims, sums, self._history, outer)
        delta = average(fragment, state.theta, ordered, self.settings.rule, verdict)
        return MergeResult(*self.apply(state, delta), verdict.strays)

    def apply(self, state: FragmentState, delta: Tensor) -> tuple[FragmentState, Tensor]:
        """Take the outer step with an average in bf16. Returns the next state and its increment."""
        if not is_finite("bf16", delta, self.fragment.numel):
            raise MergeError("the averaged work has infinite or NaN values")
        outer, codec = self.settings.outer.at(state.version + 1), self.settings.downlink_codec
        theta, momentum = outer_step(outer, self.fragment, state.theta, state.momentum, delta)
        try:
            published, increment = next_version(
                state.published, theta, codec, self.fragment.num_exact
            )
        except ValueError as error:
            raise MergeError(f"the merged parameters aren't finite: {error}") from error
        return FragmentState(theta, momentum, published), increment


def mergers_of(
    fragments: Sequence[FragmentLayout], settings: MergeSettings
) -> list[FragmentMerger]:
    """One merger for each fragment of a run. They share one `WorkHistory`."""
    history = WorkHistory()
    return [FragmentMerger(each, settings, history, n) for n, each in enumerate(fragments)]


@torch.no_grad()
def measure(
    fragment: FragmentLayout, state: FragmentState, contributions: Sequence[Displacement]
) -> Sums:
    """The sums that `trust.judge` needs. Raises MergeError if a value is NaN."""
    bodies = [
        sections(e.codec, e.payload, fragment.numel, fragment.num_exact) for e in contributions
    ]
    parts = [(coded[0], split(*coded)) for coded, *_ in bodies]
    bounds, num = chunk_bounds(fragment.first_buffer), len(contributions)
    is_sampled = len(bounds) > LOOKS and not any(each.is_guest for each in contributions)
    squares = torch.zeros(num, dtype=torch.float64)
    products = torch.zeros(num, num, dtype=torch.float64)
    for index, bound in enumerate(bounds):
        values = torch.stack([decode_range(codec, part, *bound) for codec, part in parts])
        squares += torch.linalg.vector_norm(values, dim=1).double().square()
        if not is_sampled or (index + state.version) % LOOKS == 0:
            products += (values @ values.T).double()
    if any(map(isnan, squares.tolist())):
        raise MergeError("a contribution has infinite or NaN values")
    parameters, momentum = (
        float(torch.linalg.vector_norm(each[: fragment.first_buffer])) ** 2
        for each in (state.theta, state.momentum)
    )
    return Sums(tuple(squares.tolist()), tuple(map(tuple, products.tolist())), parameters, momentum)


def average(
    fragment: FragmentLayout,
    theta: Tensor,
    contributions: Sequence[Displacement],
    rule: Rule,
    verdict: Verdict | None = None,
) -> Tensor:
    """The weighted mean of what the learners changed, in bf16. A verdict replaces their weights.

    For buffers, learners send values rather than changes, and the change is measured from `theta`.
    So the result is always between theta and these values, and a variance stays positive.

    With `rule = "isotropic"`, each matrix of the mean is then made about equally strong in all
    directions. Embeddings, vectors and buffers are left as they are. If a matrix is split over
    several fragments, each part is treated as a separate matrix. So is each matrix in a stack, such
    as a layer's experts.
    """
    verdict = verdict or as_claimed([each.claim for each in contributions])
    displacement = _mean(fragment, theta, contributions, verdict)
    if rule == "mean" or not is_finite("bf16", displacement, fragment.numel):
        return displacement
    for piece in fragment.pieces:
        if piece.kind == "matrix" and not piece.is_buffer:
            num_rows = piece.row_stop - piece.row_start
            columns = piece.stacked_columns
            shape = (num_rows, -1, columns) if columns else (1, num_rows, -1)
            for matrix in displacement[piece.offset : piece.stop].view(shape):
                # With values close to underflow, `eigh` may not converge. Then keep the mean.
                with suppress(torch.linalg.LinAlgError):  # type: ignore[attr-defined]
                    matrix.copy_(isotropic(matrix))
    return displacement


@torch.no_grad()
def _mean(
    fragment: FragmentLayout, theta: Tensor, contributions: Sequence[Displacement], verdict: Verdict
) -> Tensor:
    """The mean, calculated in chunks that stay in the cache."""
    numel, num_exact = fragment.numel, fragment.num_exact
    bodies = [sections(each.codec, each.payload, numel, num_exact) for each in contributions]
    parts = [split(*coded) for coded, *_ in bodies]
    mean = torch.empty(numel, dtype=torch.bfloat16)
    for start, stop in chunk_bounds(fragment.first_buffer):
        summed = torch.zeros(stop - start)
        for each, part, share in zip(contributions, parts, verdict.parameters, strict=True):
            if share:
                summed.add_(decode_range(each.codec, part, start, stop), alpha=share)
        mean[start:stop] = summed
    if num_exact:
        summed = torch.zeros(num_exact)
        for (_, exact), share in zip(bodies, verdict.buffers, strict=True):
            if share:
                summed.add_(decode(*exact).sub_(theta[-num_exact:]), alpha=share)
        # Round towards zero. Otherwise a variance close to zero could become negative.
        mean[-num_exact:] = (summed.view(torch.int32) & ~0xFFFF).view(torch.float32)
    return mean


@torch.no_grad()
def isotropic(matrix: Tensor, num_leading: int = 0) -> Tensor:
    """Make a matrix about equally strong in all directions that it spans: its singular values
    become nearly equal, with the same mean as before.

    Learners agree on a few directions much more than on the rest, so the mean of their work is much
    larger in those directions. Of 64 singular values, the largest is ten times the mean, and half
    are below a third of it. An outer step would overshoot in a few directions, and barely move in
    the others.

    For a large matrix it would be slow to change every singular value. So only the leading
    directions are set to the mean, and the rest is scaled as a whole. That takes three matrix
    products (`studies/quality/price.py` has the costs). The directions come from one power
    iteration that starts with evenly spaced rows, so nothing is random.

    Products are in fp32. Most processors have no bf16 instructions, and torch is 3 to 50 times
    slower with bf16 there. The result may differ between machines, or with a different number of
    threads. That doesn't matter, because only the syncer computes it, and everybody else gets the
    saved result.
    """
    num_rows, num_columns = matrix.shape
    if num_rows > num_columns:
        return isotropic(matrix.T, num_leading).T
    largest = float(matrix.abs().max())
    if largest == 0:
        return matrix
    # Scale by a power of two, which is exact, so that no product can overflow.
    unit = 2.0 ** max(-100, frexp(largest)[1] - 1)
    dtype, matrix = matrix.dtype, matrix.float().div_(unit)
    count = num_leading or min(num_rows, max(CHEAP, num_rows // ONE_IN))
    sample = matrix[torch.arange(count) * num_rows // count]
    basis = torch.linalg.qr(matrix @ sample.T).Q  # [num_rows, count]
    leading = basis.T @ matrix  # [count, num_columns]
    squares, axes = torch.linalg.eigh(leading @ leading.T)
    strengths = squares.clamp(min=0).sqrt()
    whole = float(torch.linalg.vector_norm(matrix)) ** 2
    floor = WEAKEST * (whole / num_rows) ** 0.5
    num_left = num_rows - count
    typical = (max(0.0, whole - float(squares.sum())) / max(1, num_left)) ** 0.5
    num_used = int((strengths > floor).sum()) + (num_left if typical > floor else 0)
    num_used = num_rows if num_used > NEARLY_ALL * num_rows else num_used
    mean = (float(strengths.sum()) + FADING * typical * num_left) / num_used
    rest = mean / typical if typical > floor else 1.0
    gains = torch.where(strengths > floor, mean / strengths, 1.0)
    inner = basis @ (axes * (gains / rest - 1) @ axes.T)
    size = rest * unit
    return torch.addmm(matrix, inner, leading, beta=size, alpha=size).to(dtype)


@torch.no_grad()
def outer_step(
    settings: OuterSettings,
    fragment: FragmentLayout,
    theta: Tensor,
    momentum: Tensor,
    delta: Tensor,
) -> tuple[Tensor, Tensor]:
    """Apply the average `delta` (D) with Nesterov momentum. Returns the new Theta and momentum.

        momentum <- mu * momentum + D;  Theta <- Theta + lr * (D + mu * momentum)

    For buffers, such as BatchNorm statistics, it is just Theta + D. Multiplications and additions
    are rounded separately in fp32, so every machine gets the same bits.
    """
    assert delta.dtype == torch.bfloat16, "the displacement is rounded to bf16 before it is applied"
    new_theta, new_momentum = torch.empty_like(theta), momentum.clone()
    for start, stop in chunk_bounds(fragment.numel):
        chunk = slice(start, stop)
        fresh = delta[chunk].to(torch.float32)
        kept = new_momentum[chunk].mul_(settings.momentum).add_(fresh)
        step = (kept * settings.momentum).add_(fresh).mul_(settings.lr)
        torch.add(theta[chunk], step, out=new_theta[chunk])
    buffers = slice(fragment.first_buffer, None)
    torch.add(theta[buffers], delta[buffers].to(torch.float32), out=new_theta[buffers])
    new_momentum[buffers] = 0.0
    return new_theta, new_momentum
