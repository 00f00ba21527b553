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

    seat_work_total   800    all of its work
    seat_work_done    480    the work that is merged, or is expected to be
    seat_work_left    320    the rest
    work_ahead        320    the part of the rest that a loop can read without going back
    owes_work         True   whether the rest is worth a loop. `seats_owing_work` lists such seats

Amounts of work are in the unit of the run's length, usually samples (`length.py`). A *round*
is `settings.H` steps, and M is `settings.M`.

A loop's config may be wrong about its length, so `loop_lengths.py` offers three sources for it:

    1. the config, while no loop has contradicted it     `is_length_as_planned`, `planned_work`
    2. the loops that have ended, if not by an error     `final_loop_ends`, `work_judging_by_ends`
    3. until one has, the whole loops that are running   `work_one_round_ahead`

`loop_ledger.py` adds up what the seats owe, and `loop_seats.py` assigns loops to seats.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Literal

from atoll.core.job import PLACEHOLDER_RULES
from atoll.core.plans import Plan
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import slices
from atoll.core.workload.loop_lengths import (
    final_loop_ends,
    furthest_position,
    is_length_as_planned,
    planned_work,
    sliced_end_position,
    whole_loops,
    work_judging_by_ends,
    work_one_round_ahead,
)
from atoll.core.workload.state import WorkloadState
from atoll.core.workload.tolerance import ENOUGH

Kind = Literal["sliced", "marked", "own", "duplicate"]
"""How the loops divide the work. See the table above."""


def kind_of(state: WorkloadState, run: RunSettings) -> Kind | None:
    """How the loops divide the work. None if the loops don't decide when the run ends: if the
    sites run trainers instead of plain loops, or the user has set a length.
    """
    if not state.length.loops_end_the_run(run):
        return None
    plans = [seat.plan for seat in state.seats.taken.values()]
    rules = {plan.assignment.batch for plan in plans}  # what Atoll does to each site's batch
    is_same = have_same_data(plans, run)
    is_iid = is_same or run.distribution == "iid"  # any site can do any part of the work
    are_all_sliced = rules <= {"sliced"}
    has_placeholders = not rules.isdisjoint(PLACEHOLDER_RULES)  # in any site's command
    # Slices of a site's own stream would leave its other samples unread.
    has_own_streams = not is_same and any(plan.job.data.is_loop_stream for plan in plans)
    if is_iid and are_all_sliced and not has_own_streams:
        return "sliced"
    if is_iid and has_placeholders:
        return "marked"
    return "duplicate" if is_same else "own"


def have_same_data(plans: Iterable[Plan], run: RunSettings) -> bool:
    """Whether these loops have one dataset to divide. The user's setting `data` (`data_rule`) may
    say so or deny it. By default, the datasets' IDs decide.
    """
    datasets = {plan.dataset.id for plan in plans}
    return run.data_rule == "same" or (run.data_rule == "auto" and len(datasets) == 1)


def do_sites_share_data(state: WorkloadState, run: RunSettings) -> bool:
    """Whether all sites have the same data, including those that `atoll up` has yet to start."""
    plans = (seat.plan for seat in state.seats.taken.values())
    return have_same_data(plans, run) and not state.do_commands_declare_own_data(run)


def seat_work_total(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> float:
    """All the work that seat `number` has to do; 0 while unknown.

    For a sliced loop, this counts the entire batches, and not just the seat's slices of them.
    """
    seat, kind = state.seats.numbered(number), kind_of(state, run)
    if _is_surplus_seat(kind, number, settings):
        return 0.0
    if is_length_as_planned(state):
        if kind == "own":
            return planned_work(state, seat)
        run_length = state.length.work_in_configs
        return run_length / (settings.M if kind == "marked" else 1)
    if kind == "own":
        return work_judging_by_ends(state, seat)
    # All seats run the same loop. One machine would have stopped at the first of their ends.
    return min((end.work for end in final_loop_ends(state)), default=0.0)


def _is_surplus_seat(kind: Kind | None, number: int, settings: ProtocolSettings) -> bool:
    """Whether a seat has no work, because the command has divided it all among seats 0 to M - 1."""
    return kind == "marked" and number >= settings.M


def seat_work_done(state: WorkloadState, number: int) -> float:
    """The work of seat `number` that is in the model, or is expected to be merged."""
    seat = state.seats.numbered(number)
    member = state.view.roster.members.get(seat.site)  # None if no learner is in the seat
    unmerged_work = state.life_of(member).unmerged_work if member else 0.0
    return seat.merged_work + unmerged_work


def seat_work_left(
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
    total_work = seat_work_total(state, settings, run, number)
    # If every loop was restarted from its first step, the run is longer than its config says. How
    # much longer only shows when a loop ends.
    awaits_first_end = state.loops.have_begun_again and not final_loop_ends(state)
    is_end_unknown = total_work == 0 or awaits_first_end
    if kind == "duplicate":
        return _left_of_duplicates(state, math.inf if is_end_unknown else total_work)
    if is_end_unknown:
        total_work = work_one_round_ahead(state, settings, number)
    return max(0.0, total_work - seat_work_done(state, number))


def work_ahead(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> float:
    """How much of the work left lies ahead of the seat's position. The rest is in a stream's gap,
    and reading on into another epoch wouldn't make up for it.
    """
    left = seat_work_left(state, settings, run, number)
    has_gap = state.seats.numbered(number).gap_position is not None
    if not has_gap or kind_of(state, run) not in ("marked", "own"):
        return left
    num_turns = settings.M if do_sites_share_data(state, run) else 1
    passed = slices.position_of(state, number) / num_turns
    return max(0.0, left - max(0.0, passed - seat_work_done(state, number)))


def _left_of_slices(state: WorkloadState, settings: ProtocolSettings, number: int) -> float:
    """The samples in a seat's slices, from where it is until the loops' end.

    Sliced loops all go through the samples in one order. A *position* is an index into that order.
    """
    end = sliced_end_position(state)  # infinite while unknown: then allow one more round
    if end == math.inf and (running := whole_loops(state)):
        round_samples = settings.H * state.length.largest_step_work
        end = furthest_position(state, running) + round_samples
    return slices.work_left(state, number, end)


def _left_of_duplicates(state: WorkloadState, total_work: float) -> float:
    """What the furthest seat has left, if all do the same work. Once a loop has ended, a few lost
    steps are forgiven, unless a restarted loop is making up for them.
    """
    number = max(state.seats.taken, key=lambda each: seat_work_done(state, each))
    seat, done = state.seats.taken[number], seat_work_done(state, number)
    is_catching_up = state.view.roster.present(seat.site) and not seat.runs_to_own_end
    if final_loop_ends(state) and done >= ENOUGH * total_work and not is_catching_up:
        return 0.0
    return max(0.0, total_work - done)


def seats_owing_work(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> list[int]:
    """The seats that still owe work."""
    # With these kinds, seats 0 to M - 1 may owe work although no site has ever had them.
    has_fixed_seats = kind_of(state, run) in ("sliced", "marked")
    fixed_seats = range(settings.M if has_fixed_seats else 0)
    numbers = sorted({*state.seats.taken, *fixed_seats})
    return [number for number in numbers if owes_work(state, settings, run, number)]


def owes_work(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> bool:
    """Whether seat `number` still owes work. An ended loop isn't run again for a few lost steps."""
    seat = state.seats.taken.get(number)
    forgiven = (1 - ENOUGH) * seat.merged_work if seat and seat.end else 0.0  # 5% of its work
    return seat_work_left(state, settings, run, number) > forgiven
