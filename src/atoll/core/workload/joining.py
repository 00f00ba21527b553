"""Decides whether a trusted site's job fits the run, and what that job changes in the run.

A site that would spoil the run is refused, as when its epochs are over other data that the user
hasn't declared. At the run's start, all sites are stopped instead. That only costs a minute, and
nobody knows which site has the right config.

The decisions go into the record of the site's new life, so a restarted syncer doesn't make them
again (`records.py`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from atoll.core import problems
from atoll.core.messages import Standing
from atoll.core.method.interface import Fields, MemberView, Recorder, Rejection
from atoll.core.plans import NO_PLAN, Plan, difference
from atoll.core.reasons import ENDED, NO_LENGTH_YET, SUSPENDED, Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL
from atoll.core.workload import learning_rate, loops, merges, shares
from atoll.core.workload.datasets import identify
from atoll.core.workload.leases import lease_size
from atoll.core.workload.length import Situation
from atoll.core.workload.state import WorkloadState

NO_LENGTH = Reason.of("no_length", problems.NoLength())


@dataclass(frozen=True, slots=True)
class Before:
    """How things were just before a site's life began, to tell the user what it has changed."""

    plan: Plan | None
    length: int
    had_shares: bool
    is_new_site: bool
    is_new_process: bool


def why_no_length(state: WorkloadState, run: RunSettings, said: Standing) -> Reason | None:
    """Why a site can't join, if neither it nor the run says how long to train."""
    if state.length.total(run) or state.length.has_whole_loops:
        return None
    if said.learner in state.view.guests:
        return Reason(NO_LENGTH_YET, "this run has no length until a trusted site has joined")
    assignment = (said.plan or NO_PLAN).assignment
    return None if assignment.steps or assignment.ends_itself else NO_LENGTH


def admit(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, said: Standing
) -> Fields | Rejection | None:
    """Fields for the record of a site's new life. None if the site has to ask again."""
    view, name, plan = state.view, said.learner, said.plan
    if plan is not None and name not in view.guests:
        plan = with_dataset(state, name, plan, run.data_rule)
    fields = {"training": said.training} if said.training else {}
    if plan is not None:
        fields |= plan.to_record()
    if name in view.guests:
        return fields
    # A site that is away may be about to restart with new data too.
    away = {*view.roster.names(AWAY)} - view.joining().keys()
    others = {who: own for who, own in _plans_beside(state, name).items() if who not in away}
    reason = state.length.undeclared(name, plan or NO_PLAN, others, run)
    reason = reason or loops.why_not_beside(name, plan or NO_PLAN, others, run)
    if reason is None:
        return fields | _set_by_plan(state, settings, run, name, plan)
    if any(other in view.asking for other in others):
        return None  # by its next request, the others are members and can be stopped too
    return Rejection(name, reason, stops_all=_is_founding(state, settings, run, name))


def with_dataset(state: WorkloadState, name: str, plan: Plan, data_rule: str) -> Plan:
    """A trusted site's plan with its `dataset` filled in."""
    view = state.view
    joining = {other: Plan.from_record(fields) for other, fields in view.joining().items()}
    plans = {other: site.plan for other, site in state.sites.items()} | joining
    finished = [other for other, site in state.sites.items() if site.has_finished]
    here = [member.name for member in view.trusted()]
    expected = {*here, *joining, *state.listed, *finished} - {name}
    known = {other: own for other in (name, *plans) if (own := plans.get(other))}
    rule, new_id = state.length.rule_with(data_rule), f"{name} {view.incarnation}"
    return replace(plan, dataset=identify(plan.job.data, known, rule, expected, new_id))


def _plans_beside(state: WorkloadState, name: str) -> dict[str, Plan]:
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
    """Whether a trusted site that joins now is one of the sites that the run begins with."""
    view, length = state.view, state.length
    founders = {*length.founders, *view.joining()}
    if not founders or (name in founders and not view.trained and view.phase != ENDED):
        return True
    if len(founders) >= settings.M or view.phase == ENDED:
        return False
    # The run keeps half of its length for that long (`shares.is_half_reached`).
    is_waiting = view.phase == INITIAL or view.now_s < length.founded_s + run.max_away_s
    return is_waiting and state.is_in_first_half


def _set_by_plan(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, name: str, plan: Plan | None
) -> Fields:
    """The fields of a record that say what a trusted site's job decides for the run."""
    now = Situation(
        is_founding=_is_founding(state, settings, run, name),
        has_ended=state.view.phase == ENDED,
        others=_plans_beside(state, name),
        before=state.sites[name].plan if name in state.sites else None,
    )
    fields = {"role": state.length.role_of(name, plan, now, run), "data": run.data_rule}
    if plan is not None and plan.assignment.reading == "interleaved" and not run.has_own_data:
        rows = [member.said.received.stream_position for member in state.view.trusted()]
        fields["furthest_row"] = str(max([0, *rows, *state.seats.rows.values()]))
    if plan is None or plan.assignment.reading != "leased":
        return fields
    job, assignment = plan.job, plan.assignment
    step_size = math.ceil(job.data.samples_in_batch(job.replicas) * assignment.accumulation)
    if plan.dataset.is_verified or run.data_rule != "own":
        fields["lease_items"] = str(lease_size(job.data.num_rows, step_size, settings.M))
        book = state.leases
        is_unused = (
            book.data
            and not any(map(book.is_for, now.others.values()))
            and not state.length.adds_up
        )
        if is_unused and not book.is_for(plan) and run.data_rule != "own":
            fields["replaces_data"] = "yes"  # the user has changed or fixed the dataset
        if run.share_skipped:  # the earlier run has read the first samples
            all_steps = run.budget_steps * assignment.division or assignment.steps
            fields["skipped_rows"] = str(int(run.share_skipped * all_steps) * step_size)
    return fields


def before_life(state: WorkloadState, run: RunSettings, fields: Fields) -> Before:
    """How things are before the record of a new life is applied."""
    name, processes = fields["learner"], state.view.processes
    return Before(
        plan=state.sites[name].plan if name in state.sites else None,
        length=state.length.total(run),
        had_shares=bool(shares.sharing(state, run)),
        is_new_site=name not in processes,
        is_new_process=processes.get(name) != fields["process"],
    )


def joined(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    before: Before,
    out: Recorder,
) -> dict[str, str]:
    """Say what a new member has changed, and work out its orders in time for its first step.
    Returns warnings about the sites' configs, by site.
    """
    life, length = state.life_of(member), state.length.total(run)
    if life.in_place_of and before.is_new_site:
        out.note("heir", f"{member.name} replaces {life.in_place_of}")
    if length != before.length:
        steps = state.length.in_config_steps(length, run)
        out.note("length", f"with {member.name}'s config and data, the run has {steps:,} steps")
    if shares.sharing(state, run) and not before.had_shares:
        out.note("non-iid", shares.choice(state, run))
    is_expected = before.is_new_site and not life.in_place_of and state.num_joined <= settings.M
    if is_expected and shares.are_in_force(state, run):
        merges.make_up_for_shares(state, settings, run, state.non_iid_why, out)
    if before.is_new_process and state.view.phase not in (ENDED, SUSPENDED):
        loops.began(state, settings, run, member, out)
    loops.update(state, settings, run, out)
    learning_rate.update(state, settings, run, out)
    if life.plan is None:
        return {}
    out.notify(state.view.roster.members)
    if disagreement := state.disagreement():
        return {each.name: disagreement for each in state.view.roster.everybody()}
    change = difference({"now": life.plan.job, "before": before.plan.job}) if before.plan else ""
    return {member.name: f"its config has changed: {change}"} if change else {}
