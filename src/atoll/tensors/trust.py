"""Limits what a single learner can do to the model, by comparing its work with that of the others.

Nobody can tell whether a displacement is good. But honest ones are about equally strong, and point
in similar directions. So there are seven rules:

* Work that changes almost nothing doesn't count, so it doesn't slow down the others. That happens
  in reinforcement learning, at a site where all answers get the same reward.
* Work that is ten times as strong as usual comes from a broken device or loop. It is left out.
* Work that points against all others is left out, if there are at least three learners.
* Work may be stronger than usual if it agrees with the others. Say that the usual strength is 1.
  Noise of strength 9 then counts as 1. But the work of an island that is 20 times as fast, with
  strength 8 and a cosine of 0.4 to the others, counts in full.
* Work may always be as strong as is usual in the whole model. The embeddings of rare tokens hardly
  change, until a learner meets such a token.
* Work may also be stronger if its learner changes other fragments less than usual. A site with
  Greek texts changes the embeddings of Greek letters, and nobody else does.
* A learner that claims many more tokens than others has to agree with them at least half as well as
  they do, because more tokens mean less chance. Otherwise its work weighs the same as theirs.

That is enough against accidents. Guests (`core/guests.py`) may lie on purpose, so they have three
more rules:

* A liar can agree with the others, and add something of its own. So a guest's work may be only a
  little stronger than that of a trusted learner, or of the majority. This holds with two learners.
* A guest whose recent work doesn't agree with the others' is left out. That would hit the Greek
  site too, whose work looks just like noise. The status then says to invite it as trusted.
* Of two learners, the trusted one is right. The guest may cancel half of its work at most, and is
  left out if it sends about the opposite.

So a learner that sends nonsense, or lies, only changes the model by about its share.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import fsum, hypot, inf
from statistics import median_high, median_low

import torch
from torch import Tensor

from atoll.core.guests import most
from atoll.tensors.codecs import Payload, chunk_bounds, decode_range, sections, split, strength
from atoll.tensors.pieces import FragmentLayout
from atoll.tensors.settings import Codec, OuterSettings

IDLE = 0.01
"""Work that is this much weaker than usual is only weight decay."""
STRAY = 10
"""Work that is this many times stronger than usual is an error."""
USUAL_SHARE = 0.01
"""A merge may change a fragment by this share without any doubt."""
AGAINST = 0.75
"""The strongest disagreement, as a share of the usual agreement. The opposite of honest work has 1.
The highest value of an honest learner was 0.63, once."""
ROOM = 20.0
"""Work that agrees completely with the others may be this much stronger."""
GUEST_ROOM = 1.5
"""The same for a guest. It needs some room, because late work has the steps of two rounds."""
RECENT, LEAST_AGREEMENT = 8, 1 / 3
"""Over its last merges, at most this many, a guest needs this share of the usual agreement."""
ABSURD = 1e15
"""Stronger work is left out even if it is the majority, because its squares would overflow."""
MOST_GUESTS = 4096
"""How many guests' agreements are remembered."""
BOLD = 4
"""Work with more than this many times the usual weight has to agree with the others."""
NOISE = 0.1
"""Agreement up to this may be chance. If sites with very different data agree no more than that,
nobody can tell whose work is wrong."""
FEWEST = 3
"""With two learners, nobody can tell which one is wrong."""
LOOKS = 8
"""One in this many chunks of a large fragment is compared."""


@dataclass(frozen=True, slots=True)
class Displacement:
    """A displacement, still encoded, and how it counts. `name` is that of its cut."""

    name: str
    codec: Codec
    payload: Payload
    weight: float
    scale: float = 1.0
    rounds: float = 1.0
    """How many rounds of steps are in it."""
    is_guest: bool = False
    is_backed: bool = True
    """False if the merge has only guests, and they are a minority of the run."""

    @property
    def learner(self) -> str:
        """The name of a cut starts with its learner."""
        return self.name.partition(".")[0]


