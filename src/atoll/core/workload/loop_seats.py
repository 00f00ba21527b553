"""Assigns plain loops to seats, so that work left by a lost site is still trained.

A *plain loop* is a script that runs to its own end. A *seat* is a numbered place in the run that
owes a certain amount of work (`loops.py`). A loop is *whole* if it runs to its own end; any other
loop is *late*, and is stopped once no seat has work for it. The rules are:

- A loop that starts at the beginning of its seat's work is whole (`seat_new_loop`).
- A late loop whose seat owes nothing moves to a free seat that still owes work (`update`).
- If every loop has been restarted, the oldest counts as whole (`_new_leader`). It may have resumed
  from its own checkpoint, and only its end can show that.
- A late loop's learning rate is limited (`learning_rate_limit`).

The loops' `kind` says how they divide the work: "sliced" (slices of the same batches), "marked"
(the command divides it into M parts), "own" (each has its own data) or "duplicate" (not at all).

For example, b and c both crash while a trains on, and only b is restarted. Its loop is late. It
trains what seat 1 still owes, moves to c's seat 2 if it has that data, and then stops.

The syncer calls `seat_new_loop` when a process joins, and `update` about once a second. Each change
of seats is a record in the log, so it survives a restart of the syncer.
"""

from __future__ import annotations

from collections.abc import Collection

from atoll.core.events import NEVER
from atoll.core.job import Stretch
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.reasons import Reason
from atoll.core.scaling import LEARNING_RATE_METRIC, NO_LIMIT
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL, TRAINING
from atoll.core.workload import slices
from atoll.core.workload.loops import (
    due_of,
    ends_of,
    is_length_as_planned,
    kind_of,
    last_position,
    left_in,
    open_seats,
    owes_work,
    seat_of,
    whole_loops,
)
from atoll.core.workload.seats import Seat
from atoll.core.workload.state import WorkloadState

FIRST_STEPS = 12
"""A site that joins during another's first 12 steps is on time, however long those steps take."""
IS_LATE = (
    "{} has started its loop late, or again. It only trains what is left, so its script may be "
    "ended before its last lines"
)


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
        number = next(iter(_free_seats(state, settings, run, member)), number)
    is_whole = _can_be_whole(state, settings, run, member, number)
    # Each whole loop that is on time extends the run's start, so that sites can arrive one by one.
    is_first_loop = state.loops.began_s == -NEVER
    extends_start = is_whole and (is_first_loop or _is_run_starting(state, run))
    seat = state.seats.taken.get(number, Seat())
    began_at = seat.position(settings.P) if kind_of(state, run) == "sliced" else seat.work
    _record_seat(
        state, member, number, began_at, out, is_whole=is_whole, extends_start=extends_start
    )


def _can_be_whole(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    number: int,
) -> bool:
    """Whether a loop that starts now in seat `number` is needed from its first step to its last."""
    seat = state.seats.taken.get(number, Seat())
    if seat.work or seat.end is not None:  # an earlier loop has done some of this seat's work
        return False
    match kind_of(state, run):
        case "sliced":  # not if other seats have already divided some batches without it
            return not slices.has_gap(state, number, state.plan_of(member), last_position(state))
        case "marked":  # the command has only made M parts
            return number < settings.M
        case "duplicate":  # don't make the run wait for a latecomer that only repeats another loop
            return _is_run_starting(state, run) or not (whole_loops(state) or ends_of(state))
        case _:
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
        if member.state == AWAY or _has_work_in_seat(state, settings, run, member):
            continue
        if free := _free_seats(state, settings, run, member):
            began_at = seat_of(state, member).began_at
            _record_seat(state, member, free[0], began_at, out, is_whole=False)
    if leader := _new_leader(state, run):
        number, began_at = state.sites[leader.name].seat, seat_of(state, leader).began_at
        _record_seat(state, leader, number, began_at, out, is_whole=True)
    if is_sliced:
        reserved = _reserved_seats(state, settings, run)
        slices.divide(state, settings, members, reserved, last_position(state), out)
    for member in members:
        slices.note_current_slice(state, member, is_sliced=is_sliced)


