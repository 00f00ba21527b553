"""Converts a site's steps into work for its seat, when they are merged and when its loop ends.

A *seat* is a numbered place in the run (`seats.py`), and *work* is usually counted in samples. A
plain loop (a script that runs to its own end) may train on a slice of each batch, and that slice
can change between two merges. So the syncer keeps the loop's reports until their steps are merged.
With batches of 32 samples:

    at step   whole steps so far
    20        10                   it has had half of each batch
    40        25                   since then, three quarters

A pseudo-gradient with steps 21 to 40 then earns (25 - 10) * 32 = 480 samples (`credit_for`).

Each line of that table is a `Reached`, in the list `Life.reached`. A `Life` is what the run knows
about a site since it last joined, and its `batch_slice.size` is the fraction of each batch that the
site has now.

The same reports say which *position* in its seat's data a merged step has reached.
"""

from __future__ import annotations

import math
from bisect import insort
from itertools import pairwise

from atoll.core.effects import Credit
from atoll.core.ids import PseudoGradient
from atoll.core.method.interface import MemberView
from atoll.core.plans import Plan
from atoll.core.settings import RunSettings
from atoll.core.workload import slices
from atoll.core.workload.loop_lengths import planned_work
from atoll.core.workload.loops import kind_of
from atoll.core.workload.seats import LoopEnd, Seat
from atoll.core.workload.state import Life, Reached, WorkloadState
from atoll.core.workload.tolerance import ENOUGH


def note_report(state: WorkloadState, run: RunSettings, member: MemberView) -> None:
    """Remember how far a loop had come at the reported step, for when that step is merged."""
    progress = member.report.received.progress
    slices.note_current_slice(state, member, is_sliced=kind_of(state, run) == "sliced")
    if progress is None:
        return
    position = progress.position if progress.setbacks == state.sites[member.name].setbacks else 0
    reached = Reached(member.step, progress.whole_steps, progress.seat, position)
    life = state.life_of(member)
    if not life.reached:  # add step 0. Assume that this life's steps had the loop's mean slice
        whole_steps = reached.whole_steps * (1 - member.step / max(1, member.own_steps))
        life.reached.append(Reached(step=0, whole_steps=whole_steps, seat=reached.seat, position=0))
    life.reached.append(reached)
    # Drop the entries for steps that no future pseudo-gradient can contain. `origins` has, for each
    # fragment of the model, the step up to which the site's work is merged or dropped.
    settled_step = min(member.report.origins, default=0)
    while len(life.reached) > 2 and life.reached[1].step <= settled_step:
        del life.reached[0]


def restore_position(life: Life, step: int, credit: Credit) -> None:
    """After a syncer restart, restore an entry of `life.reached` from a logged merge's credit.

    The reports themselves aren't logged.
    """
    if credit.position:  # a site that reads leases has none
        insort(life.reached, Reached(step, credit.whole_steps, credit.seat, credit.position))


def credit_for(state: WorkloadState, member: MemberView, merged: PseudoGradient) -> Credit:
    """The work that a merged pseudo-gradient earns its seat. Not for a run measured in tokens."""
    step_work = state.length.step_work_of(state.plan_of(member))  # of a step on whole batches
    seat_number = state.sites[member.name].seat
    life = state.life_of(member)
    num_steps = max(0, min(merged.steps, merged.at_step - life.setback_step))
    if not life.reached:  # it reads leases, or hasn't reported yet
        return Credit(seat_number, work=num_steps * step_work * life.batch_slice.size)
    first = _reached_at(life, merged.at_step - num_steps)
    last = _reached_at(life, merged.at_step)
    # A seat's next site repeats steps that only some fragments have. They count once for each.
    had = state.seats.numbered(last.seat).position_by_fragment.get(merged.fragment, 0)
    start, stop = first.whole_steps, last.whole_steps
    repeated = math.fsum(
        max(0.0, min(after.whole_steps, stop) - max(before.whole_steps, start))
        for before, after in pairwise(life.reached)
        if had and after.seat == last.seat and after.position <= had
    )
    whole_steps = min(num_steps, max(0.0, stop - start - repeated))
    return Credit(
        seat=last.seat,
        work=whole_steps * step_work,
        position=last.position,
        whole_steps=last.whole_steps,
    )


def _reached_at(life: Life, step: int) -> Reached:
    """How far a loop had come at `step`, estimated from the nearest reports.

    The step's own report may have been lost, or may arrive after the pseudo-gradient. Only
    `whole_steps` is estimated. The other fields are those of the report that it is estimated from.
    """
    before = next((each for each in reversed(life.reached) if each.step <= step), None)
    after = next((each for each in life.reached if each.step > step), None)
    known = before or life.reached[0]
    slice_size = life.batch_slice.size
    if before and after:  # use the mean slice between the two reports
        slice_size = (after.whole_steps - before.whole_steps) / (after.step - before.step)
    return known._replace(whole_steps=known.whole_steps + (step - known.step) * slice_size)


def end_of(
    state: WorkloadState, run: RunSettings, name: str, steps: int, is_confirmed: bool
) -> LoopEnd:
    """Describe the end of a site's loop, whose process has taken `steps` steps.

    `is_confirmed` means that its command has succeeded, so no error has caused this end. The end is
    *early* if the loop took a different number of steps than its config says.
    """
    site = state.sites[name]
    seat = state.seats.of(name) or Seat()
    plan = site.plan or Plan()
    # A script without calls to Atoll joins during its first optimizer step. `steps` leaves that
    # step out, but the loop has used a batch for it.
    own_steps = steps + 1
    # If a loop has resumed from a checkpoint, its own plan only has the remaining steps, while its
    # seat's plan keeps the full length. Accept either. A length of 0 is unknown.
    full_steps = seat.plan.job.total_steps
    lengths = plan.job.total_steps, full_steps
    step_work = state.length.step_work_of(plan)
    is_early = not any(_is_about(own_steps, length) for length in lengths if length)

    # The seat's work in all, including that of its earlier loops.
    work = seat.work_before_loop + own_steps * step_work
    if seat.gap_position is not None and kind_of(state, run) == "own":  # with the work it has lost
        work = max(work, slices.position_of(state, site.seat))
    if own_steps < full_steps:  # it may have resumed, and repeated some steps
        work = min(work, planned_work(state, seat))

    reported = slices.position_of(state, site.seat) if kind_of(state, run) == "sliced" else 0
    is_whole_order = seat.runs_to_own_end and not seat.work_before_loop
    if reported and plan.job.data.is_loop_stream and not is_whole_order:
        # Its stream has skipped batches, and may have ended on the way to the seat's next slice.
        upcoming = slices.next_slicing(state, site.seat)
        position = max(round(work), reported, upcoming.first_sample if upcoming else 0)
        is_early &= not any(_is_about(position // step_work, each) for each in lengths if each)
        return LoopEnd(position, position, is_early, is_confirmed, is_estimate=True)

    # The position at which the loop has ended. `work` counts whole batches, so it is an estimate.
    if seat.runs_to_own_end:
        # The run has let this loop take all its steps. Its reported position may be further,
        # because a step may have more batches than Atoll knows.
        position = max(round(work), reported)
    else:
        # This loop only had to train what its seat still owed. Its reported position is no guide:
        # it may have skipped batches, or changed its seat.
        position = round(work) if is_early else planned_work(state, seat)
    return LoopEnd(work, position, is_early, is_confirmed)


def _is_about(steps: int, planned: int) -> bool:
    """Whether a loop's steps are within about 5% of the planned number."""
    return ENOUGH * planned <= steps <= planned / ENOUGH + 1
