"""Limits the damage that guests can do. `trust.judge` calls this after it has judged the others.

Guests are untrusted learners: they may lie on purpose, and in any number. So a guest's *work* (its
pseudo-gradient) is compared with the trusted work in its merge, and with nothing else. *Strength*
means the norm, and *agreement* the cosine. The merge adds up each pseudo-gradient times its
*coefficient*, which is what this file chooses for the guests.

* A guest's work is scaled down to the strength of the trusted work, and further until no value
  changes more than twice as much as the largest trusted change. Otherwise it could put all its
  strength into a few weights, and ruin them.
* A guest gets its full share if it agrees with the trusted learners as well as they do with each
  other, both in this merge and in recent ones. With half of that agreement, it gets half. If its
  recent agreement is below a third, it is left out. That also hits an honest guest with different
  data, whose work looks just like noise.
* The trusted work is only scaled down by as much as the guests add, so weak work doesn't dilute it.

Rounding to 2 bits makes honest work agree less: a cosine of 0.3 becomes 0.26. To undo that, cosines
are divided by each side's `FIDELITY`, the cosine between values and their rounded form.

A liar can still agree just enough, and add something of its own. Only the share limits that, and
the core has already capped the guests' weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum, sqrt
from typing import NamedTuple

from atoll.tensors.trust_records import (
    ABSURD_STRENGTH,
    CHANCE_AGREEMENT,
    FIDELITY,
    Claim,
    Sums,
    WorkHistory,
)

MIN_RELATIVE_AGREEMENT = 1 / 3
"""A guest needs this much of the agreement that trusted learners have with each other."""
DEFAULT_AGREEMENT = 0.3
"""The agreement to expect of a guest if there is only one trusted learner. It is typical for two
learners with the same kind of data.
"""
MAX_PEAK_RATIO = 2.0
"""How much larger a guest's largest change may be than the trusted learners'."""


class GuestVerdict(NamedTuple):
    """The result of `judge_guests`."""

    coefficients: dict[int, float]
    """The coefficient of each guest's work that is merged, by its index in `Sums`."""
    strength: float
    """What the guests add together, as a share of the trusted work's strength."""
    outliers: tuple[str, ...]
    """The names of the claims that are left out because their guest's recent agreement is low."""


def judge_guests(
    claims: Sequence[Claim],
    rows: dict[str, int],
    trusted_coefficients: dict[int, float],
    sums: Sums,
    history: WorkHistory,
) -> GuestVerdict:
    """Choose the guests' coefficients, and note their agreements in `history`.

    Args:
        claims: one for each pseudo-gradient, trusted or not. It has the pseudo-gradient's `name`,
            the `learner` that sent it, its `weight` in the average, and a `scale` for its values.
        rows: each claim's index in `sums`, by its name.
        trusted_coefficients: the coefficient of each trusted, nonzero pseudo-gradient, by row.
        sums: the pseudo-gradients' squared norms (`squares`), pairwise inner products (`products`)
            and largest absolute values (`peaks`).
        history: remembers each guest's agreement in recent merges.
    """
    fidelities = [FIDELITY[claim.coding] for claim in claims]
    reference = _TrustedReference(trusted_coefficients, sums, fidelities)
    all_weight = fsum(claim.weight for claim in claims)
    coefficients: dict[int, float] = {}
    added_strength = 0.0
    outliers: tuple[str, ...] = ()
    for guest in (claim for claim in claims if claim.is_guest):
        row = rows[guest.name]
        agreement = reference.relative_agreement(row)
        recent_mean = history.record_agreement(guest.learner, agreement)
        if recent_mean < MIN_RELATIVE_AGREEMENT:
            outliers += (guest.name,)
        elif agreement > 0:  # otherwise it is left out, but one bad merge isn't held against it
            share = guest.weight / all_weight * min(1.0, agreement, recent_mean)
            # Both are relative to what a guest is allowed: above 1, its work is scaled down.
            strength_ratio = sqrt(sums.squares[row]) / reference.strength
            peak_ratio = sums.peaks[row] / (MAX_PEAK_RATIO * reference.peak)
            coefficients[row] = share * min(guest.scale, 1 / max(strength_ratio, peak_ratio))
            added_strength += coefficients[row] * strength_ratio
    return GuestVerdict(coefficients, added_strength, outliers)


class _TrustedReference:
    """The trusted work of a merge, with which guests are compared. `weights` maps each trusted
    pseudo-gradient's row to its coefficient, which is its weight in all sums and means here.
    """

    def __init__(self, weights: dict[int, float], sums: Sums, fidelities: Sequence[float]) -> None:
        self._weights = weights
        self._sums = sums
        pairs = zip(sums.squares, fidelities, strict=True)
        self._norms = [sqrt(squares) * fidelity for squares, fidelity in pairs]
        """The strength of each pseudo-gradient, without its rounding errors."""
        self.strength = fsum(weight * sums.squares[row] ** 0.5 for row, weight in weights.items())
        """The weighted sum of the trusted pseudo-gradients' norms."""
        self.peak = fsum(weight * sums.peaks[row] for row, weight in weights.items())
        """The weighted sum of their largest absolute values."""
        self._trusted_agreement = self._agreement_among_trusted()

    def _agreement_among_trusted(self) -> float:
        """How well the trusted learners agree with each other. It counts as at least what chance
        could give, so that noise can't match it.
        """
        if len(self._weights) < 2:
            return DEFAULT_AGREEMENT
        weighted_cosines = [weight * self._cosine(row) for row, weight in self._weights.items()]
        return max(CHANCE_AGREEMENT, fsum(weighted_cosines) / fsum(self._weights.values()))

    def relative_agreement(self, row: int) -> float:
        """The agreement of the work at index `row` with the trusted learners, relative to their
        agreement with each other: 1 means just as good.
        """
        is_usable = 0 < self._sums.squares[row] < ABSURD_STRENGTH**2  # more could overflow
        return self._cosine(row) / self._trusted_agreement if is_usable else 0.0

    def _cosine(self, row: int) -> float:
        """The weighted mean of the cosines between this work and each other trusted one."""
        norms, products = self._norms, self._sums.products[row]
        others = {other: weight for other, weight in self._weights.items() if other != row}
        projections = fsum(
            weight * products[other] / norms[other] for other, weight in others.items()
        )
        return projections / fsum(others.values()) / norms[row]
