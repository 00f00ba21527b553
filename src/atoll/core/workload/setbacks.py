"""Has samples trained again if a site has lost the work on them.

Such a *setback* happens when a site's life ends, and when a living site's steps don't reach the
model: they came too late after a cut link, merging was paused for another site's non-IID data, or
the run's end can't wait for them (`reserves.py`). `WorkloadState.set_back` notes each of these, and
the site continues where its seat's merged work ends:

    it reads          the setback                       its samples count once, because
    leases            returns those that aren't done    of `LeaseBook.repeats_by_fragment`
    up to a position  moves it back to that position    a fragment only counts later positions

The model's fragments are merged at different times, so some have the steps that are trained again.
A stream can't go back while its site runs. If too much is missing when it gets to the seat's end,
the seat's next loop begins at the gap (`Seat.gap_position`).
"""

from __future__ import annotations

from atoll.core.method.interface import Fields, MemberView, Recorder
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload import shares
from atoll.core.workload.state import WorkloadState


def check(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    member: MemberView,
    out: Recorder,
) -> None:
    """Log a setback if a fragment has dropped a site's steps as too old, or in a pause.

    Smaller losses are no setback, because they may happen in every round. Some recipes drop a few
    steps, and a fast site's own data gets no weight between two steps of a much slower site.
    """
    life, report = state.life_of(member), member.report
    reads_leases = report.lease and state.has_leases_for(member)
    can_go_back = reads_leases or (life.reached and state.plan_of(member).job.data.can_go_back)
    # `origins` has, for each fragment, the step up to which the site's work is merged or dropped.
    nums_lost = (
        origin - max(life.setback_step, life.counted_step_by_fragment.get(fragment, 0))
        for fragment, origin in enumerate(report.origins)
    )
    num_lost = max(nums_lost, default=0)
    if not can_go_back or num_lost <= 0:
        return
    is_paused = state.is_merging_paused and shares.absent_sites(state, settings, run)
    if is_paused or num_lost > settings.age_limit_steps(_steps_for_round(state, member)):
        record(member, f"{num_lost} steps of {member.name} aren't in the model", out)


def _steps_for_round(state: WorkloadState, member: MemberView) -> int:
    """How many steps a site takes until every other can have added to a merge."""
    slowest_s = max((each.step_s for each in state.view.roster.live()), default=0.0)
    return max(state.view.needed_steps, round(slowest_s / member.step_s) if member.step_s else 0)


def record(member: MemberView, why: str, out: Recorder) -> None:
    """Log a setback for a site that is still in the run."""
    report = member.report
    fields = {"learner": member.name, "step": str(report.step), "lease": str(report.lease)}
    out.record("setback", fields, Reason("setback", why), wait=False)
    out.notify([member.name])


def apply(state: WorkloadState, fields: Fields) -> None:
    """Apply a `setback` record. At `step`, the site was reading `lease`, which it keeps."""
    if member := state.view.roster.members.get(fields["learner"]):
        state.set_back(member, int(fields["step"]))
        state.leases.give_back(member.incarnation, before=int(fields["lease"]))
