"""Applies the log's records to the workload's state.

The syncer writes each lasting decision to its log as a *record*: a kind, and fields that are
strings. The same code applies a record live and after a restart, so both give the same state.

    kind          meaning                                  the code that writes it
    incarnation   a site has joined                        `joining.py`
    departed      a site has left, or is lost              the method, and `absences.py`
    phase         the run has entered a phase              the method
    listed        `atoll up` has started these sites       `commands.py`
    finished      a site's loop has ended by itself        `loop_ends.py`
    retired       a site is no longer expected             `commands.py`
    gave_up       a site's command has failed for good     `commands.py`
    lease, read   samples were leased, or are merged       `orders.py`
    seat          how far a seat has read in its stream    `orders.py`
    loop          which seat a plain loop has              `loop_seats.py`
    slices        how the seats divide each batch          `slices.py`
    non-iid       the data has turned out to be non-IID    `merges.py`

A *life* lasts from when a site joins until it leaves, and its number is the *incarnation*. A *seat*
is a numbered place in the run, which a replacement site inherits (`seat_records.py`). A *plain
loop* is a script that runs to its own end.

The field `learner` is a site's name. A flag is true if its field is present. Some fields say "row"
or "item" for a sample, because old logs must stay readable.

The method applies each record after this module, so `state.view` shows the run as it was before.
"""

from __future__ import annotations

from atoll.core.bounded import remember
from atoll.core.events import NEVER
from atoll.core.method.interface import Fields, MemberView
from atoll.core.plans import NO_PLAN, Plan
from atoll.core.reasons import ENDED, SUSPENDED
from atoll.core.scaling import outer_momentum
from atoll.core.settings import ProtocolSettings
from atoll.core.states import GAVE_UP, INITIAL, LEFT, TRAINING
from atoll.core.workload import absences, joining, seat_records
from atoll.core.workload.iid import RecentLosses, Signs
from atoll.core.workload.leases import LeaseBook, blocks_in
from atoll.core.workload.length import EDITS
from atoll.core.workload.seats import Seat
from atoll.core.workload.state import Life, Loops, Missing, TrustedSite, WorkloadState


def apply(state: WorkloadState, settings: ProtocolSettings, kind: str, fields: Fields) -> None:
    """Apply a record of any kind."""
    match kind:
        case "incarnation":
            _begin_life(state, fields, num_sites=settings.M)
        case "departed":
            _end_life(state, fields)
        case "phase":
            _enter_phase(state, fields)
        case "listed":
            _list_sites(state, fields)
        case "finished":
            seat_records.apply_finished(state, fields)
        case "retired":
            state.missing.pop(fields["learner"], None)
            state.seats.vacate(fields["learner"])
        case "gave_up":
            absence = Missing(
                float(fields["since_s"]), GAVE_UP, wont_return=True, has_given_up=True
            )
            remember(state.missing, fields["learner"], absence)
            state.seats.forget_unconfirmed_end(fields["learner"])
        case "lease":
            state.leases.saved(int(fields["lease"]), int(fields["incarnation"]), blocks_in(fields))
        case "read":
            state.leases.remove(blocks_in(fields))
        case "seat":
            state.seats.stream_positions[int(fields["seat"])] = int(fields["row"])
        case "loop" if "seat" in fields:  # Atoll 0.6 had no seats for loops
            seat_records.apply_loop(state, fields, num_fragments=settings.P)
        case "slices":
            seat_records.apply_slices(state, fields)
        case "non-iid":
            state.non_iid_why, state.length.extra_work = fields["why"], int(fields["extra"])


def _begin_life(state: WorkloadState, fields: Fields, num_sites: int) -> None:
    """Apply an `incarnation` record: a site has joined or rejoined.

    Its fields are:

        process         the ID of the site's process, which stays the same if it only reconnects
        guest           a flag: the site is untrusted
        plan            its job, and what the run does with it; absent if it has stated no job
        training        its kind of training, such as a new model
        role            what it does to the run's length (`length.py`)
        data            the run's setting for whether sites have their own data or the same
        furthest_row    if it reads a stream: the furthest position that any site has reached
        lease_items     if the run can lease out its dataset: the samples in a block
        replaces_data   a flag: that dataset replaces the one that the run has been leasing out
        skipped_rows    the samples that an earlier run has read of it
    """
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
        _note_trusted_site(state, num_sites, name, is_new_site)
    _end_absence(state, name, is_new_site)
    if is_guest:
        return
    # After the run's end, a site only gets the final model, unless its config lengthens the run.
    if view.phase != ENDED or _has_edited_length(fields):
        seat_records.take_seat(state, name, is_new_process)
    elif is_new_site:
        state.sites[name].is_too_late = True
    if "furthest_row" in fields:  # the site reads a stream, which the seats divide
        state.seats.take_stream(state.sites[name].seat, num_sites, int(fields["furthest_row"]))
    _update_length(state, name, fields)
    _begin_leasing(state, name, fields)


