"""Assigns plain loops to seats, so that work left by a lost site is still trained.

A *plain loop* is a script that decides itself how many steps it takes: Atoll can stop it, but can't
make it longer. A *seat* is a numbered place in the run that owes a certain amount of work
(`loops.py`). Each loop has a seat, and is in one of two states:

    whole   the run lets it take all of its steps, and waits for its end (`Seat.runs_to_own_end`)
    late    it only trains what is left, and is stopped once no seat has work for it

The rules are:

- A new loop is whole if all of its steps are needed, and otherwise late (`seat_new_loop`).
- A late loop whose seat owes nothing may move to a free seat that still owes work (`update`).
- If every loop has been restarted, the run stops them at its length. But if that is unknown, or a
  loop has resumed from a checkpoint, the oldest such loop becomes whole (`_loop_to_make_whole`).

The loops' `kind` says how they divide the work: "sliced" (slices of the same batches), "marked"
(the command divides it into M parts, for the M expected sites), "own" (each has its own data) or
"duplicate" (not at all). Sliced loops read the samples in one shared order, and a *position* is a
number of samples into that order.

A site is *on time* if it first joins while the run is still starting (`_is_run_starting`). Until
then, slices are reserved for the expected sites.

For example, b and c both crash while a trains on, and only b is restarted. Its loop is late. It
trains what seat 1 still owes, moves to c's seat 2 if it has that data, and then stops.

The syncer calls `seat_new_loop` when a process joins, and `update` about once a second. Each change
of seats is a record in the log, so it survives a restart of the syncer. `loop_orders.py` tells the
loops what follows from their seats.
"""

from __future__ import annotations

import math

from atoll.core.method.interface import MemberView, Recorder
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL, TRAINING
from atoll.core.workload import arrivals, reslicing, slices
from atoll.core.workload.loop_lengths import (
    final_loop_ends,
    is_length_as_planned,
    sliced_end_position,
    whole_loops,
)
from atoll.core.workload.loops import (
    kind_of,
    owes_work,
    seat_work_left,
    seats_owing_work,
    work_ahead,
)
from atoll.core.workload.state import WorkloadState

FIRST_STEPS = 12
"""A site that joins during another's first 12 steps is on time, however long those steps take."""


def seat_new_loop(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    out: Recorder,
) -> None:
    """Give a newly started loop a seat that owes work, if any does, and decide if it is whole."""
    if member not in _seated_loops(state, run):
        return
    number = state.sites[member.name].seat
    if not owes_work(state, settings, run, number):
        free = _free_seats(state, settings, run, member)
        number = free[0] if free else number
    runs_to_own_end = _can_be_whole(state, settings, run, member, number)
    # Each whole loop that is on time extends the run's start, so that sites can arrive one by one.
    is_first_loop = state.loops.last_on_time_s == -math.inf  # its initial value
    extends_start = runs_to_own_end and (is_first_loop or _is_run_starting(state, run))
    # A sliced loop continues at a sample position. Any other loop adds to the seat's merged work,
    # but repeats what only some fragments have beyond that position.
    seat, is_sliced = state.seats.numbered(number), kind_of(state, run) == "sliced"
    position = seat.resume_position(settings.P)  # 0 if it reads leases
    work_before_loop = position if is_sliced else min(seat.merged_work, position or math.inf)
    is_at_end = seat.end is not None or not work_ahead(state, settings, run, number)
    _record_seat(
        state,
        member,
        number,
        work_before_loop,
        out,
        runs_to_own_end=runs_to_own_end,
        extends_start=extends_start,
        is_from_gap=is_at_end and not is_sliced,
    )


def _can_be_whole(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    number: int,
) -> bool:
    """Whether a loop that starts now in seat `number` is needed from its first step to its last."""
    seat = state.seats.numbered(number)
    has_had_a_loop = bool(seat.merged_work) or seat.end is not None
    if has_had_a_loop:
        return False
    match kind_of(state, run):
        case "sliced":  # not if other seats have already divided some batches without it
            end = sliced_end_position(state)
            return not slices.has_gap(state, number, state.plan_of(member), end)
        case "marked":  # the command has only made M parts
            return number < settings.M
        case "duplicate":  # don't make the run wait for a latecomer that only repeats another loop
            would_repeat = bool(whole_loops(state) or final_loop_ends(state))
            return _is_run_starting(state, run) or not would_repeat
        case _:  # "own": the seat owes one whole loop over its own data
            return True


def update(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, out: Recorder
) -> None:
    """Move idle loops to seats with work, make sure that a loop is whole, and update the slices."""
    members = _seated_loops(state, run)
    if not members or state.view.phase not in (INITIAL, TRAINING):
        return
    is_sliced = kind_of(state, run) == "sliced"
    for member in members:
        if member.state == AWAY or _must_keep_seat(state, settings, run, member):
            continue
        if free := seats_to_move_to(state, settings, run, member):
            work_before_loop = state.seat_of(member).work_before_loop
            _record_seat(state, member, free[0], work_before_loop, out, runs_to_own_end=False)
    if oldest := _loop_to_make_whole(state, run):
        number = state.sites[oldest.name].seat
        work_before_loop = state.seat_of(oldest).work_before_loop
        _record_seat(state, oldest, number, work_before_loop, out, runs_to_own_end=True)
    if is_sliced:
        reserved = _reserved_seats(state, settings, run)
        end = sliced_end_position(state)
        reslicing.reslice_if_needed(state, settings, members, reserved, end, out)
    for member in members:
        slices.note_current_slice(state, member, is_sliced=is_sliced)


