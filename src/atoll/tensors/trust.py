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
(`core/method/guests.py`) are untrusted: they may lie on purpose, and in any number. So each is
compared with the trusted work in its merge, and with nothing else:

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
from dataclasses import dataclass, field, replace
from math import fsum, sqrt
from operator import mul
from statistics import median_high, median_low
from typing import NamedTuple

from atoll.core.ids import USUAL, Coding
from atoll.tensors.settings import OuterSettings

IDLE = 0.01
"""Work below this fraction of the usual strength is assumed to be nothing but weight decay."""
OUTLIER = 10
"""Work that is this many times stronger than usual is an error."""
USUAL_SHARE = 0.01
"""For rule 1, the usual strength is taken to be at least this share of the parameters' norm."""
AGAINST = 0.75
"""How strongly work may oppose the others' work, relative to the usual agreement. The exact
opposite of honest work scores 1. The highest score that we saw from an honest learner was 0.63.
"""
ROOM = 20.0
"""For rule 5: work that agrees completely with the others may be 1 + ROOM times the usual
strength.
"""
RECENT = 8
"""A guest's agreement is averaged over this many merges, because a single one is noisy."""
MIN_AGREEMENT = 1 / 3
"""A guest needs this much of the agreement that trusted learners have with each other."""
ALIKE = 0.3
"""The agreement to expect of a guest if there is only one trusted learner. It is typical for two
learners with the same kind of data.
"""
PEAK_ROOM = 2.0
"""How much larger a guest's largest change may be than the trusted learners'."""
ABSURD = 1e15
"""Work stronger than this is left out even if most learners send it: its squares would overflow."""
MAX_GUESTS = 4096
"""How many guests' agreements are remembered."""
HEAVY_WEIGHT = 4
"""Rule 4 applies to work whose weight is more than this many times the usual weight."""
NOISE = 0.1
"""Agreement up to this may be chance. If sites with very different data agree no more than that,
nobody can tell whose work is wrong."""
FIDELITY: dict[Coding, float] = {USUAL: 1.0, "int2": 0.93}
"""For each coding, the cosine between normally distributed values and their quantized form."""
MIN_LEARNERS = 3
"""Agreement is only judged with at least this many learners. With two, either could be wrong."""


@dataclass(frozen=True, slots=True)
class Claim:
    """What the syncer's core knows about a pseudo-gradient. `name` is the pseudo-gradient's ID."""

    name: str
    weight: float
    """The pseudo-gradient's weight in the average, before the weights are normalized."""
    scale: float = 1.0
    """A factor for the pseudo-gradient's values, on top of its share of the average."""
    rounds: float = 1.0
    """How many rounds' worth of steps it contains."""
    is_guest: bool = False
    has_share: bool = False
    """Whether the sites' data is non-IID, so that work is weighted by each site's share of the
    data.
    """
    coding: Coding = USUAL

    @property
    def learner(self) -> str:
        """The learner's name, which is the first part of the pseudo-gradient's ID."""
        return self.name.partition(".")[0]


@dataclass(frozen=True, slots=True)
class Sums:
    """The norms and inner products of a merge's pseudo-gradients, in the order of their claims.
    Buffers are not measured.
    """

    squares: tuple[float, ...]
    """Each pseudo-gradient's exact squared norm. It may be infinite."""
    products: tuple[tuple[float, ...], ...]
    """The inner product of every pair, and of each with itself, possibly over a subset of the
    fragment's values. If the merge has a guest, all values must be used: it could hide bad values
    in the rest.
    """
    peaks: tuple[float, ...]
    """Each pseudo-gradient's largest absolute value. Only needed if the merge has a guest."""
    parameter_squares: float
    momentum_squares: float
    """The squared norms of the parameters and of the outer momentum. Estimates will do."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """A coefficient for each pseudo-gradient, in the order of the claims. Skip one whose
    coefficient is 0, because its values may overflow. All coefficients may be 0.
    """

    parameters: tuple[float, ...]
    """The merged pseudo-gradient is sum(coefficient * pseudo-gradient)."""
    buffers: tuple[float, ...]
    """The new buffers are old + sum(coefficient * (sent - old))."""
    outliers: tuple[str, ...] = ()
    """The pseudo-gradients that broke a rule, and were left out or given less influence."""
    cosines: tuple[tuple[str, float], ...] = field(default=(), compare=False)
    """For each trusted learner that broke no rule, the cosine between its work and the others'."""


