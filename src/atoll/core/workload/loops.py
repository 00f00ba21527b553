"""Works out how much each seat has to train in a run of plain loops.

A *plain loop* is a script that decides itself how many steps it takes (`Job.ends_itself`): Atoll
can stop it, but can't make it longer. A *seat* is a numbered place in the run, which a replacement
site inherits (`seats.py`). What a seat *owes* depends on how the loops of the M expected sites
divide the work (`kind_of`):

    kind        when                                       each seat owes
    sliced      same data, and Atoll can slice batches     its slice of every batch (`slices.py`)
    marked      the command has `{batch:N}`, `{length:N}`  an M-th of one loop
    own         the sites have different data              one loop
    duplicate   nothing divides the work, as in RL         nothing: any one loop is enough

A loop that starts at the beginning of its seat's work is called *whole*. The run lets it take all
of its steps. Any other loop only trains what its seat still owes, and is then stopped.
For example, with the kind "own" and loops of 100 steps: site b crashes with 60 steps merged. Its
script starts again at step 0, so it isn't whole, and it is stopped after 40 steps. For b's seat
just after the crash, with 8 samples in a step:

    due_of       800    all of its work
    trained_in   480    the work that is merged, or is expected to be
    left_in      320    the rest
    owes_work    True   whether the rest is worth a loop. `open_seats` lists all such seats

A loop's planned length may be a guess, so the amount that is due comes from the best source:

    1. the config, while no loop has contradicted it          `is_length_as_planned`
    2. otherwise the loops that have ended                    `ends_of`, `due_of`
    3. until one has, the whole loops' steps plus one round   `_round_ahead`

Amounts of work are in the unit of the run's length, usually samples (`length.py`).

`ledger.py` adds up what the seats owe, and `loop_seats.py` assigns loops to seats.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Literal

from atoll.core.job import PLACEHOLDER_RULES
from atoll.core.method.interface import MemberView
from atoll.core.plans import Plan
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import slices
from atoll.core.workload.seats import LoopEnd, Seat
from atoll.core.workload.state import WorkloadState
from atoll.core.workload.tolerance import ENOUGH

Kind = Literal["sliced", "marked", "own", "duplicate"]
"""How the loops divide the work. See the table above."""


def kind_of(state: WorkloadState, run: RunSettings) -> Kind | None:
    """How the loops divide the work. None if the run has trainers, or a length set by the user."""
    if not state.length.loops_end_the_run(run):
        return None
    plans = [seat.plan for seat in state.seats.taken.values()]
    rules = {plan.assignment.batch for plan in plans}  # what Atoll does to each site's batch
    is_same = have_same_data(plans, run)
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
    if not state.length.work_in_configs or not all(
        _has_planned_length(state, seat) for seat in ended
    ):
        return False
    return not any(_has_overrun(state, member) for member in whole_loops(state))


def _has_overrun(state: WorkloadState, member: MemberView) -> bool:
    """Whether a running loop is clearly past its planned steps: by one step, and about 5%."""
    planned_steps = state.seat_of(member).plan.job.total_steps
    return ENOUGH * (member.own_steps - 1) > planned_steps


def _has_planned_length(state: WorkloadState, seat: Seat) -> bool:
    """Whether the seat's ended loop did its planned work, including steps before it was resumed."""
    assert seat.end is not None
    return not seat.end.is_early or seat.end.work == planned_work(state, seat)


def share_of_leader(state: WorkloadState) -> float | None:
    """How far the furthest whole loop has come, from 0 to 1; None if no whole loop is running."""
    shares = [
        member.own_steps / max(1, state.seat_of(member).plan.job.total_steps)
        for member in whole_loops(state)
    ]
    return min(1.0, max(shares)) if shares else None


