"""Estimates how much of a learner's trained but unmerged work will still reach the model.

Merges lag a round or two behind the training. The run's progress therefore includes unmerged work,
or the sites would stop too late (`workload/progress.py`). But it leaves out work that is likely to
be lost: that of a site that is away, hangs, or can't get its uploads through.

Fragments of the model are merged separately, so the estimate is per fragment. Say that a learner is
at step 50, and has begun one more step. Its work is merged up to step 40 in fragment 0, and up to
step 46 in fragment 1. Then `expected_by_fragment` returns 11 and 5 steps.
"""

from __future__ import annotations

from atoll.core.method import measurements
from atoll.core.method.fragment import Fragment
from atoll.core.method.plausibility import are_steps_credible, credible_tokens
from atoll.core.method.roster import Member
from atoll.core.method.state import MethodState
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, LEFT
from atoll.core.troubles import UNSENT

MISSED_ROUNDS = 4
"""If a fragment has had this many rounds since a site's last merge, the site's uploads are assumed
not to get through.
"""


def expected_by_fragment(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, member: Member
) -> list[float]:
    """For each fragment, the work that is expected to be merged, in the run's steps or tokens."""
    if not _is_expected(state, settings, run, member):
        return [0.0] * len(state.fragments)
    return [_unmerged_in(fragment, state, run, member) for fragment in state.fragments]


def settled_step(member: Member, fragment: Fragment) -> int:
    """The step up to which a learner's work in this fragment has been merged or dropped."""
    reported = member.report.origins  # the same steps by the learner's count, with dropped work
    merged = member.merged_up_to_step.get(fragment.number, 0)
    return max(merged, reported[fragment.number]) if reported else merged


def sent_step(member: Member, fragment: Fragment) -> int:
    """The step up to which a learner's work in this fragment is uploaded, merged or dropped."""
    pseudo_gradients = fragment.pseudo_gradients_of(member.name)
    steps = [each.at_step for each in pseudo_gradients if each.id.incarnation == member.incarnation]
    return max([settled_step(member, fragment), *steps])


def hang_timeout_s(settings: ProtocolSettings, run: RunSettings, member: Member) -> float:
    """How long a training loop may go without a step or a forward pass before it counts as hung."""
    longest_pause_s = run.max_held_s  # an hour by default
    if member.report.busy:  # nobody knows how long an evaluation takes
        return longest_pause_s
    # Until the second step, only the first one's time is known. It includes loading and compiling.
    step_s = member.step_s or (member.stepped_s - member.life_began_s)
    # A few step times, plus as long as a disconnected site would be waited for.
    return run.max_away_s + settings.busy_after_steps * min(step_s, longest_pause_s)


def is_getting_through(state: MethodState, member: Member) -> bool:
    """Whether a learner's link is fast enough for the rounds, and its uploads aren't stuck."""
    return member.name not in state.interval.too_slow and UNSENT not in member.report.troubles


def _is_expected(
    state: MethodState, settings: ProtocolSettings, run: RunSettings, member: Member
) -> bool:
    """Whether a learner's unmerged work is likely to reach the model."""
    if member.name in state.guests or member.outliers_in_a_row:
        return False  # it isn't trusted, or its last work disagreed with the others' work
    if member.state == LEFT:
        return True  # `_unmerged_in` only counts what it has uploaded
    if member.state == AWAY or not is_getting_through(state, member):
        return False
    has_merged_work = bool(member.step_tokens)
    if not has_merged_work and measurements.is_being_measured(member, state, settings):
        return False  # its link's speed is unknown: an upload may take longer than the run
    if not are_steps_credible(
        member.step, state.now_s - member.life_began_s, state.usual_step.took_s
    ):
        return False  # it claims more steps than it can have taken
    active_s = max(member.stepped_s, member.alive_s)
    return member.has_stopped or state.now_s < active_s + hang_timeout_s(settings, run, member)


def _unmerged_in(fragment: Fragment, state: MethodState, run: RunSettings, member: Member) -> float:
    """A learner's unmerged work in one fragment, including the steps that it has only begun."""
    round_starts_s = [at_s for _, at_s in fragment.calls[-MISSED_ROUNDS:]]
    has_missed_rounds = len(round_starts_s) == MISSED_ROUNDS and round_starts_s[0] > member.merged_s
    if not member.step or has_missed_rounds:
        return 0.0
    if member.state == LEFT:  # only what it has uploaded can still be merged
        last_step, num_ahead = sent_step(member, fragment), 0
    else:  # `num_ahead` counts the steps that it would finish even if it were stopped now
        last_step, num_ahead = member.step, member.report.steps_ahead
    num_steps = max(0, last_step - settled_step(member, fragment))
    if run.unit == "steps":
        return num_steps + num_ahead
    tokens_ahead = num_ahead * state.tokens_per_step(member.name)
    return _tokens_in_last_steps(fragment, state, member, num_steps) + tokens_ahead


def _tokens_in_last_steps(
    fragment: Fragment, state: MethodState, member: Member, num_steps: int
) -> float:
    """Estimate the tokens in `num_steps` of a learner's unmerged steps.

    Steps differ in their tokens, so this uses the average since the learner's last merge. That span
    may be longer than `num_steps`, because it includes steps that were dropped.
    """
    if not num_steps:
        return 0.0
    steps_since_merge = max(
        num_steps, member.step - member.merged_up_to_step.get(fragment.number, 0)
    )
    claimed = member.tokens - member.merged_up_to_token[fragment.number]
    tokens = credible_tokens(claimed, steps_since_merge, state.usual_step.tokens)
    if not member.step_tokens:  # no merge has confirmed its tokens per step yet
        tokens = min(tokens, round(state.tokens_per_step(member.name) * steps_since_merge))
    return tokens * num_steps / steps_since_merge
