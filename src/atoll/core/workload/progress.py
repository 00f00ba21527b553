"""Computes how far a run has come, and which sites have to stop training.

The syncer calls `update` after every event. Merges lag a round or two behind the training. With
slow steps that is a large part of a run, so the run's end and the learning-rate schedule can't wait
for them. Progress therefore has three parts. An example with two sites, and a length of 100 steps:

    merged                                        60
    trained, and expected to be merged       19 + 18    these two rows are
    the step that each site is taking now      1 + 1    the *unmerged work*

The next report makes it 100, and the sites are told to stop. Each finishes its step, so exactly 100
steps are trained. `method/ending.py` then merges the rest.

Unmerged work only counts while it is likely to reach the model (`method/unmerged.py`). If a site
dies, progress falls, and the other sites make up for the lost work.

Amounts of work are in the unit of the run's length: usually samples, or else tokens (`length.py`).
The work that the run has to do is *due*. If sites have their own data, each dataset may be due a
part of it. The rest is the *pool*, which any site may train. `update` takes four steps:

1. Add up the three parts above.
2. Compare that with what is due. The result is a `Count`: `count.whole.due` is the run's length,
   and `count.trained` is the work without any surplus, such as an extra epoch over one dataset.
3. Turn that into a fraction of the run, which learning-rate schedules follow.
4. Decide whether the run is trained, and which sites have to stop before that.

Progress bars use `fraction_to_show` instead. It leaves out the steps that are under way, and stands
still while lost work is made up for. Both fractions include what an earlier run or a checkpoint has
trained (`state.length.skipped`), so they continue where they were.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from atoll.core.method.interface import MemberView
from atoll.core.settings import LARGEST_BUDGET, ProtocolSettings, RunSettings
from atoll.core.states import FINISHING, INITIAL, TRAINING
from atoll.core.workload import late_data, ledger, loop_orders, loops
from atoll.core.workload.amounts import Count
from atoll.core.workload.state import WorkloadState


def set_unmerged(
    state: WorkloadState, run: RunSettings, member: MemberView, amounts: Sequence[float]
) -> None:
    """Set a site's unmerged work, and update the run's sum.

    `amounts` has the site's unmerged steps for each fragment, or tokens if the length is in tokens.
    """
    work_per_amount = state.step_work_of(member) if run.unit == "steps" else 1
    work = run.mean_over_fragments([amount * work_per_amount for amount in amounts])
    life = state.life_of(member)  # the workload's record of this site, since it last joined
    # A merge may count only a fraction of a site's work, if its non-IID data is too far ahead of
    # the others'. Expect the same fraction as in its last merge.
    unmerged = life.counted_fraction * work
    state.unmerged_work += unmerged - life.unmerged_work
    life.unmerged_work = unmerged


def update(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> None:
    """Compute the run's progress again, and which sites are *resting*: stopped until needed."""
    merged_by_fragment = [fragment.merged_length for fragment in state.view.fragments]
    state.trained_work = run.mean_over_fragments(merged_by_fragment)
    if state.view.has_enough_sites(settings):  # otherwise there are too few sites to merge anything
        state.trained_work += state.unmerged_work

    count = ledger.count(state, settings, run)  # reads `state.trained_work`
    state.fraction_trained = fraction_of_run(count.trained, count, state, run)
    finished = max(count.merged, count.trained - _work_under_way(state, run))
    state.shown_work = max(finished, state.shown_work if state.due_work == count.whole.due else 0)
    state.due_work = count.whole.due

    if state.length.loops_end_the_run(run):
        # The sites' scripts decide how many steps they take, so no count can end the run.
        state.is_trained = False
        state.resting = loop_orders.resting_sites(state, settings, run)
    elif late_data.is_second_half_reserved(state, settings, run):
        # Half of the run is trained, but a late site's data may yet turn out to be non-IID. The
        # sites whose data has been seen wait, so that the late one can still get its share.
        state.is_trained = False
        state.resting = late_data.sites_with_known_data(state, settings, run)
    else:
        state.is_trained = count.is_trained
        state.resting = [] if count.is_trained else _sites_without_work(state, count)


