"""Changes the seats when the log's records are applied (`records.py`, `join_records.py`).

A *seat* is a numbered place in the run, which a replacement site inherits (`seats.py`). A *plain
loop* is a script that decides itself how many steps it takes. Such loops divide the data by each
training on its seat's *slice* of every batch.

    `take_seat`        a site joins
    `apply_loop`       a plain loop begins in a seat, or moves to another
    `apply_slices`     the batches are divided anew
    `apply_finished`   a loop has ended by itself, which sets `Seat.end`

The run stops a plain loop once its seat's work is done, unless `Seat.runs_to_own_end` is set. Only
`apply_loop` sets that flag, but all four functions may clear it.
"""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import count

from atoll.core.batch_slices import BatchSlice
from atoll.core.job import Job
from atoll.core.method.interface import Fields, MemberView
from atoll.core.plans import NO_PLAN, Plan
from atoll.core.sketches import are_other_batches
from atoll.core.workload.seats import LoopEnd, Seat
from atoll.core.workload.state import Slicing, WorkloadState


def take_seat(state: WorkloadState, name: str, is_new_process: bool) -> None:
    """Give a joining site a seat."""
    site = state.sites[name]
    plan = state.lives[name].plan or NO_PLAN  # its job, and what the run does with that job
    number = _choose_seat(state, name, plan)
    seat = state.seats.taken.setdefault(number, Seat(plan=plan))
    site.is_too_late = False
    if is_new_process:  # its script has started again
        state.seats.forget_unconfirmed_end(name)  # an early end that an error may have caused
        site.has_loop_ended = False
        seat.runs_to_own_end = False  # a `loop` record will say if the new loop runs to its own end
        run_waits_for_loop = plan.assignment.ends_itself
        if not run_waits_for_loop:  # the run will stop this site, so no earlier end applies
            seat.end = None
    else:
        seat.note_gap(len(state.view.fragments))
    # A loop that resumes from its own checkpoint has fewer steps left, but its seat isn't shorter.
    is_plain_loop = plan.job.ends_itself
    is_resumed = is_plain_loop and plan.job.total_steps < seat.plan.job.total_steps
    seat.plan = replace(seat.plan, dataset=plan.dataset) if is_resumed else plan
    seat.site = name
    site.seat = number
    if plan.job.data.is_loop_stream:
        state.lives[name].has_resumed = _has_resumed(plan.job, seat)
        if not seat.merged_work:
            seat.first_batch = plan.job.data.sketch


def _has_resumed(job: Job, seat: Seat) -> bool:
    """Whether a restarted loop has moved its stream by itself. A loop that resumes at the start of
    an epoch may well begin with the same batch as before.
    """
    resumes_by_epoch = job.has_checkpoint and not job.counts_steps
    begins_elsewhere = are_other_batches(job.data.sketch, seat.first_batch)
    return bool(seat.merged_work) and (resumes_by_epoch or begins_elsewhere)


def _choose_seat(state: WorkloadState, name: str, plan: Plan) -> int:
    """The number of a joining site's seat.

    A site keeps its seat, unless another site has taken it meanwhile. Otherwise it inherits the
    first abandoned seat that had the same dataset, or gets a new seat. A seat is abandoned if its
    last site is no longer expected, and nobody else sits in it.
    """
    taken = state.seats.taken
    for number, seat in taken.items():
        if seat.site == name:
            return number
    members = [member.name for member in state.view.roster.everybody()]
    launched = state.listed  # the sites that `atoll up` has started, even if they haven't joined
    expected = {*members, *state.missing, *launched}
    in_use = {state.sites[other.name].seat for other in other_trusted_sites(state, name)}
    for number, seat in sorted(taken.items()):
        is_abandoned = seat.site not in expected and number not in in_use
        if is_abandoned and seat.plan.dataset.id == plan.dataset.id:
            return number
    return next(number for number in count() if number not in taken)


def other_trusted_sites(state: WorkloadState, name: str) -> list[MemberView]:
    """The trusted members of the run, except the site `name`."""
    return [member for member in state.view.trusted() if member.name != name]


def apply_finished(state: WorkloadState, fields: Fields) -> None:
    """Apply a `finished` record: a site's loop has ended by itself.

    Its fields are:

        end         a `LoopEnd` as JSON. It is *final* unless an error may have ended the loop early
        is_needed   a flag: the site's data is non-IID, and the run still misses it
    """
    name, site = fields["learner"], state.sites[fields["learner"]]
    end = LoopEnd(**json.loads(fields["end"]))
    site.has_loop_ended = end.is_final
    state.seats.taken[site.seat].end = end
    if not end.is_final:
        return
    for seat in state.seats.taken.values():
        # A restarted loop was only left to run to its own end because no loop had shown where the
        # run ends. Now it can be stopped when its seat's work is done.
        is_restarted = seat.work_before_loop != 0
        if is_restarted:
            seat.runs_to_own_end = False
    if "is_needed" not in fields:  # stop waiting for this site to come back
        state.missing.pop(name, None)


def apply_loop(state: WorkloadState, fields: Fields) -> None:
    """Apply a `loop` record: a plain loop has begun in a seat, or has moved to another seat.

    Its fields are:

        seat        the number of the loop's seat from now on
        left_at     the position, in samples, that its old seat has reached
        is_whole    a flag: the loop is left to run to its own end
        from_gap    a flag: it begins at `Seat.gap_position`, if there is one
        began_at    the work that the seat had done before this loop; above 0 after a restart
        on_time_s   the time of the record, if the site counts as having begun with the run
    """
    name, number = fields["learner"], int(fields["seat"])
    site = state.sites[name]
    if number != site.seat:  # it leaves its old seat, whose work it has trained
        old = state.seats.taken[site.seat]
        old.least_position = int(fields["left_at"])
        old.site, old.runs_to_own_end = "", False
        site.seat = number
        state.seats.taken.setdefault(number, Seat(name, old.plan)).site = name
    seat = state.seats.taken[number]
    if "from_gap" in fields:
        seat.go_back_to_gap()
    seat.runs_to_own_end = "is_whole" in fields
    seat.work_before_loop = float(fields["began_at"])
    is_restarted = seat.work_before_loop > 0
    if seat.runs_to_own_end and is_restarted:
        state.loops.have_begun_again = True  # so the run is longer than its config says
    if "on_time_s" in fields:
        state.loops.last_on_time_s = float(fields["on_time_s"])


def apply_slices(state: WorkloadState, fields: Fields) -> None:
    """Apply a `slices` record. It replaces all slicings from its first position on.

    A `Slicing` gives each seat its part of every `period` samples, from `first_sample` on. The
    field `divisions` is a JSON list of them:
    `[first_sample, period, {seat: [start, stop]}, num_rotations]`.
    """
    new = [
        Slicing(first, period, {int(seat): BatchSlice(*slices[seat]) for seat in slices}, rotations)
        for first, period, slices, rotations in json.loads(fields["divisions"])
    ]
    loops = state.loops
    kept = [slicing for slicing in loops.slicings if slicing.first_sample < new[0].first_sample]
    loops.slicings = [*kept, *new]
    for number, seat in state.seats.taken.items():
        if number not in new[0].slices:  # its loop will skip batches, so it has to be stopped
            seat.runs_to_own_end = False
    for slicing in new:
        starts = [part.start for part in slicing.slices.values()]
        if starts.count(0) > 1:  # two seats have the batch's first samples
            loops.have_overlapped = True