class Strengths:
    """How strong the work in the last merge of each fragment was. A run has one for all of them."""

    def __init__(self) -> None:
        self._merges: dict[FragmentLayout, tuple[float, dict[str, float]]] = {}
        self._agreements: dict[str, list[tuple[float, float]]] = {}

    def is_unrelated(self, guest: str, agreement: float, expected: float) -> bool:
        """Note a guest's agreement, and say whether it was too low in its recent merges."""
        recent = [*self._agreements.pop(guest, ()), (agreement, expected)][-RECENT:]
        self._agreements[guest] = recent
        if len(self._agreements) > MOST_GUESTS:  # an invite for a pattern has endless names
            del self._agreements[next(iter(self._agreements))]
        own, usual = (fsum(each) / len(recent) for each in zip(*recent, strict=True))
        return usual > NOISE and own < LEAST_AGREEMENT * usual

    def keep(self, fragment: FragmentLayout, usual: float, sizes: dict[str, float]) -> None:
        """Remember the usual strength in a merge, and how much of each learner's counted."""
        if usual < ABSURD:  # a new dict, because other merges may be reading this one
            self._merges = {**self._merges, fragment: (usual, sizes)}

    def typical(self, fragment: FragmentLayout) -> float:
        """The usual strength in the whole model, for a fragment of this size."""
        whole = fsum(usual**2 for usual, _ in self._merges.values())
        numel = sum(each.numel for each in self._merges)
        return (whole / numel * fragment.numel) ** 0.5 if numel else 0.0

    def last(self, fragment: FragmentLayout) -> float:
        """The usual strength in the fragment's last merge; infinite before the run's first."""
        usual, _ = self._merges.get(fragment, (0.0, {}))
        return max(usual, self.typical(fragment)) or inf

    def spared(self, learner: str, fragment: FragmentLayout) -> float:
        """How much less than usual a learner changed the other fragments, as a sum of squares."""
        others = [merge for each, merge in self._merges.items() if each != fragment]
        spared = fsum(usual**2 - sizes.get(learner, usual) ** 2 for usual, sizes in others)
        return max(0.0, spared)


def believed(
    fragment: FragmentLayout,
    known: tuple[Tensor, Tensor],
    contributions: Sequence[Displacement],
    outer: OuterSettings,
    lately: Strengths,
) -> tuple[list[Displacement], tuple[str, ...]]:
    """The contributions to merge, and the names of those that broke a rule. `known` has the
    parameters, and the outer optimizer's momentum.
    """
    typical = lately.typical(fragment)
    # Ten times as strong as usual: left out.
    strays = _strays(fragment, known, contributions, typical)
    kept = [each for each in contributions if each.name not in strays]
    if not kept:
        # Scale the only one down to the strength of earlier merges. If it is nonsense, it doesn't
        # add up over many merges. If not, it does. A liar's would too, so a guest needs backing.
        lone, before = contributions[0], float(torch.linalg.vector_norm(known[1]))
        usual = (1 - outer.momentum**2) * before
        size = max(_strength(fragment, lone), _exact_strength(fragment, lone))
        return [replace(lone, scale=usual / size if lone.is_backed else 0.0)], strays
    # Next to nothing: left out. It is reported if it comes from a guest, or claims many tokens.
    usual_weight = median_low([each.weight for each in kept])
    measure = _exact_strength if any(each.is_guest for each in kept) else _strength
    sizes = [(each, measure(fragment, each)) for each in kept]
    counted = {each.learner: size for each, size in sizes}
    backed = most(counted, {each.learner for each in kept if each.is_guest})
    least = IDLE * min(backed, median_high(counted.values()))  # of two, the stronger one
    idle = [each for each, size in sizes if size < least]
    strays += tuple(e.name for e in idle if e.is_guest or e.weight > BOLD * usual_weight)
    sizes = [(each, size) for each, size in sizes if not size < least]  # NaN is refused later
    kept, strengths = [each for each, _ in sizes], [size for _, size in sizes]
    usual = median_low(strengths)
    if not (usual or typical):
        lately.keep(fragment, usual, counted)
        return kept, strays
    # With nobody to compare to, a guest could double its strength at every merge.
    ceiling = inf if kept[0].is_backed else lately.last(fragment)
    found: list[Displacement] = []
    can_compare = len(kept) >= FEWEST
    is_pair = sorted(each.is_guest for each in kept) == [False, True]
    agreements = [0.0] * len(kept)
    if can_compare or is_pair:
        agreements = _agreements(fragment, kept, strengths, usual)
    usual_agreement = median_low(agreements)
    do_agree = can_compare and usual_agreement > NOISE
    for each, size, agreement in zip(kept, strengths, agreements, strict=True):
        # Less data means more noise, so a slow guest isn't expected to agree as well.
        expected = usual_agreement * min(1.0, each.weight / usual_weight) ** 0.5
        if each.is_guest and can_compare and lately.is_unrelated(each.learner, agreement, expected):
            strays += (each.name,)
            continue
        opposes = is_pair and each.is_guest and agreement < 0
        is_against = do_agree and agreement < -AGAINST * usual_agreement
        if is_against or (opposes and agreement < -AGAINST):  # against all others: left out
            strays += (each.name,)
            continue
        if do_agree and each.weight > BOLD * usual_weight and agreement < usual_agreement / 2:
            # It claims many tokens, and doesn't agree: it weighs the same as the others.
            strays += (each.name,)
            each = replace(each, weight=usual_weight)
        # The other three rules: how strong it may be.
        room = max(usual, typical) ** 2 + lately.spared(each.learner, fragment)
        earned = usual * (1 + ROOM * max(0.0, agreement)) if can_compare else size
        limit = max(room**0.5, min(earned, GUEST_ROOM * backed) if each.is_guest else earned)
        limit = min(limit, GUEST_ROOM * ceiling)
        if opposes:
            trusted = next(other for other in kept if not other.is_guest)
            pull = backed * trusted.weight * trusted.scale
            limit = min(limit, pull / 2 / (-agreement * each.weight * each.scale))
        counted[each.learner] = min(size, limit)
        found.append(replace(each, scale=each.scale * limit / size) if size > limit else each)
    if ceiling == inf:  # guests without backing don't get to say what is usual
        lately.keep(fragment, usual, counted)
    return found or [replace(kept[0], scale=0.0)], strays


