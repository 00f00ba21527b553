"""Decides whether a cut may be merged. This is what makes sure that work is counted only once."""

from __future__ import annotations

from atoll.core.ids import Cut
from atoll.core.reasons import LIFE_OVER, Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.syncer.contributions import BEYOND_COUNT
from atoll.core.syncer.roster import Member
from atoll.core.syncer.state import Fragment


def refusal(
    cut: Cut, fragment: Fragment, member: Member, settings: ProtocolSettings
) -> Reason | None:
    """Why this cut cannot be merged into the next version; None if it can."""
    has_work = 0 <= cut.first_token < cut.end_token < BEYOND_COUNT and 0 < cut.steps <= cut.at_step
    has_valid_numbers = cut.base >= 0 and cut.call >= 0 and cut.id.number > 0
    if not has_work or not has_valid_numbers:
        return Reason("malformed", f"the counters of {cut.id} contradict each other")
    if cut.id.incarnation != member.incarnation:
        return Reason(LIFE_OVER, f"{cut.id} is from before this site rejoined")
    if fragment.final:
        return Reason("closed", f"fragment {fragment.number} is finished")
    version, staleness = fragment.version, fragment.version - cut.base
    if staleness < 0:
        text = f"its base {cut.base} was never published; the newest version is {version}"
        return Reason("unknown_base", text)
    if cut.call > fragment.round_number:
        return Reason("unknown_round", f"round {cut.call} was never called")
    mark, through = fragment.marks.get(cut.id.learner), member.through[fragment.number]
    if mark is not None and mark.incarnation == cut.id.incarnation:
        if cut.id.number <= mark.cut:
            return Reason("counted", f"version {mark.version} has {cut.id} or a newer cut")
        if cut.base < mark.version:
            # The learner took this cut before installing the version that contains its previous
            # one, so it repeats that work.
            text = f"version {mark.version} already has some of its work: its base is {cut.base}"
            return Reason("counted", text)
    if cut.first_token < through:
        return Reason("counted", f"work up to token {through} was already merged or dropped")
    if staleness > settings.max_staleness:
        text = f"it came too late, after {staleness} more merges of this fragment"
        return Reason("stale", text)
    # Not the current sync interval: if that grew, we would merge a cut that its learner was told to
    # drop.
    if settings.is_too_old(staleness, cut.steps, cut.sync_interval):
        text = (
            f"its {cut.steps} steps came too late, after {staleness} more merges of this fragment"
        )
        return Reason("too_old", text)
    # The learner is told that the cut was dropped, and resends the work in a later cut.
    if cut.id.number <= member.dropped[fragment.number]:
        return Reason("dropped", f"{cut.id} or a newer cut was already dropped")
    return None
