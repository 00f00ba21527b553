"""Decides how long a run is. It is never longer than its config, unless the user has said so.

A run file may give a length. Otherwise the run is as long as its *founders'* jobs would be on one
machine. The founders are the first M trusted sites, if they join while the run waits for them. The
job that reads the most samples wins. Each joining site gets a *role*, which says what it does to
the length. `roles.py` chooses it, and `apply_join` applies it. With M = 2 expected sites, and 40
steps in every config:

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
    e           reefs.jsonl         799       is refused           see `roles.py`

The run stops a trainer when the length is trained. A *plain loop* ends by itself instead, and its
length is only a guess until then (`loops.py`).

*Work* is an amount of training, in the length's unit. That is tokens if the run file says so, and
otherwise samples. If the first site doesn't say how many samples a step has, every step counts
as 1. The unit never changes, because the log has amounts in it. Users are shown steps of the
largest founder's config (`in_config_steps`).

A site's `Plan` has its `job`, which is what its config says, and its `assignment`, which is how the
site runs that job. They differ if Atoll has divided the batch. With a `division` of 4, a job of 40
steps of 32 samples becomes an assignment of 160 steps of 8 samples.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Literal

from atoll.core.arithmetic import total
from atoll.core.plans import Plan
from atoll.core.settings import LARGEST_BUDGET, RunSettings

DataRule = Literal["auto", "own", "same"]
"""Whether the sites have their own data or the same. With "auto", their commands tell."""
FOUNDS, EDITS, ADDS, FOLLOWS = "founds", "edits", "adds", "follows"
"""The roles: a joining site sets the length as a founder, changes it with an edited config, adds
the epochs of a new dataset, or leaves it alone.
"""


@dataclass(slots=True)
class Length:
    """A run's length. Only log records change it."""

    plans: dict[str, Plan] = field(default_factory=dict)
    """The plans that determine the length, by site."""
    founders: list[str] = field(default_factory=list)
    """The names of the sites that joined with the role `FOUNDS`."""
    founded_s: float = 0.0
    """When the last founder joined, or training began if that was later."""
    data_rule: DataRule = "auto"
    """What the user has said about the sites' data."""
    step_size: int = 0
    """The samples in the largest step of a founder; 0 if every step counts as 1."""
    config_step_size: int = 1
    """The samples in the largest step of a founder's config, before Atoll divided its batch."""
    work_in_configs: int = 0
    """The length that the sites' configs (`plans`) ask for."""
    work_by_dataset: dict[str, int] = field(default_factory=dict)
    """The samples in all epochs over each dataset, by `dataset_key`."""
    work_in_checkpoint: int = 0
    """How much of that length was already trained in the checkpoint from which the run begins."""
    checkpoint_plan: Plan = field(default_factory=Plan)
    """The plan of the site that loaded the run's initial weights."""
    extra_work: int = 0
    """How much the run was lengthened for non-IID data that was behind (`late_data.py`)."""
    is_from_plain_loops: bool = False
    """Whether the length comes from plain loops alone, and from no trainer."""

    # ------------------------------------------------------------ how long the run is
    #
    #     _asked       the run file's length, or else `work_in_configs`    1,000
    #     skipped      trained before this run began                         400
    #     extra_work   added for late non-IID data                            50
    #     total        what this run trains                                  650
    #
    # `run.budget` is the run file's length, or 0. If the run continues an earlier run's model,
    # `run.done_before` says how far that had come, from 0 to 1. `run.share_skipped` is the same,
    # except that it is 0 after a complete run: then this run has its whole length.

    @property
    def has_several_datasets(self) -> bool:
        """Whether the length has epochs over more than one dataset."""
        return len(self.work_by_dataset) > 1

    def loops_end_the_run(self, run: RunSettings) -> bool:
        """Whether the sites' loops end the run. Otherwise the run ends them."""
        return self.is_from_plain_loops and not run.budget

    def total(self, run: RunSettings) -> int:
        """How much this run has to train; 0 until it has a length."""
        asked = self._asked(run)
        return asked - self.skipped(run) + self.extra_work if asked else 0

    def skipped(self, run: RunSettings) -> int:
        """How much an earlier run or a checkpoint has already trained.

        This isn't part of `total`. Sites and users see it added to both the length and the
        progress, so that schedules continue where they were.
        """
        if self.loops_end_the_run(run):  # plain loops start from their beginning
            return 0
        asked = self._asked(run)
        if run.done_before or run.budget:  # the run file says how much an earlier run has done
            return int(run.share_skipped * asked)
        # The run begins from a checkpoint. Leave at least 1 to train: a total of 0 means unknown.
        return max(0, min(self.work_in_checkpoint, asked - 1))

    def _asked(self, run: RunSettings) -> int:
        """The length that the user asked for: in the run file, or else in the sites' configs."""
        given = run.budget_tokens or min(LARGEST_BUDGET, run.budget_steps * self.config_step_size)
        return given or self.work_in_configs

    # ------------------------------------------------------------ the work in steps

    @property
    def largest_step_work(self) -> int:
        """The work in the largest step of a founder."""
        return self.step_size or 1

    def step_work(self, step_size: int) -> int:
        """The work in a step of `step_size` samples. An unknown size (0) counts as the largest."""
        if not self.step_size:  # the length counts steps
            return 1
        return step_size or self.step_size

    def step_work_of(self, plan: Plan | None) -> int:
        """The work in one step of a site with this plan, if it has whole batches."""
        return self.step_work(plan.assignment.step_size if plan else 0)

    def _work_in_plan(self, plan: Plan) -> int:
        """The length that one plan asks for."""
        return plan.assignment.steps * self.step_work_of(plan)

    def in_config_steps(self, amount: int, run: RunSettings) -> int:
        """An amount of work as users see it: in tokens, or in steps of the largest config."""
        return amount if run.unit == "tokens" else round(amount / self.config_step_size)

    # ------------------------------------------------------------ several datasets

    def data_rule_in_force(self, setting: str) -> DataRule:
        """The data rule in force with this value of the setting `data`.

        "auto" keeps the earlier rule, so that removing the setting doesn't shorten the run.
        """
        if setting == "own":
            return "own"
        return "same" if setting == "same" else self.data_rule

    def dataset_key(self, plan: Plan) -> str:
        """A plan's key in `work_by_dataset`. Epochs only add up over declared datasets."""
        match self.data_rule:
            case "auto":  # datasets are apart if the sites' commands name them differently
                return plan.dataset.declared_as
            case "own":  # they are apart if their contents may differ
                return plan.dataset.id
            case "same":
                return ""

    def due_by_dataset(self, run: RunSettings) -> dict[str, float]:
        """How much of each dataset's epochs this run has to train."""
        if run.done_before:  # an earlier run has done the same fraction of every dataset
            return {key: (1 - run.share_skipped) * due for key, due in self.work_by_dataset.items()}
        # A checkpoint has only trained on the dataset of the site that loaded it.
        skipped = {}
        if self.checkpoint_plan in self.plans.values():  # that site's plan is part of the length
            skipped[self.dataset_key(self.checkpoint_plan)] = self.work_in_checkpoint
        return {key: due - skipped.get(key, 0) for key, due in self.work_by_dataset.items()}

    def may_grow_for(self, name: str, plan: Plan | None, run: RunSettings) -> bool:
        """Whether the run may be lengthened (`extra_work`) so that this site's data catches up.

        It may if the site is a founder, or if the user has declared that the sites' data differs.
        """
        if name in self.founders or self.data_rule_in_force(run.data_rule) == "own":
            return True
        # Commands declare it too, if some command names other data than this site's does.
        named_data = {other.dataset.declared_as for other in self.plans.values()}
        return plan is not None and bool(named_data - {plan.dataset.declared_as})

    # ------------------------------------------------------------ records

    def apply_join(self, name: str, plan: Plan | None, role: str, data: str, now_s: float) -> None:
        """Apply the record of a trusted site's join, with the run's setting `data` at that time."""
        old_rule = self.data_rule
        self.data_rule = self.data_rule_in_force(data)
        if role == FOLLOWS:
            if self.data_rule != old_rule:
                self.recompute()
            return
        plan = plan or Plan()
        self.plans[name] = self._with_old_step_size(name, plan) if role == EDITS else plan
        if role == FOUNDS:
            self._add_founder(name, plan, now_s)
        else:
            self.recompute()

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
        self.recompute()
        # `work_in_checkpoint` depends on the length, which may just have changed.
        self.set_checkpoint_plan(plan if is_first else self.checkpoint_plan)

    def set_checkpoint_plan(self, plan: Plan) -> None:
        """Note that the run begins with the weights and checkpoint of a site with this plan."""
        fraction_done = min(1.0, plan.job.steps_done / max(1, plan.job.total_steps))
        # A checkpoint has seen nothing of the other sites' own data.
        whole = self._work_in_plan(plan) if self.has_several_datasets else self.work_in_configs
        self.checkpoint_plan, self.work_in_checkpoint = plan, round(fraction_done * whole)

    def _with_old_step_size(self, name: str, plan: Plan) -> Plan:
        """An edited plan with its old step size, so that only its number of steps changes.

        A site whose config goes from 40 to 80 steps asks for twice as much, whatever its new batch.
        """
        if plan.job.epochs or plan.job.ends_itself:  # only a trainer's length in steps is adjusted
            return plan
        if name in self.plans:
            old = self.plans[name].assignment
        else:  # the site had no say in the length, so use the founders' step size
            old = replace(plan.assignment, step_size=self.config_step_size, division=1)
        # With a batch that is divided by 4, one step of the config is 4 steps at the site.
        return replace(plan, assignment=replace(old, steps=plan.job.steps * old.division))

    def recompute(self) -> None:
        """Compute the length from `plans`. Plain loops only count if no trainer gives one."""
        loops: list[Plan] = []
        trainers: list[Plan] = []
        for plan in self.plans.values():
            if plan.job.ends_itself:
                loops.append(plan)
            elif plan.assignment.steps:  # otherwise it states no length
                trainers.append(plan)
        self.is_from_plain_loops = bool(loops) and not trainers
        longest_fixed = 0  # the longest of the lengths that the configs give in steps, not epochs
        by_dataset: dict[str, int] = {}
        for plan in trainers or loops:
            amount = self._work_in_plan(plan)
            if plan.job.epochs:
                key = self.dataset_key(plan)
                by_dataset[key] = max(amount, by_dataset.get(key, 0))
            else:
                longest_fixed = max(longest_fixed, amount)
        self.work_in_configs = min(LARGEST_BUDGET, max(longest_fixed, total(by_dataset.values())))
        self.work_by_dataset = by_dataset
