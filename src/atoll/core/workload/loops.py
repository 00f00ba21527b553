"""Works out how much each seat has to train in a run of plain loops.

A *plain loop* is a training script that runs to its own end (`Job.ends_itself`), so Atoll can't
make it longer. A *seat* is a numbered place in the run, which a replacement site inherits
(`seats.py`). What a seat *owes* depends on how the M loops divide the work (`kind_of`):

    kind        when                                       each seat owes
    sliced      same data, and Atoll can slice batches     its slice of every batch (`slices.py`)
    marked      placeholders divide the batch or length    an M-th of one loop
    own         the sites have different data              one loop
    duplicate   nothing divides the work, as in RL         nothing: any one loop is enough

A loop that starts at the beginning of its seat's work is called *whole*. It runs to its own end,
and the run waits for it. Any other loop only trains what its seat still owes, and is then stopped.
For example, with the kind "own" and loops of 100 steps: site b crashes with 60 steps merged. Its
script starts again at step 0, so it isn't whole, and it is stopped after 40 steps.

A loop's planned length may be a guess. If a loop ends early or runs on, its real end replaces the
guess. Amounts of work are in the unit of the run's length, usually samples (`length.py`).

`ledger.py` adds up what the seats owe, and `loop_seats.py` assigns loops to seats.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from atoll.core.events import NEVER
from atoll.core.job import PLACEHOLDER_RULES
from atoll.core.method.interface import MemberView
from atoll.core.plans import Plan
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import slices
from atoll.core.workload.seats import ENOUGH, LoopEnd, Seat
from atoll.core.workload.state import WorkloadState

Kind = Literal["sliced", "marked", "own", "duplicate"]


def kind_of(state: WorkloadState, run: RunSettings) -> Kind | None:
    """How the loops divide the work. None if the run has trainers, or a length set by the user."""
    if not state.length.ends_with_loops(run):
        return None
    plans = [seat.plan for seat in state.seats.taken.values()]
    rules, is_same = {plan.assignment.batch for plan in plans}, have_same_data(plans, run)
    is_iid = is_same or run.distribution == "iid"  # any site can do any part of the work
    if is_iid and rules <= {"sliced"}:
        return "sliced"
    if is_iid and not rules.isdisjoint(PLACEHOLDER_RULES):
        return "marked"
    return "duplicate" if is_same else "own"


def have_same_data(plans: Iterable[Plan], run: RunSettings) -> bool:
    """Whether these loops have one dataset to divide. The setting `data` overrides the IDs."""
    datasets = {plan.dataset.id for plan in plans}
    return run.data_rule == "same" or (run.data_rule == "auto" and len(datasets) == 1)


def ends_of(state: WorkloadState) -> list[LoopEnd]:
    """The loop ends that show how long the run is.

    Early ends are ignored if any loop has reached its planned end: those loops only left work
    undone.
    """
    ends = [seat.end for seat in state.seats.taken.values() if seat.end and seat.end.is_final]
    return [end for end in ends if not end.is_early] or ends


def is_length_as_planned(state: WorkloadState) -> bool:
    """Whether the loops have a planned length, and no loop has ended early or run past it."""
    ends = ends_of(state)
    ended = (seat for seat in state.seats.taken.values() if seat.end in ends)
    if not state.length.planned or not all(_has_planned_length(state, seat) for seat in ended):
        return False
    return not any(
        ENOUGH * (member.own_steps - 1) > seat_of(state, member).plan.job.total_steps
        for member in whole_loops(state)
    )


def _has_planned_length(state: WorkloadState, seat: Seat) -> bool:
    """Whether the seat's ended loop did its planned work, including steps before it was resumed."""
    assert seat.end is not None
    return not seat.end.is_early or seat.end.work == planned_work(state, seat)


def share_of_leader(state: WorkloadState) -> float | None:
    """How far the furthest whole loop has come, from 0 to 1; None if no whole loop is running."""
    shares = [
        member.own_steps / max(1, seat_of(state, member).plan.job.total_steps)
        for member in whole_loops(state)
    ]
    return min(1.0, max(shares)) if shares else None


