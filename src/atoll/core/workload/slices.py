"""Looks up each seat's slices of the batches, in a run of plain loops that have the same data.

A *plain loop* is a script that runs to its own end, so Atoll can only save time by giving it a
*slice* of each batch. A *seat* is a site's numbered place in the run (`seats.py`). All sites draw
the same order of samples, and a *position* counts samples in that order.

A `Slicing` fixes every seat's slice from one position on. Slices depend on the position and never
on the time, so it doesn't matter if one loop is ahead of another. An example with batches of 32
samples, and one slicing per line:

    from batch   seat 0   seat 1
    0            16       16       seat 1's slices are kept for it, however late its site comes
    30           22       10       seat 1 has turned out half as fast
    90           32                its site is gone, and had only trained up to batch 70
    130          22       10       a site has taken seat 1. It first trains batches 70 to 89

`reslicing.py` adds the slicings, and `slicer.py` cuts the batches at each site.

The run's slicings are in `state.loops.slicings`, and a site's present slice is `Life.batch_slice`.
"""

from __future__ import annotations

import math
from bisect import bisect_right

from atoll.core.batch_slices import NO_SLICE, WHOLE, Stretch
from atoll.core.events import NEVER
from atoll.core.method.interface import MemberView
from atoll.core.plans import Plan
from atoll.core.workload.state import Slicing, WorkloadState

MOST_STRETCHES = 64
"""How many of its future slices a site is told at a time."""


def position_of(state: WorkloadState, number: int) -> int:
    """The position that seat `number` has reached, by its site's reports or by its merged work."""
    seat = state.seats.taken.get(number)
    if seat is None:
        return 0
    member = state.view.roster.members.get(seat.site)
    progress = member.report.received.progress if member else None
    merged = seat.resume_position(len(state.view.fragments))
    site = state.sites.get(seat.site)
    if site and progress and (progress.seat, progress.setbacks) == (number, site.setbacks):
        return max(progress.position, merged)
    return merged


def stretches_of(state: WorkloadState, number: int) -> list[Stretch]:
    """The slices of seat `number` from its position on: one `Stretch` for each slicing."""
    ahead = _slicings_ahead(state, number)
    return [
        Stretch(
            each.first_sample, each.period, each.slices.get(number, NO_SLICE), each.num_rotations
        )
        for each in ahead
    ]


def next_slicing(state: WorkloadState, number: int) -> Slicing | None:
    """The slicing that has the next slice of seat `number`; None if the seat has no more."""
    ahead = _slicings_ahead(state, number)
    return next((slicing for slicing in ahead if number in slicing.slices), None)


def _slicings_ahead(state: WorkloadState, number: int) -> list[Slicing]:
    """The slicing that applies at the position of seat `number`, and all later ones."""
    slicings, position = state.loops.slicings, position_of(state, number)
    num_begun = bisect_right(slicings, position, key=lambda slicing: slicing.first_sample)
    return slicings[max(0, num_begun - 1) :]


def work_left(state: WorkloadState, number: int, end: float) -> float:
    """The samples in the remaining slices of seat `number`, up to position `end`."""
    position, stretches = position_of(state, number), stretches_of(state, number)
    stops = [*(stretch.first_sample for stretch in stretches[1:]), math.inf]
    return math.fsum(
        max(0, min(stop, end) - max(stretch.first_sample, position)) * stretch.part.size
        for stretch, stop in zip(stretches, stops, strict=False)
        if stretch.part.size
    )


def has_gap(state: WorkloadState, number: int, plan: Plan, end: float) -> bool:
    """Whether a loop in this seat would skip batches before position `end`.

    That happens where the seat has no slice. It may also happen where the loop's batches are
    smaller than the period with which the slices repeat, so that some miss its slice.
    """
    return any(
        number not in slicing.slices or slicing.period > plan.job.global_batch_size
        for slicing in state.loops.slicings
        if slicing.first_sample < end
    )


def note_current_slice(state: WorkloadState, member: MemberView, is_sliced: bool) -> None:
    """Note which slice a loop has now. If the slice has changed, restart the timing of its
    steps.
    """
    number = state.sites[member.name].seat
    slicing = next_slicing(state, number) if is_sliced else None
    part = WHOLE if slicing is None else slicing.slices[number]
    life = state.life_of(member)
    if part != life.batch_slice:
        life.batch_slice = part
        life.timing_from_s = NEVER  # not timed yet: the step under way may still have the old slice
        life.timing_from_step = max(life.timing_from_step, member.step + 1)
    if life.timing_from_s == NEVER and member.step >= life.timing_from_step:
        life.timing_from_step, life.timing_from_s = member.step, member.stepped_s
