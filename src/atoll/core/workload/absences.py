"""Tracks which sites the run still expects, and records when a site is missing, replaced or done.

The run expects every site that has joined to stay until its training loop ends, the user removes
it, or a new site replaces it. Otherwise a site that is gone is *missing*, and the run is shown as
degraded. For example, a, b and c are training, and b's machine fails:

    b comes back, however late            nobody is missing
    the user types `atoll remove RUN b`   nobody is missing; two sites are expected
    d joins, under a new name             d replaces b

The last rule is for rented machines, which get a new name each time. Without it, a fleet of eight
would soon have dozens of missing sites. `may_replace` has the exceptions.

A site whose loop has ended is *done*. That end is stored with its *seat*, the numbered place in the
run by which its work is counted. A loop ends in one of two ways (`length.ends_with_loops`):

    the loops end the run    a script's own loop runs to its end, which may set the run's length
    the run ends the loops   a trainer is told when to stop, so only an earlier stop is news

The functions here only decide, and write records to the log. `records.py` applies those records.
"""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from typing import assert_never

from atoll.core import events as ev
from atoll.core.method.interface import Command, Fields, MemberView, Recorder
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, GAVE_UP, INITIAL, RETIRED, TRAINING
from atoll.core.workload import loop_orders, loop_steps, shares
from atoll.core.workload.seats import LoopEnd
from atoll.core.workload.state import WorkloadState


def may_replace(state: WorkloadState, new: str, old: str) -> bool:
    """Whether site `new` can stand in for the missing site `old`.

    A guest (an untrusted site) can't replace a trusted site. With non-IID data, the fingerprints
    of their datasets must match.
    """
    new_site, old_site = state.sites.get(new), state.sites.get(old)  # only has trusted sites
    if old in state.listed:  # `atoll up` has started it, so the user still wants it
        return False
    if old_site is None:  # a guest is missing
        return True
    if new_site is None:  # the new site is a guest, and nothing is merged with guests alone
        return False
    # A fragment only tracks which dataset is ahead if work is weighted by data shares.
    has_non_iid_data = any(fragment.data_lead_steps for fragment in state.view.fragments)
    return not has_non_iid_data or new_site.fingerprint == old_site.fingerprint


def expects_a_site_back(state: WorkloadState, run: RunSettings) -> bool:
    """Whether a trusted site has been missing for less than `patience_s`, and may come back."""
    return any(
        not missing.is_done and state.view.now_s - missing.since_s < run.patience_s
        for name, missing in state.missing.items()
        if name not in state.view.guests
    )


def decide_departure(
    state: WorkloadState,
    run: RunSettings,
    member: MemberView,
    has_left: bool,
    why: str,
    since_s: float,
    out: Recorder,
) -> Fields:
    """The fields of a `departed` record: whether the site is now missing, or which site replaces
    it.

    `has_left` is true if the site said goodbye, and false if it was lost. `since_s` is when it went
    away. In the record, `missing` is why the site is missing, and `heir` is its replacement. Each
    is empty if it doesn't apply.
    """
    is_done = has_left and member.report.is_done
    # Non-IID data is still needed, even if its site thinks that it is done.
    has_share = shares.are_in_force(state, run) and member.name in state.sites
    is_missed = not is_done or (has_share and state.view.phase == TRAINING)
    replacement = "" if has_left else _replacement_of(state, member, since_s)
    if replacement:
        out.note("heir", f"{replacement} replaces {member.name}")
    fields = {"missing": why if is_missed else "", "since_s": str(since_s), "heir": replacement}
    return fields | ({"is_done": "yes"} if is_done else {})


def _replacement_of(state: WorkloadState, lost: MemberView, since_s: float) -> str:
    """The new site that joined while `lost` was away, and replaces it; empty if there is none."""
    for candidate in state.view.roster.everybody():
        joined_since = candidate.first_joined_s > since_s
        is_free = joined_since and not state.life_of(candidate).in_place_of  # it replaces nobody
        if is_free and may_replace(state, candidate.name, lost.name):
            return candidate.name
    return ""


