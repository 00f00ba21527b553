"""Estimates how long a run's plain loops are, since their configs may be wrong.

A *plain loop* is a script that decides itself how many steps it takes. Its planned length may be
Atoll's guess, and the script may stop early. So the length comes from the best source there is:

    1. the config, while no loop has contradicted it     `is_length_as_planned`, `planned_work`
    2. otherwise the loops that have ended               `final_loop_ends`, `work_judging_by_ends`
    3. until one has, the running loops plus one round   `work_one_round_ahead`

Only *whole* loops are a guide while they run: those that the run lets take all of their steps.
Other loops only train what a lost site has left undone (`loop_seats.py`).

Each loop has a *seat*, its number in the run. Its length is an amount of *work*, which is usually
counted in samples (`length.py`). But *sliced* loops, which each train on a slice of the same
batches, all end at one *position* in their shared order of samples (`sliced_end_position`).

`loops.py` chooses among the three sources, and works out what each seat still has to train.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from atoll.core.method.interface import MemberView
from atoll.core.settings import ProtocolSettings
from atoll.core.workload import slices
from atoll.core.workload.seats import LoopEnd, Seat
from atoll.core.workload.state import WorkloadState
from atoll.core.workload.tolerance import ENOUGH


def whole_loops(state: WorkloadState) -> list[MemberView]:
    """The sites that are running a whole loop, including those that are briefly away."""
    seats = (seat for seat in state.seats.taken.values() if seat.runs_to_own_end)
    return [member for seat in seats if (member := state.view.roster.present(seat.site))]


def planned_work(state: WorkloadState, seat: Seat) -> int:
    """The work of the seat's loop according to its config; 0 if that is unknown."""
    return seat.plan.job.total_steps * state.length.step_work_of(seat.plan)


def final_loop_ends(state: WorkloadState) -> list[LoopEnd]:
    """The loop ends that show how long the run is.

    An end is *early* if the loop didn't take the steps in its config. An error may have caused
    that, so such an end is only *final* once the site's command has succeeded. Early ends are
    ignored if any loop has reached its planned end: those loops only left work undone. Estimated
    ends are ignored while another loop can show the exact one.
    """
    all_ends = [seat.end for seat in state.seats.taken.values() if seat.end]
    ends = [end for end in all_ends if end.is_final]
    if as_planned := [end for end in ends if not end.is_early]:
        return as_planned
    exact = [end for end in ends if not end.is_estimate]
    may_be_exact = whole_loops(state) or not all(end.is_estimate for end in all_ends)
    return exact if may_be_exact else ends


def is_length_as_planned(state: WorkloadState) -> bool:
    """Whether the loops have a planned length, and no loop has ended early or run past it."""
    if not state.length.work_in_configs:  # no config gives a length
        return False
    ends = final_loop_ends(state)
    ended_seats = (seat for seat in state.seats.taken.values() if seat.end in ends)
    if not all(_has_planned_length(state, seat) for seat in ended_seats):
        return False
    return not any(_has_overrun(state, member) for member in whole_loops(state))


def have_stopped_early(state: WorkloadState) -> bool:
    """Whether a loop has ended well before the length in its config. Without that length, the
    longest loop over the same data is the guide.
    """
    ends = final_loop_ends(state)
    seats = state.seats.taken.values()
    ended = [(seat, seat.end) for seat in seats if seat.end is not None]
    # Even a loop that an error has ended shows that the script gets that far.
    guides = [(seat, end) for seat, end in ended if end in ends or not end.is_estimate]

    def length_of(seat: Seat) -> float:
        same_data = (end for other, end in guides if other.plan.dataset.id == seat.plan.dataset.id)
        return planned_work(state, seat) or max(end.work for end in same_data)

    early = ((seat, end) for seat, end in ended if end in ends and end.is_early)
    return any(0 < end.work < ENOUGH * length_of(seat) for seat, end in early)


def _has_overrun(state: WorkloadState, member: MemberView) -> bool:
    """Whether a running loop is clearly past its planned steps: by one step, and about 5%."""
    planned_steps = state.seat_of(member).plan.job.total_steps
    return _is_clearly_past(member.own_steps - 1, planned_steps)


def _is_clearly_past(reached: int, planned: int) -> bool:
    """Whether `reached` exceeds `planned` by more than the 5% or so that a config may be off."""
    return ENOUGH * reached > planned


def _has_planned_length(state: WorkloadState, seat: Seat) -> bool:
    """Whether the seat's ended loop did its planned work, including steps before it was resumed."""
    assert seat.end is not None
    return not seat.end.is_early or seat.end.work == planned_work(state, seat)


def work_judging_by_ends(state: WorkloadState, seat: Seat) -> float:
    """The length of a loop over a seat's own data, once the config has turned out wrong.

    The result is 0 if no loop has ended yet.
    """
    if seat.end is not None and seat.end.is_final:
        return seat.end.work
    # This seat's loop is still running, so estimate its length from the loops that have ended.
    ends = final_loop_ends(state)
    estimates = [
        other.end.work * _length_ratio(state, seat, other)
        for other in state.seats.taken.values()
        if other.end is not None and other.end in ends
    ]
    return max(estimates, default=0.0)


def _length_ratio(state: WorkloadState, seat: Seat, other: Seat) -> float:
    """How many times as long the loop of `seat` is as the loop of `other`."""
    planned, other_planned = planned_work(state, seat), planned_work(state, other)
    if planned and other_planned:  # a wrong guess is wrong by the same factor at every site
        return planned / other_planned
    # Loops that count steps are equally long, and loops that count epochs differ as their datasets
    # do. Nobody knows which these are, so assume whichever gives the longer loop.
    size, other_size = seat.plan.job.data.num_rows, other.plan.job.data.num_rows
    return max(1.0, size / other_size) if other_size else 1.0


def work_one_round_ahead(state: WorkloadState, settings: ProtocolSettings, number: int) -> float:
    """The work that seat `number` would have if it were a round (H steps) ahead of the furthest
    whole loop; infinite if no whole loop is running.
    """
    seat = state.seats.numbered(number)
    amounts = []
    for member in whole_loops(state):
        other = state.seat_of(member)
        step_work = state.length.step_work_of(state.plan_of(member))
        work_before_restart = other.work_before_loop
        work = work_before_restart + (member.own_steps + settings.H) * step_work
        amounts.append(work * _length_ratio(state, seat, other))
    return max(amounts, default=math.inf)


def sliced_end_position(state: WorkloadState) -> float:
    """Where sliced loops end, in samples of the order that they share; infinite while unknown."""
    ends, planned = final_loop_ends(state), state.length.work_in_configs
    if early_positions := [end.position for end in ends if end.is_early]:
        return min(early_positions)  # the script would have stopped there on a single machine
    if ends:
        return max(planned, *(end.position for end in ends))
    # No loop has ended. The config holds, unless the loops will pass its end or already have.
    will_pass = state.loops.have_begun_again  # every loop was restarted, which lengthens the run
    has_passed = _is_clearly_past(furthest_position(state, whole_loops(state)), planned)
    if will_pass or has_passed or not is_length_as_planned(state):
        return math.inf
    return planned


def furthest_position(state: WorkloadState, members: Iterable[MemberView]) -> int:
    """The highest sample position that any of these sites' seats has reached."""
    positions = [slices.position_of(state, state.sites[member.name].seat) for member in members]
    return max([0, *positions])
