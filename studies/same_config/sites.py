"""Simulated sites with the same data, whose batch is divided as `atoll run` would divide it."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import torch

from atoll.core import events as ev
from atoll.core.job import Data, Job, RunRules, assign
from atoll.core.marks import divided, division_of
from atoll.core.plans import Plan
from atoll.core.scaling import RATE
from atoll.learner.scaled_steps import rate_of, with_optimizers
from atoll.simulator.network import Link
from own_data.tasks import Task
from sites import LINK, Case, Cell, Sites


class SameData(Sites):
    """A step takes as long as its rows need. `num_rows` counts those of all sites."""

    whole_step_s = 8.0

    def __init__(
        self, task: Task, num_sites: int, seed: int, link: Link, case: Case = "equal", **tables: Any
    ):
        tables["run"] = {"budget_steps": 0} | tables.get("run", {})  # the plans give the length
        super().__init__(task, Cell(task.name, num_sites, True, case), seed, link, **tables)
        self.num_rows = 0
        self.slowness = dict.fromkeys(self.names, 1.0)

    def set_batch(self, learner: str, num_rows: int) -> None:
        """From its next step on, a site trains on this many rows."""
        node = self.world.learners[learner]
        step_s = self.slowness[learner] * self.whole_step_s * num_rows / self.task.batch_size
        node.island = replace(node.island, step_s=step_s)
        self.sites[learner].loop.batch_size = num_rows

    def count_step(self, learner: str, num_rows: int, num_steps: int) -> None:
        """For a loop that ends by itself, after so many steps."""
        node = self.world.learners[learner]
        self.num_rows += num_rows
        if node.step + 1 == num_steps:
            self.world.clock.after(0.0, node.leave)
            self.world.clock.after(0.0, lambda: self.world.syncer.tell(ev.Finished()))


class Trainers(SameData):
    """Each site divides the config's accumulation, and reads rows of its own."""

    def __init__(
        self,
        task: Task,
        num_sites: int,
        accumulation: int,
        seed: int,
        link: Link = LINK,
        **tables: Any,
    ):
        self.division = division_of(accumulation, num_sites)
        super().__init__(task, num_sites, seed, link, **tables)

    def plan(self, learner: str) -> Plan:
        steps, rows = self.task.budget_steps, self.task.batch_size
        b = self.division
        plan = Plan.of(Job(Data(rows // b, digest="same"), b, steps), num_sites=b)
        return with_optimizers(plan, self.sites[learner].loop.optimizers, math.inf)

    def start(self, learner: str) -> None:
        super().start(learner)
        self.set_batch(learner, self.task.batch_size // self.division)

    def step(self, learner: str) -> int:
        num_rows = super().step(learner)
        self.num_rows += num_rows
        return num_rows


class Loops(SameData):
    """Each site goes through the config's whole loop, with its own schedule, on its slices."""

    def __init__(self, task: Task, num_sites: int, seed: int, least_rows: int = 2, **tables: Any):
        super().__init__(task, num_sites, seed, LINK, **tables)
        self.least_rows = least_rows
        num_passes = 1 + task.budget_steps * task.batch_size // len(task.parts)
        order = torch.cat([torch.randperm(len(task.parts)) for _ in range(num_passes)])
        self.batches = torch.split(order, task.batch_size)

    def plan(self, learner: str) -> Plan:
        data = Data(self.task.batch_size, order="indexed", digest="same")
        steps = self.task.budget_steps
        return Plan.of(Job(data, steps=steps, ends_itself=True, least_rows=self.least_rows))

    def step(self, learner: str) -> int:
        node, site = self.world.learners[learner], self.sites[learner]
        num_steps = self.task.budget_steps
        if node.step >= num_steps:  # it is leaving
            return 1
        rows = node.core.state.run.part.of(self.batches[node.step].tolist(), self.least_rows)
        self.set_batch(learner, len(rows))
        site.loop.unread = torch.tensor(rows)
        site.figures = site.loop.step((node.step + 0.5) / num_steps)
        site.figures[RATE] = rate_of(site.loop.optimizers[0])
        self.count_step(learner, len(rows), num_steps)
        return len(rows)


class MarkedLoops(SameData):
    """Each site runs a loop whose command has a `mark` on its batch or on its length."""

    def __init__(self, task: Task, num_sites: int, seed: int, mark: str):
        numbers = {"batch": task.batch_size, "length": task.budget_steps}
        words = [f"{{{kind}:{n}}}" if kind == mark else str(n) for kind, n in numbers.items()]
        command, marks = divided(" ".join(words), num_sites)
        self.batch_rows, self.num_steps = map(int, command.split())
        self.rules = RunRules(num_sites, marks=marks)
        super().__init__(task, num_sites, seed, LINK)

    def plan(self, learner: str) -> Plan:
        job = Job(Data(self.batch_rows, digest="same"), steps=self.num_steps, ends_itself=True)
        plan = Plan(job, assign(job, self.rules))
        return with_optimizers(plan, self.sites[learner].loop.optimizers, math.inf)

    def step(self, learner: str) -> int:
        node, site = self.world.learners[learner], self.sites[learner]
        if node.step >= self.num_steps:  # it is leaving
            return 1
        self.set_batch(learner, self.batch_rows)
        site.figures = site.loop.step((node.step + 0.5) / self.num_steps)
        self.count_step(learner, self.batch_rows, self.num_steps)
        return self.batch_rows
