"""The rules for the pseudo-gradients (*work*) of trusted learners. `trust.judge` applies them.

Nobody can tell whether a pseudo-gradient is good. But honest ones have about the same *strength*
(their norm), and they *agree*: each has a positive cosine with the sum of the others. "Usual" means
the median in this merge. These rules apply in order:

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
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import fsum
from operator import mul
from statistics import median_high, median_low

from atoll.tensors.settings import OuterSettings
from atoll.tensors.trust_records import (
    ABSURD_STRENGTH,
    CHANCE_AGREEMENT,
    FIDELITY,
    Claim,
    Sums,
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


class TrustedRules:
    """Applies the rules to one merge of a fragment with `numel` values. Call `apply` once.

    A `Claim` describes one pseudo-gradient. The rules may lower its `weight` in the average, which
    grows with its tokens, or its `scale`, a factor for its values. `sums` has the pseudo-gradients'
    squared norms and inner products, and `rows` maps each claim's name to its index there.
    """

    def __init__(
        self, fragment: int, numel: int, rows: dict[str, int], sums: Sums, history: WorkHistory
    ) -> None:
        self._fragment, self._numel = fragment, numel
        self._rows, self._sums, self._history = rows, sums, history
        self._model_usual = history.usual_in_model(numel)
        """The usual strength in earlier merges of the whole model, for a fragment of this size."""
        self._norms: dict[str, float] = {}
        """The strength of each learner's work, by the learner's name."""
        self.outliers: tuple[str, ...] = ()
        """The names of the claims that broke a rule."""

    def apply(self, claims: Sequence[Claim], outer: OuterSettings) -> list[Claim]:
        """Return the claims to merge, with adjusted weights and scales, and update the history."""
        if not claims:
            return []
        self._norms = {
            claim.learner: self._sums.squares[self._rows[claim.name]] ** 0.5 for claim in claims
        }
        # Rule 1.
        self.outliers = _far_too_strong(claims, self._norms, self._sums, self._model_usual)
        kept = [claim for claim in claims if claim.name not in self.outliers]
        if not kept:
            first = claims[0]
            return _scaled_to_earlier_merges(first, self._norms[first.learner], self._sums, outer)
        usual_weight = median_low([claim.weight for claim in kept])
        # The history also gets the work that rules 2 and 3 leave out.
        norms_for_history = {claim.learner: self._norms[claim.learner] for claim in kept}

        # Rule 2.
        active = self._without_idle(kept, usual_weight)
        usual = median_low([self._norms[claim.learner] for claim in active])
        if not usual and not self._model_usual:  # there is no strength yet to compare with
            self._history.record_merge(self._fragment, self._numel, usual, norms_for_history)
            return active

        # Rules 3 and 4, then rule 5 for each claim that remains.
        accepted = []
        for claim, agreement in self._judge_directions(active, usual, usual_weight):
            norm = self._norms[claim.learner]
            # With too few learners to measure agreement, any strength counts as earned.
            earned = _earned_strength(usual, agreement) if len(active) >= MIN_LEARNERS else norm
            limit = max(self._explained_strength(claim, usual), earned)
            norms_for_history[claim.learner] = min(norm, limit)
            accepted.append(_capped(claim, norm, limit))
        self._history.record_merge(self._fragment, self._numel, usual, norms_for_history)
        return accepted

    def _without_idle(self, claims: list[Claim], usual_weight: float) -> list[Claim]:
        """Rule 2. Idle work only counts as an outlier if it claims many tokens."""
        norms = {claim.learner: self._norms[claim.learner] for claim in claims}
        idle_below = IDLE_SHARE * median_high(norms.values())  # with two, use the stronger
        idle = [claim for claim in claims if norms[claim.learner] < idle_below]
        self.outliers += tuple(claim.name for claim in idle if _is_heavy(claim, usual_weight))
        return [claim for claim in claims if claim not in idle]

    def _judge_directions(
        self, claims: list[Claim], usual: float, usual_weight: float
    ) -> Iterator[tuple[Claim, float]]:
        """Rules 3 and 4. Yields each claim that remains, with its agreement."""
        agreements = [0.0] * len(claims)
        if len(claims) >= MIN_LEARNERS:
            rows = [self._rows[claim.name] for claim in claims]
            strengths = [self._norms[claim.learner] for claim in claims]
            agreements = agreements_among(rows, self._sums, strengths, usual)
        usual_agreement = median_low(agreements)
        # Directions can't be judged if the usual agreement may be mere chance. Coarse quantization
        # lowers that threshold: a vector's *fidelity* is its cosine with its quantized form, and
        # quantizing two vectors multiplies their cosine by the square of the fidelity.
        usual_fidelity = median_low([FIDELITY[claim.coding] for claim in claims])
        can_judge = usual_agreement > CHANCE_AGREEMENT * usual_fidelity**2
        for claim, agreement in zip(claims, agreements, strict=True):
            is_opposed = can_judge and agreement < -MAX_OPPOSITION * usual_agreement
            agrees_little = can_judge and agreement < usual_agreement / 2
            is_non_iid = claim.has_share
            if is_opposed and not is_non_iid:  # rule 3
                self.outliers += (claim.name,)
            elif agrees_little and _is_heavy(claim, usual_weight):  # rule 4
                self.outliers += (claim.name,)
                yield replace(claim, weight=usual_weight), agreement
            else:
                yield claim, agreement

    def _explained_strength(self, claim: Claim, usual: float) -> float:
        """The strength that the rest of the model justifies (rule 5).

        The shortfall is the squared strength that the learner left unused in other fragments. With
        a usual strength of 3 and a shortfall of 16, the result is sqrt(9 + 16) = 5.
        """
        shortfall = self._history.shortfall(claim.learner, self._fragment)
        strength: float = (max(usual, self._model_usual) ** 2 + shortfall) ** 0.5
        return strength


def _is_heavy(claim: Claim, usual_weight: float) -> bool:
    return claim.weight > HEAVY_WEIGHT_RATIO * usual_weight


def _earned_strength(usual: float, agreement: float) -> float:
    """The strength that agreement justifies (rule 5): 9 times the usual for a cosine of 0.4."""
    return usual * (1 + AGREEMENT_BONUS * max(0.0, agreement))


def _capped(claim: Claim, norm: float, limit: float) -> Claim:
    """A copy of a claim whose scale reduces its strength (`norm`) to `limit`, if it is stronger."""
    is_non_iid = claim.has_share  # then the syncer's core may have scaled the work down already
    strength = norm * min(1.0, claim.scale) if is_non_iid else norm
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


def agreements_among(
    rows: list[int], sums: Sums, strengths: list[float], usual: float
) -> list[float]:
    """The cosine between each pseudo-gradient and the sum of the others, after those that are
    stronger than `usual` were scaled down to it. `rows` has their indices in `sums`.
    """
    products = [[sums.products[row][column] for column in rows] for row in rows]
    scales = [min(1.0, usual / norm) if norm else 0.0 for norm in strengths]
    # Let x be one of the scaled vectors, and S the sum of all. We need the cosine of x and S - x.
    dots_with_sum = [  # x·S for each x
        scale * fsum(map(mul, row, scales)) for scale, row in zip(scales, products, strict=True)
    ]
    sum_squares = fsum(dots_with_sum)  # S·S
    cosines = []
    for index, scale in enumerate(scales):
        own_squares = scale**2 * products[index][index]  # x·x
        others_squares = sum_squares - 2 * dots_with_sum[index] + own_squares  # (S - x)·(S - x)
        dot_with_others = dots_with_sum[index] - own_squares  # x·(S - x)
        cosines.append(dot_with_others / max(1e-30, own_squares * others_squares) ** 0.5)
    return cosines


def _far_too_strong(
    claims: Sequence[Claim], norms: dict[str, float], sums: Sums, model_usual: float
) -> tuple[str, ...]:
    """Rule 1: the names of the claims that are much stronger than the others and than earlier
    merges, and are also large relative to the parameters.
    """
    # Work may hold the steps of several rounds, and may be that much stronger.
    per_round = {claim.name: norms[claim.learner] / max(1.0, claim.rounds) for claim in claims}
    merge_usual = median_low(per_round.values()) if len(per_round) > 1 else 0.0
    usual = max(model_usual, merge_usual)
    momentum_norm = sums.momentum_squares**0.5
    min_usual = MIN_SHARE_OF_PARAMETERS * sums.parameter_squares**0.5
    if not usual and not momentum_norm:
        return ()  # the first merge: there is nothing to compare with
    # Beyond `ABSURD_STRENGTH`, squares could overflow, however usual such work is.
    limit = min(OUTLIER_RATIO * max(usual, momentum_norm, min_usual), ABSURD_STRENGTH)
    return tuple(name for name, norm in per_round.items() if norm > limit)
