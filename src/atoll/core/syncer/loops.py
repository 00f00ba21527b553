"""Runs of loops that Atoll doesn't know. Each site goes through its whole loop, on a slice of every
batch, and the run ends when the loops end.

**Slices** add up to one batch, and follow the sites' speeds. An example with batches of 32 rows:

    who trains                          a     b
    a, while b is still expected       16           b will do its half of these steps
    a and b                            16    16
    b turns out half as fast           22    10     now their steps take equally long
    b is gone                          32

A new shape may make a script compile again, so slices only follow a clear gain. They stay as they
are once a loop has ended, because that loop has done its part of every step. Sites with different
data keep their whole batches.

**If no time can be saved**, because a batch can't be sliced and the command has no marks, the sites
are stopped when the second one joins. Only then is it known that they have the same data. Marks
don't help a loop that reads a stream: each site would read its beginning.

**Non-IID data** needs every site to train until the end (`shares.py`), which a whole loop can't do.
So loops of different lengths over different data are stopped too. If their speeds differ instead,
the run fails at its end.

**Late sites.** A loop starts wherever its script starts. If a site is restarted while others train,
or first comes more than `max_away_s` and `FIRST_STEPS` after them, it will reach its end long after
they do. It helps meanwhile, but the run doesn't wait for it. Its schedule is behind too, and a high
rate would undo what the others gain as theirs decays. So it uses at most their rate.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from atoll.core.arithmetic import total
from atoll.core.changes import WHY_WHOLE
from atoll.core.events import NEVER
from atoll.core.job import MARKED, BatchSlice
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.scaling import NO_LIMIT, RATE
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer import shares
from atoll.core.syncer.journal import Journal
from atoll.core.syncer.length import FIRST, LATE, ON_TIME
from atoll.core.syncer.roster import AWAY, Member
from atoll.core.syncer.state import SyncerState

FEWEST_STEPS = 3
"""Slices follow the mean time of at least so many steps at each site."""
PREFETCHED_STEPS = 12
"""After a change, these aren't timed: a loader has prefetched batches with the old slice."""
CLEAR_GAIN = 1.1
"""New slices have to make the slowest loop this many times as fast."""
PAUSE_STEPS = 10
"""They also have to gain more than a pause of so many steps could explain. A loop pauses between
two epochs, and the steps that were timed may include such a pause at only one site."""
FIRST_STEPS = 12
"""A site that comes during another's first steps is on time, however long those take."""
IS_LATE = (
    "{} has started its loop after the other sites. The run won't wait for it, so its script may "
    "be ended before its last lines"
)
UNDIVIDED = ("no_loader", "too_small")
MARK = "Start the loop with `atoll run`, and mark its batch or its length"
SAVES_NO_TIME = (
    "no time would be saved: each site would do all of the work, because {}. {}. To go on "
    "regardless, set allow_duplicate_work = true under [run], and restart the syncer"
)
SAME_STREAM = (
    "the sites would read the same rows, because Atoll can't divide a stream that a loop has begun "
    "to read. Give the loader to `atoll.attach` in the script. Or give each site its own part of "
    'the stream, mark the script\'s steps as in {length:2000}, and set data = "own" under [run], '
    "and restart the syncer"
)
UNEVEN = 1.25
"""If one loop is this many times as long as another, the run would drop a tenth of their work."""
LONG_LOOPS = (
    "give the script so many epochs that no loop ends, and give the run a length and its kind of "
    "data"
)
UNEVEN_LOOPS = (
    "{} and {} have different data, and their loops have {:,} and {:,} steps. Once the shorter one "
    "has ended, the model would forget its data. If the data is of one kind, like the shards of a "
    'corpus, set data = "iid" under [run], and restart the syncer. Otherwise '
    f"{LONG_LOOPS}: --steps {{}} --data non-iid"
)
DROPPED_WORK = (
    "only {:.0%} of the training is in the model, because the sites' data is non-IID, and one loop "
    f"was faster than another. For a better model, {LONG_LOOPS}: --steps N --data non-iid"
)


def began(state: SyncerState, run: RunSettings, member: Member, out: Journal) -> None:
    """A new process has joined. If it has a whole loop, note whether the run will wait for that."""
    loops, name = state.length.loops, member.name
    if name not in [other.name for other in _members(state)]:
        return
    others = [other for other in _members(state) if other is not member]
    is_under_way = any(other.state != AWAY for other in others) or {*loops.finished} - {name}
    if not is_under_way:
        arrival = FIRST
    elif name in (*loops.on_time, *loops.late) or not _is_start(state, run):
        arrival = LATE
    else:
        arrival = ON_TIME
    fields = {"learner": name, "arrival": arrival, "at_s": str(state.now_s)}
    out.record("loop", fields, Reason("loop", f"{name} has begun its loop"), wait=False)


