"""Limits what a single learner can do to the model, by comparing its work with that of the others.

Nobody can tell whether a displacement is good. But honest ones have about the same *strength*
(their norm), and they *agree*: each has a positive cosine with the sum of the others. "Usual" means
the median in this merge. `judge` never sees a tensor, only a few `Sums` that a merger has measured.
It applies these rules in order:

1. Work that is ten times as strong as usual comes from a broken device or loop. It is left out.
2. Work that changes almost nothing is left out, so that it doesn't dilute the others. That happens
   in reinforcement learning, at a site where all answers get the same reward.
3. Work that points in the opposite direction to the others' work is left out, if there are at least
   three learners.
4. More tokens mean less noise, so a learner that claims many more tokens than the others needs at
   least half the usual agreement. Otherwise it only gets the usual weight.
5. Work that is stronger than usual is scaled down, unless one of these explains it:
   - It agrees with the others. Say that the usual strength is 1. Noise of strength 9 is then
     scaled down to 1. But the work of a learner that is 20 times as fast, with strength 8 and a
     cosine of 0.4, counts in full.
   - That strength is usual in the model as a whole. The embeddings of rare tokens hardly change,
     until a learner encounters one of those tokens.
   - Its learner changes other fragments less than usual. A site with Greek texts changes the
     embeddings of Greek letters, and nobody else does.

These rules are enough to handle accidents. Guests (`core/guests.py`) may lie on purpose, so three
more rules apply to them:

6. A guest is left out if its recent work is unrelated to the others'. This would also exclude the
   Greek site if it were a guest, because its work looks just like noise. The status then advises
   inviting the site as trusted.
7. A liar can agree with the others, and add something of its own. So however well a guest agrees,
   its work may be only slightly stronger than that of a trusted learner or the majority. This
   applies even if there are only two learners.
8. If a merge has one trusted learner and one guest, the trusted learner is assumed to be right. The
   guest may cancel at most half of that learner's work, and is left out if it sends roughly the
   opposite.

So a learner that sends nonsense, or lies, only changes the model by about its share.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import fsum, inf
from operator import add, mul
from statistics import median_high, median_low

from atoll.core.guests import highest_backed
from atoll.tensors.settings import OuterSettings

IDLE = 0.01
"""Work below this fraction of the usual strength is assumed to be nothing but weight decay."""
STRAY = 10
"""Work that is this many times stronger than usual is an error."""
USUAL_SHARE = 0.01
"""For rule 1, the usual strength is taken to be at least this share of the parameters' norm."""
AGAINST = 0.75
"""How strongly work may oppose the others' work, relative to the usual agreement. The exact
opposite of honest work scores 1. The highest score that we saw from an honest learner was 0.63.
"""
ROOM = 20.0
"""Work that agrees completely with the others may be 1 + ROOM times the usual strength."""
GUEST_ROOM = 1.5
"""Agreement lets a guest's work reach at most this many times the backed strength. It is above 1
because late work contains two rounds of steps.
"""
RECENT, MIN_AGREEMENT = 8, 1 / 3
"""Averaged over its last 8 merges, a guest needs a third of the usual agreement."""
ABSURD = 1e15
"""Work stronger than this is left out even if most learners send it: its squares would overflow."""
MAX_GUESTS = 4096
"""How many guests' agreements are remembered."""
BOLD = 4
"""Rule 4 applies to work whose weight is more than this many times the usual weight."""
NOISE = 0.1
"""Agreement up to this may be chance. If sites with very different data agree no more than that,
nobody can tell whose work is wrong."""
MIN_LEARNERS = 3
"""With two learners, nobody can tell which one is wrong."""


@dataclass(frozen=True, slots=True)
class Claim:
    """What the core knows about a contribution. `name` is its cut's ID."""

    name: str
    weight: float
    scale: float = 1.0
    rounds: float = 1.0
    """How many rounds' worth of steps it contains."""
    is_guest: bool = False
    is_backed: bool = True
    """False if the merge has only guests, and they are a minority of the run."""

    @property
    def learner(self) -> str:
        """The learner's name, which is the first part of the cut's ID."""
        return self.name.partition(".")[0]


