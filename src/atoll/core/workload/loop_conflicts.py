"""Finds plain loops that can't usefully train together. `joining.py` then refuses them.

A *plain loop* is a script that runs to its own end, so Atoll can't make it longer. Two such loops
conflict in these cases:

- They have the same data, but their batches can't be sliced and their commands have no
  placeholders such as `{length:500}`. Each site would do all the work, which saves no time.
- They take turns at the same stream, which shortens its epochs, and a placeholder has shortened
  them too.
- They have different data, and one has many more steps. Non-IID data needs every site to train
  until the run's end (`shares.py`), which the shorter loop can't do.

A conflict only shows when the second site joins, because it depends on both sites' data.
"""

from __future__ import annotations

from collections.abc import Mapping

from atoll.core import problems
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.settings import RunSettings
from atoll.core.workload.changes import WHY_WHOLE
from atoll.core.workload.loops import have_same_data

UNDIVIDED = ("no_loader", "collated", "too_small")
"""The values of `Assignment.batch` which say that a loop's batches can't be sliced."""
UNEVEN = 1.25
"""If one loop is this many times as long as another, the run would drop a tenth of their work."""


def why_incompatible(
    name: str, plan: Plan, others: Mapping[str, Plan], run: RunSettings
) -> Reason | None:
    """Why site `name` can't run its loop alongside the loops of `others`; None if it can."""
    for other_name, other in others.items():
        if not (plan.assignment.ends_itself and other.assignment.ends_itself):
            continue
        is_own = not have_same_data((plan, other), run)
        if plan.assignment.is_shortened_twice and not is_own:
            return Reason.of("shortened_twice", problems.ShortenedTwice())
        reason = _why_duplicate(plan) or _why_duplicate(other)
        if reason and not is_own and not run.allow_duplicate_work:
            return reason
        lengths = other.job.steps, plan.job.steps
        if is_own and run.distribution != "iid" and max(lengths) > UNEVEN * min(lengths) > 0:
            return Reason.of("uneven", problems.UnevenLoops(other_name, name, *lengths))
    return None


def _why_duplicate(plan: Plan) -> Reason | None:
    """Why this loop would only repeat the work of another loop with the same data, if it would."""
    batch = plan.assignment.batch
    if batch not in UNDIVIDED:
        return None
    why = WHY_WHOLE[batch].format(job=plan.job)
    return Reason.of("saves_no_time", problems.SavesNoTime(why, plan.remarks.advice))