def _has_edited_length(fields: Fields) -> bool:
    """Whether a joining site changes the run's length, because the user has edited its config."""
    return fields["role"] == EDITS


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


def _note_trusted_site(state: WorkloadState, num_sites: int, name: str, is_new: bool) -> None:
    """Create or update the `TrustedSite` of a site that has just joined."""
    life = state.lives[name]
    if not state.sites:  # the first trusted site decides these
        state.first_training_kind = life.training_kind
        state.outer_momentum = outer_momentum(num_sites)
    non_iid_signs = Signs(merged_work_at_join=state.view.merged_length)
    site = state.sites.get(name) or TrustedSite(non_iid_signs=non_iid_signs)
    plan = life.plan or NO_PLAN
    if life.plan is not None or state.view.phase != ENDED:  # otherwise it only gets the final model
        site.plan, site.step_size = life.plan, plan.assignment.step_size
        site.dataset_samples = plan.job.data.num_rows
    remember(state.sites, name, site)
    if is_new:  # with its data in the model, the others' losses may rise
        for other in state.sites.values():
            other.losses = RecentLosses()


def _update_length(state: WorkloadState, name: str, fields: Fields) -> None:
    """Update the run's length from a trusted site's `incarnation` record."""
    plan, planned_before = state.lives[name].plan, state.length.work_in_configs
    state.length.apply_join(name, plan, fields["role"], fields["data"], state.view.now_s)
    if plan is None or not plan.assignment.ends_itself:  # the run stops this site's training
        return
    # The user has lengthened a plain loop, and started it again. It runs from its first step, so
    # forget what the seats have done.
    is_longer = state.length.work_in_configs > planned_before and _has_edited_length(fields)
    is_alone = not any(other.connected for other in seat_records.other_trusted_sites(state, name))
    if is_longer and is_alone:
        state.loops = Loops()
        state.seats.taken = {state.sites[name].seat: Seat(name, plan)}


def _begin_leasing(state: WorkloadState, name: str, fields: Fields) -> None:
    """Begin to lease out a joining site's dataset, if it offers that and no other is in use."""
    plan = state.lives[name].plan
    is_other_in_use = state.leases.dataset_size > 0 and "replaces_data" not in fields
    if plan is None or "lease_items" not in fields or is_other_in_use:
        return
    num_samples, block_size = plan.job.data.num_rows, int(fields["lease_items"])
    state.leases = LeaseBook(
        dataset_size=num_samples,
        block_size=block_size,
        dataset_id=plan.dataset.id,
        next_number=state.leases.next_number,
    )
    # Begin after the samples that an earlier run has read.
    epoch, offset = divmod(int(fields.get("skipped_rows", 0)), num_samples)
    state.leases.first_new_block = epoch * state.leases.blocks_per_epoch + offset // block_size


def _end_life(state: WorkloadState, fields: Fields) -> None:
    """Apply a `departed` record.

    Its fields are:

        code      how the life has ended; `LEFT` if the site has said that it leaves
        heir      the site that replaces it, if any
        missing   why the site is missing; empty if the run doesn't miss it
        since_s   since when it has been missing
        is_done   a flag: its loop has ended, so that only its data is missed
    """
    member = state.view.roster.current(fields["learner"], int(fields["incarnation"]))
    if member is None:  # that life is already over
        return
    heir = state.view.roster.members.get(fields.get("heir", ""))
    if heir is not None:
        state.life_of(heir).in_place_of = member.name
        if state.plan_of(member).dataset.id == state.plan_of(heir).dataset.id:
            state.seats.vacate(member.name)  # the heir trains on the same data
    elif fields.get("missing"):
        missing = Missing(
            float(fields["since_s"]), fields["missing"], wont_return="is_done" in fields
        )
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
        state.merging_paused_since_s = state.idle_since_s = NEVER


def _list_sites(state: WorkloadState, fields: Fields) -> None:
    """Apply a `listed` record: `atoll up` has started the sites.

    Its fields are:

        sites          the names of all sites that the user wants, separated by spaces
        spare          those of them that have finished, and aren't started again
        has_own_data   a flag: their commands name different data
    """
    names = fields["sites"].split()
    left_stopped = fields.get("spare", "").split()
    for name in state.listed:
        if name not in names:  # the user no longer wants this site
            state.seats.vacate(name)
            if name not in state.view.processes:  # it has never joined
                state.missing.pop(name, None)
    state.listed = names
    state.lists_own_data = "has_own_data" in fields
    state.idle_since_s = NEVER
    for name in names:
        if name in state.sites:
            state.sites[name].has_loop_ended = name in left_stopped
        if name in state.given_up:
            state.missing[name] = Missing(state.view.now_s, "it is being started again")
