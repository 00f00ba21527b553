"""Chooses a joining site's *role*: what its job does to the run's length.

`joining.py` asks once for each trusted site that joins, and logs the answer. `length.py` applies
it. The first row that fits decides:

    the site                                          role      the length
    is a founder: the run begins with it              FOUNDS    is that of the longest such job
    states no length                                  FOLLOWS   stays
    has another length in its config than before      EDITS     is computed again with that config
    counts epochs over a newly declared dataset       ADDS      grows by those epochs
    is any other site                                 FOLLOWS   stays

After the run's end, no site adds a dataset, and an edit only counts if it lengthens the run.

The user *declares* that sites have different data with the setting `data`, or with commands that
name different data. `why_undeclared` refuses a site whose data differs without that.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from atoll.core import problems
from atoll.core.job import Job
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.settings import RunSettings
from atoll.core.workload.length import ADDS, EDITS, FOLLOWS, FOUNDS, Length


@dataclass(frozen=True, slots=True)
class Situation:
    """What `role_of` has to know about the rest of the run when a trusted site joins."""

    is_founding: bool
    """Whether the site is one of those with which the run begins."""
    has_ended: bool
    """Whether the run has already ended."""
    others: Mapping[str, Plan]
    """The plans of the other trusted sites that are training, or are only away for now."""
    before: Plan | None
    """The site's plan when it last joined; None if it is new, or stated no job."""


def why_undeclared(
    length: Length, name: str, plan: Plan, others: Mapping[str, Plan], run: RunSettings
) -> Reason | None:
    """Refuse a site whose epochs are over different data that the user hasn't declared.

    Adding up its epochs could double the run, and counting them once would skip samples.
    """
    is_declared = run.data_rule != "auto" or length.data_rule != "auto"
    if is_declared or run.budget or not plan.job.epochs:
        return None
    for other_name, other in others.items():
        is_other = plan.dataset.id != other.dataset.id
        if other.job.epochs and is_other and length.key_of(plan) == length.key_of(other):
            ours, theirs = plan.job.data, other.job.data
            problem = problems.OtherData(other_name, name, theirs.num_rows, ours.num_rows)
            return Reason.of("other_data", problem)
    return None


def role_of(
    length: Length, name: str, plan: Plan | None, situation: Situation, run: RunSettings
) -> str:
    """What a joining site's plan does to the length: `FOUNDS`, `EDITS`, `ADDS` or `FOLLOWS`."""
    if situation.is_founding:
        return FOUNDS
    if plan is None or not (plan.assignment.steps or plan.job.ends_itself):
        return FOLLOWS
    if _is_edited(length, plan, situation):
        # A loop that resumes from its own checkpoint looks shorter, but the run isn't.
        may_have_resumed = length.is_from_plain_loops and plan.job.ends_itself
        may_shorten = not (situation.has_ended or may_have_resumed)
        is_longer = _planned_with(length, name, plan, EDITS, run) > length.work_in_configs
        return EDITS if may_shorten or is_longer else FOLLOWS
    if situation.has_ended or not plan.job.epochs:
        return FOLLOWS
    # Tell datasets apart by the present setting `data`, which `length` hasn't been given yet.
    key_of = replace(length, data_rule=length.rule_with(run.data_rule)).key_of
    known_datasets = {key_of(other) for other in length.plans.values()}
    return FOLLOWS if key_of(plan) in known_datasets else ADDS


def _is_edited(length: Length, plan: Plan, situation: Situation) -> bool:
    """Whether the user has changed the length in this site's config.

    A new site with another length only counts as an edit if no other site is training. A larger
    batch isn't an edit.
    """
    asked = _length_in(plan.job)
    if situation.before is None:
        known = [_length_in(other.job) for other in length.plans.values()]
        return not situation.others and asked not in known
    if asked != _length_in(situation.before.job):
        return True
    # The same number of epochs is another length if the dataset has changed at every site.
    has_new_epochs = bool(plan.job.epochs) and _epoch_of(plan) != _epoch_of(situation.before)
    do_all_agree = all(_epoch_of(plan) == _epoch_of(other) for other in situation.others.values())
    return has_new_epochs and do_all_agree


def _planned_with(length: Length, name: str, plan: Plan, role: str, run: RunSettings) -> int:
    """What `length.work_in_configs` would be after this site had joined with this role."""
    trial = replace(length, plans=dict(length.plans))
    trial.apply_join(name, plan, role, run.data_rule, length.founded_s)
    return trial.work_in_configs


def _epoch_of(plan: Plan) -> tuple[str, int]:
    """What one epoch reads. With `data = "same"`, a dataset keeps its ID when it grows."""
    return plan.dataset.id, plan.job.data.num_rows


def _length_in(job: Job) -> tuple[int, float, bool]:
    """A length as the config gives it."""
    return job.steps, job.epochs, job.ends_itself
