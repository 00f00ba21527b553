"""The tensors of a simulated run: each site's model, and the syncer's. The cores decide what
happens to them, and this does what their drivers would.

The sites' models stay on their device. Everything else is on the CPU, as in a real run.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor, nn

from atoll.core.effects import InstallOrder, Merge
from atoll.core.ids import PseudoGradient
from atoll.core.plans import Plan
from atoll.core.received import Received
from atoll.core.scaling import LEARNING_RATE_METRIC
from atoll.learner.model_files import was_loaded_by_name
from atoll.learner.scaled_steps import (
    ScaledSteps,
    kind_of_training,
    rate_ceiling,
    rate_of,
    with_optimizers,
)
from atoll.simulator.payload import Payload
from atoll.simulator.training.loops import SCRIPTS
from atoll.simulator.training.merger import (
    EncodedPseudoGradient,
    FragmentMerger,
    FragmentState,
    MergeFunction,
    OuterFunction,
    OwnMerger,
)
from atoll.simulator.training.site import SimulatedSite, Upload
from atoll.simulator.training.task import Loop, Task, copy_of
from atoll.simulator.world import World
from atoll.syncer.settings import SyncerSettings
from atoll.tensors.codecs import decode, encode
from atoll.tensors.describe import describe, num_values, tensors_of
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.layout import Layout
from atoll.tensors.merge import MergeError
from atoll.tensors.settings import codec_of
from atoll.tensors.start import start_of, varied_among
from atoll.tensors.trust import WorkHistory


@dataclass(slots=True)
class SiteProcess:
    """A site's loop, and the copies that its driver keeps. A kill loses all of it."""

    loop: Loop
    tensors: dict[str, Tensor]
    progress: float = 0.0
    budget: int = 0
    metrics: dict[str, float] = field(default_factory=dict)
    bases: dict[int, Tensor] = field(default_factory=dict)
    """The version of each fragment that it has installed last."""
    fetched: dict[tuple[int, int], Tensor] = field(default_factory=dict)
    pseudo_gradients: dict[int, Tensor] = field(default_factory=dict)


