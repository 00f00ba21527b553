"""Decides whether a joining site's job fits the run, and what that job changes in the run.

A *job* is the user's training as one machine would run it, and a site sends it in its `Plan`. A
*life* lasts from when a site joins until it leaves. The run expects `settings.M` sites, and its
*length* is how much it has to train. A join takes these steps:

1. `why_no_length` refuses the site if neither it nor the run says how long to train.
2. `admit` identifies the site's dataset, and refuses a job that would spoil the run. One example
   is a length in epochs over different data that the user hasn't declared. Otherwise `admit`
   returns its decisions as fields for the log, so a restarted syncer doesn't decide again.
3. `join_records.py` applies that record, after `state_before` has noted the state before it.
4. `finish_join` tells the user what has changed, and then adapts the run to the new site.

The record is only applied once it is on disk. So a site can be known in several ways:

    state.listed             `atoll up` has started it, but it may not have asked to join yet
    view.joining_processes   it has been admitted, and its record isn't on disk yet
    view.joining()           the same for trusted sites only, with their records' fields
    view.trusted()           it is a trusted member now, though it may be away (disconnected)
    state.sites              it has joined as a trusted site at some time, and may have left since

If a job is refused at the run's start, all sites are stopped. A restart costs little then, and
nobody knows which site has the right config.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from atoll.core import problems
from atoll.core.messages import LearnerReport
from atoll.core.method.interface import Fields, MemberView, Recorder, Rejection
from atoll.core.plans import NO_PLAN, Plan, difference
from atoll.core.reasons import ENDED, NO_LENGTH_YET, SUSPENDED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL
from atoll.core.workload import (
    arrivals,
    iid_watch,
    learning_rate,
    loop_conflicts,
    loop_seats,
    roles,
    share_status,
    shares,
    slices,
)
from atoll.core.workload.datasets import identify
from atoll.core.workload.leases import lease_size
from atoll.core.workload.state import WorkloadState

NO_LENGTH = Reason.of("no_length", problems.NoLength())
ASK_AGAIN: Final = None
"""What `admit` returns if it can't decide yet."""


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
    """A refusal if neither the site nor the run says how long to train; otherwise None."""
    if state.length.total(run) or state.length.is_from_plain_loops:
        return None
    if report.learner in state.view.guests:
        return Reason(NO_LENGTH_YET, "this run has no length until a trusted site has joined")
    assignment = (report.plan or NO_PLAN).assignment
    brings_length = assignment.steps or assignment.ends_itself  # a step count, or a loop that ends
    return None if brings_length else NO_LENGTH


def admit(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, report: LearnerReport
) -> Fields | Rejection | None:
    """Fields for the record of a site's new life, or a rejection, or `ASK_AGAIN`."""
    view, name, plan = state.view, report.learner, report.plan
    if plan is not None and name not in view.guests:
        plan = with_dataset(state, name, plan, run.data_rule)
    fields = {"training": report.training} if report.training else {}
    if plan is not None:
        fields |= plan.to_record()
    if name in view.guests:  # an untrusted site has no say in the length or the data
        return fields
    others = _plans_to_agree_with(state, name)
    reason = roles.why_undeclared(state.length, name, plan or NO_PLAN, others, run)
    reason = reason or loop_conflicts.why_incompatible(name, plan or NO_PLAN, others, run)
    if reason is None:
        return fields | _decisions_for(state, settings, run, name, plan)
    if any(other in view.joining_processes for other in others):
        return ASK_AGAIN  # by its next request, the others are members and can be stopped too
    return Rejection(name, reason, stops_all=_is_founding(state, settings, run, name))


def with_dataset(state: WorkloadState, name: str, plan: Plan, data_rule: str) -> Plan:
    """A trusted site's plan with its `dataset` filled in: one that the run knows, or a new one.

    `data_rule` is what the user says about the sites' data: "same", "own", or "auto" for nothing.
    """
    view = state.view
    joining = {other: Plan.from_record(fields) for other, fields in view.joining().items()}
    plans = {other: site.plan for other, site in state.sites.items()} | joining
    finished = [other for other, site in state.sites.items() if site.has_loop_ended]
    members = [member.name for member in view.trusted()]
    # With the rule "own", these sites' datasets are taken: only a fingerprint can match them.
    expected_sites = {*members, *joining, *state.listed, *finished} - {name}
    # The joining site's own earlier plan comes first, so that it keeps its dataset if it can.
    known_plans = {who: theirs for who in (name, *plans) if (theirs := plans.get(who))}
    rule_in_force = state.length.data_rule_in_force(data_rule)  # "auto" keeps the earlier rule
    id_if_new = f"{name} {view.incarnation}"  # `incarnation` is the number of the run's newest life
    dataset = identify(plan.job.data, known_plans, rule_in_force, expected_sites, id_if_new)
    return replace(plan, dataset=dataset)