def due_of(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> float:
    """The total work of seat `number`, counted as if it had whole batches; 0 while that is
    unknown.
    """
    seat, kind = state.seats.taken.get(number, Seat()), kind_of(state, run)
    planned = planned_work(state, seat)
    if kind == "marked" and number >= settings.M:
        return 0.0
    if is_length_as_planned(state):
        num_parts = settings.M if kind == "marked" else 1
        return planned if kind == "own" else state.length.planned / num_parts
    ends = ends_of(state)
    # One machine would have stopped at the first early end. And a restarted loop only ends later.
    if kind != "own":
        return min((end.work for end in ends), default=0.0)
    if seat.end is not None and seat.end.is_final:
        return seat.end.work
    # This seat's loop is still running, so estimate its length from the loops that have ended.
    scaled = [
        other.end.work * _length_ratio(state, seat, other)
        for other in state.seats.taken.values()
        if other.end is not None and other.end in ends
    ]
    return max(scaled, default=0.0)


def _length_ratio(state: WorkloadState, seat: Seat, other: Seat) -> float:
    """How many times as long the loop of `seat` is as the loop of `other`."""
    if planned_work(state, seat) and planned_work(
        state, other
    ):  # a wrong guess is as wrong at every site
        return planned_work(state, seat) / planned_work(state, other)
    # The loops may count steps or epochs, so assume whichever gives the longer loop.
    ours, theirs = (each.plan.job.data.num_rows for each in (seat, other))
    return max(1.0, ours / theirs) if theirs else 1.0


def planned_work(state: WorkloadState, seat: Seat) -> int:
    """The work of the seat's loop according to its config; 0 if that is unknown."""
    return seat.plan.job.total_steps * state.length.worth_of(seat.plan)


def trained_in(state: WorkloadState, number: int) -> float:
    """The work of seat `number` that is in the model, or is expected to be merged."""
    seat = state.seats.taken.get(number, Seat())
    member = state.view.roster.members.get(seat.site)
    return seat.work + (state.life_of(member).unmerged if member else 0.0)


def left_in(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> float:
    """How much work seat `number` still owes.

    While the loops' end is unknown, a seat may train up to one round past the whole loops, because
    they may end at any step. If no whole loop is running either, the result is infinite.
    """
    kind = kind_of(state, run)
    if kind == "sliced":
        end = last_position(state)
        if end == NEVER and (leaders := whole_loops(state)):
            end = _furthest_position(state, leaders) + settings.H * state.length.size_of(0)
        return slices.work_left(state, number, end)
    if kind == "marked" and number >= settings.M:
        return 0.0
    due = due_of(state, settings, run, number)
    if not due or (state.loops.have_begun_again and not ends_of(state)):
        due = NEVER if kind == "duplicate" else _round_ahead(state, settings, number)
    if kind == "duplicate":
        best = max(trained_in(state, other) for other in state.seats.taken)
        return 0.0 if best >= ENOUGH * due and ends_of(state) else max(0.0, due - best)
    return max(0.0, due - trained_in(state, number))


def _round_ahead(state: WorkloadState, settings: ProtocolSettings, number: int) -> float:
    """The work that seat `number` would have if it were a round ahead of the furthest whole
    loop.
    """
    seat, works = state.seats.taken.get(number, Seat()), []
    for leader in whole_loops(state):
        other, worth = seat_of(state, leader), state.length.worth_of(state.plan_of(leader))
        work = other.began_at + (leader.own_steps + settings.H) * worth
        works.append(work * _length_ratio(state, seat, other))
    return max(works, default=NEVER)


def last_position(state: WorkloadState) -> float:
    """The sample position at which sliced loops end (`slices.py`); infinite while that is
    unknown.
    """
    ends, planned = ends_of(state), state.length.planned
    if early := [end.position for end in ends if end.is_early]:
        return min(early)
    if ends:
        return max(planned, *(end.position for end in ends))
    is_beyond = (
        state.loops.have_begun_again
        or ENOUGH * _furthest_position(state, whole_loops(state)) > planned
    )
    return planned if is_length_as_planned(state) and not is_beyond else NEVER


def _furthest_position(state: WorkloadState, members: Iterable[MemberView]) -> int:
    """The highest sample position that any of these sites' seats has reached."""
    return max([0, *(slices.position_of(state, state.sites[each.name].seat) for each in members)])


def open_seats(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[int]:
    """The seats that still owe work."""
    has_fixed_seats = kind_of(state, run) in ("sliced", "marked")
    numbers = sorted({*state.seats.taken, *range(settings.M if has_fixed_seats else 0)})
    return [number for number in numbers if owes_work(state, settings, run, number)]


def owes_work(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> bool:
    """Whether seat `number` still owes work. An ended loop isn't run again for a few lost steps."""
    seat = state.seats.taken.get(number)
    forgiven = (1 - ENOUGH) * seat.work if seat and seat.end else 0.0
    return left_in(state, settings, run, number) > forgiven


def whole_loops(state: WorkloadState) -> list[MemberView]:
    """The sites that are running a whole loop, including those that are briefly away."""
    seats = (seat for seat in state.seats.taken.values() if seat.is_whole)
    return [member for seat in seats if (member := state.view.roster.present(seat.site))]


def seat_of(state: WorkloadState, member: MemberView) -> Seat:
    """The member's seat, or an empty seat if it has none."""
    return state.seats.of(member.name) or Seat()