class _PastMerge(NamedTuple):
    """A fragment's size, the usual strength in its last merge, and each learner's after capping."""

    numel: int
    usual: float
    norms: dict[str, float]


class WorkHistory:
    """Remembers how strong the work was in each fragment's last merge, and how well each guest has
    agreed recently. A run has one history for all fragments.
    """

    def __init__(self) -> None:
        self._merges: dict[int, _PastMerge] = {}
        self._agreements: dict[str, list[float]] = {}

    def record_agreement(self, guest: str, agreement: float) -> float:
        """Note a guest's agreement, and return its mean over the recent merges."""
        recent = [*self._agreements.pop(guest, ()), agreement][-RECENT:]
        self._agreements[guest] = recent
        if len(self._agreements) > MAX_GUESTS:  # an invite for a pattern allows any number of names
            del self._agreements[next(iter(self._agreements))]
        return fsum(recent) / len(recent)

    def keep(self, fragment: int, numel: int, usual: float, norms: dict[str, float]) -> None:
        """Remember a merge's usual strength, and each learner's strength after capping."""
        if usual < ABSURD:  # a new dict, because other merges may be reading this one
            self._merges = {**self._merges, fragment: _PastMerge(numel, usual, norms)}

    def typical(self, numel: int) -> float:
        """The usual strength in the whole model, for a fragment of this size."""
        merges = self._merges.values()
        squares = fsum(merge.usual**2 for merge in merges)
        known_numel = sum(merge.numel for merge in merges)
        return (squares / known_numel * numel) ** 0.5 if known_numel else 0.0

    def shortfall(self, learner: str, fragment: int) -> float:
        """How much less than usual a learner changed the other fragments, as a sum of squares."""
        others = [merge for number, merge in self._merges.items() if number != fragment]
        shortfall = fsum(usual**2 - norms.get(learner, usual) ** 2 for _, usual, norms in others)
        return max(0.0, shortfall)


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
        guests = _judge_guests(claims, rows, nonzero, sums, history)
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
    """Compute `Verdict.cosines`. Every learner's work counts the same here, whatever its
    strength.
    """
    found = {claim.learner: rows[claim.name] for claim in claims}
    found = {name: row for name, row in found.items() if 0 < sums.products[row][row] < ABSURD**2}
    if len(found) < 2:
        return ()
    products = [[sums.products[row][column] for column in found.values()] for row in found.values()]
    strengths = [sqrt(sums.products[row][row]) for row in found.values()]
    return tuple(zip(found, _agreements(products, strengths, min(strengths)), strict=True))


class _GuestVerdict(NamedTuple):
    coefficients: dict[int, float]
    """The coefficient of each guest's work that is merged, by its index in `Sums`."""
    strength: float
    """What the guests add together, as a share of the trusted work's strength."""
    outliers: tuple[str, ...]


