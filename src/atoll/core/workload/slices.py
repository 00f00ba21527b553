"""Which seat trains on which part of each batch, in a run of plain loops with the same data.

The slices of a batch add up to the batch. They are fixed by the batch's *position* in the order
that all sites draw, and never by the time. So it doesn't matter that one loop is ahead of another.
An example with batches of 32 samples, and the batches from which each `Slicing` applies:

    from batch   seat 0   seat 1
    0            16       16       seat 1's slices are kept for it, however late its site comes
    30           22       10       seat 1 has turned out half as fast
    90           32                its site is gone, and had only trained up to batch 70
    130          22       10       a site has taken seat 1. It first trains batches 70 to 89

A new division begins beyond every batch that any site has drawn, so no sample is dealt twice. A
slow site is behind by then, so it gets less than its speed suggests, and all loops end together. A
new shape may make a script compile again, so slices only follow the speeds for a clear gain.
"""

from __future__ import annotations

import json
import math
from bisect import bisect_right
from collections.abc import Sequence

from atoll.core.arithmetic import ceil_div, total
from atoll.core.events import NEVER
from atoll.core.job import NO_SLICE, WHOLE, BatchSlice, Stretch
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings
from atoll.core.states import AWAY
from atoll.core.workload.state import Slicing, WorkloadState

FEWEST_STEPS = 3
"""Slices follow the mean time of at least so many steps at each site."""
NEWS_STEPS = 4
"""The processes of a site need up to so many steps to agree on the run's news."""
CLEAR_GAIN = 1.1
"""New slices have to make the slowest loop this many times as fast."""
PAUSE_STEPS = 10
"""They also have to gain more than a pause of so many steps could explain. A loop pauses between
two epochs, and the steps that were timed may include such a pause at only one site."""
MOST_STRETCHES = 64
"""A site is told so many at a time."""


def position_of(state: WorkloadState, number: int) -> int:
    """How far a seat has come: by its site's reports, or else by what is in the model."""
    seat = state.seats.taken.get(number)
    if seat is None:
        return 0
    member = state.view.roster.members.get(seat.site)
    sliced = member.said.received.sliced if member else None
    reported = sliced.position if sliced and sliced.seat == number else 0
    return max(reported, seat.position(len(state.view.fragments)))


def stretches_of(state: WorkloadState, number: int) -> list[Stretch]:
    """A seat's slices, from its position on."""
    divisions = state.loops.divisions[_index_at(state, position_of(state, number)) :]
    return [
        Stretch(each.first_sample, each.period, each.slices.get(number, NO_SLICE))
        for each in divisions
    ]


def next_division(state: WorkloadState, number: int) -> Slicing | None:
    """The division that has a seat's next slice, if it has one."""
    ahead = state.loops.divisions[_index_at(state, position_of(state, number)) :]
    return next((division for division in ahead if number in division.slices), None)


def _index_at(state: WorkloadState, position: int) -> int:
    return max(0, bisect_right(state.loops.divisions, position, key=lambda d: d.first_sample) - 1)


def work_left(state: WorkloadState, number: int, end: float) -> float:
    """What a seat's slices before position `end` add up to."""
    position, stretches = position_of(state, number), stretches_of(state, number)
    stops = [*(stretch.first_sample for stretch in stretches[1:]), NEVER]
    return math.fsum(
        max(0, min(stop, end) - max(stretch.first_sample, position)) * stretch.part.size
        for stretch, stop in zip(stretches, stops, strict=False)
        if stretch.part.size
    )


def has_gap(state: WorkloadState, number: int, plan: Plan, end: float) -> bool:
    """Whether a loop in this seat would skip batches before position `end`."""
    return any(
        number not in division.slices or division.period > plan.job.global_batch_size
        for division in state.loops.divisions
        if division.first_sample < end
    )


def follow(state: WorkloadState, member: MemberView, is_sliced: bool) -> None:
    """Note which slice a loop has now, and time its steps from where that slice begins."""
    number = state.sites[member.name].seat
    division = next_division(state, number) if is_sliced else None
    part = WHOLE if division is None else division.slices[number]
    life = state.life_of(member)
    if part != life.part:
        life.part, life.timed_s = part, NEVER
        life.timed_step = max(life.timed_step, member.step + 1)
    if life.timed_s == NEVER and member.step >= life.timed_step:
        life.timed_step, life.timed_s = member.step, member.stepped_s


