"""Decides how long a run is. It is never longer than its config, unless the user has said so.

A run file may give a length. Otherwise the run is as long as its *founders'* jobs would be on one
machine. The founders are the first M trusted sites, if they join while the run waits for them. The
job that reads the most samples wins. Each joining site gets a *role*, which says what it does to
the length. With M = 2, and 40 steps in every config:

    who joins   samples in a step   its role   the run's length
    a           8                   founds     320 samples
    b           16                  founds     640
    c           64                  follows    640     it takes fewer steps
    b again     16                  edits      1,280   the user has changed b's config to 80 steps

Epochs add up over the sites' datasets if the user has declared that the sites have their own data,
with the setting `data` or with commands that name different data. With three epochs:

    who joins   its command names   samples   its role     the run's length
    a           reefs.jsonl         800       founds       2,400 samples
    b           deserts.jsonl       400       founds       3,600
    c           reefs.jsonl         800       follows      3,600   the same data counts once
    d           moors.jsonl         100       adds         3,900
    e           reefs.jsonl         799       is refused           see `why_undeclared`

The run stops a trainer when the length is trained. A *plain loop* ends by itself instead, and its
length is only a guess until then (`loops.py`).

The length's unit is tokens if the run file says so, and otherwise samples. If the first site
doesn't say how many samples a step has, every step counts as 1. The unit never changes, because the
log has amounts in it. Users are shown steps of the largest founder's config (`in_config_steps`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from atoll.core import problems
from atoll.core.arithmetic import total
from atoll.core.job import Job
from atoll.core.plans import Plan
from atoll.core.reasons import Reason
from atoll.core.settings import LARGEST_BUDGET, RunSettings

DataRule = Literal["auto", "own", "same"]
"""Whether the sites have their own data or the same. With "auto", their commands tell."""
FOUNDS, EDITS, ADDS, FOLLOWS = "founds", "edits", "adds", "follows"
"""The roles: a joining site sets the length as a founder, changes it with an edited config, adds
the epochs of a new dataset, or leaves it alone.
"""


@dataclass(frozen=True, slots=True)
class Situation:
    """What `Length.role_of` has to know about the rest of the run when a trusted site joins."""

    is_founding: bool
    has_ended: bool
    others: Mapping[str, Plan]
    """The plans of the other trusted sites that are training, or are only away for now."""
    before: Plan | None
    """The site's plan when it last joined; None if it is new, or stated no job."""


