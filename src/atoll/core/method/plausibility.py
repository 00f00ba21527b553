"""Checks the numbers of steps and tokens that a learner claims, against a typical step of the run.

More tokens mean more weight in a merge, and use up the run's budget. So a loop that miscounts, for
example by passing a running total to `step`, would drown out the other learners and end the run
early. Its pseudo-gradients are refused (`why_implausible`), and its reports aren't counted in full.
"""

from __future__ import annotations

from typing import NamedTuple

from atoll.core.arithmetic import median
from atoll.core.ids import PseudoGradient
from atoll.core.method.roster import Member
from atoll.core.reasons import Reason
from atoll.core.troubles import MISCOUNTED

BEYOND_TIME_S = 30 * 86400.0
"""No step or download takes this long. A report with a longer time is refused."""
UNUSUAL = 64
"""How many times larger or faster than usual a learner's steps may be. This allows for eight GPUs
versus one, or long texts versus short ones. Beyond that, the learner must have miscounted.
"""
ALWAYS_CREDIBLE_STEPS = 1000
"""A learner may always claim this many steps, because a small model takes them in seconds."""


class UsualStep(NamedTuple):
    """The median tokens and duration of a step at the trusted learners; 0 while unknown."""

    tokens: float = 0.0
    took_s: float = 0.0


def median_step(live: list[Member]) -> UsualStep:
    """The median step of those live learners that have had work merged.

    Using only live learners means that a miscount is forgotten once that learner is restarted.
    """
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


def are_steps_credible(steps: int, elapsed_s: float, usual_s: float) -> bool:
    """Whether a learner can have taken `steps` in `elapsed_s`, if a usual step takes `usual_s`."""
    return usual_s <= 0 or steps <= ALWAYS_CREDIBLE_STEPS + UNUSUAL * elapsed_s / usual_s


def why_implausible(
    pseudo_gradient: PseudoGradient, member: Member, usual: UsualStep, now_s: float
) -> Reason | None:
    """Why a learner can't have trained what this pseudo-gradient claims; None if it can have.

    Say that the others train on 2,000 tokens per step, in 0.5 s. Then a pseudo-gradient of 24 steps
    may claim 64 * 2,000 * 24 = 3 million tokens, and a learner that joined 10 s ago may claim
    1,000 + 64 * 10 / 0.5 = 2,280 steps.
    """
    tokens, steps = pseudo_gradient.tokens, pseudo_gradient.steps
    if credible_tokens(tokens, steps, usual.tokens) < tokens:
        text = (
            f"it claims {tokens / steps:,.0f} tokens per step, "
            f"but {usual.tokens:,.0f} is typical in this run: pass step() this step's token "
            "count, not a running total"
        )
        return Reason(MISCOUNTED, text)
    elapsed_s = now_s - member.life_began_s
    if not are_steps_credible(pseudo_gradient.at_step, elapsed_s, usual.took_s):
        text = (
            f"it claims {pseudo_gradient.at_step:,} steps in {elapsed_s:,.0f} s, but a step takes "
            f"{usual.took_s:.3g} s in this run: call step() once after each optimizer step"
        )
        return Reason(MISCOUNTED, text)
    return None
