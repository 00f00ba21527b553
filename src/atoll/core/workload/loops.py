"""Runs of plain loops, which Atoll can't make longer or shorter. What does each seat owe?

    the loops are   if                                       each seat owes
    sliced          they have the same data, and a loader    its slices of one loop (`slices.py`)
    marked          their commands divide the batch/length   an M-th of one loop
    own             the sites have their own data            one loop
    duplicate       nothing divides the work, as in RL       nothing: any one loop is enough

**A loop that begins at its seat's beginning is *whole*.** It runs to its own end, and the run waits
for it, however late it comes. Until a loop has ended, the length is only a guess.

**Any other loop only trains what its seat still owes**, and is stopped then. If the seat owes
nothing, the loop moves to a free seat that does. Its schedule is behind the run, and a high rate
would undo what the whole loops gain as theirs decays. So it uses at most their learning rate.

**If every loop has been restarted**, the oldest counts as whole. It may have resumed from its own
checkpoint, and only its own end shows that. Otherwise the run is longer than its config.

**If no time can be saved**, because a batch can't be sliced and the command has no marks, the sites
are stopped when the second one joins. Only then is it known that they have the same data. Marks
don't help a loop that reads a stream: each site would read its beginning.

**Non-IID data** needs every site to train until the end (`shares.py`), which a whole loop can't do.
So loops of different lengths over different data are stopped too.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Collection, Iterable, Mapping
from typing import Literal

from atoll.core import problems
from atoll.core.effects import Credit
from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradient
from atoll.core.job import PLACEHOLDER_RULES, Stretch
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.scaling import LEARNING_RATE_METRIC, NO_LIMIT
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL, TRAINING
from atoll.core.workload import slices
from atoll.core.workload.changes import WHY_WHOLE
from atoll.core.workload.seats import ENOUGH, LoopEnd, Seat
from atoll.core.workload.state import Life, Reached, WorkloadState

Kind = Literal["sliced", "marked", "own", "duplicate"]
FIRST_STEPS = 12
"""A site that comes during another's first steps is on time, however long those take."""
IS_LATE = (
    "{} has started its loop late, or again. It only trains what is left, so its script may be "
    "ended before its last lines"
)
UNDIVIDED = ("no_loader", "too_small")
UNEVEN = 1.25
"""If one loop is this many times as long as another, the run would drop a tenth of their work."""

# ---------------------------------------------------------------- what each seat owes


def kind_of(state: WorkloadState, run: RunSettings) -> Kind | None:
    """How the loops divide the work. None if the run has trainers, or a length of its own."""
    if not state.length.ends_with_loops(run):
        return None
    plans = [seat.plan for seat in state.seats.taken.values()]
    rules, is_same = {plan.assignment.batch for plan in plans}, _share_data(plans, run)
    is_one_kind = is_same or run.distribution == "iid"
    if is_one_kind and rules <= {"sliced"}:
        return "sliced"
    if is_one_kind and not rules.isdisjoint(PLACEHOLDER_RULES):
        return "marked"
    return "duplicate" if is_same else "own"


def _share_data(plans: Iterable[Plan], run: RunSettings) -> bool:
    """Whether these loops have one dataset to divide. The setting `data` has the last word."""
    datasets = {plan.dataset.id for plan in plans}
    return run.data_rule == "same" or (run.data_rule == "auto" and len(datasets) == 1)


def ends_of(state: WorkloadState) -> list[LoopEnd]:
    """The ends that show how long the run is. If one loop has run to its planned end, another that
    has stopped early has only left work undone.
    """
    ends = [seat.end for seat in state.seats.taken.values() if seat.end and seat.end.is_final]
    return [end for end in ends if not end.is_early] or ends


def is_guess_right(state: WorkloadState) -> bool:
    """Whether the loops have a planned length, and no loop has shown it to be wrong."""
    ends = ends_of(state)
    ended = (seat for seat in state.seats.taken.values() if seat.end in ends)
    if not state.length.planned or not all(_has_planned_length(state, seat) for seat in ended):
        return False
    return not any(
        ENOUGH * (member.own_steps - 1) > _seat_of(state, member).plan.job.total_steps
        for member in _whole(state)
    )


def _has_planned_length(state: WorkloadState, seat: Seat) -> bool:
    """A loop that has resumed from a checkpoint has few steps, but its seat has all of them."""
    assert seat.end is not None
    return not seat.end.is_early or seat.end.work == _planned(state, seat)


