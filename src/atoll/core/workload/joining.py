"""Decides whether a joining site's job fits the run, and what that job changes in the run.

A *job* is the user's training as one machine would run it, and a site sends it in its `Plan`. A
*life* lasts from when a site joins until it leaves. A join takes these steps:

1. `why_no_length` refuses the site if neither it nor the run says how long to train.
2. `admit` identifies the site's dataset, and refuses a job that would spoil the run. One example
   is a length in epochs over different data that the user hasn't declared. Otherwise `admit`
   returns its decisions as fields for the log, so a restarted syncer doesn't decide again.
3. `join_records.py` applies that record, after `state_before` has noted the state before it.
4. `finish_join` tells the user what has changed, and updates the slices and the learning rates.

If a job is refused at the run's start, all sites are stopped. A restart costs little then, and
nobody knows which site has the right config.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

from atoll.core import problems
from atoll.core.messages import LearnerReport
from atoll.core.method.interface import Fields, MemberView, Recorder, Rejection
from atoll.core.plans import NO_PLAN, Plan, difference
from atoll.core.reasons import ENDED, NO_LENGTH_YET, SUSPENDED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL
from atoll.core.workload import (
    arrivals,
    learning_rate,
    loop_conflicts,
    loop_seats,
    merges,
    roles,
    share_status,
    shares,
)
from atoll.core.workload.datasets import identify
from atoll.core.workload.leases import lease_size
from atoll.core.workload.state import WorkloadState

NO_LENGTH = Reason.of("no_length", problems.NoLength())


@dataclass(frozen=True, slots=True)
class Before:
    """The state just before a site's life began, for telling the user what the site has changed."""

    plan: Plan | None
    """The site's plan in its previous life."""
    length: int
    """How much the run had to train (`Length.total`)."""
    had_shares: bool
    """Whether work was weighted by the datasets' shares (`shares.py`)."""
    is_new_site: bool
    """Whether no site of this name had ever joined."""
    is_new_process: bool
    """Whether the site's script has been started or restarted, and hasn't only reconnected."""


def why_no_length(state: WorkloadState, run: RunSettings, report: LearnerReport) -> Reason | None:
    """Why a site can't join, if neither it nor the run says how long to train."""
    if state.length.total(run) or state.length.is_from_plain_loops:
        return None
    if report.learner in state.view.guests:
        return Reason(NO_LENGTH_YET, "this run has no length until a trusted site has joined")
    assignment = (report.plan or NO_PLAN).assignment
    return None if assignment.steps or assignment.ends_itself else NO_LENGTH


def admit(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, report: LearnerReport
) -> Fields | Rejection | None:
    """Fields for the record of a site's new life, or a rejection. None means: ask again later."""
    view, name, plan = state.view, report.learner, report.plan
    if plan is not None and name not in view.guests:
        plan = with_dataset(state, name, plan, run.data_rule)
    fields = {"training": report.training} if report.training else {}
    if plan is not None:
        fields |= plan.to_record()
    if name in view.guests:  # an untrusted site has no say in the length or the data
        return fields
    # Ignore sites that are away: they may be about to restart with new data too.
    away = {*view.roster.names(AWAY)} - view.joining().keys()
    others = {who: theirs for who, theirs in _other_plans(state, name).items() if who not in away}
    reason = roles.why_undeclared(state.length, name, plan or NO_PLAN, others, run)
    reason = reason or loop_conflicts.why_incompatible(name, plan or NO_PLAN, others, run)
    if reason is None:
        return fields | _decisions_for(state, settings, run, name, plan)
    if any(other in view.joining_processes for other in others):  # their joins aren't on disk yet
        return None  # by its next request, the others are members and can be stopped too
    return Rejection(name, reason, stops_all=_is_founding(state, settings, run, name))


def with_dataset(state: WorkloadState, name: str, plan: Plan, data_rule: str) -> Plan:
    """A trusted site's plan with its `dataset` filled in."""
    view = state.view
    # These sites have been admitted, but the records of their joins aren't applied yet.
    joining = {other: Plan.from_record(fields) for other, fields in view.joining().items()}
    plans = {other: site.plan for other, site in state.sites.items()} | joining
    finished = [other for other, site in state.sites.items() if site.has_loop_ended]
    here = [member.name for member in view.trusted()]
    expected = {*here, *joining, *state.listed, *finished} - {name}
    # The joining site's own earlier plan comes first, so that it keeps its dataset if it can.
    known = {who: theirs for who in (name, *plans) if (theirs := plans.get(who))}
    rule = state.length.rule_with(data_rule)
    new_id = f"{name} {view.incarnation}"
    return replace(plan, dataset=identify(plan.job.data, known, rule, expected, new_id))


def _other_plans(state: WorkloadState, name: str) -> dict[str, Plan]:
    """The plans of the other trusted sites that are still training, or are about to begin."""
    view = state.view
    training = [each for each in view.trusted() if not each.has_stopped and view.phase != ENDED]
    plans = {member.name: state.plan_of(member) for member in training}
    plans |= {
        other: Plan.from_record(fields) or NO_PLAN for other, fields in view.joining().items()
    }
    return {other: plan for other, plan in plans.items() if other != name}