def _judge_guests(
    claims: Sequence[Claim],
    rows: dict[str, int],
    trusted_shares: dict[int, float],
    sums: Sums,
    history: WorkHistory,
) -> _GuestVerdict:
    """Apply the module docstring's rules for guests. `claims` includes the trusted learners'."""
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
            strength = sqrt(sums.squares[row]) / reference.strength
            peak = sums.peaks[row] / (PEAK_ROOM * reference.peak)
            coefficients[row] = share * min(guest.scale, 1 / max(strength, peak))
            added_strength += coefficients[row] * strength
    return _GuestVerdict(coefficients, added_strength, outliers)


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
        self.peak = fsum(share * sums.peaks[row] for row, share in shares.items())
        among = [share * self._cosine(row) for row, share in shares.items() if len(shares) > 1]
        self._expected = max(NOISE, fsum(among) / fsum(shares.values())) if among else ALIKE
        """How well the trusted learners agree with each other."""

    def agreement(self, row: int) -> float:
        """The agreement of the work at index `row` with the trusted learners, relative to their
        agreement with each other: 1 means just as good.
        """
        is_usable = 0 < self._sums.squares[row] < ABSURD**2
        return self._cosine(row) / self._expected if is_usable else 0.0

    def _cosine(self, row: int) -> float:
        """The weighted mean of the cosines between this work and each other trusted one."""
        norms, products = self._norms, self._sums.products[row]
        others = {other: share for other, share in self._shares.items() if other != row}
        along = fsum(share * products[other] / norms[other] for other, share in others.items())
        return along / fsum(others.values()) / norms[row]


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
    """
    if not claims:
        return [], ()
    # `typical` is the usual strength in the whole model, and `usual` is this merge's.
    typical = history.typical(numel)
    norms = {claim.learner: sums.squares[rows[claim.name]] ** 0.5 for claim in claims}
    outliers = _far_too_strong(claims, norms, sums, typical)  # rule 1
    kept = [claim for claim in claims if claim.name not in outliers]
    if not kept:
        return _scaled_to_earlier_merges(claims[0], norms[claims[0].learner], sums, outer), outliers

    usual_weight = median_low([claim.weight for claim in kept])
    norms = {claim.learner: norms[claim.learner] for claim in kept}

    # Rule 2. Idle work is only suspicious if it claims many tokens.
    least = IDLE * median_high(norms.values())  # with two, use the stronger
    idle = [claim for claim in kept if norms[claim.learner] < least]
    outliers += tuple(claim.name for claim in idle if claim.weight > HEAVY_WEIGHT * usual_weight)
    kept = [claim for claim in kept if claim not in idle]
    strengths = [norms[claim.learner] for claim in kept]
    usual = median_low(strengths)
    if not (usual or typical):  # there is no usual strength yet to compare with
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
    noise = NOISE * median_low([FIDELITY[claim.coding] for claim in kept]) ** 2
    can_judge_direction = usual_agreement > noise
    accepted = []
    for claim, norm, agreement in zip(kept, strengths, agreements, strict=True):
        is_against = can_judge_direction and agreement < -AGAINST * usual_agreement
        if is_against and not claim.has_share:  # rule 3
            outliers += (claim.name,)
            continue
        is_heavy = claim.weight > HEAVY_WEIGHT * usual_weight
        if can_judge_direction and is_heavy and agreement < usual_agreement / 2:  # rule 4
            outliers += (claim.name,)
            claim = replace(claim, weight=usual_weight)
        # Rule 5. The limit is the largest strength that any of its three reasons explains. With too
        # few learners to measure agreement, any strength counts as earned.
        earned = usual * (1 + ROOM * max(0.0, agreement)) if are_enough else norm
        shortfall = history.shortfall(claim.learner, fragment)
        limit = max((max(usual, typical) ** 2 + shortfall) ** 0.5, earned)
        norms[claim.learner] = min(norm, limit)
        accepted.append(_capped(claim, norm, limit))
    history.keep(fragment, numel, usual, norms)
    return accepted, outliers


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
    before = (1 - outer.momentum) * sums.momentum_squares**0.5
    scale = before / norm
    return [replace(claim, scale=scale)] if scale else []


def _agreements(products: list[list[float]], strengths: list[float], usual: float) -> list[float]:
    """The cosine between each pseudo-gradient and the sum of the others, after those that are too
    strong were scaled down.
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
    claims: Sequence[Claim], norms: dict[str, float], sums: Sums, typical: float
) -> tuple[str, ...]:
    """Pseudo-gradients that break rule 1: they are much stronger than the others and than earlier
    merges, and are also large relative to the parameters.
    """
    per_round = {claim.name: norms[claim.learner] / max(1.0, claim.rounds) for claim in claims}
    usual = max(typical, median_low(per_round.values()) if len(per_round) > 1 else 0.0)
    of_momentum = sums.momentum_squares**0.5
    least = USUAL_SHARE * sums.parameter_squares**0.5
    if not usual and not of_momentum:
        return ()  # the first merge: there is nothing to compare with
    limit = min(OUTLIER * max(usual, of_momentum, least), ABSURD)
    return tuple(name for name, norm in per_round.items() if norm > limit)