def share_of_leader(state: WorkloadState) -> float | None:
    """How far the first whole loop has come, from 0 to 1; None if none is running."""
    shares = [
        member.own_steps / max(1, _seat_of(state, member).plan.job.total_steps)
        for member in _whole(state)
    ]
    return min(1.0, max(shares)) if shares else None


def due_of(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> float:
    """How much a seat's loop comes to, with whole batches; 0 while that is unknown."""
    seat, kind = state.seats.taken.get(number, Seat()), kind_of(state, run)
    planned = _planned(state, seat)
    if kind == "marked" and number >= settings.M:
        return 0.0
    if is_guess_right(state):
        num_parts = settings.M if kind == "marked" else 1
        return planned if kind == "own" else state.length.planned / num_parts
    ends = ends_of(state)
    # One machine would have stopped at the first early end. And a restarted loop only ends later.
    if kind != "own":
        return min((end.work for end in ends), default=0.0)
    if seat.end is not None and seat.end.is_final:
        return seat.end.work
    scaled = [
        other.end.work * _ratio(state, seat, other)
        for other in state.seats.taken.values()
        if other.end is not None and other.end in ends
    ]
    return max(scaled, default=0.0)


def _ratio(state: WorkloadState, seat: Seat, other: Seat) -> float:
    """How many times as long one loop is as another, if each has its own data."""
    if _planned(state, seat) and _planned(state, other):  # a wrong guess is as wrong at every site
        return _planned(state, seat) / _planned(state, other)
    # They may count steps or epochs, so assume whichever asks for more.
    ours, theirs = (each.plan.job.data.num_rows for each in (seat, other))
    return max(1.0, ours / theirs) if theirs else 1.0


def _planned(state: WorkloadState, seat: Seat) -> int:
    return seat.plan.job.total_steps * state.length.worth_of(seat.plan)


def trained_in(state: WorkloadState, number: int) -> float:
    """A seat's work that is in the model, or is expected to be merged."""
    seat = state.seats.taken.get(number, Seat())
    member = state.view.roster.members.get(seat.site)
    return seat.work + (state.life_of(member).unmerged if member else 0.0)


def left_in(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> float:
    """How much a seat still owes. While the end is unknown, that is up to a round beyond the whole
    loops, because they may end at any step. Without those, it is infinite.
    """
    kind = kind_of(state, run)
    if kind == "sliced":
        end = _last_position(state)
        if end == NEVER and (leaders := _whole(state)):
            end = _furthest(state, leaders) + settings.H * state.length.size_of(0)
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
    """The work of a seat whose loop is a round ahead of the furthest whole loop."""
    seat, works = state.seats.taken.get(number, Seat()), []
    for leader in _whole(state):
        other, worth = _seat_of(state, leader), state.length.worth_of(state.plan_of(leader))
        work = other.began_at + (leader.own_steps + settings.H) * worth
        works.append(work * _ratio(state, seat, other))
    return max(works, default=NEVER)


def _last_position(state: WorkloadState) -> float:
    """Where the sliced loops end in the run's order; infinite while that is unknown."""
    ends, planned = ends_of(state), state.length.planned
    if early := [end.position for end in ends if end.is_early]:
        return min(early)
    if ends:
        return max(planned, *(end.position for end in ends))
    is_beyond = state.loops.have_begun_again or ENOUGH * _furthest(state, _whole(state)) > planned
    return planned if is_guess_right(state) and not is_beyond else NEVER


def _furthest(state: WorkloadState, members: Iterable[MemberView]) -> int:
    return max([0, *(slices.position_of(state, state.sites[each.name].seat) for each in members)])


def open_seats(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[int]:
    """The seats that still owe work."""
    has_fixed_seats = kind_of(state, run) in ("sliced", "marked")
    numbers = sorted({*state.seats.taken, *range(settings.M if has_fixed_seats else 0)})
    return [number for number in numbers if _is_open(state, settings, run, number)]


def _is_open(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, number: int
) -> bool:
    """A loop that has ended isn't run again for a few lost steps."""
    seat = state.seats.taken.get(number)
    forgiven = (1 - ENOUGH) * seat.work if seat and seat.end else 0.0
    return left_in(state, settings, run, number) > forgiven


def resting(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """The sites with nothing left to train in any seat. A whole loop is never stopped."""
    names = []
    for number, seat in sorted(state.seats.taken.items()):
        if member := state.view.roster.present(seat.site):
            has_work = seat.is_whole or left_in(state, settings, run, number)
            is_done = not (has_work or _free_seats(state, settings, run, member))
        else:
            is_done = bool(seat.site) and not _is_open(state, settings, run, number)
        if is_done:
            names.append(seat.site)
    return names


def spare(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, names: Collection[str]
) -> list[str]:
    """Those of these sites whose loops have ended, if the others can train the rest. Such a script
    isn't started again: it may resume at its end, and save the model that it had then.
    """
    if kind_of(state, run) is None:
        return []
    finished = [name for name in names if name in state.sites and state.sites[name].has_finished]
    done = sorted({*finished} & {*resting(state, settings, run)})
    num_needed = max(1, len(open_seats(state, settings, run)))
    return done if len(names) - len(done) >= num_needed else []


# ---------------------------------------------------------------- who has which seat


def began(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    out: Recorder,
) -> None:
    """A new process has joined. Give its loop a seat that owes work, if there is one."""
    if member not in _members(state, run):
        return
    kind, own = kind_of(state, run), state.sites[member.name].seat
    number = own
    if not _is_open(state, settings, run, own):
        number = next(iter(_free_seats(state, settings, run, member)), own)
    seat = state.seats.taken.get(number, Seat())
    is_on_time = _is_start(state, run) or not (_whole(state) or ends_of(state))
    is_whole = not seat.work and seat.end is None
    if kind == "sliced":
        plan = state.plan_of(member)
        is_whole &= not slices.has_gap(state, number, plan, _last_position(state))
    elif kind == "marked":
        is_whole &= number < settings.M
    elif kind == "duplicate":
        is_whole &= is_on_time
    fields = {"is_whole": "yes"} if is_whole else {}
    if is_whole and (_is_start(state, run) or state.loops.began_s == -NEVER):
        fields["on_time_s"] = str(state.view.now_s)
    began_at = seat.position(settings.P) if kind == "sliced" else seat.work
    _record(state, member, number, began_at, fields, out)


def update(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, out: Recorder
) -> None:
    """Move loops to seats that owe work, see that one loop leads, and work out the slices."""
    members, kind = _members(state, run), kind_of(state, run)
    if not members or state.view.phase not in (INITIAL, TRAINING):
        return
    for member in members:
        seat, number = _seat_of(state, member), state.sites[member.name].seat
        if member.state != AWAY and not (seat.is_whole or left_in(state, settings, run, number)):
            for free in _free_seats(state, settings, run, member)[:1]:
                _record(state, member, free, seat.began_at, {}, out)
    if leader := _new_leader(state, run):
        seat, number = _seat_of(state, leader), state.sites[leader.name].seat
        _record(state, leader, number, seat.began_at, {"is_whole": "yes"}, out)
    if kind == "sliced":
        kept = _kept_seats(state, settings, run)
        slices.divide(state, settings, members, kept, _last_position(state), out)
    for member in members:
        slices.follow(state, member, is_sliced=kind == "sliced")


def _record(
    state: WorkloadState,
    member: MemberView,
    number: int,
    began_at: float,
    fields: dict[str, str],
    out: Recorder,
) -> None:
    left_at = slices.position_of(state, state.sites[member.name].seat)
    fields |= {"learner": member.name, "seat": str(number)}
    fields |= {"began_at": str(began_at), "left_at": str(left_at)}
    out.record("loop", fields, Reason("loop", f"{member.name} has seat {number}"), wait=False)
    out.notify([member.name])


def _free_seats(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> list[int]:
    """The open seats whose site isn't here, and whose data this site has."""
    kind, dataset = kind_of(state, run), state.plan_of(member).dataset
    found = []
    for number in open_seats(state, settings, run) if kind != "duplicate" else ():
        seat = state.seats.taken.get(number, Seat())
        has_data = kind != "own" or dataset.id == seat.plan.dataset.id
        may_finish = seat.end is not None and not seat.end.is_final
        if has_data and not (state.view.roster.present(seat.site) or may_finish):
            found.append(number)
    return found


def _new_leader(state: WorkloadState, run: RunSettings) -> MemberView | None:
    """The loop that has to count as whole, because no other can show where the run ends."""
    members = _members(state, run)
    if _whole(state) or any(seat.end for seat in state.seats.taken.values()):
        return None
    are_all_restarted = all(_seat_of(state, member).began_at for member in members)
    if is_guess_right(state) and not are_all_restarted:
        return None
    return min(members, key=lambda member: member.incarnation)


def _kept_seats(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[int]:
    """The seats that get slices although no site has had them yet."""
    if not _is_start(state, run) or state.lists_own_data:
        return []
    to_come = [name for name in state.unseen(settings.M) if name not in state.given_up]
    return [number for number in range(settings.M) if number not in state.seats.taken][
        : len(to_come)
    ]


def _is_start(state: WorkloadState, run: RunSettings) -> bool:
    """Whether a site that comes now for the first time is on time."""
    steps = [member.own_steps for member in _whole(state) if not _seat_of(state, member).began_at]
    are_first_steps = bool(steps) and max(steps) < FIRST_STEPS
    return are_first_steps or state.view.now_s < state.loops.began_s + run.max_away_s


def _members(state: WorkloadState, run: RunSettings) -> list[MemberView]:
    """The trusted sites that run a plain loop, and have a seat."""
    members = state.view.trusted() if state.length.ends_with_loops(run) else []
    return [
        member
        for member in members
        if state.plan_of(member).assignment.ends_itself and state.seats.of(member.name)
    ]


def _whole(state: WorkloadState) -> list[MemberView]:
    """The sites whose whole loops are running, or are only away for now."""
    seats = (seat for seat in state.seats.taken.values() if seat.is_whole)
    return [member for seat in seats if (member := state.view.roster.present(seat.site))]


def _seat_of(state: WorkloadState, member: MemberView) -> Seat:
    return state.seats.of(member.name) or Seat()


# ---------------------------------------------------------------- a loop's steps, and its end


def note_report(state: WorkloadState, run: RunSettings, member: MemberView) -> None:
    """Remember how far a loop had come at this step, for when the step is merged."""
    if not state.length.ends_with_loops(run):
        return
    number, sliced = state.sites[member.name].seat, member.said.received.sliced
    slices.follow(state, member, is_sliced=kind_of(state, run) == "sliced")
    reached = Reached(member.step, member.step, number, 0)
    if sliced is not None:
        reached = Reached(member.step, sliced.whole_steps, sliced.seat, sliced.position)
    life = state.life_of(member)
    if not life.reached:  # its steps so far had the slice that it has now
        whole_steps = reached.whole_steps - member.step * life.part.size
        life.reached.append(Reached(0, whole_steps, reached.seat, 0))
    life.reached.append(reached)
    settled = min(member.said.origins, default=0)
    while len(life.reached) > 2 and life.reached[1].step <= settled:
        del life.reached[0]


def recall(life: Life, step: int, credit: Credit) -> None:
    """Restore how far a loop had come at a step, from a merge in the log. Reports aren't logged."""
    if credit.position:
        insort(life.reached, Reached(step, credit.whole_steps, credit.seat, credit.position))


def credit_for(state: WorkloadState, member: MemberView, merged: PseudoGradient) -> Credit:
    """What a pseudo-gradient's steps come to in a length of steps."""
    size, number = state.length.worth_of(state.plan_of(member)), state.sites[member.name].seat
    life = state.life_of(member)
    if not life.reached:
        return Credit(number, merged.steps * size * life.part.size)
    first, last = (_reached_at(life, merged.at_step - back) for back in (merged.steps, 0))
    whole_steps = min(merged.steps, max(0.0, last.whole_steps - first.whole_steps))
    return Credit(last.seat, whole_steps * size, last.position, last.whole_steps)


def _reached_at(life: Life, step: int) -> Reached:
    """Reports may be lost, and a pseudo-gradient may overtake its step's report."""
    before = next((each for each in reversed(life.reached) if each.step <= step), None)
    after = next((each for each in life.reached if each.step > step), None)
    known = before or life.reached[0]
    size = life.part.size
    if before and after:
        size = (after.whole_steps - before.whole_steps) / (after.step - before.step)
    return known._replace(whole_steps=known.whole_steps + (step - known.step) * size)


def end_of(state: WorkloadState, name: str, steps: int, is_confirmed: bool) -> LoopEnd:
    """The end of a site's loop, after so many steps of its process."""
    seat, number = state.seats.of(name) or Seat(), state.sites[name].seat
    plan = state.sites[name].plan or Plan()
    own_steps = steps + 1  # an unedited loop's first update is left out, but its batch isn't
    lengths = plan.job.total_steps, seat.plan.job.total_steps  # they may differ after resuming
    is_early = not any(ENOUGH * each <= own_steps <= each / ENOUGH + 1 for each in lengths if each)
    work = seat.began_at + own_steps * state.length.worth_of(plan)
    if own_steps < seat.plan.job.total_steps:  # it may have resumed, and repeated some steps
        work = min(work, _planned(state, seat))
    if seat.is_whole:  # a step may have more batches than Atoll knows
        position = max(round(work), slices.position_of(state, number))
    else:  # it may have skipped batches, or changed its seat
        position = round(work) if is_early else _planned(state, seat)
    return LoopEnd(work, position, is_early, is_confirmed)


# ---------------------------------------------------------------- what a site is told


def stretches_for(
    state: WorkloadState, run: RunSettings, member: MemberView
) -> tuple[Stretch, ...]:
    """A loop's slices; empty if it has whole batches, in an order of its own."""
    if kind_of(state, run) != "sliced" or member.name not in state.sites:
        return ()
    stretches = slices.stretches_of(state, state.sites[member.name].seat)
    has_slices = any(stretch.part.size for stretch in stretches)
    return (
        tuple(stretches[: slices.MOST_STRETCHES])
        if has_slices or state.life_of(member).reached
        else ()
    )


def learning_rate_limit(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> float:
    """The highest learning rate that a site's schedule may have."""
    if not _is_late(state, run, member):
        return NO_LIMIT
    if leaders := _whole(state):
        rates = [leader.said.metrics.get(LEARNING_RATE_METRIC, NO_LIMIT) for leader in leaders]
        return min(NO_LIMIT, max([0.0, *rates]))
    # It will be stopped before its own schedule has decayed, so decay it with the work left.
    number = state.sites[member.name].seat
    whole = due_of(state, settings, run, number) * state.life_of(member).part.size
    share_left = min(1.0, left_in(state, settings, run, number) / whole) if whole else 1.0
    rate = member.said.metrics.get(LEARNING_RATE_METRIC)
    return NO_LIMIT if rate is None else min(NO_LIMIT, max(0.0, rate * share_left))


def warning_for(state: WorkloadState, run: RunSettings, member: MemberView) -> str:
    """What to say about a loop that won't run to its own end."""
    return IS_LATE.format(member.name) if _is_late(state, run, member) else ""


def _is_late(state: WorkloadState, run: RunSettings, member: MemberView) -> bool:
    is_loop = state.plan_of(member).assignment.ends_itself
    if not (
        is_loop and state.length.ends_with_loops(run) and state.view.phase in (INITIAL, TRAINING)
    ):
        return False
    seat = state.seats.of(member.name)
    return seat is not None and not seat.is_whole


# ---------------------------------------------------------------- loops that don't fit together


def why_not_beside(
    name: str, plan: Plan, others: Mapping[str, Plan], run: RunSettings
) -> Reason | None:
    """Why this site's loop shouldn't begin beside those of the others."""
    for other_name, other in others.items():
        if not (plan.assignment.ends_itself and other.assignment.ends_itself):
            continue
        is_own = not _share_data((plan, other), run)
        reason = _why_duplicate(plan) or _why_duplicate(other)
        if reason and not is_own and not run.allow_duplicate_work:
            return reason
        lengths = other.job.steps, plan.job.steps
        if is_own and run.distribution != "iid" and max(lengths) > UNEVEN * min(lengths) > 0:
            return Reason.of("uneven", problems.UnevenLoops(other_name, name, *lengths))
    return None


def _why_duplicate(plan: Plan) -> Reason | None:
    """Why this loop would repeat the work of another with the same data."""
    batch = plan.assignment.batch
    if plan.job.data.order == "begun_stream" and batch in (*UNDIVIDED, *PLACEHOLDER_RULES):
        return Reason.of("same_stream", problems.SameStream())
    if batch not in UNDIVIDED:
        return None
    why = WHY_WHOLE[batch].format(job=plan.job)
    return Reason.of("saves_no_time", problems.SavesNoTime(why, plan.remarks.advice))