@dataclass(frozen=True, slots=True)
class Sums:
    """What was measured of a merge's contributions, in the order of their claims. Buffers are not
    measured. The sums of a fragment's parts add up to those of the fragment.
    """

    squares: tuple[float, ...]
    """Each contribution's exact squared norm. It may be infinite."""
    products: tuple[tuple[float, ...], ...]
    """The inner product of every pair, and of each with itself, over a sample of the fragment. If
    the merge has a guest, the sample must be the whole fragment: a liar could hide in the rest.
    """
    parameter_squares: float
    momentum_squares: float
    """The squared norms of the parameters and of the outer momentum. Estimates will do."""

    def __add__(self, other: Sums) -> Sums:
        rows = zip(self.products, other.products, strict=True)
        return Sums(
            tuple(map(add, self.squares, other.squares)),
            tuple(tuple(map(add, ours, theirs)) for ours, theirs in rows),
            self.parameter_squares + other.parameter_squares,
            self.momentum_squares + other.momentum_squares,
        )


@dataclass(frozen=True, slots=True)
class Verdict:
    """A coefficient for each contribution, in the order of the claims. Skip a contribution whose
    coefficient is 0, because its values may overflow. All coefficients may be 0.
    """

    parameters: tuple[float, ...]
    """The merged work is sum(coefficient * work)."""
    buffers: tuple[float, ...]
    """The new buffers are old + sum(coefficient * (sent - old))."""
    strays: tuple[str, ...] = ()
    """The contributions that broke a rule, and were left out or given less influence."""


class WorkHistory:
    """How strong the work was in each fragment's last merge. All fragments share one of these."""

    def __init__(self) -> None:
        self._merges: dict[int, tuple[int, float, dict[str, float]]] = {}
        self._agreements: dict[str, list[tuple[float, float]]] = {}

    def is_unrelated(self, guest: str, agreement: float, expected: float) -> bool:
        """Note a guest's agreement, and say whether it was too low in its recent merges."""
        recent = [*self._agreements.pop(guest, ()), (agreement, expected)][-RECENT:]
        self._agreements[guest] = recent
        if len(self._agreements) > MAX_GUESTS:  # an invite for a pattern allows any number of names
            del self._agreements[next(iter(self._agreements))]
        own, usual = (fsum(each) / len(recent) for each in zip(*recent, strict=True))
        return usual > NOISE and own < MIN_AGREEMENT * usual

    def keep(self, fragment: int, numel: int, usual: float, sizes: dict[str, float]) -> None:
        """Remember a merge's usual strength, and each learner's strength after capping."""
        if usual < ABSURD:  # a new dict, because other merges may be reading this one
            self._merges = {**self._merges, fragment: (numel, usual, sizes)}

    def typical(self, numel: int) -> float:
        """The usual strength in the whole model, for a fragment of this size."""
        merges = self._merges.values()
        whole, known = fsum(usual**2 for _, usual, _ in merges), sum(n for n, _, _ in merges)
        return (whole / known * numel) ** 0.5 if known else 0.0

    def last(self, fragment: int, numel: int) -> float:
        """The usual strength in the fragment's last merge; infinity before the first merge."""
        _, usual, _ = self._merges.get(fragment, (0, 0.0, {}))
        return max(usual, self.typical(numel)) or inf

    def spared(self, learner: str, fragment: int) -> float:
        """How much less than usual a learner changed the other fragments, as a sum of squares."""
        others = [merge for each, merge in self._merges.items() if each != fragment]
        spared = fsum(usual**2 - sizes.get(learner, usual) ** 2 for _, usual, sizes in others)
        return max(0.0, spared)


