"""Decides whether a pseudo-gradient may be merged. This ensures that no work is merged twice.

A pseudo-gradient is the change that a learner's training has made to one fragment of the model. It
names the version that the learner trained from (its *base*), and the range of the learner's tokens
that it covers. For example, if a learner's tokens 0 to 5,000 are already merged into the fragment,
a pseudo-gradient for tokens 4,000 to 9,000 is refused. So is one whose base is more than
`max_staleness` versions old.

`refusal` is a pure function. It is called when a learner announces a pseudo-gradient, when the
upload arrives, and again while a late upload waits for its merge.
"""

from __future__ import annotations

from atoll.core.bounded import BEYOND_COUNT
from atoll.core.ids import PseudoGradient
from atoll.core.method.fragment import Fragment
from atoll.core.method.roster import Member
from atoll.core.reasons import LIFE_OVER, Reason
from atoll.core.settings import ProtocolSettings


def refusal(
    pseudo_gradient: PseudoGradient, fragment: Fragment, member: Member, settings: ProtocolSettings
) -> Reason | None:
    """Why this pseudo-gradient can't be merged into the fragment's next version; None if it can."""
    return (
        _why_invalid(pseudo_gradient, fragment, member)
        or _why_already_counted(pseudo_gradient, fragment, member)
        or _why_too_late(pseudo_gradient, fragment, settings)
        or _why_already_dropped(pseudo_gradient, member.last_dropped_number[fragment.number])
    )


def _why_invalid(
    pseudo_gradient: PseudoGradient, fragment: Fragment, member: Member
) -> Reason | None:
    """Refuse a pseudo-gradient that contradicts itself, or doesn't fit the state of the run."""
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
    base, version = pseudo_gradient.base, fragment.version
    if base > version:
        text = f"its base {base} was never published; the newest version is {version}"
        return Reason("unknown_base", text)
    if pseudo_gradient.call > fragment.round_number:
        return Reason("unknown_round", f"round {pseudo_gradient.call} was never called")
    return None


def _why_already_counted(
    pseudo_gradient: PseudoGradient, fragment: Fragment, member: Member
) -> Reason | None:
    """Refuse a pseudo-gradient that overlaps with work which is already in the model."""
    last_merged = fragment.last_merged.get(pseudo_gradient.id.learner)
    if last_merged is not None and last_merged.incarnation == pseudo_gradient.id.incarnation:
        version, base = last_merged.version, pseudo_gradient.base
        if pseudo_gradient.id.number <= last_merged.number:
            text = f"version {version} has {pseudo_gradient.id} or a newer pseudo-gradient"
            return Reason("counted", text)
        if base < version:
            # The learner computed this pseudo-gradient before it had installed the version that
            # contains its previous one, so the two cover the same steps.
            text = f"version {version} already has some of its work: its base is {base}"
            return Reason("counted", text)
    merged_until = member.merged_up_to_token[fragment.number]
    if pseudo_gradient.first_token < merged_until:
        return Reason("counted", f"work up to token {merged_until} was already merged or dropped")
    return None


def _why_too_late(
    pseudo_gradient: PseudoGradient, fragment: Fragment, settings: ProtocolSettings
) -> Reason | None:
    """Refuse a pseudo-gradient whose base is too far behind the fragment's newest version."""
    staleness = fragment.version - pseudo_gradient.base
    too_late = f"came too late, after {staleness} more merges of this fragment"
    if staleness > settings.max_staleness:
        return Reason("stale", f"it {too_late}")
    # Use the sync interval that the pseudo-gradient carries, not the run's current one. If that has
    # grown, we would otherwise accept work that the learner was already told to drop.
    if settings.is_too_old(staleness, pseudo_gradient.steps, pseudo_gradient.sync_interval):
        return Reason("too_old", f"its {pseudo_gradient.steps} steps {too_late}")
    return None


def _why_already_dropped(pseudo_gradient: PseudoGradient, last_dropped: int) -> Reason | None:
    """Refuse a pseudo-gradient that the syncer has dropped before.

    The learner has been told about the drop, and sends that work again in a later pseudo-gradient.
    """
    if pseudo_gradient.id.number <= last_dropped:
        text = f"{pseudo_gradient.id} or a newer pseudo-gradient was already dropped"
        return Reason("dropped", text)
    return None