def _has_work_in_seat(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> bool:
    """Whether a loop has to stay in its seat: it is whole, or the seat still owes work."""
    number = state.sites[member.name].seat
    return seat_of(state, member).is_whole or bool(left_in(state, settings, run, number))


def _record_seat(
    state: WorkloadState,
    member: MemberView,
    number: int,
    began_at: float,
    out: Recorder,
    *,
    is_whole: bool,
    extends_start: bool = False,
) -> None:
    """Log that a site's loop has seat `number`. `records.py` applies the record at once.

    `began_at` is how much of the seat's work was already done when the loop began.
    """
    fields = {"is_whole": "yes"} if is_whole else {}
    if extends_start:
        fields["on_time_s"] = str(state.view.now_s)
    left_at = slices.position_of(state, state.sites[member.name].seat)  # in its previous seat
    fields |= {"learner": member.name, "seat": str(number)}
    fields |= {"began_at": str(began_at), "left_at": str(left_at)}
    out.record("loop", fields, Reason("loop", f"{member.name} has seat {number}"), wait=False)
    out.notify([member.name])


def _free_seats(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> list[int]:
    """The seats that `member` could take over: they owe work on its data, and their site is
    gone.
    """
    kind, dataset = kind_of(state, run), state.plan_of(member).dataset
    if kind == "duplicate":  # every seat has the same work, so moving gains nothing
        return []
    found = []
    for number in open_seats(state, settings, run):
        seat = state.seats.taken.get(number, Seat())
        has_data = kind != "own" or dataset.id == seat.plan.dataset.id
        # Its loop has ended early. If its command then succeeds, the seat owes nothing more.
        may_finish = seat.end is not None and not seat.end.is_final
        if has_data and not (state.view.roster.present(seat.site) or may_finish):
            found.append(number)
    return found


def _new_leader(state: WorkloadState, run: RunSettings) -> MemberView | None:
    """The loop to treat as whole, if no other loop can show where the run ends."""
    members = _seated_loops(state, run)
    if whole_loops(state) or any(seat.end for seat in state.seats.taken.values()):
        return None
    are_all_restarted = all(seat_of(state, member).began_at for member in members)
    if is_length_as_planned(state) and not are_all_restarted:  # the config says where it ends
        return None
    return min(members, key=lambda member: member.incarnation)  # the first to have joined


def _reserved_seats(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> list[int]:
    """The empty seats whose slices are reserved for sites that are still expected to join."""
    if not _is_run_starting(state, run) or state.lists_own_data:  # own data isn't sliced
        return []
    to_come = [name for name in state.unseen(settings.M) if name not in state.given_up]
    empty = [number for number in range(settings.M) if number not in state.seats.taken]
    return empty[: len(to_come)]


def _is_run_starting(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the run is still starting, so that a site that first joins now is on time."""
    # It is starting during the first loops' first steps, and for a while after each of them joins.
    steps = [
        member.own_steps for member in whole_loops(state) if not seat_of(state, member).began_at
    ]
    are_first_steps = bool(steps) and max(steps) < FIRST_STEPS
    return are_first_steps or state.view.now_s < state.loops.began_s + run.max_away_s


def _seated_loops(state: WorkloadState, run: RunSettings) -> list[MemberView]:
    """The trusted sites that run a plain loop, and have a seat."""
    members = state.view.trusted() if state.length.ends_with_loops(run) else []
    return [
        member
        for member in members
        if state.plan_of(member).assignment.ends_itself and state.seats.of(member.name)
    ]


def resting_sites(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """The sites that have nothing left to train in any seat. A whole loop is never stopped."""
    names = []
    for number, seat in sorted(state.seats.taken.items()):
        if member := state.view.roster.present(seat.site):
            has_work = seat.is_whole or left_in(state, settings, run, number)
            is_done = not (has_work or _free_seats(state, settings, run, member))
        else:
            is_done = bool(seat.site) and not owes_work(state, settings, run, number)
        if is_done:
            names.append(seat.site)
    return names


def sites_to_leave_stopped(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, names: Collection[str]
) -> list[str]:
    """The finished sites among `names` that `atoll up` shouldn't start again.

    A finished script may resume at its last step, and save the outdated model that it had then. So
    it is only restarted if the other sites are too few for the seats that still owe work.
    """
    if kind_of(state, run) is None:
        return []
    finished = [name for name in names if name in state.sites and state.sites[name].has_finished]
    done = sorted({*finished} & {*resting_sites(state, settings, run)})
    num_needed = max(1, len(open_seats(state, settings, run)))
    return done if len(names) - len(done) >= num_needed else []


def stretches_for(
    state: WorkloadState, run: RunSettings, member: MemberView
) -> tuple[Stretch, ...]:
    """The slices that a loop trains on from now on; empty if it trains on whole batches."""
    if kind_of(state, run) != "sliced" or member.name not in state.sites:
        return ()
    stretches = slices.stretches_of(state, state.sites[member.name].seat)
    has_reported = bool(state.life_of(member).reached)
    has_slices = any(stretch.part.size for stretch in stretches)
    if not (has_slices or has_reported):
        return ()
    return tuple(stretches[: slices.MOST_STRETCHES])


def learning_rate_limit(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> float:
    """The highest learning rate that a site's schedule may use. Only late loops have a limit.

    A late loop's schedule is behind the run. Its high learning rate would undo what the whole loops
    gain as their learning rate decays, so it may use at most theirs.
    """
    if not _is_late(state, run, member):
        return NO_LIMIT
    if leaders := whole_loops(state):
        rates = [leader.report.metrics.get(LEARNING_RATE_METRIC, NO_LIMIT) for leader in leaders]
        return min(NO_LIMIT, max([0.0, *rates]))
    # No whole loop is running. This loop will be stopped before its own schedule has decayed, so
    # decay its learning rate in proportion to the work that is left.
    number = state.sites[member.name].seat
    slice_size = state.life_of(member).part.size  # 1 for whole batches
    due = due_of(state, settings, run, number) * slice_size
    share_left = min(1.0, left_in(state, settings, run, number) / due) if due else 1.0
    rate = member.report.metrics.get(LEARNING_RATE_METRIC)
    return NO_LIMIT if rate is None else min(NO_LIMIT, max(0.0, rate * share_left))


def warning_for(state: WorkloadState, run: RunSettings, member: MemberView) -> str:
    """A warning for a loop that may be stopped before its own end; otherwise empty."""
    return IS_LATE.format(member.name) if _is_late(state, run, member) else ""


def _is_late(state: WorkloadState, run: RunSettings, member: MemberView) -> bool:
    """Whether the member runs a plain loop that isn't whole."""
    is_loop = state.plan_of(member).assignment.ends_itself and state.length.ends_with_loops(run)
    if not is_loop or state.view.phase not in (INITIAL, TRAINING):
        return False
    seat = state.seats.of(member.name)
    return seat is not None and not seat.is_whole