def judge(
    fragment: int,
    numel: int,
    claims: Sequence[Claim],
    sums: Sums,
    history: WorkHistory,
    outer: OuterSettings,
) -> Verdict:
    """Decide how much of each contribution to merge, and note this merge in `history`. `outer` has
    the settings for this version.
    """
    kept, strays = _believed(fragment, numel, claims, sums, history, outer)
    found, names = as_claimed(kept), [each.name for each in kept]
    parameters, buffers = (
        tuple(values[names.index(each.name)] if each.name in names else 0.0 for each in claims)
        for values in (found.parameters, found.buffers)
    )
    return Verdict(parameters, buffers, strays)


def as_claimed(claims: Sequence[Claim]) -> Verdict:
    """The weighted mean, without any checks.

    Buffers may change by any factor, so they can't be judged, and one variance of 1e30 ruins a
    model. So guests have no say in them.
    """
    total = fsum(each.weight for each in claims)
    trusted = fsum(each.weight for each in claims if not each.is_guest)
    return Verdict(
        tuple(each.weight / total * each.scale for each in claims),
        tuple(0.0 if each.is_guest else each.weight / trusted * each.scale for each in claims),
    )


def _believed(
    fragment: int,
    numel: int,
    claims: Sequence[Claim],
    sums: Sums,
    lately: WorkHistory,
    outer: OuterSettings,
) -> tuple[list[Claim], tuple[str, ...]]:
    """The contributions to merge, and the names of those that broke a rule."""
    typical = lately.typical(numel)
    rows = {each.name: row for row, each in enumerate(claims)}
    strays = _far_too_strong(claims, sums, typical)  # rule 1
    kept = [each for each in claims if each.name not in strays]
    if not kept:
        return [_like_earlier_merges(claims[0], sums, outer)], strays

    usual_weight = median_low([each.weight for each in kept])
    guests = {each.learner for each in kept if each.is_guest}
    sizes = {each.learner: sums.squares[rows[each.name]] ** 0.5 for each in kept}
    backed = highest_backed(sizes, guests)

    # Rule 2. Idle work is only suspicious if it comes from a guest, or claims many tokens.
    least = IDLE * min(backed, median_high(sizes.values()))  # with two, use the stronger
    idle = [each for each in kept if sizes[each.learner] < least]
    strays += tuple(e.name for e in idle if e.is_guest or e.weight > BOLD * usual_weight)
    kept = [each for each in kept if not sizes[each.learner] < least]
    strengths = [sizes[each.learner] for each in kept]
    usual = median_low(strengths)
    if not (usual or typical):
        lately.keep(fragment, numel, usual, sizes)
        return kept, strays

    # With nobody to compare to, a guest could double its strength at every merge.
    ceiling = inf if kept[0].is_backed else lately.last(fragment, numel)
    products = [[sums.products[rows[a.name]][rows[b.name]] for b in kept] for a in kept]
    others = _Others(fragment, kept, strengths, products, usual_weight, backed, typical, lately)
    found = []
    for each, size in zip(kept, strengths, strict=True):
        if others.is_contradicted(each):
            strays += (each.name,)
            continue
        if others.claims_too_much(each):
            strays += (each.name,)
            each = replace(each, weight=usual_weight)
        limit = min(others.strongest(each, size), GUEST_ROOM * ceiling)
        sizes[each.learner] = min(size, limit)
        found.append(replace(each, scale=each.scale * limit / size) if size > limit else each)
    if ceiling == inf:  # unbacked guests must not define the usual strength
        lately.keep(fragment, numel, usual, sizes)
    return found or [replace(kept[0], scale=0.0)], strays


