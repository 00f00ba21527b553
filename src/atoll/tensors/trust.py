"""Limits the damage that one learner can do, by comparing its pseudo-gradient with the others.

The syncer calls `judge` before every merge, to get a coefficient for each pseudo-gradient (also
called a learner's *work*).

Nobody can tell whether a pseudo-gradient is good. But honest ones have about the same *strength*
(their norm), and they *agree*: each has a positive cosine with the sum of the others. "Usual" means
the median in this merge. `judge` never sees a tensor, only a few `Sums` that a merger has measured.
It applies these rules in order:

1. A pseudo-gradient that is ten times as strong as usual comes from a broken device or loop. It is
   left out.
2. One that changes almost nothing is left out, so that it doesn't dilute the others. That happens
   in reinforcement learning, at a site where all answers get the same reward.
3. One that points in the opposite direction to the others is left out, if there are at least three
   learners.
4. More tokens mean less noise, so a learner that claims many more tokens than the others needs at
   least half the usual agreement. Otherwise it only gets the usual weight.
5. A pseudo-gradient that is stronger than usual is scaled down, unless one of these explains it:
   - It agrees with the others. Say that the usual strength is 1. Noise of strength 9 is then
     scaled down to 1. But work with strength 8 and a cosine of 0.4, from a learner that is 20
     times as fast, counts in full.
   - That strength is usual in the model as a whole. The embeddings of rare tokens hardly change,
     until a learner encounters one of those tokens.
   - Its learner changes other fragments less than usual. A site with Greek texts changes the
     embeddings of Greek letters, and nobody else does.

So a trusted learner that sends nonsense only changes the model by about its share.

If the sites' data is non-IID (`core/workload/shares.py`), honest pseudo-gradients do oppose each
other. Rule 3 is then off, and rule 5 only applies to those that are still too strong after the core
has scaled them.

These rules handle accidents, and only trusted learners take part in them. **Guests**
(`core/method/guests.py`) are untrusted: they may lie on purpose, and in any number. They have
their own rules, in `trust_guests.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import fsum, sqrt
from operator import mul
from statistics import median_high, median_low

from atoll.tensors.settings import OuterSettings
from atoll.tensors.trust_guests import judge_guests
from atoll.tensors.trust_records import (
    ABSURD_STRENGTH,
    CHANCE_AGREEMENT,
    FIDELITY,
    Claim,
    Sums,
    Verdict,
    WorkHistory,
)

IDLE_SHARE = 0.01
"""Work below this fraction of the usual strength is assumed to be nothing but weight decay."""
OUTLIER_RATIO = 10
"""Work that is this many times stronger than usual is an error."""
MIN_SHARE_OF_PARAMETERS = 0.01
"""For rule 1, the usual strength is taken to be at least this share of the parameters' norm."""
MAX_OPPOSITION = 0.75
"""How strongly work may oppose the others' work, relative to the usual agreement. The exact
opposite of honest work scores 1. The highest score that we saw from an honest learner was 0.63.
"""
AGREEMENT_BONUS = 20.0
"""For rule 5: work that agrees completely with the others may be 1 + AGREEMENT_BONUS times the
usual strength.
"""
HEAVY_WEIGHT_RATIO = 4
"""Rule 4 applies to work whose weight is more than this many times the usual weight."""
MIN_LEARNERS = 3
"""Agreement is only judged with at least this many learners. With two, either could be wrong."""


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
    kept, outliers = _judge_trusted(fragment, numel, trusted, rows, sums, history, outer)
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
    products = [
        [sums.products[row][column] for column in row_of.values()] for row in row_of.values()
    ]
    strengths = [sqrt(sums.products[row][row]) for row in row_of.values()]
    return tuple(zip(row_of, _agreements(products, strengths, min(strengths)), strict=True))