class RunTensors(Payload):
    """Set `world` before that runs. A value that isn't finite raises MergeError."""

    world: World

    def __init__(
        self, task: Task, first: nn.Module, sites: Mapping[str, SimulatedSite], run: SyncerSettings
    ) -> None:
        super().__init__()
        self._task, self._first, self._sites, self._run = task, first, sites, run
        self.layout = Layout.from_module(first, run.protocol.P)
        varied = varied_among(tensors_of(first))
        num_frozen = num_values(describe(first).frozen)
        self._start = start_of(self.layout, varied, run.run.start, num_frozen)[0]
        if run.run.start == "auto" and was_loaded_by_name(first):
            self._start = "trained"
        training = kind_of_training(self._start, task.optimizers_of(first), None)
        self.merging = run.merging(self.layout, varied, training)
        self.script = SCRIPTS[task.loop](task, run)
        self.steps, self.num_samples = dict.fromkeys(sites, 0), 0
        """Each site's steps, and the rows of all."""
        self.states: dict[int, FragmentState] = {}
        self._processes: dict[str, SiteProcess] = {}
        self._sent: dict[str, Tensor] = {}
        self._previous_values: dict[int, Tensor] = {}
        self.merge_with(None, None)

    def merge_with(self, merge: MergeFunction | None, outer: OuterFunction | None) -> None:
        """None stands for Atoll's own."""
        history, settings = WorkHistory(), self.merging.settings
        self._mergers: list[FragmentMerger] = []
        for number, fragment in enumerate(self.layout.fragments):
            merger = FragmentMerger(fragment, settings, history, number)
            if merge or outer:
                merger = OwnMerger(fragment, settings, history, number)
                merger.use(self.layout, merge, outer)
            self._mergers.append(merger)

    def model(self) -> nn.Module:
        """The run's model as it is now."""
        model = copy_of(self._first)
        tensors = tensors_of(model)
        for fragment, state in self.states.items():
            scatter_(self.layout, fragment, state.published.values, tensors)
        return model

    def step_s(self, name: str, num_samples: int) -> float:
        """How long a site needs for these rows."""
        return self._sites[name].step_s * num_samples / self._task.batch_size

    def _samples_of(self, name: str) -> Tensor:
        own = self._sites[name].rows
        if own is not None:
            return torch.as_tensor(own)
        order = torch.randperm(len(self._task.data), generator=torch.Generator().manual_seed(0))
        return order[list(self._sites).index(name) :: len(self._sites)]

    def _gather(self, name: str, fragment: int) -> Tensor:
        return gather(self.layout, fragment, self._processes[name].tensors).cpu()

    # ------------------------------------------------------------ a site's side

    def start(self, learner: str) -> None:
        model, node = copy_of(self._first), self.world.learners[learner]
        loop = Loop(self._task, model, self._samples_of(learner))
        self._processes[learner] = SiteProcess(loop, tensors_of(model))
        self.script.start(learner, self._sites[learner], lambda: node.core.state.run)
        ceiling = rate_ceiling(self.layout) if self._run.run.rate_factor == "auto" else math.inf
        for optimizer in loop.optimizers:
            steps = ScaledSteps(optimizer, lambda: node.core.state.run.scaling, ceiling)
            steps.hook()
            if any(state.published.version for state in self.states.values()):
                steps.warm_up()  # as in `join`: a fresh optimizer joins a run that has begun

    def plan(self, learner: str) -> Plan | None:
        plan = self.script.plan(learner, self._sites[learner])
        return plan and with_optimizers(plan, self._processes[learner].loop.optimizers, math.inf)

    def training(self, learner: str) -> str:
        return kind_of_training(self._start, self._processes[learner].loop.optimizers, None)

    def step(self, learner: str) -> int:
        process, node = self._processes[learner], self.world.learners[learner]
        known, own_steps = node.core.state.run, self.script.own_steps
        if own_steps and node.step >= own_steps:  # the loop has ended, and the site is leaving
            return 1
        own = max(0, node.step - known.done_step) * known.step_share  # as in `Learner.progress`
        before = process.progress if known.budget == process.budget else 0.0
        process.progress, process.budget = max(before, (known.done + own) / (1 + own)), known.budget
        samples = self.script.next_samples(learner, process.loop, self._sites[learner])
        progress = (node.step + 0.5) / own_steps if own_steps else process.progress
        process.metrics = process.loop.step(samples, progress)
        node.spec = replace(node.spec, step_s=self.step_s(learner, len(samples)))
        if own_steps:
            process.metrics[LEARNING_RATE_METRIC] = rate_of(process.loop.optimizers[0])
        if node.step + 1 == own_steps:
            self.world.clock.after(0.0, node.finish)
        self.steps[learner] += 1
        self.num_samples += len(samples)
        return len(samples)

    def metrics(self, learner: str) -> dict[str, float]:
        return self._processes[learner].metrics

    def received(self, learner: str) -> Received:
        return self.script.received(learner)

    def cut(self, learner: str, fragment: int, number: int) -> None:
        process, known = self._processes[learner], self.world.learners[learner].core.state
        codec = codec_of(known.holdings[fragment].cut_coding, self._run.uplink)
        work = self._gather(learner, fragment) - process.bases[fragment]
        first = self.layout.fragments[fragment].first_buffer
        try:
            work[:first] = decode(codec, encode(codec, work[:first]), first)
        except ValueError as error:
            raise MergeError(f"the model at {learner} has infinite or NaN values") from error
        process.pseudo_gradients[number] = work

    def upload(self, pseudo_gradient: PseudoGradient) -> bytes:
        id, number = pseudo_gradient.id, pseudo_gradient.fragment
        process, sends = self._processes[id.learner], self._sites[id.learner].sends
        work, fragment = process.pseudo_gradients[id.number].clone(), self.layout.fragments[number]
        if sends is not None:
            now = self.states[number].published
            change = now.values - self._previous_values.get(number, now.values)
            work = -sends(
                Upload(-work, now.values, change, now.version, process.progress, fragment.pieces)
            )
        first = fragment.first_buffer
        work[first:] += process.bases[number][first:]  # buffers are sent as values
        self._sent[str(id)] = work
        return b""

    def fetch(self, learner: str, fragment: int, version: int) -> None:
        self._processes[learner].fetched[fragment, version] = self.states[fragment].published.values

    def install(self, learner: str, order: InstallOrder) -> None:
        process, fragment = self._processes[learner], order.fragment
        published = process.fetched.pop((fragment, order.version))
        values, first = published.clone(), self.layout.fragments[fragment].first_buffer
        if order.rule == "keep":
            own = self._gather(learner, fragment) - process.bases[fragment]
            if order.scale:
                own -= order.scale * process.pseudo_gradients[order.merged_number]
            values[:first] += own[:first]
        scatter_(self.layout, fragment, values, process.tensors)
        process.bases[fragment] = published

    def forget(self, learner: str, fragment: int, number: int) -> None:
        self._processes[learner].pseudo_gradients.pop(number, None)

    # ------------------------------------------------------------ the syncer's side

    def initial(self, learner: str, fragment: int) -> str:
        self.states[fragment] = self._mergers[fragment].initial(self._gather(learner, fragment))
        return super().initial(learner, fragment)

    def merge(self, order: Merge, bodies: dict[str, bytes]) -> str:
        sync_interval = self._run.protocol.interval_steps(order.version - 1)
        state = self.states[order.fragment]
        parts = [
            EncodedPseudoGradient(
                str(part.pseudo_gradient.id),
                "fp32",
                encode("fp32", self._sent.pop(str(part.pseudo_gradient.id))),
                part.weight,
                part.scale,
                part.pseudo_gradient.steps / sync_interval,
                is_guest=part.is_guest,
                has_share=bool(order.leads),
            )
            for part in order.terms
        ]
        self._mergers[order.fragment].follow(order)
        merged = self._mergers[order.fragment].merge(state, parts)
        self._previous_values[order.fragment] = state.published.values
        self.states[order.fragment] = merged.state
        self.outliers = tuple(name.partition(".")[0] for name in merged.outliers)
        self.cosines = merged.cosines
        return super().merge(order, bodies)