def _plans_to_agree_with(state: WorkloadState, name: str) -> dict[str, Plan]:
    """`_other_plans` without the sites that are away, which may restart with new data too."""
    away = state.view.roster.names(AWAY)
    joining = state.view.joining()  # if one of these is listed as away, it has just come back
    plans = _other_plans(state, name)
    return {other: plan for other, plan in plans.items() if other not in away or other in joining}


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
    # The run waits for late founders until `max_away_s` after its founding, and keeps half of its
    # length for them (`late_data.py`).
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
    # The role says whether this job sets the run's length, edits it, adds to it or leaves it alone.
    role = roles.role_of(state.length, name, plan, situation, run)
    fields = {"role": role, "data": run.data_rule}
    takes_turns = plan is not None and plan.assignment.reading == "interleaved"
    # Plain loops have a fixed number of seats: their command has divided the work.
    if plan and takes_turns and not (run.has_own_data or plan.assignment.ends_itself):
        # Each of n sites takes every n-th row of a stream. An extra one starts after what was read.
        positions = [slices.position_of(state, seat) for seat in state.seats.taken]
        fields["furthest_row"] = str(max(positions, default=0))
    if plan is not None and plan.assignment.reading == "leased":
        resting = (each for each in state.view.trusted() if each.name in {*state.resting} - {name})
        others = [*situation.others.values(), *map(state.plan_of, resting)]
        fields |= _lease_fields(state, settings, run, plan, others)
    return fields


def _lease_fields(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    plan: Plan,
    others: Iterable[Plan],
) -> Fields:
    """The record's fields that offer this site's dataset for leasing: the syncer then hands out
    ranges of its samples to the sites (`leases.py`).
    """
    if run.data_rule == "own" and not plan.dataset.is_verified:
        return {}  # no other site can be shown to have this data
    job, assignment, leases = plan.job, plan.assignment, state.leases
    step_size = math.ceil(job.data.samples_in_batch(job.replicas) * assignment.accumulation)
    fields = {"lease_items": str(lease_size(job.data.num_rows, step_size, settings.M))}
    old_dataset_id = leases.dataset_id  # of the dataset that the run has been leasing out, if any
    can_any_site_read_it = any(leases.is_for(each) for each in [plan, *others])
    is_old_data_unused = bool(old_dataset_id) and not can_any_site_read_it
    if is_old_data_unused and not state.has_own_datasets(run):
        fields["replaces_data"] = "yes"  # the user has changed or fixed the dataset
    if run.share_skipped:  # an earlier run has trained this fraction, so skip its samples
        # `division` of this site's steps make one step of the job.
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
    """Tell the user what a new member has changed, and adapt the run before its first step.

    Returns warnings about the sites' configs, by site.
    """
    # Report first: the run may grow below, which has a message of its own.
    _report_changes(state, run, member, before, out)

    # One of the first M sites may bring non-IID data late. The run then grows to make room for it.
    life = state.life_of(member)
    is_additional_site = before.is_new_site and not life.in_place_of
    is_among_first_sites = is_additional_site and arrivals.num_joined(state) <= settings.M
    if is_among_first_sites and shares.is_non_iid(state, run):
        iid_watch.make_up_for_shares(state, settings, run, state.non_iid_why, out)

    # Scripts that count their own steps each get a *seat*: a part of the work (`loop_seats.py`).
    if before.is_new_process and state.view.phase not in (ENDED, SUSPENDED):
        loop_seats.seat_new_loop(state, settings, run, member, out)
    loop_seats.update(state, settings, run, out)
    learning_rate.update(state, settings, run, out)

    if life.plan is None:  # the site has stated no job
        return {}
    out.notify(state.view.roster.members)  # send every site its instructions again
    return _config_warnings(state, member, before.plan)


def _report_changes(
    state: WorkloadState, run: RunSettings, member: MemberView, before: Before, out: Recorder
) -> None:
    """Tell the user if a new member replaces a site, or changes the length or the weighting."""
    replaced_site, length = state.life_of(member).in_place_of, state.length.total(run)
    if replaced_site and before.is_new_site:
        out.note("heir", f"{member.name} replaces {replaced_site}")
    if length != before.length:
        steps = state.length.in_config_steps(length, run)
        out.note("length", f"with {member.name}'s config and data, the run has {steps:,} steps")
    if shares.sites_with_shares(state, run) and not before.had_shares:
        out.note("non-iid", share_status.describe_weighting(state, run))


def _config_warnings(
    state: WorkloadState, member: MemberView, old_plan: Plan | None
) -> dict[str, str]:
    """Warn all sites if their configs differ, or else this site if its config has changed."""
    if disagreement := state.disagreement():
        return {each.name: disagreement for each in state.view.roster.everybody()}
    job = state.plan_of(member).job
    change = difference({"now": job, "before": old_plan.job}) if old_plan else ""
    return {member.name: f"its config has changed: {change}"} if change else {}