def _sites_without_work(state: WorkloadState, count: Count) -> list[str]:
    """The sites that have nothing left to train, while other sites' datasets aren't done."""
    if not count.is_pool_trained:  # every site can still work on the pool
        return []
    unfinished = [dataset for dataset in count.datasets if not dataset.is_trained]
    # A seat is a site's number in the run. A dataset lists the seats that read it.
    needed_seats = {number for dataset in unfinished for number in dataset.seats}
    seats = sorted(state.seats.taken.items())  # `seat.site` is empty if the seat was vacated
    return [seat.site for number, seat in seats if seat.site and number not in needed_seats]


def must_stop(state: WorkloadState, member: MemberView) -> bool:
    """Whether a site has to stop training. In a short run, that may be before the first merge."""
    if state.view.phase in (INITIAL, TRAINING):
        return state.is_trained or member.name in state.resting
    return state.view.phase == FINISHING


def steps_left(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> int:
    """How many more steps a site will take if all keep their speeds; 0 if that is unknown.

    A site that isn't timed yet counts as the fastest.
    """
    site = state.sites.get(member.name)
    if site is None or state.seat_of(member).runs_to_own_end:
        return 0
    if state.length.loops_end_the_run(run):
        work_left, sharing = loops.work_ahead(state, settings, run, site.seat), [member]
    else:
        count = ledger.count(state, settings, run)
        own = (dataset for dataset in count.datasets if site.seat in dataset.seats)
        amounts = next(own, count.whole)
        work_left = amounts.due - amounts.trained
        seats = amounts.seats or state.seats.taken  # the whole run's amounts list no seats
        names = (state.seats.numbered(number).site for number in seats)
        sharing = [each for name in names if (each := state.view.roster.present(name))]
    fastest_s = min((each.step_s for each in sharing if each.step_s), default=1.0)
    work_per_s = math.fsum(
        length_per_step(state, run, each) / (each.step_s or fastest_s) for each in sharing
    )
    if not (work_per_s and state.due_work and work_left < math.inf):
        return 0
    num_steps = work_left / work_per_s / (member.step_s or fastest_s)
    return max(1, math.ceil(min(LARGEST_BUDGET, num_steps)))


def fraction_of_run(amount: float, count: Count, state: WorkloadState, run: RunSettings) -> float:
    """An amount of work as a fraction of the run, including what was trained before a resume."""
    skipped, length = state.length.skipped(run), count.whole.due
    return min(1.0, max(0.0, skipped + amount) / (skipped + length)) if length else 0.0


def fraction_to_show(state: WorkloadState, run: RunSettings, count: Count) -> float:
    """The progress that users see, from 0 to 1. It leaves out the steps that are under way."""
    skipped = state.length.skipped(run)
    length = count.whole.due + count.unseen_due  # with the data of sites that have yet to join
    if not length:  # it isn't known yet, so only show what an earlier run has trained
        return run.share_skipped
    if state.view.outcome is not None:  # the run is over, so nothing more will be merged
        return min(1.0, (skipped + count.merged) / (skipped + length))
    return min(1.0, (skipped + max(count.merged, state.shown_work)) / (skipped + length))


def _work_under_way(state: WorkloadState, run: RunSettings) -> float:
    """The part of the unmerged work that isn't trained yet.

    `steps_ahead` is how many more steps a site would finish if it were told to stop now: usually 1.
    """
    return math.fsum(
        state.life_of(member).counted_fraction
        * member.report.steps_ahead
        * length_per_step(state, run, member)
        for member in state.view.roster.everybody()
        if state.life_of(member).unmerged_work
    )


def step_share(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """The fraction of the whole run that one step of this site does."""
    length = state.length.skipped(run) + state.due_work
    return min(1.0, length_per_step(state, run, member) / max(1, length))


def length_per_step(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """How much one step of this site counts, in the unit of the run's length."""
    if run.unit == "steps":
        return state.step_work_of(member)
    return state.view.tokens_per_step(member.name)
