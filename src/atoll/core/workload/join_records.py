"""Applies the record of a site's join to the workload's state, for `records.py`.

`joining.py` has made the decisions, and they are the record's fields. The record begins a *life*,
which lasts until the site leaves. Its number is the *incarnation*. The fields are:

    learner         the site's name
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

A flag is true if its field is present. A *seat* is a site's number in the run, and a *plain loop*
is a script that runs to its own end. To *lease out* a dataset is to hand its blocks of samples to
the sites as they need them (`leases.py`).

A join touches these parts of the state. A guest only appears in the first two:

    state.lives     each member's current life
    state.missing   the sites that are gone, longest first (`absences.py`)
    state.sites     what is known of each trusted site, across its lives
    state.seats     which site has which seat
    state.length    how long the run is
    state.leases    which blocks are leased out

`state.view` is only read. It still shows the run as it was before the join.
"""

from __future__ import annotations

from atoll.core.bounded import remember
from atoll.core.method.interface import Fields, MemberView
from atoll.core.plans import NO_PLAN, Plan
from atoll.core.reasons import ENDED
from atoll.core.scaling import outer_momentum
from atoll.core.workload import absences, joining, seat_records
from atoll.core.workload.iid import RecentLosses, Signs
from atoll.core.workload.leases import LeaseBook
from atoll.core.workload.length import EDITS
from atoll.core.workload.seats import Seat
from atoll.core.workload.state import Life, Loops, TrustedSite, WorkloadState


def apply_join(state: WorkloadState, fields: Fields, num_sites: int) -> None:
    """Apply an `incarnation` record: a site has joined or rejoined."""
    view, name = state.view, fields["learner"]
    old = view.roster.members.get(name)
    if old is not None and old.incarnation > int(fields["incarnation"]):
        return  # a newer life of this site has already begun
    last_process_by_site = view.processes
    is_new_site = name not in last_process_by_site
    is_new_process = last_process_by_site.get(name) != fields["process"]
    if is_new_process and name in state.sites:
        state.sites[name].begin_process()  # a new process counts its samples and tokens from 0
    _replace_life(state, name, old, fields)
    if "guest" in fields:  # it gets no seat, and sets no length
        state.sites.pop(name, None)  # the name may have been a trusted site's
        _end_absence(state, name, is_new_site)
        return
    _note_trusted_site(state, num_sites, name, is_new_site)
    _end_absence(state, name, is_new_site)
    # After the run's end, a site only gets the final model, unless its config lengthens the run.
    if view.phase != ENDED or _has_edited_length(fields):
        seat_records.take_seat(state, name, is_new_process)
    elif is_new_site:
        state.sites[name].is_too_late = True  # it has never had a seat
    if "furthest_row" in fields:  # the site reads a stream, which the seats divide
        seat, furthest = state.sites[name].seat, int(fields["furthest_row"])
        state.seats.add_stream_seats(seat, num_sites, furthest)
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
        # If the site has replaced a missing one, it goes on doing so.
        life.in_place_of = state.life_of(old).in_place_of
        state.forget(old)  # this also frees the old life's leases
    state.lives[name] = life


def _end_absence(state: WorkloadState, name: str, is_new_site: bool) -> None:
    """A known site is no longer missing. A new one replaces the site missing longest, if it can."""
    if not is_new_site or name in state.missing:  # a site may have failed before its first join
        state.missing.pop(name, None)
        return
    replaceable = (other for other in state.missing if absences.may_replace(state, name, other))
    replaced = next(replaceable, "")
    state.lives[name].in_place_of = replaced  # empty if it replaces none
    state.missing.pop(replaced, None)


def _note_trusted_site(state: WorkloadState, num_sites: int, name: str, is_new: bool) -> None:
    """Create or update the `TrustedSite` of a site that has just joined."""
    life = state.lives[name]
    if not state.sites:  # the first trusted site decides these
        state.first_training_kind = life.training_kind
        state.outer_momentum = outer_momentum(num_sites)
    # The evidence that a site's data is unlike the others' (`iid.py`) begins with its first join.
    non_iid_signs = Signs(merged_work_at_join=state.view.merged_length)
    site = state.sites.get(name) or TrustedSite(non_iid_signs=non_iid_signs)
    plan = life.plan or NO_PLAN
    only_fetches_final_model = life.plan is None and state.view.phase == ENDED
    if not only_fetches_final_model:
        site.plan, site.step_size = life.plan, plan.assignment.step_size
        site.dataset_samples = plan.job.data.num_rows
    remember(state.sites, name, site)  # stores it, and evicts the oldest if there are too many
    if is_new:  # with its data in the model, the others' losses may rise
        for other in state.sites.values():
            other.losses = RecentLosses()


def _update_length(state: WorkloadState, name: str, fields: Fields) -> None:
    """Update the run's length from a trusted site's `incarnation` record."""
    plan, planned_before = state.lives[name].plan, state.length.work_in_configs
    state.length.apply_join(name, plan, fields["role"], fields["data"], state.view.now_s)
    if plan is None or not plan.assignment.ends_itself:
        return  # the rest is only for a plain loop whose own end the run waits for
    is_longer = state.length.work_in_configs > planned_before and _has_edited_length(fields)
    is_alone = not any(other.connected for other in seat_records.other_trusted_sites(state, name))
    if is_longer and is_alone:
        # The user has lengthened a plain loop, and started it again. It runs from its first step,
        # so forget what the seats have done.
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
