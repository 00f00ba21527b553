"""Applies the log's records to the workload's state.

The syncer writes each lasting decision to its log as a *record*: a kind, and fields that are
strings. The same code applies a record live and after a restart, so both give the same state.

    incarnation, departed        a site has joined, or has left           `joining.py`
    phase                        the run has entered a phase
    listed                       `atoll up` has started these sites       `absences.py`
    finished, retired, gave_up   a site won't be back                     `absences.py`
    lease, read                  samples were leased, or are in the model `leases.py`
    seat                         how far a seat has read in its stream    `seats.py`
    loop                         which seat a plain loop has              `loop_seats.py`
    slices                       how the seats divide each batch          `slices.py`
    non-iid                      the data has turned out to be non-IID    `shares.py`

A *life* lasts from when a site joins until it leaves, and its number is the *incarnation*. A *seat*
is a numbered place in the run, which a replacement site inherits. Some fields say "row" for a
sample, because old logs must stay readable.

The method applies each record after this module, so `state.view` shows the run as it was before.
"""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import count

from atoll.core.batch_slices import BatchSlice
from atoll.core.bounded import remember
from atoll.core.events import NEVER
from atoll.core.method.interface import Fields, MemberView
from atoll.core.plans import NO_PLAN, Plan
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.scaling import outer_momentum
from atoll.core.settings import ProtocolSettings
from atoll.core.states import GAVE_UP, INITIAL, LEFT, TRAINING
from atoll.core.workload import absences, joining
from atoll.core.workload.iid import RecentLosses, Signs
from atoll.core.workload.leases import LeaseBook, blocks_in
from atoll.core.workload.length import EDITS
from atoll.core.workload.seats import LoopEnd, Seat
from atoll.core.workload.state import Life, Loops, Missing, Slicing, TrustedSite, WorkloadState


def apply(state: WorkloadState, settings: ProtocolSettings, kind: str, fields: Fields) -> None:
    """Apply a record of any kind."""
    match kind:
        case "incarnation":
            _begin_life(state, settings.M, fields)
        case "departed":
            _end_life(state, fields)
        case "phase":
            _enter_phase(state, fields)
        case "listed":
            _list_sites(state, fields)
        case "finished":
            _finish(state, fields)
        case "retired":
            state.missing.pop(fields["learner"], None)
            state.seats.vacate(fields["learner"])
        case "gave_up":
            absence = Missing(float(fields["since_s"]), GAVE_UP, is_done=True, has_given_up=True)
            remember(state.missing, fields["learner"], absence)
            state.seats.doubt_end_of(fields["learner"])
        case "lease":
            state.leases.saved(int(fields["lease"]), int(fields["incarnation"]), blocks_in(fields))
        case "read":
            state.leases.remove(blocks_in(fields))
        case "seat":
            state.seats.rows[int(fields["seat"])] = int(fields["row"])
        case "loop" if "seat" in fields:  # Atoll 0.6 had no seats for loops
            _seat_loop(state, settings.P, fields)
        case "slices":
            _add_slicings(state, fields)
        case "non-iid":
            state.non_iid_why, state.length.extra = fields["why"], int(fields["extra"])


def _begin_life(state: WorkloadState, M: int, fields: Fields) -> None:
    """Apply an `incarnation` record: a site has joined or rejoined."""
    view, name = state.view, fields["learner"]
    old = view.roster.members.get(name)
    if old is not None and old.incarnation > int(fields["incarnation"]):
        return  # a newer life of this site has already begun
    is_new_site = name not in view.processes
    is_new_process = view.processes.get(name) != fields["process"]
    if is_new_process and name in state.sites:
        state.sites[name].begin_process()
    _replace_life(state, name, old, fields)
    is_guest = "guest" in fields  # an untrusted site, which gets no seat and sets no length
    if is_guest:
        state.sites.pop(name, None)  # the name may have been a trusted site's
    else:
        _note_trusted_site(state, M, name, is_new_site)
    _end_absence(state, name, is_new_site)
    if is_guest:
        return
    # After the run's end, a site only gets the final model, unless its config lengthens the run.
    if view.phase != ENDED or fields["role"] == EDITS:
        _take_seat(state, name, is_new_process)
    elif is_new_site:
        state.sites[name].is_too_late = True
    if "furthest_row" in fields:  # the site reads a stream, which the seats divide
        state.seats.take_stream(state.sites[name].seat, M, int(fields["furthest_row"]))
    _update_length(state, name, fields)
    _begin_leasing(state, name, fields)


def _replace_life(state: WorkloadState, name: str, old: MemberView | None, fields: Fields) -> None:
    """Create a site's new `Life`, and end that of its `old` member, if it is rejoining."""
    life = Life(Plan.from_record(fields), fields.get("training", ""))
    if life.plan is not None and "guest" not in fields and not life.plan.dataset.id:
        # Records of Atoll 0.6 have no dataset IDs.
        life.plan = joining.with_dataset(state, name, life.plan, fields["data"])
    if old is not None:
        life.in_place_of = state.life_of(old).in_place_of
        state.forget(old)
    state.lives[name] = life


