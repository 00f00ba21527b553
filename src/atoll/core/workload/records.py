"""Applies the log's records to the workload's state: the run's length, its sites and their data.

The syncer writes each lasting decision to its log as a *record*: a kind, and fields that are
strings. The same code applies a record live and after a restart, so both give the same state.

    kind          meaning                                  the code that writes it
    incarnation   a site has joined                        `joining.py`
    departed      a site has left, or is lost              the method, and `absences.py`
    phase         the run has entered a phase              the method
    listed        `atoll up` has started these sites       `commands.py`
    finished      a site's loop has ended by itself        `loop_ends.py`
    retired       a site is no longer expected             `commands.py`
    gave_up       a site's command won't be restarted      `commands.py`
    lease, read   samples were leased, or are merged       `reserves.py`
    setback       a site's work was dropped                `setbacks.py`
    loop          which seat a plain loop has              `loop_seats.py`
    slices        how the seats divide each batch          `reslicing.py`
    non-iid       the data has turned out to be non-IID    `iid_watch.py`

A *life* lasts from when a site joins until it leaves, and its number is the *incarnation*. A *seat*
is a numbered place in the run, which a replacement site inherits. A *plain loop* is a script that
runs to its own end. `join_records.py` and `seat_records.py` apply joins and changes of seats.

The field `learner` is a site's name. A flag is true if its field is present. Some fields say "row"
or "item" for a sample, because old logs must stay readable.

The *method* (`core/method/`) decides on merges and on who is a member. `state.view` is its state.
It applies each record after this module, so `state.view` shows the run as it was before.
"""

from __future__ import annotations

from atoll.core.bounded import remember
from atoll.core.events import NEVER
from atoll.core.method.interface import Fields
from atoll.core.plans import NO_PLAN
from atoll.core.reasons import SUSPENDED
from atoll.core.settings import ProtocolSettings
from atoll.core.states import GAVE_UP, INITIAL, LEFT, TRAINING
from atoll.core.workload import join_records, seat_records, setbacks
from atoll.core.workload.leases import blocks_in
from atoll.core.workload.state import Missing, WorkloadState


def apply(state: WorkloadState, settings: ProtocolSettings, kind: str, fields: Fields) -> None:
    """Apply a record of any kind."""
    match kind:
        case "incarnation":
            join_records.apply_join(state, fields, num_sites=settings.M)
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
            _give_up(state, fields)
        case "lease":  # one life has got some blocks of samples from the shared dataset
            state.leases.note_saved(
                int(fields["lease"]), int(fields["incarnation"]), blocks_in(fields)
            )
        case "read":
            _finish_lease(state, fields)
        case "setback":
            setbacks.apply(state, fields)
        case "loop":
            seat_records.apply_loop(state, fields)
        case "slices":
            seat_records.apply_slices(state, fields)
        case "non-iid":
            state.non_iid_why = fields["why"]
            state.length.extra_work = int(fields["extra"])  # added for data that is behind


def _finish_lease(state: WorkloadState, fields: Fields) -> None:
    """Apply a `read` record: a lease is merged, whose last samples were trained at `step`."""
    state.leases.remove(blocks_in(fields))
    member = state.view.roster.members.get(fields["learner"])
    if member is not None and member.incarnation == int(fields["incarnation"]):
        state.life_of(member).done_step = int(fields["step"])


def _give_up(state: WorkloadState, fields: Fields) -> None:
    """Apply a `gave_up` record: the site is missing, and won't return."""
    name = fields["learner"]
    absence = Missing(float(fields["since_s"]), why=GAVE_UP, wont_return=True, has_given_up=True)
    remember(state.missing, name, absence)  # a dict assignment, with a limit on the dict's size
    # If its loop seemed to end early, the same failure may have caused that.
    state.seats.forget_unconfirmed_end(name)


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
        state.length.founded_s = state.view.now_s  # the wait for the first sites counts from here
        if initialiser := state.sites.get(fields.get("initialiser", "")):
            # If that site has loaded a checkpoint, its plan says how much is trained already.
            state.length.set_checkpoint_plan(initialiser.plan or NO_PLAN)
    if old != INITIAL and new in (INITIAL, TRAINING):
        # The run goes on, for example after a suspension, so it is no longer paused or idle.
        state.merging_paused_since_s = state.idle_since_s = NEVER
        state.shown_work = 0.0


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
    state.idle_since_s = NEVER  # not idle: sites are about to start
    for name in names:
        if name in state.sites:
            state.sites[name].has_loop_ended = name in left_stopped
        if name in state.given_up:  # it is still missing, but may now return
            state.missing[name] = Missing(state.view.now_s, "it is restarting")