def why_not_beside(
    name: str, plan: Plan, others: Mapping[str, Plan], run: RunSettings
) -> Reason | None:
    """Why this site's loop shouldn't begin beside those of the others."""
    for other_name, other in others.items():
        if not (plan.assignment.ends_itself and other.assignment.ends_itself):
            continue
        ours, theirs = plan.job.data, other.job.data
        is_own = run.data_rule == "own" or ours.differs_from(theirs) or ours.key != theirs.key
        reason = _why_duplicate(plan) or _why_duplicate(other)
        if reason and (run.data_rule == "same" or not is_own) and not run.allow_duplicate_work:
            return reason
        lengths = other.job.steps, plan.job.steps
        if is_own and run.distribution != "iid" and max(lengths) > UNEVEN * min(lengths) > 0:
            return Reason("uneven", UNEVEN_LOOPS.format(other_name, name, *lengths, total(lengths)))
    return None


def _why_duplicate(plan: Plan) -> Reason | None:
    """Why this loop would repeat the work of another with the same data."""
    batch = plan.assignment.batch
    if plan.job.data.order == "begun_stream" and batch in (*UNDIVIDED, *MARKED):
        return Reason("same_stream", SAME_STREAM)
    if batch not in UNDIVIDED:
        return None
    why = WHY_WHOLE[batch].format(job=plan.job)
    return Reason("saves_no_time", SAVES_NO_TIME.format(why, plan.remarks.advice or MARK))


def dropped_work(state: SyncerState, run: RunSettings) -> str:
    """Why a run of whole loops has failed, if shares have kept much of its work out."""
    counted = shares.share_counted(state)
    has_failed = not state.length.limit(run) and UNEVEN * counted < 1
    return DROPPED_WORK.format(counted) if has_failed else ""