def _judge_trusted(
    fragment: int,
    numel: int,
    claims: Sequence[Claim],
    rows: dict[str, int],
    sums: Sums,
    history: WorkHistory,
    outer: OuterSettings,
) -> tuple[list[Claim], tuple[str, ...]]:
    """Apply rules 1 to 5 of the module's docstring. Returns the claims to merge, with adjusted
    weights and scales, and the names of the claims that broke a rule.

    `usual` is the median strength in this merge. `model_usual` is the same for earlier merges of
    the whole model, converted to this fragment's size. `rows` has each claim's index in `sums`.
    """
    if not claims:
        return [], ()
    model_usual = history.typical(numel)
    norms = {claim.learner: sums.squares[rows[claim.name]] ** 0.5 for claim in claims}
    outliers = _far_too_strong(claims, norms, sums, model_usual)  # rule 1
    kept = [claim for claim in claims if claim.name not in outliers]
    if not kept:
        return _scaled_to_earlier_merges(claims[0], norms[claims[0].learner], sums, outer), outliers

    usual_weight = median_low([claim.weight for claim in kept])
    norms = {claim.learner: norms[claim.learner] for claim in kept}

    # Rule 2. Idle work is only suspicious if it claims many tokens.
    idle_below = IDLE_SHARE * median_high(norms.values())  # with two, use the stronger
    idle = [claim for claim in kept if norms[claim.learner] < idle_below]
    outliers += tuple(
        claim.name for claim in idle if claim.weight > HEAVY_WEIGHT_RATIO * usual_weight
    )
    kept = [claim for claim in kept if claim not in idle]
    strengths = [norms[claim.learner] for claim in kept]
    usual = median_low(strengths)
    if not (usual or model_usual):  # there is no usual strength yet to compare with
        history.keep(fragment, numel, usual, norms)
        return kept, outliers

    are_enough = len(kept) >= MIN_LEARNERS
    agreements = [0.0] * len(kept)
    if are_enough:
        products = [
            [sums.products[rows[one.name]][rows[other.name]] for other in kept] for one in kept
        ]
        agreements = _agreements(products, strengths, usual)
    usual_agreement = median_low(agreements)
    # Rounding both vectors lowers their cosine by the square of the fidelity.
    chance_agreement = (
        CHANCE_AGREEMENT * median_low([FIDELITY[claim.coding] for claim in kept]) ** 2
    )
    can_judge_direction = usual_agreement > chance_agreement
    accepted = []
    for claim, norm, agreement in zip(kept, strengths, agreements, strict=True):
        is_against = can_judge_direction and agreement < -MAX_OPPOSITION * usual_agreement
        if is_against and not claim.has_share:  # rule 3, which is off for non-IID data
            outliers += (claim.name,)
            continue
        is_heavy = claim.weight > HEAVY_WEIGHT_RATIO * usual_weight
        if can_judge_direction and is_heavy and agreement < usual_agreement / 2:  # rule 4
            outliers += (claim.name,)
            claim = replace(claim, weight=usual_weight)
        # Rule 5. With too few learners to measure agreement, any strength counts as earned.
        earned = _earned_strength(usual, agreement) if are_enough else norm
        shortfall = history.shortfall(claim.learner, fragment)
        limit = max(_explained_strength(usual, model_usual, shortfall), earned)
        norms[claim.learner] = min(norm, limit)
        accepted.append(_capped(claim, norm, limit))
    history.keep(fragment, numel, usual, norms)
    return accepted, outliers


def _earned_strength(usual: float, agreement: float) -> float:
    """The strength that agreement justifies (rule 5): 9 times the usual for a cosine of 0.4."""
    return usual * (1 + AGREEMENT_BONUS * max(0.0, agreement))


def _explained_strength(usual: float, model_usual: float, shortfall: float) -> float:
    """The strength that the rest of the model justifies (rule 5).

    `shortfall` is the squared strength that the learner left unused in other fragments. With a
    usual strength of 3 and a shortfall of 16, the result is sqrt(9 + 16) = 5.
    """
    strength: float = (max(usual, model_usual) ** 2 + shortfall) ** 0.5
    return strength


def _capped(claim: Claim, norm: float, limit: float) -> Claim:
    """A copy of a claim whose scale reduces its strength (`norm`) to `limit`, if it is stronger."""
    # With non-IID data, the core may have scaled the work down already.
    strength = norm * min(1.0, claim.scale) if claim.has_share else norm
    scale = claim.scale * limit / strength if strength > limit else claim.scale
    return replace(claim, scale=scale)


def _scaled_to_earlier_merges(
    claim: Claim, norm: float, sums: Sums, outer: OuterSettings
) -> list[Claim]:
    """What to merge if all work broke rule 1: one claim, scaled to the strength of earlier merges.
    The result is empty if those changed nothing.

    Noise then cancels out over many merges, while real work adds up. Momentum amplifies it by at
    most 1 / (1 - momentum), so it can't grow.
    """
    earlier_strength = (1 - outer.momentum) * sums.momentum_squares**0.5
    scale = earlier_strength / norm
    return [replace(claim, scale=scale)] if scale else []


def _agreements(products: list[list[float]], strengths: list[float], usual: float) -> list[float]:
    """The cosine between each pseudo-gradient and the sum of the others, after those that are
    stronger than `usual` were scaled down to it. `products` has the inner product of every pair.
    """
    scales = [min(1.0, usual / norm) if norm else 0.0 for norm in strengths]
    # With x the scaled vectors and S their sum: `with_all` is x·S, `whole` is S·S, `own` is x·x,
    # and `others` is (S - x)·(S - x).
    with_all = [
        scale * fsum(map(mul, row, scales)) for scale, row in zip(scales, products, strict=True)
    ]
    whole = fsum(with_all)
    cosines = []
    for row, scale in enumerate(scales):
        own = scale**2 * products[row][row]
        others = whole - 2 * with_all[row] + own
        cosines.append((with_all[row] - own) / max(1e-30, own * others) ** 0.5)
    return cosines


def _far_too_strong(
    claims: Sequence[Claim], norms: dict[str, float], sums: Sums, model_usual: float
) -> tuple[str, ...]:
    """Pseudo-gradients that break rule 1: they are much stronger than the others and than earlier
    merges, and are also large relative to the parameters.
    """
    per_round = {claim.name: norms[claim.learner] / max(1.0, claim.rounds) for claim in claims}
    usual = max(model_usual, median_low(per_round.values()) if len(per_round) > 1 else 0.0)
    momentum_norm = sums.momentum_squares**0.5
    min_usual = MIN_SHARE_OF_PARAMETERS * sums.parameter_squares**0.5
    if not usual and not momentum_norm:
        return ()  # the first merge: there is nothing to compare with
    limit = min(OUTLIER_RATIO * max(usual, momentum_norm, min_usual), ABSURD_STRENGTH)
    return tuple(name for name, norm in per_round.items() if norm > limit)
