"""How far a run has come: what has been trained, less what was lost.

Merges lag a round or two behind the training. With slow steps that is a large part of a run, so the
end and the learning rate can't wait for them. Progress therefore has three parts. An example with
two sites, and a length of 100 steps:

    merged                                        60    `MethodState.spent`
    trained, and expected to be merged       19 + 18    `Life.unmerged`
    the step that each site is taking now      1 + 1    `Standing.steps_ahead`

The next report makes it 100, and the sites are told to stop. Each finishes its step, so exactly 100
steps are trained. `ending.py` then merges the rest.

Unmerged work only counts while it is likely to reach the model (`method/unmerged.py`). If a site
dies, progress falls, and the others make up for it. Each site keeps its learning rate from going
back.

**The unit** is that of the length (`length.py`), so steps count by their rows. With batches of 8
and 2, four steps of the second site count like one of the first.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from atoll.core.method.interface import MemberView
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import FINISHING, INITIAL, TRAINING
from atoll.core.workload import ledger, loops, shares
from atoll.core.workload.state import WorkloadState


def set_unmerged(
    state: WorkloadState, run: RunSettings, member: MemberView, amounts: Sequence[float]
) -> None:
    """Update a site's unmerged work. Keeping the sum up to date is cheaper than adding it up."""
    life = state.life_of(member)
    worth = state.worth_of(member) if run.unit == "steps" else 1
    unmerged = life.counts * run.mean_over_fragments([amount * worth for amount in amounts])
    state.unmerged += unmerged - life.unmerged
    life.unmerged = unmerged


def update(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> None:
    """Work out the run's progress again."""
    merged = run.mean_over_fragments([fragment.spent for fragment in state.view.fragments])
    state.progress = merged + (state.unmerged if state.view.has_quorum(settings) else 0.0)
    found = ledger.count(state, settings, run)
    state.done, state.due = share_of(found.trained, found, state, run), found.whole.due
    if state.length.ends_with_loops(run):
        state.is_trained, state.resting = False, loops.resting(state, settings, run)
    elif shares.is_half_reached(state, settings, run):
        state.is_trained, state.resting = False, shares.have_shown_data(state, settings, run)
    else:
        state.is_trained = found.is_trained
        state.resting = [] if found.is_trained else _trained_sites(state, found)


def _trained_sites(state: WorkloadState, found: ledger.Count) -> list[str]:
    """The sites whose own dataset is trained."""
    if not found.is_spare_trained:
        return []
    behind = [part for part in found.datasets if not ledger.is_trained(part)]
    owing = {number for part in behind for number in part.seats}
    seats = sorted(state.seats.taken.items())
    return [seat.site for number, seat in seats if seat.site and number not in owing]


def must_stop(state: WorkloadState, member: MemberView) -> bool:
    """Whether a loop has to stop. In a short run, that may be before version 0 is saved."""
    if state.view.phase in (INITIAL, TRAINING):
        return state.is_trained or member.name in state.resting
    return state.view.phase == FINISHING


def share_of(amount: float, found: ledger.Count, state: WorkloadState, run: RunSettings) -> float:
    """Some progress from 0 to 1, with that of an earlier run which this one continues."""
    skipped, length = state.length.skipped(run), found.whole.due
    return min(1.0, max(0.0, skipped + amount) / (skipped + length)) if length else 0.0


def shown(state: WorkloadState, run: RunSettings, found: ledger.Count) -> float:
    """The progress for people, who don't count a step before it has ended."""
    skipped, length = state.length.skipped(run), found.whole.due + found.unseen_due
    if not length:
        return run.share_skipped
    if state.view.outcome is not None:
        return min(1.0, (skipped + found.merged) / (skipped + length))
    if state.loops.have_begun_again and (own := loops.share_of_leader(state)) is not None:
        return own
    under_way = math.fsum(
        state.life_of(member).counts * member.said.steps_ahead * step_worth(state, run, member)
        for member in state.view.roster.everybody()
        if state.life_of(member).unmerged
    )
    return min(1.0, (skipped + max(found.merged, found.trained - under_way)) / (skipped + length))


def step_share(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """The part of the whole run that a step of this learner does."""
    length = state.length.skipped(run) + state.due
    return min(1.0, step_worth(state, run, member) / max(1, length))


def step_worth(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """How much of the budget a step of this learner uses."""
    if run.unit == "steps":
        return state.worth_of(member)
    return state.view.tokens_per_step(member.name)
