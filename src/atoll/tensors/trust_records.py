"""The inputs, the result and the memory of `trust.judge`, which weights a merge's pseudo-gradients.

A pseudo-gradient is also called a learner's *work*. Its *strength* is its norm, and its *agreement*
is its cosine with the others' work. The *usual* strength is the median in a merge. A *guest* is an
untrusted learner. Work that is too strong is *capped*: scaled down to a limit.

    inputs   a `Claim` for each pseudo-gradient, and the `Sums` that were measured on their values
    result   a `Verdict`
    memory   the `WorkHistory`

Only parameters are judged. Buffers, such as BatchNorm's statistics, are just averaged.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import fsum
from typing import NamedTuple

from atoll.core.ids import USUAL, Coding

ABSURD_STRENGTH = 1e15
"""Work stronger than this is left out even if most learners send it: its squares would overflow."""
MAX_GUESTS = 4096
"""How many guests' agreements are remembered."""
RECENT_MERGES = 8
"""A guest's agreement is averaged over this many merges, because a single one is noisy."""
CHANCE_AGREEMENT = 0.1
"""Agreement up to this may be chance. If sites with very different data agree no more than that,
nobody can tell whose work is wrong."""
FIDELITY: dict[Coding, float] = {USUAL: 1.0, "int2": 0.93}
"""For each coding, the cosine between normally distributed values and their quantized form.
The coding `USUAL` is the run's default codec, and has nothing to do with the usual strength."""


@dataclass(frozen=True, slots=True)
class Claim:
    """What the syncer's core knows about a pseudo-gradient."""

    name: str
    """The pseudo-gradient's ID: the learner's name, a dot, and more."""
    weight: float
    """The pseudo-gradient's weight in the average, before the weights are normalized."""
    scale: float = 1.0
    """A factor for the pseudo-gradient's values, on top of its share of the average."""
    rounds: float = 1.0
    """How many rounds' worth of steps it contains. A round is one merge of every fragment."""
    is_guest: bool = False
    has_share: bool = False
    """Whether the data is non-IID, so that work is weighted by each site's share of the data."""
    coding: Coding = USUAL
    """Whether it was sent in the run's default codec, or in a coarser one."""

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
    """The squared norm of the fragment's parameters. An estimate will do."""
    momentum_squares: float
    """The squared norm of its outer momentum. An estimate will do."""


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
    strengths: dict[str, float]


class WorkHistory:
    """Remembers how strong the work was in each fragment's last merge, and how well each guest has
    agreed recently. A run has one history for all fragments.
    """

    def __init__(self) -> None:
        self._merges: dict[int, _PastMerge] = {}
        """Each fragment's last merge, by the fragment's number."""
        self._agreements: dict[str, list[float]] = {}
        """Each guest's recent agreements. The guest that was seen least recently comes first."""

    def record_agreement(self, guest: str, agreement: float) -> float:
        """Note a guest's agreement, and return its mean over the recent merges."""
        recent = [*self._agreements.pop(guest, ()), agreement][-RECENT_MERGES:]
        self._agreements[guest] = recent
        if len(self._agreements) > MAX_GUESTS:  # an invite for a pattern allows any number of names
            del self._agreements[next(iter(self._agreements))]
        return fsum(recent) / len(recent)

    def record_merge(
        self, fragment: int, numel: int, usual: float, strengths: dict[str, float]
    ) -> None:
        """Remember a merge's usual strength, and each learner's strength after capping."""
        if usual < ABSURD_STRENGTH:
            # Make a new dict, because other merges may be reading the old one.
            self._merges = {**self._merges, fragment: _PastMerge(numel, usual, strengths)}

    def usual_in_model(self, numel: int) -> float:
        """The usual strength in the whole model, for a fragment of this size: the root mean square
        change per value, times sqrt(numel). It is 0 before the first merge.
        """
        merges = self._merges.values()
        squares = fsum(merge.usual**2 for merge in merges)
        known_numel = sum(merge.numel for merge in merges)
        return (squares / known_numel * numel) ** 0.5 if known_numel else 0.0

    def shortfall(self, learner: str, fragment: int) -> float:
        """How much less than usual a learner changed the other fragments, as a sum of squares.

        It may be that much stronger in this fragment. A merge that it wasn't in adds nothing.
        """
        others = [merge for number, merge in self._merges.items() if number != fragment]
        shortfall = fsum(
            merge.usual**2 - merge.strengths.get(learner, merge.usual) ** 2 for merge in others
        )
        return max(0.0, shortfall)