def divide(
    state: WorkloadState,
    settings: ProtocolSettings,
    members: Sequence[MemberView],
    kept: Sequence[int],
    end: float,
    out: Recorder,
) -> None:
    """Begin a new division if these loops need one. `kept` are the seats that wait for a site, and
    `end` is the position at which the loops end.
    """
    if any(member.state == AWAY and member.said.number for member in members):
        return  # it trains on, and nobody knows how far it has come
    crew = {state.sites[member.name].seat: member for member in members}
    seats, divisions = sorted([*crew, *kept]), state.loops.divisions
    plans = [state.plan_of(member) for member in members]
    timed = {number: _cost_s(state, member) for number, member in crew.items()}
    is_timed = not kept and all(timed.values())
    costs_s = timed if is_timed else dict.fromkeys(seats, 1.0)
    period = min(plan.job.global_batch_size for plan in plans)
    grid = math.lcm(*(plan.job.global_batch_size for plan in plans))
    first_sample = ceil_div(_first_undealt(state, settings, members), grid) * grid
    slices = _slices_of(seats, costs_s, plans)
    last = divisions[-1].slices if divisions else {}
    if sorted(last) == seats:
        is_current = all(
            state.life_of(member).part == last[number] for number, member in crew.items()
        )
        if not (is_timed and is_current and first_sample < end):
            return
        num_steps = min(member.step - state.life_of(member).timed_step for member in members)
        gain = max(CLEAR_GAIN, 1 + PAUSE_STEPS / num_steps / 2)  # two sites would halve it
        if _longest_s(last, costs_s, {}) < gain * _longest_s(slices, costs_s, {}):
            return
        behind = {
            seat: work_left(state, seat, first_sample) / (end - first_sample) for seat in seats
        }
        slices = _slices_of(seats, costs_s, plans, behind)
        if _longest_s(last, costs_s, behind) < CLEAR_GAIN * _longest_s(slices, costs_s, behind):
            return
    new = [(first_sample, period, slices)]
    # A seat that comes back first trains what it owes. The others keep their slices meanwhile, so
    # that all loops end together.
    staying = [number for number in seats if number in last]
    owed = [work_left(state, number, first_sample) for number in crew if number not in last]
    if any(owed) and any(number in crew for number in staying):
        later_row = first_sample + math.ceil(max(owed) * len(staying) / grid) * grid
        new = [
            (first_sample, period, _slices_of(staying, costs_s, plans)),
            (later_row, period, slices),
        ]
    reason = Reason("slices", f"new slices from position {first_sample}")
    out.record("slices", {"divisions": json.dumps(new)}, reason, wait=False)
    out.notify(state.view.roster.members)


def _first_undealt(
    state: WorkloadState, settings: ProtocolSettings, members: Sequence[MemberView]
) -> int:
    """A position that no loader will have reached before it hears of a new division."""
    if not state.loops.divisions:
        return 0
    positions = [position_of(state, number) for number in state.seats.taken]
    positions += [seat.end.position for seat in state.seats.taken.values() if seat.end]
    for member in members:
        number, sliced = state.sites[member.name].seat, member.said.received.sliced
        if next_division(state, number) is not None:
            num_steps = NEWS_STEPS + (settings.beat_s / member.step_s if member.step_s else 0)
            drawn = max(sliced.drawn if sliced else 0, position_of(state, number))
            positions.append(
                drawn + math.ceil(num_steps) * state.length.worth_of(state.plan_of(member))
            )
    return max(positions)


def _cost_s(state: WorkloadState, member: MemberView) -> float:
    """How long a sample takes at this site, up to a factor; 0 if its steps aren't timed yet."""
    life = state.life_of(member)
    num_steps = member.step - life.timed_step
    if num_steps < FEWEST_STEPS or member.stepped_s <= life.timed_s or member.has_stopped:
        return 0.0
    step_size = state.plan_of(member).assignment.step_size
    return (member.stepped_s - life.timed_s) / num_steps / (step_size * life.part.size)


def _longest_s(
    slices: dict[int, BatchSlice], costs_s: dict[int, float], behind: dict[int, float]
) -> float:
    return max((part.size + behind.get(seat, 0)) * costs_s[seat] for seat, part in slices.items())


def _slices_of(
    seats: Sequence[int],
    costs_s: dict[int, float],
    plans: Sequence[Plan],
    behind: dict[int, float] | None = None,
) -> dict[int, BatchSlice]:
    backlogs = [behind[seat] for seat in seats] if behind else None
    slices = slices_for([costs_s[seat] for seat in seats], plans, backlogs)
    return dict(zip(seats, slices, strict=True))


def slices_for(
    costs_s: Sequence[float], plans: Sequence[Plan], backlogs: Sequence[float] | None = None
) -> list[BatchSlice]:
    """Deal out a batch in pairs of samples, each to the site that would be done first. `backlogs`
    is the work that each site has to do before, as a share of the batches to come.

    If the batch is too small for all sites, their slices overlap, and add up to more.
    """
    num_pairs = min(plan.job.data.batch_size for plan in plans) // 2
    fewest = min(num_pairs, math.ceil(max(plan.job.least_rows for plan in plans) / 2))
    sites = range(len(costs_s))
    before = [num_pairs * backlogs[site] if backlogs else 0.0 for site in sites]
    # Pairs that are certain to go to a site are dealt at once, because batches may be large.
    num_spare = max(0, num_pairs - fewest * len(costs_s))
    speed = math.fsum(1 / cost_s for cost_s in costs_s)
    pairs = [max(fewest, int(num_spare / costs_s[site] / speed - before[site])) for site in sites]
    for _ in range(num_pairs - total(pairs)):
        first = min(sites, key=lambda site: (before[site] + pairs[site] + 1) * costs_s[site])
        pairs[first] += 1
    slices, start = [], 0
    for count in pairs:
        if start + count > num_pairs:
            start = 0
        slices.append(BatchSlice(start / num_pairs, (start + count) / num_pairs))
        start += count
    return slices
