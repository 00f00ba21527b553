"""Computes how far a run has come, and which sites have to stop training.

The syncer calls `update` after every event. Merges lag a round or two behind the training. With
slow steps that is a large part of a run, so the run's end and the learning-rate schedule can't wait
for them. Progress therefore has three parts. An example with two sites, and a length of 100 steps:

    merged                                        60    `RunView.spent`
    trained, and expected to be merged       19 + 18    `Life.unmerged`
    the step that each site is taking now      1 + 1    also in `Life.unmerged`

The next report makes it 100, and the sites are told to stop. Each finishes its step, so exactly 100
steps are trained. `method/ending.py` then merges the rest.

Unmerged work only counts while it is likely to reach the model (`method/unmerged.py`). If a site
dies, progress falls, and the other sites make up for the lost work.

Steps count by their samples (`length.py`). With batches of 8 and 2, four steps of the second site
count like one step of the first.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from atoll.core.method.interface import MemberView
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import FINISHING, INITIAL, TRAINING
from atoll.core.workload import late_data, ledger, loop_seats, loops
from atoll.core.workload.state import WorkloadState


def set_unmerged(
    state: WorkloadState, run: RunSettings, member: MemberView, amounts: Sequence[float]
) -> None:
    """Set a site's unmerged work from its `amounts` for each fragment, and update the run's sum."""
    life = state.life_of(member)
    worth = state.worth_of(member) if run.unit == "steps" else 1
    unmerged = life.counts * run.mean_over_fragments([amount * worth for amount in amounts])
    state.unmerged += unmerged - life.unmerged
    life.unmerged = unmerged


def update(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> None:
    """Compute the run's progress again, and which sites are *resting*: stopped until needed."""
    merged = run.mean_over_fragments([fragment.spent for fragment in state.view.fragments])
    state.progress = merged + (state.unmerged if state.view.has_quorum(settings) else 0.0)
    count = ledger.count(state, settings, run)
    state.done, state.due = share_of(count.trained, count, state, run), count.whole.due
    if state.length.ends_with_loops(run):
        state.is_trained, state.resting = False, loop_seats.resting_sites(state, settings, run)
    elif late_data.is_half_reached(state, settings, run):
        state.is_trained, state.resting = False, late_data.have_shown_data(state, settings, run)
    else:
        state.is_trained = count.is_trained
        state.resting = [] if count.is_trained else _trained_sites(state, count)


def _trained_sites(state: WorkloadState, count: ledger.Count) -> list[str]:
    """The sites that have nothing left to train, while other sites' datasets aren't done."""
    if not count.is_spare_trained:
        return []
    behind = [part for part in count.datasets if not ledger.is_trained(part)]
    owing = {number for part in behind for number in part.seats}
    seats = sorted(state.seats.taken.items())
    return [seat.site for number, seat in seats if seat.site and number not in owing]


def must_stop(state: WorkloadState, member: MemberView) -> bool:
    """Whether a site has to stop training. In a short run, that may be before the first merge."""
    if state.view.phase in (INITIAL, TRAINING):
        return state.is_trained or member.name in state.resting
    return state.view.phase == FINISHING


def share_of(amount: float, count: ledger.Count, state: WorkloadState, run: RunSettings) -> float:
    """An amount of work as a fraction of the run, including what was trained before a resume."""
    skipped, length = state.length.skipped(run), count.whole.due
    return min(1.0, max(0.0, skipped + amount) / (skipped + length)) if length else 0.0


def shown(state: WorkloadState, run: RunSettings, count: ledger.Count) -> float:
    """The progress that users see, from 0 to 1. It leaves out the steps that are under way."""
    skipped, length = state.length.skipped(run), count.whole.due + count.unseen_due
    if not length:
        return run.share_skipped
    if state.view.outcome is not None:
        return min(1.0, (skipped + count.merged) / (skipped + length))
    # If every loop was restarted, the run lasts until the leading loop ends, whatever is merged.
    if state.loops.have_begun_again and (own := loops.share_of_leader(state)) is not None:
        return own
    under_way = math.fsum(
        state.life_of(member).counts * member.report.steps_ahead * step_worth(state, run, member)
        for member in state.view.roster.everybody()
        if state.life_of(member).unmerged
    )
    return min(1.0, (skipped + max(count.merged, count.trained - under_way)) / (skipped + length))


def step_share(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """The fraction of the whole run that one step of this site does."""
    length = state.length.skipped(run) + state.due
    return min(1.0, step_worth(state, run, member) / max(1, length))


def step_worth(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """How much one step of this site counts, in the unit of the run's length."""
    if run.unit == "steps":
        return state.worth_of(member)
    return state.view.tokens_per_step(member.name)