def _agreements(
    fragment: FragmentLayout,
    contributions: Sequence[Displacement],
    strengths: list[float],
    usual: float,
) -> list[float]:
    """The cosine between each contribution and the sum of the others, after those that are too
    strong were scaled down.

    This only looks at some chunks. Nobody can know which, as that depends on everybody's work.
    """
    parts = []
    for each in contributions:
        coded = sections(each.codec, each.payload, fragment.numel, fragment.num_exact)[0]
        parts.append((each.codec, split(*coded)))
    bounds = chunk_bounds(fragment.first_buffer)
    first = int(min(ABSURD, fsum(strengths)) * 1e6) % LOOKS if len(bounds) > LOOKS else 0
    step = LOOKS if len(bounds) > LOOKS else 1
    num = len(contributions)
    products = torch.zeros(num, num, dtype=torch.float64)
    for start, stop in bounds[first::step]:
        values = torch.stack([decode_range(codec, part, start, stop) for codec, part in parts])
        products += (values @ values.T).double()
    scales = torch.tensor([min(1.0, usual / size) if size else 0.0 for size in strengths]).double()
    products = products * scales * scales[:, None]
    own, whole = products.diagonal(), products.sum(1)
    others = products.sum() - 2 * whole + own
    cosines = (whole - own) / (own * others).clamp(min=1e-30).sqrt()
    return [float(each) for each in cosines]


def _strays(
    fragment: FragmentLayout,
    known: tuple[Tensor, Tensor],
    contributions: Sequence[Displacement],
    typical: float,
) -> tuple[str, ...]:
    """Contributions that are much stronger than the others, than earlier merges, and than the
    parameters allow.
    """
    found = {each.name: _strength(fragment, each) / max(1.0, each.rounds) for each in contributions}
    usual = max(typical, median_low(found.values()) if len(found) > 1 else 0.0)
    if max(found.values()) <= min(STRAY * usual, ABSURD):
        return ()
    theta, momentum = known
    before = float(torch.linalg.vector_norm(momentum))
    parameters = theta[: fragment.first_buffer]
    room = USUAL_SHARE * float(torch.linalg.vector_norm(parameters))
    if not usual and not before:
        return ()  # the first merge: there is nothing to compare with
    limit = min(STRAY * max(usual, before, room), ABSURD)
    return tuple(name for name, size in found.items() if size > limit)


def _exact_strength(fragment: FragmentLayout, each: Displacement) -> float:
    """Slower than `_strength`, whose estimate a liar can fool by a factor of three."""
    part = split(*sections(each.codec, each.payload, fragment.numel, fragment.num_exact)[0])
    chunks = (decode_range(each.codec, part, *at) for at in chunk_bounds(fragment.first_buffer))
    return hypot(*(float(torch.linalg.vector_norm(chunk)) for chunk in chunks))


def _strength(fragment: FragmentLayout, each: Displacement) -> float:
    """The strength without buffers, which may change by any factor."""
    return strength(*sections(each.codec, each.payload, fragment.numel, fragment.num_exact)[0])