@dataclass(slots=True)
class Length:
    """A run's length. Only log records change it. The field names are stored in snapshots."""

    plans: dict[str, Plan] = field(default_factory=dict)
    """The plans that determine the length, by site."""
    founders: list[str] = field(default_factory=list)
    founded_s: float = 0.0
    """When the last founder joined, or training began if that was later."""
    data: DataRule = "auto"
    """What the user has said about the sites' data."""
    step_size: int = 0
    """The samples in the largest step of a founder; 0 if every step counts as 1."""
    config_step_size: int = 1
    """The samples in the largest step of a founder's config, before Atoll divided its batch."""
    planned: int = 0
    """The length that `plans` give."""
    by_dataset: dict[str, int] = field(default_factory=dict)
    """The samples in all epochs over each dataset, by `key_of`."""
    resumed: int = 0
    """How much of `planned` was already trained in the checkpoint from which the run begins."""
    checkpoint: Plan = field(default_factory=Plan)
    """The plan of the site that loaded the run's initial weights."""
    extra: int = 0
    """How much the run was lengthened for non-IID data that was behind (`late_data.py`)."""
    has_whole_loops: bool = False
    """Whether the length comes from plain loops alone, and from no trainer."""

    # ------------------------------------------------------------ how long the run is

    @property
    def adds_up(self) -> bool:
        """Whether the length has epochs over more than one dataset."""
        return len(self.by_dataset) > 1

    def ends_with_loops(self, run: RunSettings) -> bool:
        """Whether the sites' loops end the run. Otherwise the run ends them."""
        return self.has_whole_loops and not run.budget

    def total(self, run: RunSettings) -> int:
        """How much this run has to train; 0 until it has a length."""
        asked = self._asked(run)
        return asked - self.skipped(run) + self.extra if asked else 0

    def skipped(self, run: RunSettings) -> int:
        """How much an earlier run or a checkpoint has already trained.

        This isn't part of `total`. Sites and users see it added to both the length and the
        progress, so that schedules continue where they were.
        """
        if self.ends_with_loops(run):  # plain loops start from their beginning
            return 0
        asked = self._asked(run)
        if run.done_before or run.budget:  # the run file says how much an earlier run has done
            return int(run.share_skipped * asked)
        return max(0, min(self.resumed, asked - 1))  # a checkpoint. A length of 0 would be unknown

    def _asked(self, run: RunSettings) -> int:
        """The length that the user asked for: in the run file, or else in the sites' configs."""
        given = run.budget_tokens or min(LARGEST_BUDGET, run.budget_steps * self.config_step_size)
        return given or self.planned

    def size_of(self, step_size: int) -> int:
        """How much a step with `step_size` samples counts. For 0, as much as the largest step."""
        if not self.step_size:  # the length counts steps
            return 1
        return step_size or self.step_size

    def worth_of(self, plan: Plan | None) -> int:
        """How much one step of a site with this plan counts, if it has whole batches."""
        return self.size_of(plan.assignment.step_size if plan else 0)

    def key_of(self, plan: Plan) -> str:
        """A plan's key in `by_dataset`. Epochs only add up over data that the user has declared."""
        match self.data:
            case "auto":  # datasets are apart if the sites' commands name them differently
                return plan.dataset.declared_as
            case "own":  # they are apart if their contents may differ
                return plan.dataset.id
            case "same":
                return ""

    def due_by_dataset(self, run: RunSettings) -> dict[str, float]:
        """How much of each dataset's epochs this run has to train."""
        if run.done_before:  # an earlier run has done the same fraction of every dataset
            return {key: (1 - run.share_skipped) * due for key, due in self.by_dataset.items()}
        # A checkpoint has only trained on the dataset of the site that loaded it.
        is_loaded = self.checkpoint in self.plans.values()
        skipped = {self.key_of(self.checkpoint): self.resumed} if is_loaded else {}
        return {key: due - skipped.get(key, 0) for key, due in self.by_dataset.items()}

    def in_config_steps(self, amount: int, run: RunSettings) -> int:
        """An amount of work as users see it: in tokens, or in steps of the largest config."""
        return amount if run.unit == "tokens" else round(amount / self.config_step_size)

    # ------------------------------------------------------------ who may change it

    def why_undeclared(
        self, name: str, plan: Plan, others: Mapping[str, Plan], run: RunSettings
    ) -> Reason | None:
        """Refuse a site whose epochs are over different data that the user hasn't declared.

        Adding up its epochs could double the run, and counting them once would skip samples.
        """
        is_declared = run.data_rule != "auto" or self.data != "auto"
        if is_declared or run.budget or not plan.job.epochs:
            return None
        for other_name, other in others.items():
            is_other = plan.dataset.id != other.dataset.id
            if other.job.epochs and is_other and self.key_of(plan) == self.key_of(other):
                ours, theirs = plan.job.data, other.job.data
                problem = problems.OtherData(other_name, name, theirs.num_rows, ours.num_rows)
                return Reason.of("other_data", problem)
        return None

    def role_of(self, name: str, plan: Plan | None, now: Situation, run: RunSettings) -> str:
        """What a joining site's plan does to the length: `FOUNDS`, `EDITS`, `ADDS` or `FOLLOWS`."""
        if now.is_founding:
            return FOUNDS
        if plan is None or not (plan.assignment.steps or plan.job.ends_itself):
            return FOLLOWS
        if self._is_edited(plan, now):
            # A loop that resumes from its own checkpoint looks shorter, but the run isn't.
            may_shorten = not (now.has_ended or (self.has_whole_loops and plan.job.ends_itself))
            is_longer = self._planned_with(name, plan, EDITS, run) > self.planned
            return EDITS if may_shorten or is_longer else FOLLOWS
        if now.has_ended or not plan.job.epochs:
            return FOLLOWS
        key_of = replace(self, data=self.rule_with(run.data_rule)).key_of  # with today's settings
        known_datasets = {key_of(other) for other in self.plans.values()}
        return FOLLOWS if key_of(plan) in known_datasets else ADDS

    def _is_edited(self, plan: Plan, now: Situation) -> bool:
        """Whether the user has changed the length in this site's config.

        A new site with another length only counts as an edit if no other site is training. A larger
        batch isn't an edit.
        """
        length = _length_in(plan.job)
        if now.before is None:
            lengths = [_length_in(other.job) for other in self.plans.values()]
            return not now.others and length not in lengths
        if length != _length_in(now.before.job):
            return True
        # The same number of epochs is another length if the dataset has changed at every site.
        has_new_epochs = bool(plan.job.epochs) and _epoch_of(plan) != _epoch_of(now.before)
        do_all_agree = all(_epoch_of(plan) == _epoch_of(other) for other in now.others.values())
        return has_new_epochs and do_all_agree

    def _planned_with(self, name: str, plan: Plan, role: str, run: RunSettings) -> int:
        """What `planned` would be after this site had joined with this role."""
        trial = replace(self, plans=dict(self.plans))
        trial.apply_join(name, plan, role, run.data_rule, self.founded_s)
        return trial.planned

    def may_grow_for(self, name: str, plan: Plan | None, run: RunSettings) -> bool:
        """Whether the run may grow for this site's share: it is a founder, or its data is
        declared.
        """
        if name in self.founders or self.rule_with(run.data_rule) == "own":
            return True
        known = {other.dataset.declared_as for other in self.plans.values()}
        return plan is not None and bool(known - {plan.dataset.declared_as})

    # ------------------------------------------------------------ records

    def apply_join(self, name: str, plan: Plan | None, role: str, data: str, now_s: float) -> None:
        """Apply the record of a trusted site's join, with the run's setting `data` at that time."""
        old_rule = self.data
        self.data = self.rule_with(data)
        if role == FOLLOWS:
            if self.data != old_rule:
                self._add_up()
            return
        plan = plan or Plan()
        self.plans[name] = self._with_old_step_size(name, plan) if role == EDITS else plan
        if role == FOUNDS:
            self._add_founder(name, plan, now_s)
        else:
            self._add_up()

    def _add_founder(self, name: str, plan: Plan, now_s: float) -> None:
        """Let a founder, whose plan is already in `plans`, set the step sizes and the length."""
        is_first = not self.founders
        self.founders = sorted({*self.founders, name})
        self.founded_s = now_s
        # If the first founder had no step size, the length counts steps, and has to keep that unit.
        if is_first or self.step_size:
            assignments = [other.assignment for other in self.plans.values()]
            self.step_size = max(each.step_size for each in assignments) or self.step_size
            undivided = (each.step_size * each.division for each in assignments)
            self.config_step_size = max(1, self.step_size, *undivided)
        self._add_up()
        # `resumed` is a fraction of the length, which may just have changed.
        self.begin_with(plan if is_first else self.checkpoint)

    def recount(self) -> None:
        """Compute the length again, for an old snapshot that lacks some of the fields."""
        self._add_up()

    def begin_with(self, plan: Plan) -> None:
        """Note that the run begins with the weights, and the checkpoint, of a site with this
        plan.
        """
        share = min(1.0, plan.job.steps_done / max(1, plan.job.total_steps))
        # A checkpoint has seen nothing of the other sites' own data.
        whole = self._amount_of(plan) if self.adds_up else self.planned
        self.checkpoint, self.resumed = plan, round(share * whole)

    def _amount_of(self, plan: Plan) -> int:
        """The length that one plan asks for."""
        return plan.assignment.steps * self.worth_of(plan)

    def rule_with(self, rule: str) -> DataRule:
        """The data rule in force with this setting.

        "auto" keeps the earlier rule, so that removing the setting doesn't shorten the run.
        """
        if rule == "own":
            return "own"
        return "same" if rule == "same" else self.data

    def _with_old_step_size(self, name: str, plan: Plan) -> Plan:
        """An edited plan with its old step size, so that only its number of steps changes."""
        if plan.job.epochs or plan.job.ends_itself:
            return plan
        if name in self.plans:
            sized = self.plans[name].assignment
        else:  # the site had no say in the length, so use the founders' step size
            sized = replace(plan.assignment, step_size=self.config_step_size, division=1)
        return replace(plan, assignment=replace(sized, steps=plan.job.steps * sized.division))

    def _add_up(self) -> None:
        """Compute `planned` from `plans`. Plain loops only count if no trainer gives a length."""
        loops = {name: plan for name, plan in self.plans.items() if plan.job.ends_itself}
        trainers = {
            name: plan
            for name, plan in self.plans.items()
            if plan.assignment.steps and name not in loops
        }
        self.has_whole_loops = bool(loops) and not trainers
        fixed = 0  # the longest of the lengths that are given in steps
        by_data: dict[str, int] = {}
        for plan in (trainers or loops).values():
            amount = self._amount_of(plan)
            if plan.job.epochs:
                key = self.key_of(plan)
                by_data[key] = max(amount, by_data.get(key, 0))
            else:
                fixed = max(fixed, amount)
        self.planned = min(LARGEST_BUDGET, max(fixed, total(by_data.values())))
        self.by_dataset = by_data


def _epoch_of(plan: Plan) -> tuple[str, int]:
    """What one epoch reads. With `data = "same"`, a dataset keeps its ID when it grows."""
    return plan.dataset.id, plan.job.data.num_rows


def _length_in(job: Job) -> tuple[int, float, bool]:
    """A length as the config gives it."""
    return job.steps, job.epochs, job.ends_itself