def record_command(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    command: Command,
    was_member: bool,
    out: Recorder,
) -> None:
    """Log a command from the user or a site's supervisor, such as "remove b" or "b has
    finished". `was_member` says whether the site that it names was in the run until now.
    """
    match command:
        case ev.SitesListed(sites, has_own_data):  # `atoll up` is starting these sites
            fields = {"sites": " ".join(sites)}
            if has_own_data:
                fields["has_own_data"] = "yes"
            if left_stopped := loop_orders.sites_to_leave_stopped(state, settings, run, sites):
                fields["spare"] = " ".join(left_stopped)
            out.record("listed", fields, Reason("listed", "the sites are starting"), wait=False)
        case ev.Finished(name, steps):
            _record_end(state, settings, run, name, steps, out, is_confirmed=True)
        case ev.GaveUp(name):
            fields = {"learner": name, "since_s": str(state.view.now_s)}
            out.record("gave_up", fields, Reason("gave_up", GAVE_UP), wait=False)
        case ev.RetireAsked(name) if was_member or name in state.missing or state.seats.of(name):
            out.record("retired", {"learner": name}, Reason("retired", RETIRED), wait=True)
        case ev.RetireAsked(name):
            who = ", ".join([*state.missing, *state.view.roster.names(AWAY)]) or "nobody"
            out.refuse(name, "not_missing", f"no missing site is named {name!r}. Missing: {who}")
        case _:
            assert_never(command)


def record_loop_end(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    num_unsent_steps: int,
    out: Recorder,
) -> None:
    """Log that a script's own loop has ended. The end is unconfirmed, because the rest of the
    script may still fail.
    """
    if not state.length.ends_with_loops(run):
        return
    steps = member.own_steps
    # A script may overwrite its weights after its loop, as with an EMA, and then can't send its
    # last round. If the loop has no planned length, leave those steps out of its length.
    if not state.plan_of(member).job.total_steps:
        steps -= min(num_unsent_steps, settings.H)
    _record_end(state, settings, run, member.name, steps, out, is_confirmed=False)


def _record_end(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    name: str,
    steps: int,
    out: Recorder,
    is_confirmed: bool,
) -> None:
    """Log that a site's loop ended after `steps` steps, unless the log already says so.

    `is_confirmed` means that the site's command has exited successfully.
    """
    seat = state.seats.of(name)  # its work is counted there, and not by its name
    if seat is None or name not in state.sites or state.view.phase not in (INITIAL, TRAINING):
        return
    confirms_end = is_confirmed and seat.end is not None and not seat.end.is_confirmed
    if state.sites[name].has_finished and not confirms_end:
        return
    if state.length.ends_with_loops(run):
        end = _end_to_keep(seat.end, loop_steps.end_of(state, name, steps, is_confirmed))
    else:  # the run counts a trainer's work itself, and only needs to know if it stopped early
        # A trainer that saw no gain because merging was paused hasn't really stopped early.
        absent = shares.absent_sites(state, settings, run)
        is_paused = any(_pauses_merging(state, site) for site in absent)
        is_early = _has_stopped_early(seat.plan, steps) and not is_paused
        end = LoopEnd(work=0.0, position=0, is_early=is_early, is_confirmed=True)
    fields = {"learner": name, "end": json.dumps(asdict(end))}
    if shares.are_in_force(state, run):  # its data is non-IID, so no other site can stand in
        fields["is_needed"] = "yes"
    out.record("finished", fields, Reason("finished", f"{name}'s loop has ended"), wait=False)


def _end_to_keep(first: LoopEnd | None, new: LoopEnd) -> LoopEnd:
    """Which end counts if a loop has ended twice: the first, unless only the new loop ran fully."""
    if first is None or (first.is_early and not new.is_early):
        return new
    return replace(first, is_confirmed=first.is_confirmed or new.is_confirmed)


def _has_stopped_early(plan: Plan, steps: int) -> bool:
    """Whether a trainer chose to stop, as with early stopping, instead of running out of steps."""
    # Its length is the config's or the one that Atoll gave it, and it may have resumed part-way.
    own_lengths = plan.job.total_steps, plan.assignment.steps
    has_run_out = steps in own_lengths or plan.job.steps_done + steps in own_lengths
    are_lengths_known = all(own_lengths)
    always_runs_to_end = plan.job.ends_itself  # a script's own loop, rather than a trainer
    return are_lengths_known and not (always_runs_to_end or has_run_out)


def _pauses_merging(state: WorkloadState, absent: str) -> bool:
    """Whether merging is paused for this absent site. It isn't if that site also stopped early."""
    missing, seat = state.missing.get(absent), state.seats.of(absent)
    has_ended = missing is not None and missing.is_done and not missing.has_given_up
    if not has_ended:
        return True
    return seat is not None and seat.end is not None and not seat.end.is_early
