"""A learner's work that is trained, but not merged yet. Is it likely to reach the model?

The run's progress counts such work, so that the sites stop in time (`workload/progress.py`). It
doesn't count the work of a site that is away, hangs, or can't get its uploads through.
"""

from __future__ import annotations

from atoll.core.method import intervals
from atoll.core.method.roster import Member
from atoll.core.method.state import Fragment, MethodState
from atoll.core.method.weights import are_steps_credible, credible_tokens
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, LEFT
from atoll.core.troubles import UNSENT

MISSED_CALLS = 4
"""If a fragment was called so often since a site's last merge, its work isn't getting through."""


def amounts(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, member: Member
) -> list[float]:
    """For each fragment, the work that is expected to be merged, in the run's steps or tokens."""
    if not _is_expected(state, settings, run, member):
        return [0.0] * len(state.fragments)
    return [_unmerged_in(fragment, state, run, member) for fragment in state.fragments]


def settled_step(member: Member, fragment: Fragment) -> int:
    """The step up to which a learner's work in this fragment has been merged or dropped."""
    origins = member.said.origins
    merged = member.through_steps.get(fragment.number, 0)
    return max(merged, origins[fragment.number]) if origins else merged


def sent_step(member: Member, fragment: Fragment) -> int:
    """The step up to which a learner's work in this fragment has arrived, or is settled."""
    pseudo_gradients = fragment.pseudo_gradients_of(member.name)
    steps = [each.at_step for each in pseudo_gradients if each.id.incarnation == member.incarnation]
    return max([settled_step(member, fragment), *steps])


def patience_s(settings: ProtocolSettings, run: RunSettings, member: Member) -> float:
    """How long after its last sign of life a loop counts as hung."""
    if member.said.busy:  # nobody knows how long an evaluation takes
        return run.max_held_s
    # Until the second step, only the first one's time is known. It includes loading and compiling.
    step_s = member.step_s or member.stepped_s - member.began_s
    return run.max_away_s + settings.busy_after_steps * min(step_s, run.max_held_s)


def is_getting_through(state: MethodState, member: Member) -> bool:
    """Whether a learner's link is good enough for its work."""
    return member.name not in state.interval.too_slow and UNSENT not in member.said.troubles


def _is_expected(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, member: Member
) -> bool:
    """Whether a learner's unmerged work is likely to reach the model."""
    if member.name in state.guests or member.outliers:
        return False
    if member.state == LEFT:
        return True  # as far as it has sent it
    if member.state == AWAY or not is_getting_through(state, member):
        return False
    if not member.step_tokens and intervals.is_being_measured(member, state, settings):
        return False  # its first upload may take longer than the whole run
    if not are_steps_credible(member.step, state.now_s - member.began_s, state.usual_step.took_s):
        return False
    active_s = max(member.stepped_s, member.alive_s)
    return member.has_stopped or state.now_s < active_s + patience_s(settings, run, member)


def _unmerged_in(fragment: Fragment, state: MethodState, run: RunSettings, member: Member) -> float:
    """A learner's unmerged work in one fragment, with the steps that it can't take back."""
    calls = fragment.calls[-MISSED_CALLS:]
    if not member.step or (len(calls) == MISSED_CALLS and calls[0][1] > member.merged_s):
        return 0.0
    last_step, num_ahead = member.step, member.said.steps_ahead
    if member.state == LEFT:
        last_step, num_ahead = sent_step(member, fragment), 0
    num_steps = max(0, last_step - settled_step(member, fragment))
    if run.unit == "steps":
        return num_steps + num_ahead
    worth = state.tokens_per_step(member.name)
    if not num_steps:
        return num_ahead * worth
    # Steps differ in their tokens, so count the real ones. Some of the steps may have been dropped.
    all_steps = max(num_steps, member.step - member.through_steps.get(fragment.number, 0))
    claimed = member.tokens - member.through[fragment.number]
    tokens = credible_tokens(claimed, all_steps, state.usual_step.tokens)
    if not member.step_tokens:  # none of its claims has been checked by a merge
        tokens = min(tokens, round(worth * all_steps))
    return tokens * num_steps / all_steps + num_ahead * worth
