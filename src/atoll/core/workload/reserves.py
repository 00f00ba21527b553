"""Keeps each site supplied with leases (`leases.py`), so that it can train through an outage.

A site only reads samples that are its own, and waits if it has none. So its *reserve*, the leases
that it hasn't begun, is half of what it will still train. With two equal sites and 1,000 blocks:

    blocks begun   left   each site's reserve
    50             950    100    it grows gradually, so that the sites read the dataset together
    400            600    150
    996            4      2      never less than the site asks for, to feed its loader

The estimate can be wrong: a site may slow down or vanish. The others would then begin another
epoch, and its reserve would never be read. So once all blocks that the run has left are in
reserves, a site gets its leases from a reserve that is too large. After those, it gets the
leases whose work is stuck at another site, as during a long evaluation. A site whose part is
trained has no reserve. If blocks come back, they replace a reserve's blocks of later epochs.
"""

from __future__ import annotations

import math
from itertools import takewhile

from atoll.core.arithmetic import total
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.reasons import ENDED, Reason
from atoll.core.settings import MAX_ALONE_S, ProtocolSettings, RunSettings
from atoll.core.states import AWAY, FINISHING, LEFT
from atoll.core.workload import setbacks
from atoll.core.workload.leases import MOST_ASKED, Lease, fields_of
from atoll.core.workload.progress import step_share
from atoll.core.workload.state import WorkloadState

GROWTH = 4
"""All reserves together are at most this many times the blocks that were begun."""
MOST_LEASES = 256
"""The longest reserve. The syncer goes through all leases for each report, so it can't hold the
thousands that steps of a few milliseconds would need."""
NUM_REFILLS = 8
"""A reserve is refilled in about this many pieces. Each piece is one range in a site's orders."""


def refill(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    out: Recorder,
) -> None:
    """Grant leases until the site has its reserve. The site hears of each once it is on disk."""
    book, report, life = state.leases, member.report, member.incarnation
    book.begin(life, number=report.lease, step=report.step)  # the lease that it reads now
    is_reading = report.ahead > 0 and state.has_leases_for(member)
    if state.view.phase in (FINISHING, ENDED) or not is_reading:
        return
    if _is_resting(state, member):
        _take_back(state, {life: math.inf}, math.inf, out)
        return
    for lease in takewhile(book.is_too_early, _spare_leases(state, member)):
        book.take_back(life, lease)
        out.notify([member.name])
    held = {
        each: total(lease.num_blocks for lease in book.reserve_of(each)) for each in book.by_life
    }
    num_begun = book.first_new_block - len(book.returned) - total(held.values())
    # Judge the run's blocks by what a step of this site reads, and by its share of the run.
    share = _step_share(state, run, member)
    num_blocks = report.received.leased_samples / book.block_size / share if share else 0.0
    epoch_done = num_begun / book.blocks_per_epoch % 1
    num_left = num_blocks * (1 - (state.fraction_trained if state.due_work else epoch_done))
    most_blocks = min(num_left / 2, GROWTH * num_begun)
    wanted = _wanted_reserves(state, settings, run, most_blocks, num_blocks)

    size, num_held = book.blocks_per_lease(state.plan_of(member)), len(book.reserve_of(life))
    num_asked = min(report.ahead, MOST_ASKED)
    num_new = max(num_asked, min(MOST_LEASES, int(wanted.get(life, 0) / size))) - num_held
    if num_new <= 0 or (num_held >= num_asked and num_new * NUM_REFILLS < num_held):
        return
    stuck = [(each, _stuck_blocks(state, each)) for each in state.view.trusted()]
    num_free = num_left - total(held.values()) - total(num for _, num in stuck)
    surplus = {each: held[each] - wanted.get(each, 0) for each in held if each != life}
    _take_back(state, surplus, min(num_new * size, num_new * size - num_free), out)
    for holder, num_stuck in stuck:
        is_short = max(num_free, len(book.returned)) < num_new * size
        if is_short and num_stuck and holder is not member:
            setbacks.record(holder, f"the run can't wait for the work of {holder.name}", out)
    for _ in range(num_new):
        _grant(state, member, out)


