"""Divides each batch among the seats, in a run of plain loops that have the same data.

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

A new slicing begins beyond every batch that any site has drawn, so no sample is dealt twice.
`loop_seats.py` calls `divide` about once a second, `slice_sizes.py` computes how large the slices
are, and `slicer.py` cuts the batches at each site.

The run's slicings are in `state.loops.slicings`, and a site's present slice is `Life.batch_slice`.
"""

from __future__ import annotations

import json
import math
from bisect import bisect_right
from collections.abc import Sequence

from atoll.core.arithmetic import ceil_div
from atoll.core.batch_slices import NO_SLICE, WHOLE, BatchSlice, Stretch
from atoll.core.events import NEVER
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import AWAY
from atoll.core.workload.slice_sizes import slices_by_seat, slowest_time
from atoll.core.workload.state import Slicing, WorkloadState

FEWEST_STEPS = 3
"""A site's speed is only known after this many steps with its current slice."""
DELAY_STEPS = 4
"""A site's processes need up to this many steps to agree on a message from the syncer."""
CLEAR_GAIN = 1.1
"""New slices must make the slowest loop this many times as fast. A new batch shape may make a
script compile again.
"""
PAUSE_STEPS = 10
"""New slices must also gain more than a pause of this many steps could explain. A loop pauses
between epochs, and the timed steps may include such a pause at only one site.
"""
MOST_STRETCHES = 64
"""How many of its future slices a site is told at a time."""


def position_of(state: WorkloadState, number: int) -> int:
    """The position that seat `number` has reached, by its site's reports or by its merged work."""
    seat = state.seats.taken.get(number)
    if seat is None:
        return 0
    member = state.view.roster.members.get(seat.site)
    sliced = member.report.received.sliced if member else None
    reported = sliced.position if sliced and sliced.seat == number else 0
    return max(reported, seat.resume_position(len(state.view.fragments)))


