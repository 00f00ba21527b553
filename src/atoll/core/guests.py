"""Guests: learners whose claims the syncer doesn't take on trust.

The syncer can't watch anybody train. Speed, steps and tokens are only claims, and they decide a
lot. Say that a, b and c take one step per second, and x claims fifty. If x is believed, it sets the
pace, and rounds close before the others can answer. Three merges in four then contain only what x
has sent, with nothing to compare it to.

A learner that really is fifty times as fast sends the same messages. So the invite decides: a
learner with an invite of its own is a guest, unless its role is "trusted". There is one rule:

    **Guests need backing: from one trusted learner, or from the majority.**

It applies to what guests do (`are_backed`). Without backing they can't make a fragment due early,
close a round while others are still sending, or be merged while the others evaluate. And it
applies to what they claim (`most`):

    steps per second   a   b   c   x    x counts as
    a is trusted       2   1   1   50   2, like a
    all are guests     3   2   1   50   3, which half of them reach

So a guest's work is merged like any other, but it weighs no more than that of the best trusted
learner, and uses up no more of the budget. `tensors/trust.py` does the same for what guests send.
In a run without guests, nothing here has any effect.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Mapping
from dataclasses import replace

from atoll.core.roster import LIVE, Member, Roster

Guests = Mapping[str, int]
"""The tokens per step that each guest's invite allows; 0 if it doesn't say."""

LONGER_TEXTS = 1.1
"""A guest may have this many times the tokens per step, because texts differ in length."""


def are_backed(names: Collection[str], among: Collection[str], guests: Container[str]) -> bool:
    """Whether these learners include a trusted one, or are the majority."""
    return any(name not in guests for name in names) or len(names) >= _majority(among, guests)


def waits_for_backing(roster: Roster, guests: Container[str]) -> bool:
    """Whether only a few guests are training, while the others have announced a pause.

    No fragment is called until then. Otherwise each evaluation would leave the model to whoever
    doesn't evaluate. What the guests train meanwhile is in their next cuts.
    """
    live, pausing = roster.names(LIVE), roster.pausing()
    return bool(pausing) and not are_backed(live, [*live, *pausing], guests)


def most(claims: Mapping[str, float], guests: Container[str]) -> float:
    """The highest value that a trusted learner or the majority reaches."""
    if not claims:
        return math.inf
    of_majority = sorted(claims.values())[-_majority(claims, guests)]
    return max([of_majority, *(value for name, value in claims.items() if name not in guests)])


def _majority(among: Collection[str], guests: Container[str]) -> int:
    """Trusted learners win a tie. If there are none, half is enough: otherwise either of two guests
    could stop the other by doing nothing.
    """
    has_trusted = any(name not in guests for name in among)
    return (len(among) + 1 + has_trusted) // 2


def backed_step(members: Mapping[str, Member], guests: Guests) -> tuple[float, float] | None:
    """The usual tokens and seconds per step; None until a guest has been merged.

    A median won't do: a guest could pull it down, and make newcomers look like liars.
    """
    merged = {name: each for name, each in members.items() if each.step_tokens > 0}
    if not any(name in guests for name in merged):
        return None
    speed = most({name: 1 / each.pace_s for name, each in merged.items() if each.pace_s}, guests)
    return most({name: each.step_tokens for name, each in merged.items()}, guests), 1 / speed


def token_limits(members: Mapping[str, Member], guests: Guests) -> dict[str, float]:
    """The most tokens per step that count for each guest."""
    claims = {
        name: max(each.step_tokens, each.tokens / each.step)
        for name, each in members.items()
        if each.step > 0
    }
    usual = max(1.0, LONGER_TEXTS * most(claims, guests))
    return {name: guests[name] or usual for name in members if name in guests}


def believed(members: Mapping[str, Member], guests: Guests) -> dict[str, Member]:
    """The members, read-only: each guest is a copy with the speed and tokens that count.

    Learners that are busy or away have a say too, or a guest could exploit their evaluations.
    """
    found = dict(members)
    speed = most({name: 1 / each.pace_s for name, each in found.items() if each.pace_s}, guests)
    for name, limit in token_limits(members, guests).items():
        each = found[name]
        found[name] = replace(
            each,
            pace_s=each.pace_s and max(each.pace_s, 1 / speed),
            tokens=each.step and round(min(each.tokens, limit * each.step)),
            step_tokens=min(each.step_tokens, limit),
        )
    return found