def due_of(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> float:
    """All the work that seat `number` has to do, as if on whole batches; 0 while unknown."""
    seat, kind = state.seats.numbered(number), kind_of(state, run)
    if _is_surplus_seat(kind, number, settings):
        return 0.0
    if is_length_as_planned(state):
        if kind == "own":
            return planned_work(state, seat)
        return state.length.work_in_configs / (settings.M if kind == "marked" else 1)
    if kind == "own":
        return _own_due_by_ends(state, seat)
    # All seats run the same loop. One machine would have stopped at the first of their ends.
    return min((end.work for end in ends_of(state)), default=0.0)


def _is_surplus_seat(kind: Kind | None, number: int, settings: ProtocolSettings) -> bool:
    """Whether a seat has no work, because the command has divided it all among seats 0 to M - 1."""
    return kind == "marked" and number >= settings.M


def _own_due_by_ends(state: WorkloadState, seat: Seat) -> float:
    """The length of a loop over a seat's own data, once the config has turned out wrong."""
    if seat.end is not None and seat.end.is_final:
        return seat.end.work
    # This seat's loop is still running, so estimate its length from the loops that have ended.
    ends = ends_of(state)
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


def planned_work(state: WorkloadState, seat: Seat) -> int:
    """The work of the seat's loop according to its config; 0 if that is unknown."""
    return seat.plan.job.total_steps * state.length.step_work_of(seat.plan)


def trained_in(state: WorkloadState, number: int) -> float:
    """The work of seat `number` that is in the model, or is expected to be merged."""
    seat = state.seats.numbered(number)
    member = state.view.roster.members.get(seat.site)
    return seat.merged_work + (state.life_of(member).unmerged_work if member else 0.0)


def left_in(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> float:
    """How much work seat `number` still owes.

    While the loops' end is unknown, a seat may train up to one round past the whole loops, because
    they may end at any step. If no whole loop is running either, the result is infinite.
    """
    kind = kind_of(state, run)
    if kind == "sliced":
        return _left_of_slices(state, settings, number)
    if _is_surplus_seat(kind, number, settings):
        return 0.0
    due = due_of(state, settings, run, number)
    # If every loop was restarted, the run outlasts its config, and only a loop's end shows by what.
    is_end_unknown = not due or (state.loops.have_begun_again and not ends_of(state))
    if kind == "duplicate":
        return _left_of_duplicates(state, math.inf if is_end_unknown else due)
    if is_end_unknown:
        due = _round_ahead(state, settings, number)
    return max(0.0, due - trained_in(state, number))


def _left_of_slices(state: WorkloadState, settings: ProtocolSettings, number: int) -> float:
    """The samples in a seat's slices, from where it is until the loops' end."""
    end = last_position(state)
    if end == math.inf and (running := whole_loops(state)):
        round_samples = settings.H * state.length.largest_step_work
        end = _furthest_position(state, running) + round_samples
    return slices.work_left(state, number, end)


def _left_of_duplicates(state: WorkloadState, due: float) -> float:
    """What the furthest seat has left, if all do the same work. Once a loop has ended, a few lost
    steps are forgiven.
    """
    furthest = max(trained_in(state, number) for number in state.seats.taken)
    if ends_of(state) and furthest >= ENOUGH * due:
        return 0.0
    return max(0.0, due - furthest)


def _round_ahead(state: WorkloadState, settings: ProtocolSettings, number: int) -> float:
    """The work that seat `number` would have if it were a round (H steps) ahead of the furthest
    whole loop; infinite if no whole loop is running.
    """
    seat = state.seats.numbered(number)
    amounts = []
    for member in whole_loops(state):
        other = state.seat_of(member)
        prior_work = other.work_before_loop
        step_work = state.length.step_work_of(state.plan_of(member))
        work = prior_work + (member.own_steps + settings.H) * step_work
        amounts.append(work * _length_ratio(state, seat, other))
    return max(amounts, default=math.inf)


def last_position(state: WorkloadState) -> float:
    """Where sliced loops end, in samples of the order that they share; infinite while unknown."""
    ends, planned = ends_of(state), state.length.work_in_configs
    if early := [end.position for end in ends if end.is_early]:
        return min(early)  # one machine would have stopped there
    if ends:
        return max(planned, *(end.position for end in ends))
    # No loop has ended. The config holds, unless the loops will pass its end or already have.
    has_passed = ENOUGH * _furthest_position(state, whole_loops(state)) > planned
    if state.loops.have_begun_again or has_passed or not is_length_as_planned(state):
        return math.inf
    return planned


def _furthest_position(state: WorkloadState, members: Iterable[MemberView]) -> int:
    """The highest sample position that any of these sites' seats has reached."""
    return max([0, *(slices.position_of(state, state.sites[each.name].seat) for each in members)])


def open_seats(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[int]:
    """The seats that still owe work."""
    # With these kinds, seats 0 to M - 1 may owe work although no site has ever had them.
    has_fixed_seats = kind_of(state, run) in ("sliced", "marked")
    numbers = sorted({*state.seats.taken, *range(settings.M if has_fixed_seats else 0)})
    return [number for number in numbers if owes_work(state, settings, run, number)]


def owes_work(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> bool:
    """Whether seat `number` still owes work. An ended loop isn't run again for a few lost steps."""
    seat = state.seats.taken.get(number)
    forgiven = (1 - ENOUGH) * seat.merged_work if seat and seat.end else 0.0  # 5% of its work
    return left_in(state, settings, run, number) > forgiven


def whole_loops(state: WorkloadState) -> list[MemberView]:
    """The sites that are running a whole loop, including those that are briefly away."""
    seats = (seat for seat in state.seats.taken.values() if seat.runs_to_own_end)
    return [member for seat in seats if (member := state.view.roster.present(seat.site))]