class _Others:
    """Rules 3 to 8, which compare a contribution with the others in its merge."""

    def __init__(
        self,
        fragment: int,
        kept: list[Claim],
        strengths: list[float],
        products: list[list[float]],
        usual_weight: float,
        backed: float,
        typical: float,
        lately: WorkHistory,
    ) -> None:
        self._fragment, self._lately = fragment, lately
        self._usual, self._typical, self._backed = median_low(strengths), typical, backed
        self._usual_weight = usual_weight
        self._are_enough = len(kept) >= MIN_LEARNERS
        trusted = [each for each in kept if not each.is_guest]
        self._partner = trusted[0] if len(kept) == 2 and len(trusted) == 1 else None
        """The trusted learner, if the merge has just that one and a guest."""
        agreements = [0.0] * len(kept)
        if self._are_enough or self._partner:
            agreements = _agreements(products, strengths, self._usual)
        self._agreement = {each.name: a for each, a in zip(kept, agreements, strict=True)}
        self._usual_agreement = median_low(agreements)
        self._do_agree = self._are_enough and self._usual_agreement > NOISE

    def is_contradicted(self, each: Claim) -> bool:
        """Whether to leave a contribution out: rules 6, 8 and 3."""
        agreement = self._agreement[each.name]
        if each.is_guest and self._are_enough:
            # Less data means more noise, so a slow guest isn't expected to agree as well.
            expected = self._usual_agreement * min(1.0, each.weight / self._usual_weight) ** 0.5
            if self._lately.is_unrelated(each.learner, agreement, expected):
                return True
        if each.is_guest and self._partner:
            return agreement < -AGAINST
        return self._do_agree and agreement < -AGAINST * self._usual_agreement

    def claims_too_much(self, each: Claim) -> bool:
        """Rule 4."""
        is_bold = each.weight > BOLD * self._usual_weight
        return self._do_agree and is_bold and self._agreement[each.name] < self._usual_agreement / 2

    def strongest(self, each: Claim, size: float) -> float:
        """The maximum strength allowed for a contribution: rules 5, 7 and 8."""
        agreement = self._agreement[each.name]
        earned = self._usual * (1 + ROOM * max(0.0, agreement)) if self._are_enough else size
        if each.is_guest:
            earned = min(earned, GUEST_ROOM * self._backed)
        spared = self._lately.spared(each.learner, self._fragment)
        limit: float = max((max(self._usual, self._typical) ** 2 + spared) ** 0.5, earned)
        if each.is_guest and self._partner and agreement < 0:
            pull = self._backed * self._partner.weight * self._partner.scale
            limit = min(limit, pull / 2 / (-agreement * each.weight * each.scale))
        return limit


def _like_earlier_merges(lone: Claim, sums: Sums, outer: OuterSettings) -> Claim:
    """A merge's only contribution is far too strong: scale it to the strength of earlier merges.

    Noise then cancels out over many merges, while real work adds up. A liar's work would add up
    too, so an unbacked guest's work is scaled to zero.
    """
    usual = (1 - outer.momentum**2) * sums.momentum_squares**0.5
    return replace(lone, scale=usual / sums.squares[0] ** 0.5 if lone.is_backed else 0.0)


def _agreements(products: list[list[float]], strengths: list[float], usual: float) -> list[float]:
    """The cosine between each contribution and the sum of the others, after those that are too
    strong were scaled down.
    """
    scales = [min(1.0, usual / size) if size else 0.0 for size in strengths]
    with_all = [
        scale * fsum(map(mul, row, scales)) for scale, row in zip(scales, products, strict=True)
    ]
    whole, cosines = fsum(with_all), []
    for row, scale in enumerate(scales):
        own = scale**2 * products[row][row]
        others = whole - 2 * with_all[row] + own
        cosines.append((with_all[row] - own) / max(1e-30, own * others) ** 0.5)
    return cosines


def _far_too_strong(claims: Sequence[Claim], sums: Sums, typical: float) -> tuple[str, ...]:
    """Contributions that break rule 1: they are much stronger than the others and than earlier
    merges, and are also large relative to the parameters.
    """
    pairs = zip(claims, sums.squares, strict=True)
    found = {each.name: squares**0.5 / max(1.0, each.rounds) for each, squares in pairs}
    usual = max(typical, median_low(found.values()) if len(found) > 1 else 0.0)
    before, room = sums.momentum_squares**0.5, USUAL_SHARE * sums.parameter_squares**0.5
    if not usual and not before:
        return ()  # the first merge: there is nothing to compare with
    limit = min(STRAY * max(usual, before, room), ABSURD)
    return tuple(name for name, size in found.items() if size > limit)