def stretches_of(state: WorkloadState, number: int) -> list[Stretch]:
    """The slices of seat `number` from its position on: one `Stretch` for each slicing."""
    ahead = _slicings_ahead(state, number)
    return [
        Stretch(each.first_sample, each.period, each.slices.get(number, NO_SLICE)) for each in ahead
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


def divide(
    state: WorkloadState,
    settings: ProtocolSettings,
    members: Sequence[MemberView],
    reserved: Sequence[int],
    end: float,
    out: Recorder,
) -> None:
    """Log a new slicing if the seats have changed, or if their speeds call for other slices.

    `members` are the running loops, `reserved` are the seats kept for sites to come, and
    `end` is the position at which the loops end.
    """
    if any(map(_may_be_training_unseen, members)):
        return  # nobody knows how far its loader has drawn
    by_seat = {state.sites[member.name].seat: member for member in members}
    seats = sorted([*by_seat, *reserved])
    plans = [state.plan_of(member) for member in members]

    # Seats count as equally fast until every one has been timed.
    sample_times_s = {number: _sample_time_s(state, member) for number, member in by_seat.items()}
    are_all_timed = not reserved and all(sample_times_s.values())
    if not are_all_timed:
        sample_times_s = dict.fromkeys(seats, 1.0)

    # A slicing has to begin where a batch begins at every site, whatever its batch size.
    batch_sizes = [plan.job.global_batch_size for plan in plans]
    period, alignment = min(batch_sizes), math.lcm(*batch_sizes)
    first_sample = ceil_div(_first_undrawn(state, settings, members), alignment) * alignment

    old_seats = sorted(state.loops.slicings[-1].slices) if state.loops.slicings else []
    if old_seats != seats:
        slices = slices_by_seat(seats, sample_times_s, plans)
    elif are_all_timed and (
        faster := _faster_slices(state, by_seat, sample_times_s, first_sample, end)
    ):
        slices = faster
    else:
        return

    # A seat that comes back first trains the slices that it had missed. Meanwhile the seats that
    # stayed divide the new batches without it, so that all loops end together.
    staying = [number for number in seats if number in old_seats]
    returning = [number for number in by_seat if number not in old_seats]
    backlog = max((work_left(state, number, first_sample) for number in returning), default=0.0)
    if backlog and any(number in by_seat for number in staying):
        # Each staying seat trains about as many samples as the backlog has, in whole batches.
        caught_up_at = first_sample + math.ceil(backlog * len(staying) / alignment) * alignment
        meanwhile = Slicing(first_sample, period, slices_by_seat(staying, sample_times_s, plans))
        _record(state, [meanwhile, Slicing(caught_up_at, period, slices)], out)
    else:
        _record(state, [Slicing(first_sample, period, slices)], out)


def _may_be_training_unseen(member: MemberView) -> bool:
    """Whether a site is out of contact, after it has reported at least once."""
    return member.state == AWAY and member.report.number > 0


def _record(state: WorkloadState, slicings: Sequence[Slicing], out: Recorder) -> None:
    """Log new slicings, and tell all sites. `records.py` applies the record."""
    encoded = json.dumps([(each.first_sample, each.period, each.slices) for each in slicings])
    reason = Reason("slices", f"new slices from position {slicings[0].first_sample}")
    out.record("slices", {"divisions": encoded}, reason, wait=False)
    out.notify(state.view.roster.members)


def _faster_slices(
    state: WorkloadState,
    by_seat: dict[int, MemberView],
    sample_times_s: dict[int, float],
    first_sample: int,
    end: float,
) -> dict[int, BatchSlice] | None:
    """New slices for the same seats from `first_sample` on; None unless they are clearly faster.

    A slow site is behind by then, so it gets less than its speed suggests, and all loops end
    together.
    """
    old, seats = state.loops.slicings[-1].slices, sorted(by_seat)
    have_all_adopted = all(state.life_of(by_seat[seat]).batch_slice == old[seat] for seat in seats)
    if not have_all_adopted or first_sample >= end:
        return None
    members = by_seat.values()
    plans = [state.plan_of(member) for member in members]

    # First, the speeds alone must justify a change. The fewer steps were timed, the more a pause
    # may have distorted them, and the larger the gain has to be.
    num_timed = min(member.step - state.life_of(member).timing_from_step for member in members)
    min_gain = max(CLEAR_GAIN, 1 + PAUSE_STEPS / num_timed / 2)  # two sites would halve the pause
    by_speed = slices_by_seat(seats, sample_times_s, plans)
    if slowest_time(old, sample_times_s) < min_gain * slowest_time(by_speed, sample_times_s):
        return None

    # Second, the gain must remain with each seat's backlog: its samples before `first_sample`, as
    # a fraction of all samples after it.
    remaining = end - first_sample
    backlogs = {seat: work_left(state, seat, first_sample) / remaining for seat in seats}
    new = slices_by_seat(seats, sample_times_s, plans, backlogs)
    if slowest_time(old, sample_times_s, backlogs) < CLEAR_GAIN * slowest_time(
        new, sample_times_s, backlogs
    ):
        return None
    return new


def _first_undrawn(
    state: WorkloadState, settings: ProtocolSettings, members: Sequence[MemberView]
) -> int:
    """A position that no loader will have reached before it hears of a new slicing."""
    if not state.loops.slicings:
        return 0
    positions = [position_of(state, number) for number in state.seats.taken]
    positions += [seat.end.position for seat in state.seats.taken.values() if seat.end]
    for member in members:
        number, sliced = state.sites[member.name].seat, member.report.received.sliced
        if next_slicing(state, number) is None:  # it has no slices to draw
            continue
        # Its loader has prefetched, and goes on drawing until the next heartbeat has been applied.
        drawn = max(sliced.drawn if sliced else 0, position_of(state, number))
        steps_per_heartbeat = settings.beat_s / member.step_s if member.step_s else 0
        step_samples = state.length.step_work_of(state.plan_of(member))
        positions.append(drawn + math.ceil(DELAY_STEPS + steps_per_heartbeat) * step_samples)
    return max(positions)


def _sample_time_s(state: WorkloadState, member: MemberView) -> float:
    """How long a sample takes at this site, up to a factor; 0 if its steps aren't timed yet."""
    life = state.life_of(member)
    num_steps = member.step - life.timing_from_step
    has_time_passed = (
        member.stepped_s > life.timing_from_s
    )  # `stepped_s` is the time of its last step
    if num_steps < FEWEST_STEPS or not has_time_passed or member.has_stopped:
        return 0.0
    step_size = state.plan_of(member).assignment.step_size
    return (member.stepped_s - life.timing_from_s) / num_steps / (step_size * life.batch_slice.size)