def _end_absence(state: WorkloadState, name: str, is_new_site: bool) -> None:
    """A known site is no longer missing. A new one replaces the site missing longest, if it can."""
    if not is_new_site:
        state.missing.pop(name, None)
        return
    replaceable = (other for other in state.missing if absences.may_replace(state, name, other))
    replaced = next(replaceable, "")
    state.lives[name].in_place_of = replaced
    state.missing.pop(replaced, None)


def _note_trusted_site(state: WorkloadState, M: int, name: str, is_new: bool) -> None:
    """Create or update the `TrustedSite` of a site that has just joined."""
    life = state.lives[name]
    if not state.sites:
        state.first_training, state.outer_momentum = life.training, outer_momentum(M)
    site = state.sites.get(name) or TrustedSite(signs=Signs(joined_at=state.view.spent))
    plan = life.plan or NO_PLAN
    if life.plan is not None or state.view.phase != ENDED:  # otherwise it only gets the final model
        site.plan, site.step_size = life.plan, plan.assignment.step_size
        site.rows = plan.job.data.num_rows
    remember(state.sites, name, site)
    if is_new:  # with its data in the model, the others' losses may rise
        for other in state.sites.values():
            other.losses = RecentLosses()


def _take_seat(state: WorkloadState, name: str, is_new_process: bool) -> None:
    """Give a joining site a seat."""
    site, plan = state.sites[name], state.lives[name].plan or NO_PLAN
    number = _choose_seat(state, name, plan)
    seat = state.seats.taken.setdefault(number, Seat(plan=plan))
    site.is_too_late = False
    if is_new_process:  # its script has started again
        state.seats.doubt_end_of(name)
        site.has_finished = False
        seat.is_whole = False  # a `loop` record will say if the new loop runs to its own end
        if not plan.assignment.ends_itself:
            seat.end = None
    # A loop that resumes from its own checkpoint has fewer steps left, but its seat isn't shorter.
    is_resumed = plan.job.ends_itself and plan.job.total_steps < seat.plan.job.total_steps
    seat.plan = replace(seat.plan, dataset=plan.dataset) if is_resumed else plan
    seat.site = name
    site.seat = number


def _choose_seat(state: WorkloadState, name: str, plan: Plan) -> int:
    """The number of a joining site's seat.

    A site keeps its seat, unless another site has taken it meanwhile. Otherwise it inherits the
    first abandoned seat that had the same dataset, or gets a new seat.
    """
    taken = state.seats.taken
    for number, seat in taken.items():
        if seat.site == name:
            return number
    here = [member.name for member in state.view.roster.everybody()]
    expected = {*here, *state.missing, *state.listed}
    in_use = {state.sites[other.name].seat for other in _other_trusted_sites(state, name)}
    for number, seat in sorted(taken.items()):
        is_abandoned = seat.site not in expected and number not in in_use and seat.end is None
        if is_abandoned and seat.plan.dataset.id == plan.dataset.id:
            return number
    return next(number for number in count() if number not in taken)


def _other_trusted_sites(state: WorkloadState, name: str) -> list[MemberView]:
    return [member for member in state.view.trusted() if member.name != name]


def _update_length(state: WorkloadState, name: str, fields: Fields) -> None:
    """Update the run's length from a trusted site's `incarnation` record."""
    plan, planned_before = state.lives[name].plan, state.length.planned
    state.length.apply_join(name, plan, fields["role"], fields["data"], state.view.now_s)
    if plan is None or not plan.assignment.ends_itself:
        return
    # The user has lengthened a plain loop, and started it again. It runs from its first step, so
    # forget what the seats have done.
    is_longer = state.length.planned > planned_before and fields["role"] == EDITS
    is_alone = not any(other.connected for other in _other_trusted_sites(state, name))
    if is_longer and is_alone:
        state.loops = Loops()
        state.seats.taken = {state.sites[name].seat: Seat(name, plan)}


def _begin_leasing(state: WorkloadState, name: str, fields: Fields) -> None:
    """Begin to lease out a joining site's dataset, if it offers that and no other is in use."""
    plan = state.lives[name].plan
    is_other_in_use = state.leases.items > 0 and "replaces_data" not in fields
    if plan is None or "lease_items" not in fields or is_other_in_use:
        return
    num_samples, block_size = plan.job.data.num_rows, int(fields["lease_items"])
    state.leases = LeaseBook(
        items=num_samples,
        size=block_size,
        data=plan.dataset.id,
        next_number=state.leases.next_number,
    )
    # Begin after the samples that an earlier run has read.
    epoch, offset = divmod(int(fields.get("skipped_rows", 0)), num_samples)
    state.leases.num_dealt = epoch * state.leases.blocks_per_epoch + offset // block_size