def _step_share(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """The share of the run that a site's step does. If the length is unknown, an epoch is taken."""
    if state.due_work:
        return step_share(state, run, member)
    return member.report.received.leased_samples / state.leases.dataset_size


def _is_resting(state: WorkloadState, member: MemberView) -> bool:
    """Whether a site has stopped because its part is trained."""
    return member.name in state.resting and member.step > 0 and not member.report.steps_ahead


def _stuck_blocks(state: WorkloadState, holder: MemberView) -> int:
    """The blocks that a site has trained, if the run no longer expects that work to be merged."""
    life = state.life_of(holder)
    is_being_measured = not (life.counted_step_by_fragment or holder.report.busy)  # a new link
    if life.unmerged_work or is_being_measured:
        return 0
    leases = state.leases.held_by(holder.incarnation)
    return total(lease.num_blocks for lease in leases if lease.number < holder.report.lease)


def _wanted_reserves(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    most_blocks: float,
    num_blocks: float,
) -> dict[int, float]:
    """Divide up to `most_blocks` among the lives by their speeds, in a run of `num_blocks`. A site
    that is away, or isn't timed yet, gets none.
    """
    timed = [each for each in state.view.trusted() if each.step_s]
    speeds = {each.incarnation: _step_share(state, run, each) / each.step_s for each in timed}
    # The other sites may still come, and be as fast as the fastest.
    num_others = max(0, (len(state.listed) or settings.M) - len(timed))
    run_speed = math.fsum(speeds.values()) + num_others * max(speeds.values(), default=0)
    if not run_speed:
        return {}
    in_all = min(most_blocks, num_blocks * run_speed * MAX_ALONE_S)
    present = (each.incarnation for each in timed if each.state != AWAY)
    return {life: in_all * speeds[life] / run_speed for life in present}


def _take_back(
    state: WorkloadState, surplus: dict[int, float], num_blocks: float, out: Recorder
) -> None:
    """Free this many blocks, from the lives whose reserves have a `surplus`.

    This needs no record. When the log is replayed, a block's next grant ends its earlier lease.
    """
    book = state.leases
    holders = [each for each in state.view.roster.members.values() if each.incarnation in surplus]
    for holder in sorted(holders, key=lambda each: -surplus[each.incarnation]):
        life = holder.incarnation
        for lease in _spare_leases(state, holder):
            if min(num_blocks, surplus[life]) <= 0:
                break
            book.take_back(life, lease)
            num_blocks -= lease.num_blocks
            surplus[life] -= lease.num_blocks
            out.notify([holder.name])


def _spare_leases(state: WorkloadState, holder: MemberView) -> list[Lease]:
    """The leases that a site can do without, beginning with the one to take first."""
    report, reserve = holder.report, state.leases.reserve_of(holder.incarnation)
    if holder.state in (AWAY, LEFT) or report.leaving or _is_resting(state, holder):
        return reserve[::-1]
    if report.busy:  # it reads none now, and gets later ones instead
        return reserve
    return reserve[min(report.ahead, MOST_ASKED) :][::-1]


def _grant(state: WorkloadState, member: MemberView, out: Recorder) -> None:
    book = state.leases
    num_blocks = book.blocks_per_lease(state.plan_of(member))
    # Single returned blocks go to the sites with the smallest leases, which they fit best.
    readers = [other for other in state.view.trusted() if state.has_leases_for(other)]
    has_smallest_leases = all(
        num_blocks <= book.blocks_per_lease(state.plan_of(other)) for other in readers
    )
    lease = book.grant(member.incarnation, num_blocks, takes_leftovers=has_smallest_leases)
    fields = {
        "lease": str(lease.number),
        **fields_of(lease),
        "learner": member.name,
        "incarnation": str(member.incarnation),
    }
    reason = Reason("lease", f"lease {lease.number} for {member.name}")
    out.record("lease", fields, reason, wait=True)


def end_leases(
    state: WorkloadState, member: MemberView, count_unsaved: bool, out: Recorder
) -> None:
    """Log as read each lease of this site whose work is merged into every fragment of the model.

    If `count_unsaved`, merges that have been started but not yet saved count too.
    """
    is_merging_paused = not state.life_of(member).counted_fraction
    if is_merging_paused or not state.leases.held_by(member.incarnation):
        return
    step = state.view.merged_step(member.name, count_unsaved)
    for lease in state.leases.done_leases(member.incarnation, step):
        reason = Reason("read", f"lease {lease.number} is merged into every fragment")
        life = {"learner": member.name, "incarnation": str(member.incarnation)}
        last_step = max(0, int(lease.used_at_step) - 1)  # the next one has a later lease's samples
        fields = {**fields_of(lease), **life, "step": str(last_step)}
        out.record("read", fields, reason, wait=False)
