"""How long a run is. It is never longer than its config, unless the user has said so.

A run file may give a length. Otherwise the run is as long as its *founders'* jobs would be on one
machine. Those are the first M trusted sites, as far as they come while the run waits for them. Of
their jobs, the one that reads the most rows wins. With M = 2, and 40 steps in every config:

    who joins   rows in a step   its role   the run's length
    a           8                founds     320 rows
    b           16               founds     640
    c           64               follows    640     it takes fewer steps
    b again     16               edits      1,280   if the user has changed b's config to 80 steps

**Epochs add up over the sites' own data, if the user has said that they have their own**: with the
setting `data`, or with commands that name different data. Three epochs, for example:

    who joins   its command names   its data   its role   the run's length
    a           reefs.jsonl         800 rows   founds     2,400 rows
    b           deserts.jsonl       400        founds     3,600
    c           reefs.jsonl         800        follows    3,600   the same data counts once
    d           moors.jsonl         100        adds       3,900
    e           reefs.jsonl         799        is refused         see `undeclared`

**Trainers and plain loops differ.** The run stops a trainer when the length is trained. A plain
loop ends by itself, and its length is only a guess until then (`loops.py`).

**The unit** is tokens if the run file says so, and otherwise rows. If the first site doesn't say
how many rows its steps have, all steps count as one. The unit never changes, because the log has
amounts in it. People are shown steps of the largest founder's config (`in_config_steps`).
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
FOUNDS, EDITS, ADDS, FOLLOWS = "founds", "edits", "adds", "follows"
"""What a trusted site's job does to the length when the site joins."""


@dataclass(frozen=True, slots=True)
class Situation:
    """What `Length.role_of` has to know about the rest of the run when a trusted site joins."""

    is_founding: bool
    has_ended: bool
    others: Mapping[str, Plan]
    """The plans of the other trusted sites that are training, or are only away for now."""
    before: Plan | None
    """The site's plan in its last life."""