def _is_founding(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, name: str
) -> bool:
    """Whether a trusted site that joins now is a founder: one of the sites that set the length."""
    view, length = state.view, state.length
    founders = {*length.founders, *view.joining()}
    if not founders:
        return True
    if name in founders and not view.trained_tokens and view.phase != ENDED:
        return True  # a founder has restarted before anything was trained
    if len(founders) >= settings.M or view.phase == ENDED:
        return False
    # For `max_away_s`, the run keeps half of its length for late founders (`late_data.py`).
    is_waiting = view.phase == INITIAL or view.now_s < length.founded_s + run.max_away_s
    return is_waiting and state.is_in_first_half


def _decisions_for(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, name: str, plan: Plan | None
) -> Fields:
    """The record's fields for what a trusted site changes in the length and the data's division."""
    situation = roles.Situation(
        is_founding=_is_founding(state, settings, run, name),
        has_ended=state.view.phase == ENDED,
        others=_other_plans(state, name),
        before=state.sites[name].plan if name in state.sites else None,
    )
    role = roles.role_of(state.length, name, plan, situation, run)
    fields = {"role": role, "data": run.data_rule}
    if plan is not None and plan.assignment.reading == "interleaved" and not run.has_own_data:
        # The sites divide a stream. If this site is an extra one, it starts after what was read.
        reported = [member.report.received.stream_position for member in state.view.trusted()]
        logged = state.seats.stream_positions.values()
        fields["furthest_row"] = str(max([0, *reported, *logged]))
    if plan is not None and plan.assignment.reading == "leased":
        fields |= _lease_fields(state, settings, run, plan, situation.others.values())
    return fields


def _lease_fields(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    plan: Plan,
    others: Iterable[Plan],
) -> Fields:
    """The record's fields that offer this site's dataset for leasing (`leases.py`)."""
    if run.data_rule == "own" and not plan.dataset.is_verified:
        return {}  # no other site can be shown to have this data
    job, assignment, book = plan.job, plan.assignment, state.leases
    step_size = math.ceil(job.data.samples_in_batch(job.replicas) * assignment.accumulation)
    fields = {"lease_items": str(lease_size(job.data.num_rows, step_size, settings.M))}
    old_dataset_id = book.dataset_id  # of the dataset that the run has been leasing out, if any
    is_old_data_unused = bool(old_dataset_id) and not any(map(book.is_for, [plan, *others]))
    if is_old_data_unused and not state.length.has_several_datasets and run.data_rule != "own":
        fields["replaces_data"] = "yes"  # the user has changed or fixed the dataset
    if run.share_skipped:  # the earlier run has read the first samples
        all_steps = (run.budget_steps * assignment.division) or assignment.steps
        fields["skipped_rows"] = str(int(run.share_skipped * all_steps) * step_size)
    return fields


def state_before(state: WorkloadState, run: RunSettings, fields: Fields) -> Before:
    """Note the state before the record of a new life, with these `fields`, is applied."""
    name, processes = fields["learner"], state.view.processes
    return Before(
        plan=state.sites[name].plan if name in state.sites else None,
        length=state.length.total(run),
        had_shares=bool(shares.sites_with_shares(state, run)),
        is_new_site=name not in processes,
        is_new_process=processes.get(name) != fields["process"],
    )


def finish_join(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    before: Before,
    out: Recorder,
) -> dict[str, str]:
    """Tell the user what a new member has changed, and prepare its orders for its first step.

    Returns warnings about the sites' configs, by site.
    """
    life, length = state.life_of(member), state.length.total(run)
    if life.in_place_of and before.is_new_site:
        out.note("heir", f"{member.name} replaces {life.in_place_of}")
    if length != before.length:
        steps = state.length.in_config_steps(length, run)
        out.note("length", f"with {member.name}'s config and data, the run has {steps:,} steps")
    if shares.sites_with_shares(state, run) and not before.had_shares:
        out.note("non-iid", share_status.describe_weighting(state, run))
    # One of the first M sites may bring non-IID data late. The run then grows to make room for it.
    is_expected = (
        before.is_new_site and not life.in_place_of and arrivals.num_joined(state) <= settings.M
    )
    if is_expected and shares.is_non_iid(state, run):
        merges.make_up_for_shares(state, settings, run, state.non_iid_why, out)
    if before.is_new_process and state.view.phase not in (ENDED, SUSPENDED):
        loop_seats.seat_new_loop(state, settings, run, member, out)
    loop_seats.update(state, settings, run, out)
    learning_rate.update(state, settings, run, out)
    if life.plan is None:
        return {}
    out.notify(state.view.roster.members)
    return _config_warnings(state, member, before.plan)


def _config_warnings(
    state: WorkloadState, member: MemberView, old_plan: Plan | None
) -> dict[str, str]:
    """Warn all sites if their configs differ, or else this site if its config has changed."""
    if disagreement := state.disagreement():
        return {each.name: disagreement for each in state.view.roster.everybody()}
    job = state.plan_of(member).job
    change = difference({"now": job, "before": old_plan.job}) if old_plan else ""
    return {member.name: f"its config has changed: {change}"} if change else {}