def _must_keep_seat(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> bool:
    """Whether a loop has to stay in its seat: it is whole, or the seat has any work left.

    This is stricter than `owes_work`, which overlooks a few lost steps of a loop that has ended.
    """
    number = state.sites[member.name].seat
    return state.seat_of(member).runs_to_own_end or bool(
        seat_work_left(state, settings, run, number)
    )


def _record_seat(
    state: WorkloadState,
    member: MemberView,
    number: int,
    work_before_loop: float,
    out: Recorder,
    *,
    runs_to_own_end: bool,
    extends_start: bool = False,
    is_from_gap: bool = False,
) -> None:
    """Log that a site's loop has seat `number`. `seat_records.py` applies the record at once.

    `work_before_loop` is how much of the seat's work was already done when the loop began.
    """
    fields = {"is_whole": "yes"} if runs_to_own_end else {}
    if is_from_gap:
        fields["from_gap"] = "yes"
    if extends_start:
        fields["on_time_s"] = str(state.view.now_s)
    old_seat_position = slices.position_of(state, state.sites[member.name].seat)
    fields |= {"learner": member.name, "seat": str(number)}
    fields |= {"began_at": str(work_before_loop), "left_at": str(old_seat_position)}
    out.record("loop", fields, Reason("loop", f"{member.name} has seat {number}"), wait=False)
    out.notify([member.name])


def seats_to_move_to(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> list[int]:
    """The free seats that a running loop can take over. Only slices and leases can follow a move:
    a loop that takes turns or has its own data keeps the seat in which it began.
    """
    if kind_of(state, run) != "sliced" and not state.has_leases_for(member):
        return []
    free = _free_seats(state, settings, run, member)
    if not state.plan_of(member).job.data.is_loop_stream:
        return free
    reached = slices.position_of(state, state.sites[member.name].seat)  # a stream can't go back
    return [number for number in free if slices.position_of(state, number) >= reached]


def _free_seats(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> list[int]:
    """The seats that `member` could take over: they owe work on its data, and have no site here."""
    kind, dataset = kind_of(state, run), state.plan_of(member).dataset
    if kind == "duplicate":  # every seat has the same work, so moving gains nothing
        return []
    found = []
    for number in seats_owing_work(state, settings, run):
        seat = state.seats.numbered(number)
        has_data = kind != "own" or dataset.id == seat.plan.dataset.id
        is_occupied = state.view.roster.present(seat.site) is not None
        # Its loop has ended early. If its command then succeeds, the seat owes nothing more.
        may_finish = seat.end is not None and not seat.end.is_final
        if has_data and not (is_occupied or may_finish):
            found.append(number)
    return found


def _loop_to_make_whole(state: WorkloadState, run: RunSettings) -> MemberView | None:
    """The loop to treat as whole, if no other loop can show where the run ends."""
    members = _seated_loops(state, run)
    if whole_loops(state) or any(seat.end for seat in state.seats.taken.values()):
        return None
    if is_length_as_planned(state):  # the config says where it ends
        if not all(_began_midway(state, member) for member in members):
            return None
        members = [member for member in members if state.plan_of(member).job.has_checkpoint]
    return min(members, key=lambda member: member.incarnation, default=None)  # the first to join


def _began_midway(state: WorkloadState, member: MemberView) -> bool:
    """Whether some of the seat's work was already done when this loop began, as after a restart."""
    return bool(state.seat_of(member).work_before_loop)


def _reserved_seats(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> list[int]:
    """The empty seats whose slices are reserved for sites that are still expected to join."""
    if not _is_run_starting(state, run) or state.lists_own_data:  # own data isn't sliced
        return []
    to_come = [
        name for name in arrivals.never_joined(state, settings.M) if name not in state.given_up
    ]
    empty = [number for number in range(settings.M) if number not in state.seats.taken]
    return empty[: len(to_come)]


def _is_run_starting(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the run is still starting, so that a site that first joins now is on time."""
    # It is starting during the first loops' first steps, and for `max_away_s` after each one joins.
    steps = [member.own_steps for member in whole_loops(state) if not _began_midway(state, member)]
    are_first_steps = bool(steps) and max(steps) < FIRST_STEPS
    last_on_time_s = state.loops.last_on_time_s
    return are_first_steps or state.view.now_s < last_on_time_s + run.max_away_s


def _seated_loops(state: WorkloadState, run: RunSettings) -> list[MemberView]:
    """The trusted sites that run a plain loop, and have a seat."""
    # If a trainer or the run file sets the length, none of this file's rules apply.
    if not state.length.loops_end_the_run(run):
        return []
    return [
        member
        for member in state.view.trusted()
        if state.plan_of(member).assignment.ends_itself and state.seats.of(member.name)
    ]
