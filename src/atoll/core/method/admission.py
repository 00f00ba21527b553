"""Decides whether a pseudo-gradient may be merged. This is what makes sure that work is counted
only once.
"""

from __future__ import annotations

from atoll.core.bounded import BEYOND_COUNT
from atoll.core.ids import PseudoGradient
from atoll.core.method.roster import Member
from atoll.core.method.state import Fragment
from atoll.core.reasons import LIFE_OVER, Reason
from atoll.core.settings import ProtocolSettings


def refusal(
    pseudo_gradient: PseudoGradient, fragment: Fragment, member: Member, settings: ProtocolSettings
) -> Reason | None:
    """Why this pseudo-gradient cannot be merged into the next version; None if it can."""
    has_work = (
        0 <= pseudo_gradient.first_token < pseudo_gradient.end_token < BEYOND_COUNT
        and 0 < pseudo_gradient.steps <= pseudo_gradient.at_step
    )
    has_valid_numbers = (
        pseudo_gradient.base >= 0 and pseudo_gradient.call >= 0 and pseudo_gradient.id.number > 0
    )
    if not has_work or not has_valid_numbers:
        return Reason("malformed", f"the counters of {pseudo_gradient.id} contradict each other")
    if pseudo_gradient.id.incarnation != member.incarnation:
        return Reason(LIFE_OVER, f"{pseudo_gradient.id} is from before this site rejoined")
    if fragment.final:
        return Reason("closed", f"fragment {fragment.number} is finished")
    version, staleness = fragment.version, fragment.version - pseudo_gradient.base
    if staleness < 0:
        text = (
            f"its base {pseudo_gradient.base} was never published; the newest version is {version}"
        )
        return Reason("unknown_base", text)
    if pseudo_gradient.call > fragment.round_number:
        return Reason("unknown_round", f"round {pseudo_gradient.call} was never called")
    last_merged, through = (
        fragment.marks.get(pseudo_gradient.id.learner),
        member.through[fragment.number],
    )
    if last_merged is not None and last_merged.incarnation == pseudo_gradient.id.incarnation:
        if pseudo_gradient.id.number <= last_merged.number:
            text = f"{pseudo_gradient.id} or a newer pseudo-gradient"
            return Reason("counted", f"version {last_merged.version} has {text}")
        if pseudo_gradient.base < last_merged.version:
            # The learner cut before installing the version that contains its previous
            # pseudo-gradient, so this one repeats that work.
            base = pseudo_gradient.base
            text = f"version {last_merged.version} already has some of its work: "
            text += f"its base is {base}"
            return Reason("counted", text)
    if pseudo_gradient.first_token < through:
        return Reason("counted", f"work up to token {through} was already merged or dropped")
    if staleness > settings.max_staleness:
        text = f"it came too late, after {staleness} more merges of this fragment"
        return Reason("stale", text)
    # Not the current sync interval: if that grew, we would merge a pseudo-gradient that its learner
    # was told to drop.
    if settings.is_too_old(staleness, pseudo_gradient.steps, pseudo_gradient.sync_interval):
        text = f"steps came too late, after {staleness} more merges of this fragment"
        return Reason("too_old", f"its {pseudo_gradient.steps} {text}")
    # The learner is told that the pseudo-gradient was dropped, and resends the work in a later
    # one.
    if pseudo_gradient.id.number <= member.dropped[fragment.number]:
        return Reason(
            "dropped", f"{pseudo_gradient.id} or a newer pseudo-gradient was already dropped"
        )
    return None
