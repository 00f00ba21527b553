"""Computes a pseudo-gradient's weight and scale in a merge.

A merge is a weighted average of the learners' pseudo-gradients (the changes that their training has
made). The *weight* sets each learner's part in that average. The *scale* is an extra factor of at
most 1, which makes the resulting update smaller.

**Weight** = steps * (tokens per step)^2, with the steps capped at one sync interval. As in the
paper, that is how much was trained, times the batch size, because larger batches are less noisy. An
example with H = 24 and equal batches: a took 24 steps, and b, which is half as fast, took 12. So
the merge takes 2/3 of what a changed and 1/3 of what b changed.

The scale is below 1 in three cases:

1. **A learner missed the round.** Say that c is as fast as a, but is late. Its work is carried into
   a later round. If a and b got the full weight now, c's share would be applied twice: once now,
   through their work, and again when c's work arrives. So the merge is scaled by its share of the
   total weight, here (2 + 1) / (2 + 1 + 2) = 3/5 (`with_room_left`).
2. **The syncer was down for long**, so the learners are far from the last version. The outer
   optimizer amplifies the merged work by 1.3 to 1.5. That is good for a few steps of work, but
   could ruin the model after thousands. So work that spans more than `MANY_ROUNDS` is scaled down
   (`term_of`).
3. **The run uses `unmerged = "drop"`**, as the paper does, so work that misses a round is lost
   instead of carried. Then work that spans more than H steps is scaled by H / steps (`scale_of`).
"""

from __future__ import annotations

import math
from dataclasses import replace

from atoll.core.effects import MergeTerm
from atoll.core.ids import PseudoGradient
from atoll.core.settings import ProtocolSettings

MANY_ROUNDS = 6
"""Work that spans more rounds than this is scaled down. With this value, a syncer restart is too
short to cause any scaling, and an outage of 24 rounds reaches `MIN_SHARE`. That case has been
measured (docs/decisions/rounds.md).
"""
MIN_SHARE = 0.25
"""The lowest scale that work gets for spanning many rounds."""


def term_of(
    pseudo_gradient: PseudoGradient, version: int, settings: ProtocolSettings, needed_steps: int = 0
) -> MergeTerm:
    """A pseudo-gradient with its weight and scale, for a fragment that is at `version`.

    `needed_steps` is the sync interval that the links need, if that is longer than H.
    """
    assert pseudo_gradient.steps > 0 and pseudo_gradient.tokens > 0
    sync_interval = settings.interval_steps(version, needed_steps)
    steps = pseudo_gradient.steps
    weight = weight_of(min(steps, sync_interval), pseudo_gradient.tokens / steps)
    outage_scale = min(1.0, max(MIN_SHARE, MANY_ROUNDS * sync_interval / steps))
    scale = min(outage_scale, scale_of(pseudo_gradient, version, settings))
    return MergeTerm(pseudo_gradient, weight, scale)


def weight_of(steps: float, tokens_per_step: float) -> float:
    """The weight of some training: its tokens, times its batch size in tokens."""
    return steps * tokens_per_step * tokens_per_step


def with_room_left(terms: list[MergeTerm], weight_to_come: float) -> tuple[MergeTerm, ...]:
    """Scale down a merge's terms, to leave room for the work of learners that missed the round.

    `weight_to_come` is the weight of that work. Guests (untrusted learners) count on neither side,
    or they could scale down the others' work by staying away.
    """
    trusted_weight = math.fsum(term.weight for term in terms if not term.is_guest)
    share = trusted_weight / (trusted_weight + weight_to_come)
    return tuple(replace(term, scale=term.scale * share) for term in terms)


def scale_of(pseudo_gradient: PseudoGradient, version: int, settings: ProtocolSettings) -> float:
    """The scale that `unmerged = "drop"` gives to work of more than H steps; otherwise 1."""
    if settings.unmerged == "carry":
        return 1.0
    return min(1.0, settings.interval_steps(version) / pseudo_gradient.steps)
