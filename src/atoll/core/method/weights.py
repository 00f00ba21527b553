"""Whether a pseudo-gradient is plausible, how much it weighs, and how it is scaled.

**Plausible**: `why_implausible` returns the reason for rejecting a pseudo-gradient, if there is
one.

**Weight** = tokens * (tokens / steps), for at most a sync interval, as in the paper: how much was
trained, times the size of a batch, because larger batches are less noisy. An example with H = 24
and 2,000 tokens per step: a took 24 steps, and b, which is half as fast, took 12. So a weighs twice
as much as b, and the merge takes 2/3 of what a changed and 1/3 of what b changed.

**Scale.** Say that c is as fast as a, but missed this round. Under `unmerged = "carry"` its work
goes into a later round. If a and b got the full weight now, c's share would be applied twice: once
now, through their work, and again when c's work arrives. So the merge is scaled by its share of the
total weight, here (2 + 1) / (2 + 1 + 2) = 3/5 (`with_room_left`).

**After a long outage** of the syncer, the learners are far from the last version. The outer step
amplifies the work that it merges by 1.3 to 1.5. That is good for a few steps of work, but could
ruin the model after thousands. So work that spans many rounds is scaled down, but never below a
quarter.

**Under `drop`** work that misses a round is lost, so nothing can count twice. Work that spans more
than H steps is scaled by H / steps. With `receipt = "keep"` the learner keeps the rest.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple

from atoll.core.arithmetic import median
from atoll.core.effects import MergeTerm
from atoll.core.ids import PseudoGradient
from atoll.core.method.roster import Member
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.troubles import MISCOUNTED

MANY_ROUNDS = 6
"""Work that spans more rounds than this is scaled down. With this value, a syncer restart is too
short to cause any scaling, and an outage of 24 rounds reaches `MIN_SHARE`. That case has been
measured (docs/decisions/rounds.md).
"""
MIN_SHARE = 0.25
"""The lower limit for that scaling. Under "drop", `scale_of` may scale work down further."""
BEYOND_TIME_S = 30 * 86400.0
"""No step or download takes this long. Longer times are refused."""
MIN_STEP_S = 1e-9
"""No step is faster. Below this, the tokens per second of a few learners could overflow a float."""
MAX_PSEUDO_GRADIENTS = 16
"""The most pseudo-gradients per fragment that a report may list. A learner normally has one or two.
The limit exists because each is checked after every event that concerns the learner.
"""
UNUSUAL = 64
"""How many times larger or faster than usual a learner's steps may be. This allows for eight GPUs
versus one, or long texts versus short ones. Beyond that, the learner must have miscounted.
"""
UNDOUBTED_STEPS = 1000
"""A learner may always claim this many steps, because a small model takes them in seconds."""


class UsualStep(NamedTuple):
    """The median step of the trusted learners; 0 while that is unknown."""

    tokens: float = 0.0
    took_s: float = 0.0


def usual_step(live: list[Member]) -> UsualStep:
    """Only live learners count, so a miscount is forgotten once that learner is restarted."""
    merged = [member for member in live if member.step_tokens > 0]
    return UsualStep(
        tokens=median([member.step_tokens for member in merged]),
        took_s=median([member.step_s for member in merged]),
    )


def credible_tokens(tokens: int, steps: int, usual_tokens: float) -> int:
    """The tokens to count for these steps: those claimed, or the usual number if implausible."""
    usual = usual_tokens * steps
    is_implausible = usual > 0 and tokens > UNUSUAL * usual
    return round(usual) if is_implausible else tokens


def are_steps_credible(steps: int, there_s: float, usual_s: float) -> bool:
    """Whether a life that has lasted `there_s` can have taken this many steps."""
    return usual_s <= 0 or steps <= UNDOUBTED_STEPS + UNUSUAL * there_s / usual_s


def why_implausible(
    pseudo_gradient: PseudoGradient, member: Member, usual: UsualStep, now_s: float
) -> Reason | None:
    """Why a learner can't have trained what this pseudo-gradient claims; None if it can have.

    More tokens mean more weight, and use up the run's budget. So a loop that passes a running total
    to `step` would end the run early, and drown out the other learners.

    Say that the others train on 2,000 tokens per step, in 0.5 s. Then a pseudo-gradient of 24 steps
    may claim 64 * 2,000 * 24 = 3 million tokens, and a life that began 10 s ago may claim 1,000 +
    64 * 10 / 0.5 = 2,280 steps.
    """
    if (
        credible_tokens(pseudo_gradient.tokens, pseudo_gradient.steps, usual.tokens)
        < pseudo_gradient.tokens
    ):
        text = (
            f"it claims {pseudo_gradient.tokens / pseudo_gradient.steps:,.0f} tokens per step, "
            f"but {usual.tokens:,.0f} is typical in this run: pass step() this step's token "
            "count, not a running total"
        )
        return Reason(MISCOUNTED, text)
    there_s = now_s - member.began_s
    if not are_steps_credible(pseudo_gradient.at_step, there_s, usual.took_s):
        text = (
            f"it claims {pseudo_gradient.at_step:,} steps in {there_s:,.0f} s, but a step takes "
            f"{usual.took_s:.3g} s in this run: call step() once after each optimizer step"
        )
        return Reason(MISCOUNTED, text)
    return None


def term_of(
    pseudo_gradient: PseudoGradient, version: int, settings: ProtocolSettings, needed_steps: int = 0
) -> MergeTerm:
    """What a pseudo-gradient contributes to the merge after `version`."""
    assert pseudo_gradient.steps > 0 and pseudo_gradient.tokens > 0
    sync_interval = settings.interval_steps(version, needed_steps)
    weight = weight_of(
        min(pseudo_gradient.steps, sync_interval), pseudo_gradient.tokens / pseudo_gradient.steps
    )
    share = min(1.0, max(MIN_SHARE, MANY_ROUNDS * sync_interval / pseudo_gradient.steps))
    return MergeTerm(
        pseudo_gradient, weight, min(share, scale_of(pseudo_gradient, version, settings))
    )


def weight_of(steps: float, tokens_per_step: float) -> float:
    """The weight of these steps."""
    return steps * tokens_per_step * tokens_per_step


def with_room_left(terms: list[MergeTerm], weight_to_come: float) -> tuple[MergeTerm, ...]:
    """Scale them by their share of the total weight, which includes work still to come.

    Guests count on neither side. Otherwise they could scale down the others' work by staying away.
    """
    inside = math.fsum(term.weight for term in terms if not term.is_guest)
    share = inside / (inside + weight_to_come)
    return tuple(replace(term, scale=term.scale * share) for term in terms)


def scale_of(pseudo_gradient: PseudoGradient, version: int, settings: ProtocolSettings) -> float:
    """The factor for a pseudo-gradient's work in the merge after `version`."""
    if settings.unmerged == "carry":
        return 1.0
    return min(1.0, settings.interval_steps(version) / pseudo_gradient.steps)
