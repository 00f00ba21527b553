"""Limits the damage that one learner can do, by comparing its pseudo-gradient with the others.

The syncer calls `judge` before every merge, to get a coefficient for each pseudo-gradient (also
called a learner's *work*). Its *strength* is its norm.

`judge` never sees a tensor, only a few `Sums` that a merger has measured. It has two stages:

1. Trusted learners are compared with each other, to catch accidents (`trust_rules.py`). The work
   that remains is averaged by its weights.
2. *Guests* (`core/method/guests.py`) are untrusted: they may lie on purpose, and in any number.
   They are only compared with the trusted work (`trust_guests.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum, sqrt

from atoll.tensors.settings import OuterSettings
from atoll.tensors.trust_guests import judge_guests
from atoll.tensors.trust_records import ABSURD_STRENGTH, Claim, Sums, Verdict, WorkHistory
from atoll.tensors.trust_rules import TrustedRules, agreements_among


def judge(
    fragment: int,
    numel: int,
    claims: Sequence[Claim],
    sums: Sums,
    history: WorkHistory,
    outer: OuterSettings,
) -> Verdict:
    """Decide how much of each pseudo-gradient to merge, and note this merge in `history`. `outer`
    has the settings for this version.
    """
    rows = {claim.name: row for row, claim in enumerate(claims)}  # each claim's index in `sums`
    trusted = [claim for claim in claims if not claim.is_guest]
    rules = TrustedRules(fragment, numel, rows, sums, history)
    kept = rules.apply(trusted, outer)
    outliers = rules.outliers
    kept_weight = fsum(claim.weight for claim in kept)
    trusted_shares = {rows[claim.name]: claim.weight / kept_weight * claim.scale for claim in kept}
    coefficients = [trusted_shares.get(row, 0.0) for row in range(len(claims))]
    # Buffers may change by any factor, so they can't be judged. Guests' buffers are ignored.
    divisor = max(1.0, fsum(coefficients))  # they are a mean, so they never add up to more than 1
    buffers = tuple(coefficient / divisor for coefficient in coefficients)

    # Guests are compared with the trusted work that changed something. Without any, they get 0.
    nonzero = {row: share for row, share in trusted_shares.items() if share * sums.squares[row]}
    if nonzero and len(trusted) < len(claims):
        guests = judge_guests(claims, rows, nonzero, sums, history)
        outliers += guests.outliers
        for row, coefficient in guests.coefficients.items():
            coefficients[row] = coefficient
        for row in nonzero:  # make room for what the guests add
            coefficients[row] *= 1 - guests.strength
    cosines = _cosines([claim for claim in kept if claim.name not in outliers], rows, sums)
    return Verdict(tuple(coefficients), buffers, outliers, cosines)


def _cosines(
    claims: Sequence[Claim], rows: dict[str, int], sums: Sums
) -> tuple[tuple[str, float], ...]:
    """Each learner's name, and the cosine between its work and the sum of the others'. All work is
    scaled to the same strength here. Work that is zero or would overflow is skipped.
    """
    row_of = {claim.learner: rows[claim.name] for claim in claims}
    row_of = {
        name: row
        for name, row in row_of.items()
        if 0 < sums.products[row][row] < ABSURD_STRENGTH**2
    }
    if len(row_of) < 2:
        return ()
    strengths = [sqrt(sums.products[row][row]) for row in row_of.values()]
    cosines = agreements_among(list(row_of.values()), sums, strengths, usual=min(strengths))
    return tuple(zip(row_of, cosines, strict=True))
