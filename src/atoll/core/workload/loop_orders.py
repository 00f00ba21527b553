"""Decides what each plain loop is told: when to stop, its slices, and its highest learning rate.

A *plain loop* is a script that decides itself how many steps it takes. It has a *seat*, a numbered
place in the run that owes some work. `loop_seats.py` has assigned the seats, and has made each loop
*whole* (the run needs all of its steps: `Seat.runs_to_own_end`) or *late* (it only trains what is
left):

                    a whole loop              a late loop                   see
    stops           at the script's end       once no seat has work for it  `resting_sites`
    learning rate   follows its schedule      has an upper limit            `learning_rate_limit`
    warning         none                      `IS_LATE`                     `warning_for`

For example, b is restarted when a is near its end. The schedule of b starts again at 0.001, while
that of a has decayed to 0.0001. So b may use at most 0.0001.

If the loops have the same data, each may train on only a *slice* of every batch (`stretches_for`).
Nothing here changes the state.
"""

from __future__ import annotations

from collections.abc import Collection

from atoll.core.batch_slices import Stretch
from atoll.core.method.interface import MemberView
from atoll.core.scaling import LEARNING_RATE_METRIC, NO_LIMIT
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import INITIAL, TRAINING
from atoll.core.workload import slices
from atoll.core.workload.loop_lengths import whole_loops
from atoll.core.workload.loop_seats import seats_to_move_to
from atoll.core.workload.loops import (
    kind_of,
    owes_work,
    seat_work_left,
    seat_work_total,
    seats_owing_work,
    work_ahead,
)
from atoll.core.workload.state import WorkloadState

IS_LATE = (
    "{} has started its loop late, or again. Its learning rate may be lowered to fit the run's "
    "progress, and its script may be ended before its last lines"
)


def resting_sites(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """The sites that have nothing left to train in any seat. A whole loop is never stopped."""
    names = []
    for number, seat in sorted(state.seats.taken.items()):
        if member := state.view.roster.present(seat.site):
            has_work = seat.runs_to_own_end or work_ahead(state, settings, run, number)
            # A site that has finished its own seat may still take over a vacant one.
            is_done = not (has_work or seats_to_move_to(state, settings, run, member))
        else:  # the site is gone, or the seat has been vacated and has no site
            # Unlike above, a few lost steps of a loop that has ended don't count as work.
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
    if kind_of(state, run) is None:  # not a run of plain loops
        return []
    finished = [name for name in names if name in state.sites and state.sites[name].has_loop_ended]
    done = sorted({*finished} & {*resting_sites(state, settings, run)})
    num_seats_with_work = len(seats_owing_work(state, settings, run))
    num_other_sites = len(names) - len(done)
    return done if num_other_sites >= max(1, num_seats_with_work) else []


def stretches_for(
    state: WorkloadState, run: RunSettings, member: MemberView
) -> tuple[Stretch, ...]:
    """The slices that a loop trains on from now on; empty if it trains on whole batches.

    A `Stretch` is a range of sample positions in which the loop's slice stays the same.
    """
    are_batches_sliced = kind_of(state, run) == "sliced"
    if not are_batches_sliced or member.name not in state.sites:
        return ()
    stretches = slices.stretches_of(state, state.sites[member.name].seat)
    # A loop that reports sample positions is slicing already. It gets its stretches even if they
    # are empty, because no stretches at all would make it train on whole batches.
    has_reported_positions = member.report.received.progress is not None
    has_slices = any(stretch.part.size for stretch in stretches)
    if not (has_slices or has_reported_positions):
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
    if running := whole_loops(state):
        rates = [whole.report.metrics.get(LEARNING_RATE_METRIC, NO_LIMIT) for whole in running]
        return min(NO_LIMIT, max([0.0, *rates]))
    # No whole loop is running. This loop will be stopped before its own schedule has decayed, so
    # decay the config's learning rate in proportion to the work that is left.
    number = state.sites[member.name].seat
    slice_size = state.life_of(member).batch_slice.size  # a fraction; 1 for whole batches
    # The total counts whole batches, but the work that is left only counts this seat's slices.
    work = seat_work_total(state, settings, run, number) * slice_size  # 0 while unknown
    share_left = min(1.0, seat_work_left(state, settings, run, number) / work) if work else 1.0
    # The script may set a higher rate than its optimizer was made with.
    reported = member.report.metrics.get(LEARNING_RATE_METRIC, 0.0)
    rate = max(state.plan_of(member).job.learning_rate, reported)
    return min(NO_LIMIT, rate * share_left) if rate else NO_LIMIT


def warning_for(state: WorkloadState, run: RunSettings, member: MemberView) -> str:
    """A warning for a loop that may be stopped before its own end; otherwise empty."""
    return IS_LATE.format(member.name) if _is_late(state, run, member) else ""


def _is_late(state: WorkloadState, run: RunSettings, member: MemberView) -> bool:
    """Whether the member runs a plain loop that isn't whole."""
    is_plain_loop = state.plan_of(member).assignment.ends_itself
    if not (is_plain_loop and state.length.loops_end_the_run(run)):
        return False
    if state.view.phase not in (INITIAL, TRAINING):
        return False
    seat = state.seats.of(member.name)
    return seat is not None and not seat.runs_to_own_end
