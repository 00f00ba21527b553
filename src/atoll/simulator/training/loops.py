"""The ways in which a script joins a run (`Task.loop`): its plan, and the rows of each step."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from atoll.core.job import LEAST_ROWS, Data, Job, RunRules, assign
from atoll.core.placeholders import divided, division_of
from atoll.core.plans import Plan
from atoll.core.received import Received
from atoll.core.workload.dealing import Hand, Heard, Slicer
from atoll.simulator.training.site import SimulatedSite
from atoll.simulator.training.task import Loop, Task
from atoll.syncer.settings import SyncerSettings

SAME = "same"
"""The digest of data that all sites have."""


class Script:
    """An endless loop. It tells the run nothing, and its schedule follows the run."""

    own_steps = 0
    """Its length, if it ends by itself. Then its schedule follows its own steps."""

    def __init__(self, task: Task, settings: SyncerSettings) -> None:
        self.task, self.num_sites = task, settings.protocol.M

    def plan(self, name: str, site: SimulatedSite) -> Plan | None:
        return None

    def batch_size(self, site: SimulatedSite) -> int:
        """The rows in a site's first step."""
        return site.batch_size or self.task.batch_size

    def start(self, name: str, site: SimulatedSite, heard: Heard) -> None:
        """A new process begins the loop."""

    def rows(self, name: str, loop: Loop, site: SimulatedSite) -> Tensor:
        return loop.next_rows(self.batch_size(site))

    def received(self, name: str) -> Received:
        return Received()


class TrainerScript(Script):
    """Divides its accumulation among the sites."""

    @property
    def _division(self) -> int:
        return division_of(self.task.accumulation or self.task.batch_size, self.num_sites)

    def plan(self, name: str, site: SimulatedSite) -> Plan:
        data = Data(self.batch_size(site), digest=SAME)
        if site.rows is not None:
            data = Data(data.batch_size, num_rows=len(site.rows), digest=name)
        return Plan.of(Job(data, self._division, self.task.steps), self._division)

    def batch_size(self, site: SimulatedSite) -> int:
        return self.task.batch_size // self._division


class SlicedScript(Script):
    """Goes through the whole loop, on its slice of the batches that all sites draw."""

    def __init__(self, task: Task, settings: SyncerSettings) -> None:
        super().__init__(task, settings)
        self._least = max(LEAST_ROWS, settings.job.least_rows)
        self.own_steps, num_rows = task.steps, len(task.data)
        num_epochs = 1 + task.steps * task.batch_size // num_rows
        order = torch.cat([torch.randperm(num_rows) for _ in range(num_epochs)])
        self._batches = [batch.tolist() for batch in torch.split(order, task.batch_size)]
        self._readers: dict[str, tuple[Slicer, Iterator[Any]]] = {}

    def plan(self, name: str, site: SimulatedSite) -> Plan:
        data = Data(self.task.batch_size, order="indexed", digest=SAME)
        return Plan.of(Job(data, steps=self.own_steps, ends_itself=True, least_rows=self._least))

    def between(self, turn: int, first: int, stop: float) -> Iterator[Any]:
        """See `Order`. All epochs are in one pass."""
        return iter(self._batches[first : int(min(stop, len(self._batches)))])

    def start(self, name: str, site: SimulatedSite, heard: Heard) -> None:
        slicer = Slicer(self.plan(name, site).job, heard)
        hand = Hand(self, self, len(self._batches), self.task.batch_size, start=0)
        self._readers[name] = slicer, slicer.epoch(hand, 0)

    def rows(self, name: str, loop: Loop, site: SimulatedSite) -> Tensor:
        slicer, batches = self._readers[name]
        rows = torch.tensor(next(batches))
        slicer.stepped()
        return rows

    def received(self, name: str) -> Received:
        return Received(sliced=self._readers[name][0].progress)


class MarkedScript(Script):
    """Runs a loop whose command has a mark on its batch or on its length."""

    def __init__(self, task: Task, settings: SyncerSettings) -> None:
        super().__init__(task, settings)
        command = f"{{batch:{task.batch_size}}} {task.steps}"
        if task.loop == "marked length":
            command = f"{task.batch_size} {{length:{task.steps}}}"
        command, self._marks = divided(command, self.num_sites)
        self._batch_size, self.own_steps = map(int, command.split())

    def plan(self, name: str, site: SimulatedSite) -> Plan:
        job = Job(Data(self._batch_size, digest=SAME), steps=self.own_steps, ends_itself=True)
        return Plan(job, assign(job, RunRules(self.num_sites, marks=self._marks)))

    def batch_size(self, site: SimulatedSite) -> int:
        return self._batch_size


SCRIPTS = {
    "endless": Script,
    "trainer": TrainerScript,
    "sliced": SlicedScript,
    "marked batch": MarkedScript,
    "marked length": MarkedScript,
}
