"""Limits the damage that guests can do. `trust.judge` calls this after it has judged the others.

Guests are untrusted learners: they may lie on purpose, and in any number. So a guest's *work* (its
pseudo-gradient) is compared with the trusted work in its merge, and with nothing else. *Strength*
means the norm, and *agreement* the cosine.

* A guest's work is scaled down to the strength of the trusted work, and further until no value
  changes more than twice as much as the largest trusted change. Otherwise it could put all its
  strength into a few weights, and ruin them.
* A guest gets its full share if it agrees with the trusted learners as well as they do with each
  other, both in this merge and in recent ones. With half of that agreement, it gets half. If its
  recent agreement is below a third, it is left out. That also hits an honest guest with different
  data, whose work looks just like noise.
* The trusted work is only scaled down by as much as the guests add, so weak work doesn't dilute it.

Rounding to 2 bits makes honest work agree less: a cosine of 0.3 becomes 0.26. The
agreement that these rules expect falls with it (`FIDELITY`).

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

MIN_AGREEMENT = 1 / 3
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
    trusted_shares: dict[int, float],
    sums: Sums,
    history: WorkHistory,
) -> GuestVerdict:
    """Choose the guests' coefficients, and note their agreements in `history`.

    `claims` includes the trusted learners'. `rows` maps each claim's name to its index in `sums`,
    and `trusted_shares` maps the index of each trusted, nonzero pseudo-gradient to its coefficient.
    """
    fidelities = [FIDELITY[claim.coding] for claim in claims]
    reference = _TrustedReference(trusted_shares, sums, fidelities)
    all_weight = fsum(claim.weight for claim in claims)
    coefficients: dict[int, float] = {}
    added_strength = 0.0
    outliers: tuple[str, ...] = ()
    for guest in (claim for claim in claims if claim.is_guest):
        row = rows[guest.name]
        agreement = reference.agreement(row)
        recent = history.record_agreement(guest.learner, agreement)
        if recent < MIN_AGREEMENT:
            outliers += (guest.name,)
        elif agreement > 0:  # otherwise it is left out, but one bad merge isn't held against it
            share = guest.weight / all_weight * min(1.0, agreement, recent)
            # Both are relative to what a guest is allowed: above 1, its work is scaled down.
            strength_ratio = sqrt(sums.squares[row]) / reference.strength
            peak_ratio = sums.peaks[row] / (MAX_PEAK_RATIO * reference.peak)
            coefficients[row] = share * min(guest.scale, 1 / max(strength_ratio, peak_ratio))
            added_strength += coefficients[row] * strength_ratio
    return GuestVerdict(coefficients, added_strength, outliers)


class _TrustedReference:
    """The trusted work of a merge, with which guests are compared. `shares` maps each trusted
    pseudo-gradient's index (`row`) in `sums` to its coefficient.
    """

    def __init__(self, shares: dict[int, float], sums: Sums, fidelities: Sequence[float]) -> None:
        self._shares = shares
        self._sums = sums
        pairs = zip(sums.squares, fidelities, strict=True)
        self._norms = [sqrt(squares) * fidelity for squares, fidelity in pairs]
        """The strength of each pseudo-gradient, without its rounding errors."""
        self.strength = fsum(share * sums.squares[row] ** 0.5 for row, share in shares.items())
        """The weighted sum of the trusted pseudo-gradients' norms."""
        self.peak = fsum(share * sums.peaks[row] for row, share in shares.items())
        """The weighted sum of their largest absolute values."""
        weighted_cosines = [
            share * self._cosine(row) for row, share in shares.items() if len(shares) > 1
        ]
        self._trusted_agreement = (
            max(CHANCE_AGREEMENT, fsum(weighted_cosines) / fsum(shares.values()))
            if weighted_cosines
            else DEFAULT_AGREEMENT
        )
        """How well the trusted learners agree with each other."""

    def agreement(self, row: int) -> float:
        """The agreement of the work at index `row` with the trusted learners, relative to their
        agreement with each other: 1 means just as good.
        """
        is_usable = 0 < self._sums.squares[row] < ABSURD_STRENGTH**2
        return self._cosine(row) / self._trusted_agreement if is_usable else 0.0

    def _cosine(self, row: int) -> float:
        """The weighted mean of the cosines between this work and each other trusted one."""
        norms, products = self._norms, self._sums.products[row]
        others = {other: share for other, share in self._shares.items() if other != row}
        projections = fsum(
            share * products[other] / norms[other] for other, share in others.items()
        )
        return projections / fsum(others.values()) / norms[row]