@dataclass(slots=True)
class Length:
    """A run's length. Only records change it, through the last methods below."""

    plans: dict[str, Plan] = field(default_factory=dict)
    """Those that count, by site."""
    founders: list[str] = field(default_factory=list)
    founded_s: float = 0.0
    """When the last founder joined, or training began if that was later."""
    data: DataRule = "auto"
    """What the user has said about the sites' data."""
    step_size: int = 0
    """The rows in the largest step of a founder; 0 if all steps count as one."""
    config_step_size: int = 1
    """The same for the largest step of a config, before its batch was divided."""
    planned: int = 0
    """What the plans come to."""
    by_dataset: dict[str, int] = field(default_factory=dict)
    """What the epochs over each dataset come to."""
    resumed: int = 0
    """How much of it the checkpoint had already trained whose weights the run begins with."""
    checkpoint: Plan = field(default_factory=Plan)
    """The plan of the site that has loaded it."""
    extra: int = 0
    """How much longer the run is, for non-IID data that was behind."""
    has_whole_loops: bool = False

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
        """What an earlier run or a checkpoint has done. It is no part of `total`, or of what is
        spent. Learners and people get it added to both, so that schedules go on where they were.
        """
        if self.ends_with_loops(run):  # they start from their beginning
            return 0
        asked = self._asked(run)
        if run.done_before or run.budget:
            return int(run.share_skipped * asked)
        return max(0, min(self.resumed, asked - 1))

    def _asked(self, run: RunSettings) -> int:
        given = run.budget_tokens or min(LARGEST_BUDGET, run.budget_steps * self.config_step_size)
        return given or self.planned

    def size_of(self, step_size: int) -> int:
        """How much a step with so many rows counts. If they are unknown, as much as the largest."""
        return (step_size or self.step_size) if self.step_size else 1

    def worth_of(self, plan: Plan | None) -> int:
        """How much a site's step counts, if it has whole batches."""
        return self.size_of(plan.assignment.step_size if plan else 0)

    def key_of(self, plan: Plan) -> str:
        """A plan's key in `by_dataset`. Epochs only add up over data that the user has declared."""
        return {"auto": plan.dataset.declared_as, "own": plan.dataset.id, "same": ""}[self.data]

    def due_by_dataset(self, run: RunSettings) -> dict[str, float]:
        """How much of each dataset's epochs this run has to train."""
        if run.done_before:
            return {key: (1 - run.share_skipped) * due for key, due in self.by_dataset.items()}
        is_loaded = self.checkpoint in self.plans.values()
        skipped = {self.key_of(self.checkpoint): self.resumed} if is_loaded else {}
        return {key: due - skipped.get(key, 0) for key, due in self.by_dataset.items()}

    def in_config_steps(self, amount: int, run: RunSettings) -> int:
        """A part of the length as people see it: in tokens, or in steps of the largest config."""
        return amount if run.unit == "tokens" else round(amount / self.config_step_size)

    # ------------------------------------------------------------ who may change it

    def undeclared(
        self, name: str, plan: Plan, others: Mapping[str, Plan], run: RunSettings
    ) -> Reason | None:
        """Why a site can't join these others: its epochs are over other data, which the user hasn't
        declared. Adding them up could double the run, and counting them once would skip rows.
        """
        if run.budget or run.data_rule != "auto" or self.data != "auto" or not plan.job.epochs:
            return None
        for other_name, other in others.items():
            is_other = plan.dataset.id != other.dataset.id
            if other.job.epochs and is_other and self.key_of(plan) == self.key_of(other):
                ours, theirs = plan.job.data, other.job.data
                problem = problems.OtherData(other_name, name, theirs.num_rows, ours.num_rows)
                return Reason.of("other_data", problem)
        return None

    def role_of(self, name: str, plan: Plan | None, now: Situation, run: RunSettings) -> str:
        """What this site's plan does to the length."""
        if now.is_founding:
            return FOUNDS
        if plan is None or not (plan.assignment.steps or plan.job.ends_itself):
            return FOLLOWS
        if self._is_edited(plan, now):
            # A loop that resumes from its own checkpoint looks shorter, but the run isn't.
            may_shorten = not (now.has_ended or (self.has_whole_loops and plan.job.ends_itself))
            is_longer = self._with(name, plan, EDITS, run) > self.planned
            return EDITS if may_shorten or is_longer else FOLLOWS
        if now.has_ended or not plan.job.epochs:
            return FOLLOWS
        after = replace(self, data=self.rule_with(run.data_rule))
        return FOLLOWS if after.key_of(plan) in map(after.key_of, self.plans.values()) else ADDS

    def _is_edited(self, plan: Plan, now: Situation) -> bool:
        """Whether the user has changed the config. A site that comes to others with another length
        doesn't show that, and neither does a machine with a larger batch.
        """
        length = _length_in(plan.job)
        if now.before is None:
            lengths = [_length_in(other.job) for other in self.plans.values()]
            return not now.others and length not in lengths
        has_new_epochs = bool(plan.job.epochs) and _epoch_of(plan) != _epoch_of(now.before)
        do_all_agree = all(_epoch_of(plan) == _epoch_of(other) for other in now.others.values())
        return length != _length_in(now.before.job) or (has_new_epochs and do_all_agree)

    def _with(self, name: str, plan: Plan, role: str, run: RunSettings) -> int:
        """What would be planned."""
        trial = replace(self, plans=dict(self.plans))
        trial.follow(name, plan, role, run.data_rule, self.founded_s)
        return trial.planned

    def may_grow_for(self, name: str, plan: Plan | None, run: RunSettings) -> bool:
        """Whether the run may become longer, so that this site's data gets its share."""
        if name in self.founders or self.rule_with(run.data_rule) == "own":
            return True
        known = {other.dataset.declared_as for other in self.plans.values()}
        return plan is not None and bool(known - {plan.dataset.declared_as})

    # ------------------------------------------------------------ records

    def follow(self, name: str, plan: Plan | None, role: str, data: str, now_s: float) -> None:
        """A trusted site has joined. `data` is the run's `data_rule` at that time."""
        before, self.data = self.data, self.rule_with(data)
        if role == FOLLOWS:
            if self.data != before:
                self._add_up()
            return
        plan, is_first = plan or Plan(), not self.founders
        self.plans[name] = self._at_size_of_run(name, plan) if role == EDITS else plan
        if role == FOUNDS:
            self.founders, self.founded_s = sorted({*self.founders, name}), now_s
        if role == FOUNDS and (is_first or self.step_size):
            assignments = [other.assignment for other in self.plans.values()]
            self.step_size = max(each.step_size for each in assignments) or self.step_size
            sizes = (each.step_size * each.division for each in assignments)
            self.config_step_size = max(1, self.step_size, *sizes)
        self._add_up()
        if role == FOUNDS:
            self.begin_with(plan if is_first else self.checkpoint)

    def recount(self) -> None:
        """Work out the length again, for a snapshot that lacks some of it."""
        self._add_up()

    def begin_with(self, plan: Plan) -> None:
        """The run begins with the weights of a site that has this plan."""
        share = min(1.0, plan.job.steps_done / max(1, plan.job.total_steps))
        # A checkpoint has seen nothing of the other sites' own data.
        whole = self._amount_of(plan) if self.adds_up else self.planned
        self.checkpoint, self.resumed = plan, round(share * whole)

    def _amount_of(self, plan: Plan) -> int:
        return plan.assignment.steps * self.worth_of(plan)

    def rule_with(self, rule: str) -> DataRule:
        """The rule in force with this setting. Taking it away again mustn't shorten the run."""
        return "own" if rule == "own" else "same" if rule == "same" else self.data

    def _at_size_of_run(self, name: str, plan: Plan) -> Plan:
        """A new number of steps means steps of the size that they had before."""
        if plan.job.epochs or plan.job.ends_itself:
            return plan
        sized = replace(plan.assignment, step_size=self.config_step_size, division=1)
        if name in self.plans:
            sized = self.plans[name].assignment
        return replace(plan, assignment=replace(sized, steps=plan.job.steps * sized.division))

    def _add_up(self) -> None:
        """Work out what the plans come to. A trainer has no end of its own, so one is enough to
        make the run a `Budget`.
        """
        loops = {name: plan for name, plan in self.plans.items() if plan.job.ends_itself}
        counted = {
            name: plan
            for name, plan in self.plans.items()
            if plan.assignment.steps and name not in loops
        }
        self.has_whole_loops = bool(loops) and not counted
        fixed = 0
        by_data: dict[str, int] = {}
        for plan in (counted or loops).values():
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
