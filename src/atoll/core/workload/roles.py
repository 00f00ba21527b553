"""Chooses a joining site's *role*: what its job does to the run's length.

A site joins with a `Plan`: its `job` (the user's config), its `assignment` (the steps that it would
take in this run), and the identity of its `dataset`. `Length` computes the run's length from the
plans that have a say in it, `Length.plans`.

`joining.py` asks `role_of` once for each trusted site that joins, and logs the answer. `length.py`
applies it. The first row that fits decides:

    the site                                          role      the length
    is a founder: the run begins with it              FOUNDS    is that of the longest such job
    states no length                                  FOLLOWS   stays
    has another length in its config than before      EDITS     is computed again with that config
      unless that edit doesn't count (see below)      FOLLOWS   stays
    joins after the run's end                         FOLLOWS   stays
    counts epochs over a newly declared dataset       ADDS      grows by those epochs
    is any other site                                 FOLLOWS   stays

A *plain loop* is a script that ends by itself (`Job.ends_itself`), unlike a trainer, which the run
stops. In two cases, an edit only counts if it lengthens the run: after the run's end, and if a
plain loop edits a length that comes from plain loops.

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
    # "auto" means that `data` doesn't say. `length` remembers if it did earlier in the run.
    is_declared = run.data_rule != "auto" or length.data_rule != "auto"
    has_length_in_run_file = bool(run.budget)  # then the sites' epochs don't set the length
    if is_declared or has_length_in_run_file or not plan.job.epochs:
        return None
    for other_name, other in others.items():
        has_other_data = plan.dataset.id != other.dataset.id
        counts_as_same_data = length.dataset_key(plan) == length.dataset_key(other)
        if other.job.epochs and has_other_data and counts_as_same_data:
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
    if plan is None or not _states_length(plan):
        return FOLLOWS
    if _is_edited(length, plan, situation):
        # A loop that resumes from its own checkpoint looks shorter, but the run isn't.
        may_have_resumed = length.is_from_plain_loops and plan.job.ends_itself
        may_shorten = not (situation.has_ended or may_have_resumed)
        is_longer = _would_edit_lengthen(length, name, plan, run)
        return EDITS if may_shorten or is_longer else FOLLOWS
    if situation.has_ended:
        return FOLLOWS
    return ADDS if plan.job.epochs and _has_new_dataset(length, plan, run) else FOLLOWS


def _states_length(plan: Plan) -> bool:
    """Whether a plan has a length. A plain loop always has one, even if it isn't known yet."""
    return bool(plan.assignment.steps or plan.job.ends_itself)


def _has_new_dataset(length: Length, plan: Plan, run: RunSettings) -> bool:
    """Whether the user has declared this site's data to differ from all data in the length."""
    # The setting `data` may have changed. `length` only learns that when the join is applied.
    updated = replace(length, data_rule=length.data_rule_in_force(run.data_rule))
    known_datasets = {updated.dataset_key(other) for other in length.plans.values()}
    return updated.dataset_key(plan) not in known_datasets


def _is_edited(length: Length, plan: Plan, situation: Situation) -> bool:
    """Whether the user has changed the length in this site's config.

    A new site with another length only counts as an edit if no other site is training. A larger
    batch isn't an edit.
    """
    asked = _length_in(plan.job)
    if situation.before is None:  # a new site
        known = [_length_in(other.job) for other in length.plans.values()]
        return not situation.others and asked not in known
    if asked != _length_in(situation.before.job):
        return True
    # The same number of epochs is another length if the dataset has changed at every site.
    has_new_epochs = bool(plan.job.epochs) and _epoch_of(plan) != _epoch_of(situation.before)
    do_all_agree = all(_epoch_of(plan) == _epoch_of(other) for other in situation.others.values())
    return has_new_epochs and do_all_agree


def _would_edit_lengthen(length: Length, name: str, plan: Plan, run: RunSettings) -> bool:
    """Whether the sites' configs would ask for more work after this edit. Tries it on a copy."""
    trial = replace(length, plans=dict(length.plans))
    trial.apply_join(name, plan, EDITS, data=run.data_rule, now_s=length.founded_s)
    return trial.work_in_configs > length.work_in_configs


def _epoch_of(plan: Plan) -> tuple[str, int]:
    """What one epoch reads. With `data = "same"`, a dataset keeps its ID when it grows."""
    return plan.dataset.id, plan.job.data.num_rows


def _length_in(job: Job) -> tuple[int, float, bool]:
    """A length as the config gives it. This is only compared for equality."""
    return job.steps, job.epochs, job.ends_itself
