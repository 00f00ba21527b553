"""Simulates the kinds of training script that can join a run, one class per `Task.loop` value.

The kind of script determines how the sites divide the work. A `Script` tells `RunTensors`
(`tensors.py`) two things: the plan with which a site joins (its job and assignment), and the
samples that each step trains on. One instance serves all sites, and `name` is always a site's name.

A `Job` is the user's training as one machine would run it, and an assignment says how the run
divides it. For example, for 1,000 steps of 32 samples on four sites:

    TrainerScript       each site takes steps of 8 samples, until the run ends it
    SlicedScript        each site takes 1,000 steps, on its slice of every batch
    PlaceholderScript   each site takes 1,000 steps of 8 samples, or 250 steps of 32
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from atoll.core.job import MIN_SLICE_SAMPLES, Data, Job, RunRules, assign
from atoll.core.messages import RunProgress
from atoll.core.placeholders import division_of, fill_placeholders
from atoll.core.plans import Plan
from atoll.core.received import Received
from atoll.core.workload.dealing import LoaderState
from atoll.core.workload.slicer import Slicer
from atoll.simulator.training.site import SimulatedSite
from atoll.simulator.training.task import Loop, Task
from atoll.syncer.settings import SyncerSettings

SAME = "same"
"""The dataset digest that sites report if they all have the same data."""


class Script:
    """An endless loop, and the base class of the other scripts.

    It describes no job, and its learning rate schedule follows the progress of the run.
    """

    own_steps = 0
    """The number of steps after which the loop ends by itself; 0 if the run ends it. If this is
    set, the learning rate schedule follows the loop's own steps."""

    def __init__(self, task: Task, settings: SyncerSettings) -> None:
        self.task = task
        self.num_sites = settings.protocol.M

    def plan(self, name: str, site: SimulatedSite) -> Plan | None:
        """The plan with which the site joins, or None if the script doesn't describe its job."""
        return None

    def batch_size(self, site: SimulatedSite) -> int:
        """The number of samples in a site's first step."""
        return site.batch_size or self.task.batch_size

    def start(
        self, name: str, site: SimulatedSite, run_progress: Callable[[], RunProgress]
    ) -> None:
        """Called when a site's process starts. `run_progress()` returns what the syncer last told
        the site about the run.
        """

    def next_samples(self, name: str, loop: Loop, site: SimulatedSite) -> Tensor:
        """The dataset indices for the site's next step. `loop` is the site's own training loop,
        which shuffles its samples for each epoch.
        """
        return loop.next_samples(self.batch_size(site))

    def received(self, name: str) -> Received:
        """The site's report to the syncer on the batches that its model has received."""
        return Received()


class TrainerScript(Script):
    """A supported trainer, whose gradient accumulation is divided among the sites."""

    @property
    def _division(self) -> int:
        """The factor by which each site's batch is smaller than the task's.

        A task without an `accumulation` can be divided down to single samples.
        """
        return division_of(self.task.accumulation or self.task.batch_size, self.num_sites)

    def plan(self, name: str, site: SimulatedSite) -> Plan:
        if site.rows is None:
            data = Data(self.batch_size(site), digest=SAME)
        else:  # the site has its own dataset, so its digest must differ from the others'
            data = Data(self.batch_size(site), num_rows=len(site.rows), digest=name)
        job = Job(data, accumulation=self._division, steps=self.task.steps)
        return Plan.of(job, num_sites=self._division)  # so that the accumulation is fully divided

    def batch_size(self, site: SimulatedSite) -> int:
        return self.task.batch_size // self._division


class FixedBatches:
    """A list of batches with the interface `Order`, through which a `Slicer` reads a data loader.

    The list holds all of the task's steps, so the slicer sees one long epoch.
    """

    def __init__(self, batches: list[list[int]]) -> None:
        self.batches = batches

    def between(self, epoch: int, first: int, stop: float) -> Iterator[Any]:
        """The batches from `first` up to `stop`, which may be infinite."""
        return iter(self.batches[first : int(min(stop, len(self.batches)))])


class SlicedScript(Script):
    """A plain loop that runs to its own end. All sites draw the same sequence of batches, and each
    site trains on its own slice of every batch. The real `Slicer` picks that slice.
    """

    def __init__(self, task: Task, settings: SyncerSettings) -> None:
        super().__init__(task, settings)
        self._min_samples = max(MIN_SLICE_SAMPLES, settings.job.least_rows)
        """The fewest samples that a slice may have."""
        self.own_steps = task.steps
        num_samples = len(task.data)
        num_epochs = 1 + task.steps * task.batch_size // num_samples
        order = torch.cat([torch.randperm(num_samples) for _ in range(num_epochs)])
        self._order = FixedBatches(
            [batch.tolist() for batch in torch.split(order, task.batch_size)]
        )
        self._slicers: dict[str, Slicer] = {}
        self._slices: dict[str, Iterator[Any]] = {}
        """For each site, its slices of the remaining batches."""

    def plan(self, name: str, site: SimulatedSite) -> Plan:
        # "indexed" means that a sampler chooses each batch's samples, unlike in a stream.
        data = Data(self.task.batch_size, order="indexed", digest=SAME)
        return Plan.of(
            Job(data, steps=self.own_steps, ends_itself=True, least_rows=self._min_samples)
        )

    def start(
        self, name: str, site: SimulatedSite, run_progress: Callable[[], RunProgress]
    ) -> None:
        loader = LoaderState(
            common=self._order,
            own=lambda _: self._order,
            num_batches=len(self._order.batches),
            batch_samples=self.task.batch_size,
        )
        plan = self.plan(name, site)
        self._slicers[name] = Slicer(plan.job, plan.assignment, run_progress)
        self._slices[name] = self._slicers[name].epoch(loader, epoch=0, first_batch=0, num_drawn=0)

    def next_samples(self, name: str, loop: Loop, site: SimulatedSite) -> Tensor:
        samples = torch.tensor(next(self._slices[name]))
        self._slicers[name].stepped()
        return samples

    def received(self, name: str) -> Received:
        return Received(progress=self._slicers[name].progress)


class PlaceholderScript(Script):
    """A plain loop whose command has a placeholder, `{batch:N}` or `{length:N}`, so that its batch
    size or its number of steps is divided among the sites.
    """

    def __init__(self, task: Task, settings: SyncerSettings) -> None:
        super().__init__(task, settings)
        # Let the real code fill in a command of two numbers: "{batch:32} 1000" becomes "8 1000".
        if task.loop == "marked length":
            command = f"{task.batch_size} {{length:{task.steps}}}"
        else:
            command = f"{{batch:{task.batch_size}}} {task.steps}"
        command, self._placeholders = fill_placeholders(command, self.num_sites)
        self._batch_size, self.own_steps = map(int, command.split())

    def plan(self, name: str, site: SimulatedSite) -> Plan:
        job = Job(Data(self._batch_size, digest=SAME), steps=self.own_steps, ends_itself=True)
        return Plan(job, assign(job, RunRules(self.num_sites, placeholders=self._placeholders)))

    def batch_size(self, site: SimulatedSite) -> int:
        return self._batch_size


SCRIPTS = {
    "endless": Script,
    "trainer": TrainerScript,
    "sliced": SlicedScript,
    "marked batch": PlaceholderScript,
    "marked length": PlaceholderScript,
}
"""The class for each value of `Task.loop`. "marked" says which number has the placeholder."""