def have_ended(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> bool:
    """Whether no loop is left that the run has to wait for."""
    running = [member.name for member in _training(state, run.max_away_s)]
    return {*running} <= {*state.length.loops.late} and not _num_expected(state, settings, run)


def rate_limit(state: SyncerState, member: Member) -> float:
    """The highest rate that a site's schedule may have."""
    loops = state.length.loops
    if member.name not in loops.late:
        return NO_LIMIT
    training = [other for other in _members(state) if other.state != AWAY]
    leaders = [other for other in training if other.name not in loops.late]
    if not leaders and not loops.finished:  # all have been restarted, so the oldest loop leads
        leaders = sorted(training, key=lambda other: other.incarnation)[:1]
        if not leaders or leaders[0] is member:
            return NO_LIMIT
    rates = [leader.said.figures.get(RATE, NO_LIMIT) for leader in leaders]
    return min(NO_LIMIT, max([0.0, *rates]))


def warning_for(state: SyncerState, name: str) -> str:
    """What to say about a site that is late."""
    return IS_LATE.format(name) if name in state.length.loops.late else ""


def next_deadline_s(state: SyncerState, run: RunSettings) -> float:
    """When a run whose loops have ended stops waiting for sites that haven't come."""
    until_s = state.length.loops.began_s + run.max_away_s
    return until_s if state.has_site_finished and until_s > state.now_s else NEVER


def update(state: SyncerState, settings: ProtocolSettings, run: RunSettings, out: Journal) -> None:
    """Work out the slices again, and tell everybody if they have changed."""
    loops = state.length.loops
    # A site that is only cut off for a moment goes on with its slice.
    members = _training(state, settings.silence_s)
    if loops.finished or not members:
        return
    plans = [member.plan for member in members if member.plan]
    crew, num_slices = [], 0
    if _can_slice(plans, run):
        crew = [member.name for member in members]
        num_slices = len(crew) + _num_expected(state, settings, run)
    costs_s = [_cost_s(state, member) for member in members]
    is_timed = len(costs_s) == num_slices and all(costs_s)
    slices = _slices_for(costs_s if is_timed else [1.0] * num_slices, plans)
    if crew == loops.crew and num_slices == len(loops.slices):
        if not is_timed:
            return
        num_steps = min(member.step - member.timed_step for member in members)
        gain = max(CLEAR_GAIN, 1 + PAUSE_STEPS / num_steps / 2)  # two sites would halve it
        if _longest_s(loops.slices, costs_s) < gain * _longest_s(slices, costs_s):
            return
    before = [loops.slice_of(member.name) for member in members]
    loops.crew, loops.slices = crew, slices
    loops.have_overlapped |= any(part.start == 0 for part in slices[1:])
    for member, part in zip(members, before, strict=True):
        if member.step and part != loops.slice_of(member.name):
            member.timed_step, member.timed_s = member.step + PREFETCHED_STEPS, NEVER
    out.notify(state.roster.members)


def note_step(member: Member) -> None:
    """Begin to time a loop's steps, once they have its current slice."""
    if member.timed_s == NEVER and member.step >= member.timed_step:
        member.timed_step, member.timed_s = member.step, member.stepped_s


def _members(state: SyncerState) -> list[Member]:
    """The trusted sites that go through a whole loop."""
    members = state.trusted() if state.length.has_whole_loops else []
    return [member for member in members if member.plan and member.plan.assignment.ends_itself]


def _training(state: SyncerState, patience_s: float) -> list[Member]:
    """The same without those that have been away for too long."""
    return [
        member
        for member in _members(state)
        if member.state != AWAY or state.now_s < member.since_s + patience_s
    ]


def _is_start(state: SyncerState, run: RunSettings) -> bool:
    """Whether a site that comes now for the first time is on time."""
    loops = state.length.loops
    steps = [
        member.step
        for member in _members(state)
        if member.name in loops.on_time and member.name not in loops.late and member.state != AWAY
    ]
    are_first_steps = bool(steps) and max(steps) < FIRST_STEPS
    return are_first_steps or state.now_s < loops.began_s + run.max_away_s


def _num_expected(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> int:
    """How many sites may still begin their loops on time."""
    if not _is_start(state, run):
        return 0
    given_up = [name for name, missing in state.missing.items() if missing.is_done]
    return max(0, settings.M - len({*state.length.loops.on_time, *given_up}))


def _can_slice(plans: Sequence[Plan], run: RunSettings) -> bool:
    if not all(plan.assignment.batch == "sliced" for plan in plans):
        return False
    if run.distribution != "auto":
        return run.distribution == "iid"
    data = [plan.job.data for plan in plans]
    is_trusted = run.data_rule != "own" or all(each.is_comparable for each in data)
    return is_trusted and len({(each.num_rows, each.key) for each in data}) == 1


def _cost_s(state: SyncerState, member: Member) -> float:
    """How long its loop would take with whole batches, up to a factor; 0 if it isn't timed yet."""
    num_steps = member.step - member.timed_step
    if num_steps < FEWEST_STEPS or member.stepped_s <= member.timed_s:
        return 0.0
    step_s = (member.stepped_s - member.timed_s) / num_steps
    loop_steps = member.plan.assignment.steps if member.plan else 0  # it differs with the batch
    return max(1, loop_steps) * step_s / state.length.loops.slice_of(member.name).size


def _longest_s(slices: Sequence[BatchSlice], costs_s: Sequence[float]) -> float:
    return max(part.size * cost_s for part, cost_s in zip(slices, costs_s, strict=True))


def _slices_for(costs_s: Sequence[float], plans: Sequence[Plan]) -> list[BatchSlice]:
    """Deal out a batch in pairs of rows, each to the site that would be done first.

    If the batch is too small for all sites, their slices overlap, and add up to more.
    """
    if not costs_s:
        return []
    num_pairs = min(plan.job.data.batch_size for plan in plans) // 2
    fewest = min(num_pairs, math.ceil(max(plan.job.least_rows for plan in plans) / 2))
    # Pairs that are certain to go to a site are dealt at once, because batches may be large.
    num_spare = max(0, num_pairs - fewest * len(costs_s))
    speed = math.fsum(1 / cost_s for cost_s in costs_s)
    pairs = [max(fewest, int(num_spare / cost_s / speed)) for cost_s in costs_s]
    for _ in range(num_pairs - total(pairs)):
        first = min(range(len(pairs)), key=lambda site: (pairs[site] + 1) * costs_s[site])
        pairs[first] += 1
    slices, start = [], 0
    for count in pairs:
        if start + count > num_pairs:
            start = 0
        slices.append(BatchSlice(start / num_pairs, (start + count) / num_pairs))
        start += count
    return slices
