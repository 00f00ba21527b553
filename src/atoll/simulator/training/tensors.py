"""The real training behind `atoll.simulate`: each site's model, and the syncer's shared model.

The simulated learners and the syncer decide what happens when, and call `RunTensors` to do it. The
model is merged one *fragment* at a time, and each merge takes these calls:

    cut       a site computes its *pseudo-gradient*: its values minus the last version it installed
    upload    the pseudo-gradient goes to the syncer
    merge     the syncer combines the sites' pseudo-gradients into the fragment's next version
    fetch     a site downloads that version
    install   the site writes it into its model, which has trained on in the meantime

A fragment's values are one flat tensor: first the parameters, and from `first_buffer` on the
buffers. `learner` is always a site's name, and `fragment` a fragment's number. A `node` is a site's
simulated learner, and `node.core.state.run` is what the syncer last told it about the run.

The sites' models stay on their device. Everything else is on the CPU, as in a real run.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor, nn

from atoll.core.effects import InstallOrder, Merge
from atoll.core.ids import PseudoGradient
from atoll.core.plans import Plan
from atoll.core.received import Received
from atoll.core.scaling import LEARNING_RATE_METRIC
from atoll.learner.optimizer_facts import kind_of_training, rate_of, with_optimizers
from atoll.learner.pretrained import was_loaded_by_name
from atoll.learner.scaled_steps import ScaledSteps, rate_ceiling
from atoll.simulator.payload import Payload
from atoll.simulator.training.loops import SCRIPTS
from atoll.simulator.training.merger import (
    EncodedPseudoGradient,
    FragmentMerger,
    FragmentState,
)
from atoll.simulator.training.own_merger import MergeFunction, OuterFunction, OwnMerger
from atoll.simulator.training.site import SimulatedSite, Upload
from atoll.simulator.training.task import Loop, Task, copy_of
from atoll.simulator.world import World
from atoll.syncer.merge_choice import choose_merging
from atoll.syncer.settings import SyncerSettings
from atoll.tensors.codecs import decode, encode
from atoll.tensors.describe import describe, tensors_of
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.layout import Layout
from atoll.tensors.merge import MergeError
from atoll.tensors.settings import Start, codec_of
from atoll.tensors.shards import num_values
from atoll.tensors.start import start_of, varied_among
from atoll.tensors.trust_records import WorkHistory


@dataclass(slots=True)
class SiteProcess:
    """Everything in the memory of a site's training process. A kill loses all of it."""

    loop: Loop
    tensors: dict[str, Tensor]
    """The model's parameters and buffers, by name."""
    progress: float = 0.0
    """The site's estimate of the run's progress, from 0 to 1."""
    run_length: int = 0
    """The run's length when `progress` was computed."""
    metrics: dict[str, float] = field(default_factory=dict)
    """What the last step has reported, such as the loss."""
    installed: dict[int, Tensor] = field(default_factory=dict)
    """For each fragment, the shared model's values in the version that was installed last."""
    fetched: dict[tuple[int, int], Tensor] = field(default_factory=dict)
    """Downloads that aren't installed yet, by fragment and version."""
    pseudo_gradients: dict[int, Tensor] = field(default_factory=dict)
    """The pseudo-gradients that the site still needs, by their serial number."""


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
        self.layout = Layout.from_module(first, settings.protocol.P)
        """How the model is split into P fragments."""
        # As in a real run, the defaults depend on whether the model is new or already trained.
        trained_tensors = varied_among(tensors_of(first))
        self._model_kind = self._classify_model(trained_tensors)
        training_kind = kind_of_training(self._model_kind, task.optimizers_of(first), plan=None)
        self.merging = choose_merging(settings, self.layout, trained_tensors, training_kind)
        """The merge rule and the outer optimizer that Atoll has chosen."""
        self.script = SCRIPTS[task.loop](task, settings)
        """Determines which samples each site trains on."""
        self.steps = dict.fromkeys(sites, 0)
        """The steps that each site has taken, in all of its processes."""
        self.num_samples = 0
        """The samples that all sites together have trained on."""
        self.states: dict[int, FragmentState] = {}
        """The shared model, by fragment."""
        self._processes: dict[str, SiteProcess] = {}
        self._uploads: dict[str, Tensor] = {}
        """The pseudo-gradients that wait to be merged, by their ID."""
        self._previous_values: dict[int, Tensor] = {}
        """Each fragment's values before its last merge, for `_falsify_if_dishonest`."""
        self._mergers = self._make_mergers(merge, outer)

    def _classify_model(self, trained_tensors: Collection[str]) -> Start:
        """Whether the first model is new, trained, or an adapter on frozen weights."""
        setting = self._settings.run.start
        num_frozen = num_values(describe(self._first_model).frozen)
        kind, _ = start_of(self.layout, trained_tensors, setting, num_frozen)
        is_pretrained = setting == "auto" and was_loaded_by_name(self._first_model)
        return "trained" if is_pretrained else kind

    def _make_mergers(
        self, merge: MergeFunction | None, outer: OuterFunction | None
    ) -> list[FragmentMerger]:
        """Create a merger for each fragment."""
        history = WorkHistory()
        settings = self.merging.settings
        fragments = self.layout.fragments
        if merge or outer:
            numbers = range(len(fragments))
            return [
                OwnMerger(self.layout, number, settings, history, merge, outer)
                for number in numbers
            ]
        return [
            FragmentMerger(each, settings, history, number) for number, each in enumerate(fragments)
        ]

    def model(self) -> nn.Module:
        """A copy of the shared model, as it is now."""
        model = copy_of(self._first_model)
        tensors = tensors_of(model)
        for fragment, state in self.states.items():
            scatter_(self.layout, fragment, state.published.values, tensors)
        return model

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

    def _values_at(self, learner: str, fragment: int) -> Tensor:
        """A fragment's flat values in a site's model."""
        return gather(self.layout, fragment, self._processes[learner].tensors).cpu()

    # ------------------------------------------------------------ a site's training

    def start(self, learner: str) -> None:
        """Give a site's new process a copy of the first model, and fresh optimizers.

        As in a real run, a hook on each optimizer scales its learning rate as the syncer says.
        """
        node = self.world.learners[learner]
        model = copy_of(self._first_model)
        loop = Loop(self._task, model, self._samples_of(learner))
        self._processes[learner] = SiteProcess(loop, tensors_of(model))
        self.script.start(learner, self._sites[learner], lambda: node.core.state.run)
        is_scaled_automatically = self._settings.run.rate_factor == "auto"
        max_learning_rate = rate_ceiling(self.layout) if is_scaled_automatically else math.inf
        has_run_begun = any(state.version > 0 for state in self.states.values())
        for optimizer in loop.optimizers:
            scaling = ScaledSteps(optimizer, lambda: node.core.state.run.scaling, max_learning_rate)
            scaling.hook()
            if has_run_begun:
                scaling.warm_up()  # the optimizer has no statistics yet, but the model is trained

    def plan(self, learner: str) -> Plan | None:
        """The job that the site describes when it joins, with its optimizer and learning rate."""
        plan = self.script.plan(learner, self._sites[learner])
        if plan is None:
            return None
        return with_optimizers(plan, self._processes[learner].loop.optimizers, ceiling=math.inf)

    def training(self, learner: str) -> str:
        """The site's kind of training, as a code from `core/scaling.py`."""
        optimizers = self._processes[learner].loop.optimizers
        return kind_of_training(self._model_kind, optimizers, plan=None)

    def step(self, learner: str) -> int:
        """Take an optimizer step. Returns its number of samples, which the run counts as tokens."""
        process = self._processes[learner]
        node = self.world.learners[learner]
        loop_length = self.script.own_steps  # 0 unless the loop ends by itself
        if loop_length and node.step >= loop_length:
            return 1  # the node keeps stepping while the site leaves, but nothing is trained
        self._update_progress(learner)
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

    def _update_progress(self, learner: str) -> None:
        """Estimate the run's progress at a site, like `Learner.progress`.

        The site's steps since the syncer's last report are added to both the work done and the
        run's length: after 600 of 1,000 steps and 50 more of its own, the progress is 650 / 1,050.
        """
        process = self._processes[learner]
        node = self.world.learners[learner]
        reported = node.core.state.run
        # `done` is the run's progress up to this site's step `done_step`. Each later step adds
        # `step_share` to it. Both are fractions of the run's length, which is `budget`.
        unreported_share = max(0, node.step - reported.done_step) * reported.step_share
        estimate = (reported.done + unreported_share) / (1 + unreported_share)
        # Progress only goes back if the run's length has changed.
        minimum = process.progress if reported.budget == process.run_length else 0.0
        process.progress = max(minimum, estimate)
        process.run_length = reported.budget

    def metrics(self, learner: str) -> dict[str, float]:
        return self._processes[learner].metrics

    def received(self, learner: str) -> Received:
        """What the site's loop has observed about the batches that its model received."""
        return self.script.received(learner)

    # ------------------------------------------------------------ a site's share of a merge

    def cut(self, learner: str, fragment: int, number: int) -> None:
        """Compute pseudo-gradient `number`, with the rounding that its compression causes."""
        process = self._processes[learner]
        # On a slow link, the syncer may have asked for a codec with fewer bits.
        coding = self.world.learners[learner].core.state.holdings[fragment].cut_coding
        codec = codec_of(coding, self._settings.uplink)
        change = self._values_at(learner, fragment) - process.installed[fragment]
        num_params = self.layout.fragments[fragment].first_buffer  # buffers aren't compressed
        try:
            change[:num_params] = decode(codec, encode(codec, change[:num_params]), num_params)
        except ValueError as error:
            raise MergeError(f"the model at {learner} has infinite or NaN values") from error
        process.pseudo_gradients[number] = change

    def upload(self, pseudo_gradient: PseudoGradient) -> bytes:
        """Keep the pseudo-gradient for `merge`. No bytes have to travel, so this returns none."""
        learner = pseudo_gradient.id.learner
        fragment = pseudo_gradient.fragment
        process = self._processes[learner]
        sent = process.pseudo_gradients[pseudo_gradient.id.number].clone()
        sent = self._falsify_if_dishonest(learner, fragment, sent)
        num_params = self.layout.fragments[fragment].first_buffer
        # Buffers are sent as their values, not as a difference.
        sent[num_params:] += process.installed[fragment][num_params:]
        self._uploads[str(pseudo_gradient.id)] = sent
        return b""

    def _falsify_if_dishonest(self, learner: str, fragment: int, honest: Tensor) -> Tensor:
        """If the site has a `sends` function, let that replace its pseudo-gradient."""
        sends = self._sites[learner].sends
        if sends is None:
            return honest
        shared = self.states[fragment].published
        upload = Upload(
            pseudo_gradient=-honest,  # the caller's function uses the sign of a gradient
            model=shared.values,
            last_change=shared.values - self._previous_values.get(fragment, shared.values),
            version=shared.version,
            progress=self._processes[learner].progress,
            pieces=self.layout.fragments[fragment].pieces,
        )
        return -sends(upload)

    def fetch(self, learner: str, fragment: int, version: int) -> None:
        self._processes[learner].fetched[fragment, version] = self.states[fragment].published.values

    def install(self, learner: str, order: InstallOrder) -> None:
        """Write a downloaded version into a site's model.

        With the rule "set", it replaces the site's values. With "keep", the site's unmerged work is
        added to the parameters: its change since the last install, less what the version contains.
        """
        process = self._processes[learner]
        fragment = order.fragment
        published = process.fetched.pop((fragment, order.version))
        values = published.clone()
        if order.rule == "keep":
            unmerged = self._values_at(learner, fragment) - process.installed[fragment]
            if order.scale:  # 0 if the version contains no pseudo-gradient of this site
                merged_work = process.pseudo_gradients[order.merged_number]
                unmerged -= order.scale * merged_work
            num_params = self.layout.fragments[fragment].first_buffer
            values[:num_params] += unmerged[:num_params]
        scatter_(self.layout, fragment, values, process.tensors)
        process.installed[fragment] = published

    def forget(self, learner: str, fragment: int, number: int) -> None:
        self._processes[learner].pseudo_gradients.pop(number, None)

    # ------------------------------------------------------------ the syncer

    def initial(self, learner: str, fragment: int) -> str:
        """Make a site's values version 0 of a fragment. Returns a label in place of a digest."""
        self.states[fragment] = self._mergers[fragment].initial(self._values_at(learner, fragment))
        return super().initial(learner, fragment)

    def merge(self, order: Merge, bodies: dict[str, bytes]) -> str:
        """Merge the uploads that `order.terms` lists with their weights.

        `bodies` isn't needed, because `upload` has kept the tensors. Returns a label in place
        of the new version's digest.
        """
        steps_per_round = self._settings.protocol.interval_steps(order.version - 1)
        has_data_shares = bool(order.leads)  # only set if the sites have different datasets
        pseudo_gradients = [
            EncodedPseudoGradient(
                name=str(term.pseudo_gradient.id),
                codec="fp32",  # `cut` has already applied the compression's rounding
                payload=encode("fp32", self._uploads.pop(str(term.pseudo_gradient.id))),
                weight=term.weight,
                scale=term.scale,
                rounds=term.pseudo_gradient.steps / steps_per_round,
                is_guest=term.is_guest,
                has_share=has_data_shares,
            )
            for term in order.terms
        ]
        state = self.states[order.fragment]
        merged = self._mergers[order.fragment].merge(state, pseudo_gradients, order.coding)
        self._previous_values[order.fragment] = state.published.values
        self.states[order.fragment] = merged.state
        # A pseudo-gradient's ID begins with its site's name and a dot.
        self.outliers = tuple(name.partition(".")[0] for name in merged.outliers)
        self.cosines = merged.cosines
        return super().merge(order, bodies)
