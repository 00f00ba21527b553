"""How far a run has come: what has been trained, less what was lost.

Merges lag a round or two behind the training. With slow steps that is a large part of a run, so the
end and the learning rate can't wait for them. Progress therefore has three parts. An example with
two sites, and a length of 100 steps:

    merged                                        60    `SyncerState.spent`
    trained, and expected to be merged       19 + 18    `Member.unmerged`
    the step that each site is taking now      1 + 1    `Standing.steps_ahead`

The next report makes it 100, and the sites are told to stop. Each finishes its step, so exactly 100
steps are trained. `ending.py` then merges the rest.

Unmerged work only counts while it is likely to reach the model (`_is_expected`). If a site dies,
progress falls, and the others make up for it. Each site keeps its learning rate from going back.

**The unit** is that of the length (`length.py`), so steps count by their rows. With batches of 8
and 2, four steps of the second site count like one of the first.
"""

from __future__ import annotations

import math

from atoll.core.method import intervals
from atoll.core.method.roster import AWAY, LEFT, Member
from atoll.core.method.state import FINISHING, INITIAL, TRAINING, Fragment, SyncerState
from atoll.core.method.weights import are_steps_credible, credible_tokens
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.causes import UNSENT
from atoll.core.workload import ledger, loops, shares

MISSED_CALLS = 4
"""If a fragment was called so often since a site's last merge, its work isn't getting through."""


def recount(
    state: SyncerState, settings: ProtocolSettings, run: RunSettings, member: Member
) -> None:
    """Update a learner's unmerged work. Keeping the sum up to date is cheaper than adding it up."""
    unmerged = 0.0
    if _is_expected(state, settings, run, member):
        amounts = [_unmerged_in(fragment, state, run, member) for fragment in state.fragments]
        unmerged = member.counts * run.mean_over_fragments(amounts)
    state.unmerged += unmerged - member.unmerged
    member.unmerged = unmerged


def update(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> None:
    """Work out the run's progress again."""
    merged = run.mean_over_fragments([fragment.spent for fragment in state.fragments])
    state.progress = merged + (state.unmerged if _has_quorum(state, settings) else 0.0)
    found = ledger.count(state, settings, run)
    state.done, state.due = share_of(found.trained, found, state, run), found.whole.due
    if state.length.ends_with_loops(run):
        state.is_trained, state.resting = False, loops.resting(state, settings, run)
    elif shares.is_half_reached(state, settings, run):
        state.is_trained, state.resting = False, shares.have_shown_data(state, settings, run)
    else:
        state.is_trained = found.is_trained
        state.resting = [] if found.is_trained else _trained_sites(state, found)


def _trained_sites(state: SyncerState, found: ledger.Count) -> list[str]:
    """The sites whose own dataset is trained."""
    if not found.is_spare_trained:
        return []
    behind = [part for part in found.datasets if not ledger.is_trained(part)]
    owing = {number for part in behind for number in part.seats}
    seats = sorted(state.seats.taken.items())
    return [seat.site for number, seat in seats if seat.site and number not in owing]


def must_stop(state: SyncerState, member: Member) -> bool:
    """Whether a loop has to stop. In a short run, that may be before version 0 is saved."""
    if state.phase in (INITIAL, TRAINING):
        return state.is_trained or member.name in state.resting
    return state.phase == FINISHING


def share_of(amount: float, found: ledger.Count, state: SyncerState, run: RunSettings) -> float:
    """Some progress from 0 to 1, with that of an earlier run which this one continues."""
    skipped, length = state.length.skipped(run), found.whole.due
    return min(1.0, max(0.0, skipped + amount) / (skipped + length)) if length else 0.0


def shown(state: SyncerState, run: RunSettings, found: ledger.Count) -> float:
    """The progress for people, who don't count a step before it has ended."""
    skipped, length = state.length.skipped(run), found.whole.due + found.unseen_due
    if not length:
        return run.share_skipped
    if state.outcome is not None:
        return min(1.0, (skipped + found.merged) / (skipped + length))
    if state.loops.have_begun_again and (own := loops.share_of_leader(state)) is not None:
        return own
    under_way = math.fsum(
        member.counts * member.said.steps_ahead * step_worth(state, run, member)
        for member in state.roster.everybody()
        if member.unmerged
    )
    return min(1.0, (skipped + max(found.merged, found.trained - under_way)) / (skipped + length))


def step_share(state: SyncerState, run: RunSettings, member: Member) -> float:
    """The part of the whole run that a step of this learner does."""
    length = state.length.skipped(run) + state.due
    return min(1.0, step_worth(state, run, member) / max(1, length))


def step_worth(state: SyncerState, run: RunSettings, member: Member) -> float:
    """How much of the budget a step of this learner uses."""
    if run.unit == "steps":
        return state.worth_of(member)
    claimed = member.tokens / max(1, member.step)
    return member.step_tokens or min(claimed, state.usual_step.tokens or claimed)


def settled_step(member: Member, fragment: Fragment) -> int:
    """The step up to which a learner's work in this fragment has been merged or dropped."""
    origins = member.said.origins
    merged = member.through_steps.get(fragment.number, 0)
    return max(merged, origins[fragment.number]) if origins else merged


def sent_step(member: Member, fragment: Fragment) -> int:
    """The same with the work that has arrived, and waits to be merged."""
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


def is_getting_through(state: SyncerState, member: Member) -> bool:
    """Whether a learner's link is good enough for its work."""
    return member.name not in state.interval.too_slow and UNSENT not in member.said.troubles


def _is_expected(
    state: SyncerState, settings: ProtocolSettings, run: RunSettings, member: Member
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


def _unmerged_in(fragment: Fragment, state: SyncerState, run: RunSettings, member: Member) -> float:
    """A learner's unmerged work in one fragment, with the steps that it can't take back."""
    calls = fragment.calls[-MISSED_CALLS:]
    if not member.step or (len(calls) == MISSED_CALLS and calls[0][1] > member.merged_s):
        return 0.0
    last_step, num_ahead = member.step, member.said.steps_ahead
    if member.state == LEFT:
        last_step, num_ahead = sent_step(member, fragment), 0
    num_steps = max(0, last_step - settled_step(member, fragment))
    worth = step_worth(state, run, member)
    if run.unit == "steps" or not num_steps:
        return (num_steps + num_ahead) * worth
    # Steps differ in their tokens, so count the real ones. Some of the steps may have been dropped.
    all_steps = max(num_steps, member.step - member.through_steps.get(fragment.number, 0))
    claimed = member.tokens - member.through[fragment.number]
    tokens = credible_tokens(claimed, all_steps, state.usual_step.tokens)
    if not member.step_tokens:  # none of its claims has been checked by a merge
        tokens = min(tokens, round(worth * all_steps))
    return tokens * num_steps / all_steps + num_ahead * worth


def _has_quorum(state: SyncerState, settings: ProtocolSettings) -> bool:
    """Whether there are enough learners for any work to be merged."""
    if settings.on_quorum_loss == "degrade" or state.schedule.num_counted >= settings.quorum:
        return True
    here = [name for name, member in state.roster.members.items() if member.state != AWAY]
    return len([name for name in here if name not in state.guests]) >= settings.quorum