def _end_life(state: WorkloadState, fields: Fields) -> None:
    """Apply a `departed` record. Its `heir` is the site that replaces the departed site, if any."""
    member = state.view.roster.current(fields["learner"], int(fields["incarnation"]))
    if member is None:
        return
    heir = state.view.roster.members.get(fields.get("heir", ""))
    if heir is not None:
        state.life_of(heir).in_place_of = member.name
        if state.plan_of(member).dataset.id == state.plan_of(heir).dataset.id:
            state.seats.vacate(member.name)
    elif fields.get("missing"):
        missing = Missing(float(fields["since_s"]), fields["missing"], is_done="is_done" in fields)
        remember(state.missing, member.name, missing)
    if fields["code"] != LEFT:  # otherwise its remaining work may still be merged
        state.forget(member)


def _enter_phase(state: WorkloadState, fields: Fields) -> None:
    """Apply a `phase` record. Its `initialiser` is the site that sent the initial weights."""
    old, new = state.view.phase, fields["phase"]
    if old == INITIAL and new != SUSPENDED:  # the initial weights are saved
        state.length.founded_s = state.view.now_s
        if initialiser := state.sites.get(fields.get("initialiser", "")):
            state.length.begin_with(initialiser.plan or NO_PLAN)
    if old != INITIAL and new in (INITIAL, TRAINING):  # the run goes on
        state.held_since_s = state.idle_since_s = NEVER


def _finish(state: WorkloadState, fields: Fields) -> None:
    """Apply a `finished` record: a site's loop has ended by itself."""
    name, site = fields["learner"], state.sites[fields["learner"]]
    end = LoopEnd(**json.loads(fields["end"]))
    site.has_finished = end.is_final
    state.seats.taken[site.seat].end = end
    if not end.is_final:
        return
    for seat in state.seats.taken.values():
        # A restarted loop was only left to run to its own end because no loop had shown where the
        # run ends. Now it can be stopped when its seat's work is done.
        if seat.began_at:
            seat.is_whole = False
    if "is_needed" not in fields:  # non-IID data stays missing
        state.missing.pop(name, None)


def _list_sites(state: WorkloadState, fields: Fields) -> None:
    """Apply a `listed` record. Its `spare` sites have finished, and aren't started again."""
    names = fields["sites"].split()
    left_stopped = fields.get("spare", "").split()
    for name in state.listed:
        if name not in names:  # the user no longer wants this site
            state.seats.vacate(name)
            if name not in state.view.processes:
                state.missing.pop(name, None)
    state.listed = names
    state.lists_own_data = "has_own_data" in fields
    state.idle_since_s = NEVER
    for name in names:
        if name in state.sites:
            state.sites[name].has_finished = name in left_stopped
        if name in state.given_up:
            state.missing[name] = Missing(state.view.now_s, "it is being started again")


def _seat_loop(state: WorkloadState, P: int, fields: Fields) -> None:
    """Apply a `loop` record: a plain loop has begun in a seat, or has moved to another seat."""
    name, number = fields["learner"], int(fields["seat"])
    site = state.sites[name]
    if number != site.seat:  # it leaves its old seat, whose work it has trained
        old = state.seats.taken[site.seat]
        reached = int(fields["left_at"])
        old.positions = {p: max(reached, old.positions.get(p, 0)) for p in range(P)}
        old.site = ""
        old.is_whole = False
        site.seat = number
        state.seats.taken.setdefault(number, Seat(name, old.plan)).site = name
    seat = state.seats.taken[number]
    seat.is_whole = "is_whole" in fields  # whether the loop runs to its own end
    seat.began_at = float(fields["began_at"])
    if seat.is_whole and seat.began_at > 0:
        state.loops.have_begun_again = True
    if "on_time_s" in fields:
        state.loops.began_s = float(fields["on_time_s"])


def _add_slicings(state: WorkloadState, fields: Fields) -> None:
    """Apply a `slices` record. It replaces all slicings from its first position on."""
    new = [
        Slicing(first_sample, period, {int(seat): BatchSlice(*slices[seat]) for seat in slices})
        for first_sample, period, slices in json.loads(fields["divisions"])
    ]
    loops = state.loops
    kept = [slicing for slicing in loops.divisions if slicing.first_sample < new[0].first_sample]
    loops.divisions = [*kept, *new]
    for number, seat in state.seats.taken.items():
        if number not in new[0].slices:  # its loop will skip batches, so it has to be stopped
            seat.is_whole = False
    for slicing in new:
        starts = [part.start for part in slicing.slices.values()]
        if starts.count(0) > 1:  # two seats have the batch's first samples
            loops.have_overlapped = True
