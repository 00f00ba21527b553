"""Connects the simulated learners and the simulated syncer to real tensors, for `atoll.simulate`.

The simulator's `World` decides what happens when, and calls the methods of a `Payload` to do it.
`RunTensors` is the payload that really trains. It passes each call on to one site's `SiteProcess`,
or to the syncer's `SharedModel`. The model is merged one *fragment* at a time:

    start     site     a new process begins, with a copy of the first model
    step      site     takes an optimizer step
    cut       site     computes its *pseudo-gradient*: its change since the last version
    upload    both     the pseudo-gradient goes to the syncer
    merge     syncer   combines the sites' pseudo-gradients into the fragment's next version
    fetch     both     a site downloads that version
    install   site     writes it into its model

`learner` is always a site's name. A `node` is the site's simulated learner in the world, and
`node.core.state.run` is what the syncer last told it about the run. `number` identifies
one of a site's pseudo-gradients.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import Tensor, nn

from atoll.core.effects import InstallOrder, Merge
from atoll.core.ids import PseudoGradient
from atoll.core.plans import Plan
from atoll.core.received import Received
from atoll.core.scaling import LEARNING_RATE_METRIC
from atoll.learner.optimizer_facts import kind_of_training, rate_of, with_optimizers
from atoll.learner.scaled_steps import ScaledSteps, rate_ceiling
from atoll.simulator.payload import Payload
from atoll.simulator.training.loops import SCRIPTS
from atoll.simulator.training.own_merger import MergeFunction, OuterFunction
from atoll.simulator.training.shared_model import SharedModel
from atoll.simulator.training.site import SimulatedSite, Upload
from atoll.simulator.training.site_process import SiteProcess
from atoll.simulator.training.task import Loop, Task, copy_of
from atoll.simulator.world import World
from atoll.syncer.settings import SyncerSettings
from atoll.tensors.settings import codec_of


class RunTensors(Payload):
    """Trains and merges a task's model. Raises MergeError if a value becomes infinite or NaN.

    `first` is the model with which the run begins. `merge` and `outer` replace Atoll's merge rule
    and outer optimizer, as in `simulate`.
    """

    world: World
    """The caller has to set this before the world runs: the world is built with this payload."""

    def __init__(
        self,
        task: Task,
        first: nn.Module,
        sites: Mapping[str, SimulatedSite],
        settings: SyncerSettings,
        merge: MergeFunction | None = None,
        outer: OuterFunction | None = None,
    ) -> None:
        super().__init__()
        self._task = task
        self._first_model = first
        self._sites = sites
        self._settings = settings
        self.shared = SharedModel(task, first, settings, merge, outer)
        self.script = SCRIPTS[task.loop](task, settings)
        """The kind of training script that the sites run. It picks each site's samples."""
        self.steps = dict.fromkeys(sites, 0)
        """The steps that each site has taken, in all of its processes."""
        self.num_samples = 0
        """The samples that all sites together have trained on."""
        self._processes: dict[str, SiteProcess] = {}

    def step_s(self, learner: str, num_samples: int) -> float:
        """How long a site needs for a step on this many samples."""
        return self._sites[learner].step_s * num_samples / self._task.batch_size

    def _samples_of(self, learner: str) -> Tensor:
        """The indices of a site's samples: those that the caller gave it, or a random shard."""
        own = self._sites[learner].rows
        if own is not None:
            return torch.as_tensor(own)
        order = torch.randperm(len(self._task.data), generator=torch.Generator().manual_seed(0))
        site_index = list(self._sites).index(learner)
        return order[site_index :: len(self._sites)]

    # ------------------------------------------------------------ a site's training

    def start(self, learner: str) -> None:
        """Give a site's new process a copy of the first model, and fresh optimizers.

        As in a real run, a hook on each optimizer scales its learning rate as the syncer says.
        """
        node = self.world.learners[learner]
        layout = self.shared.layout
        loop = Loop(self._task, copy_of(self._first_model), self._samples_of(learner))
        self._processes[learner] = SiteProcess(learner, loop, layout)
        self.script.start(learner, self._sites[learner], lambda: node.core.state.run)
        is_scaled_automatically = self._settings.run.rate_factor == "auto"
        max_learning_rate = rate_ceiling(layout) if is_scaled_automatically else math.inf
        for optimizer in loop.optimizers:
            scaling = ScaledSteps(optimizer, lambda: node.core.state.run.scaling, max_learning_rate)
            scaling.hook()
            if self.shared.has_merged:
                scaling.warm_up()  # the optimizer has no statistics yet, but the model is trained

    def plan(self, learner: str) -> Plan | None:
        """The job that the site describes when it joins, with its optimizer and learning rate."""
        plan = self.script.plan(learner, self._sites[learner])
        if plan is None:
            return None
        return with_optimizers(plan, self._processes[learner].loop.optimizers, ceiling=math.inf)

    def training(self, learner: str) -> str:
        """The site's kind of training, such as a fine-tune, as a code from `core/scaling.py`."""
        optimizers = self._processes[learner].loop.optimizers
        return kind_of_training(self.shared.model_kind, optimizers, plan=None)

    def step(self, learner: str) -> int:
        """Take an optimizer step. Returns its number of samples, which the run counts as tokens."""
        process = self._processes[learner]
        node = self.world.learners[learner]
        loop_length = self.script.own_steps  # 0 unless the loop ends by itself
        if loop_length and node.step >= loop_length:
            return 1  # the node keeps stepping while the site leaves, but nothing is trained
        process.update_progress(node.core.state.run, node.step)
        samples = self.script.next_samples(learner, process.loop, self._sites[learner])
        if loop_length:  # the learning rate schedule follows the loop's own steps
            process.metrics = process.loop.step(samples, progress=(node.step + 0.5) / loop_length)
            process.metrics[LEARNING_RATE_METRIC] = rate_of(process.loop.optimizers[0])
            if node.step + 1 == loop_length:
                self.world.clock.after(0.0, node.finish)
        else:
            process.metrics = process.loop.step(samples, process.progress)
        # The batch size can change during a run, and the step time changes with it.
        node.spec = replace(node.spec, step_s=self.step_s(learner, len(samples)))
        self.steps[learner] += 1
        self.num_samples += len(samples)
        return len(samples)

    def metrics(self, learner: str) -> dict[str, float]:
        return self._processes[learner].metrics

    def received(self, learner: str) -> Received:
        return self.script.received(learner)

    # ------------------------------------------------------------ a site's share of a merge

    def cut(self, learner: str, fragment: int, number: int) -> None:
        # On a slow link, the syncer may have asked for a codec with fewer bits.
        fragment_state = self.world.learners[learner].core.state.holdings[fragment]
        codec = codec_of(fragment_state.cut_coding, self._settings.uplink)
        self._processes[learner].cut(fragment, number, codec)

    def upload(self, pseudo_gradient: PseudoGradient) -> bytes:
        """Give the tensor straight to the shared model. No bytes travel, so this returns none."""
        learner = pseudo_gradient.id.learner
        fragment = pseudo_gradient.fragment
        process = self._processes[learner]
        sent = process.pseudo_gradients[pseudo_gradient.id.number].clone()
        sent = self._falsify_if_dishonest(learner, fragment, sent)
        process.make_buffers_absolute_(fragment, sent)  # buffers are sent as values, not changes
        self.shared.receive(pseudo_gradient.id, sent)
        return b""

    def _falsify_if_dishonest(self, learner: str, fragment: int, honest: Tensor) -> Tensor:
        """If the site has a `sends` function, let that replace its pseudo-gradient."""
        sends = self._sites[learner].sends
        if sends is None:
            return honest
        newest = self.shared.newest(fragment)
        upload = Upload(
            pseudo_gradient=-honest,  # the caller's function uses the sign of a gradient
            model=newest.values,
            last_change=self.shared.last_change(fragment),
            version=newest.version,
            progress=self._processes[learner].progress,
            pieces=self.shared.layout.fragments[fragment].pieces,
        )
        return -sends(upload)

    def fetch(self, learner: str, fragment: int, version: int) -> None:
        self._processes[learner].fetch(fragment, version, self.shared.newest(fragment).values)

    def install(self, learner: str, order: InstallOrder) -> None:
        self._processes[learner].install(order)

    def forget(self, learner: str, fragment: int, number: int) -> None:
        self._processes[learner].pseudo_gradients.pop(number, None)

    # ------------------------------------------------------------ the syncer

    def initial(self, learner: str, fragment: int) -> str:
        """Make a site's values version 0 of a fragment. Returns a label in place of a digest."""
        self.shared.initialize(fragment, self._processes[learner].values(fragment))
        return super().initial(learner, fragment)

    def merge(self, order: Merge, bodies: dict[str, bytes]) -> str:
        """Merge, and return a label in place of the new version's digest. `bodies` isn't needed,
        because the shared model has the tensors.
        """
        merged = self.shared.merge(order)
        # The world reads these two fields of `Payload` after the merge.
        self.outliers = tuple(map(_site_of, merged.outliers))
        self.cosines = merged.cosines
        return super().merge(order, bodies)


def _site_of(pseudo_gradient_id: str) -> str:
    """The site's name in an ID such as "lab.3.1"."""
    return pseudo_gradient_id.partition(".")[0]
