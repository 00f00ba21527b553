"""The tensors of a simulated run: a real model with real gradients and merges, in virtual time.

All learners are in one process. The cores decide what happens. This module calculates it, exactly
as separate learners and a syncer would. The same seed always gives the same numbers.

Step k of learner m trains on part m of batch k. So runs with any number of learners train on the
same data, and so does data-parallel training.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
from torch import Tensor, nn

from atoll.core.effects import InstallOrder, Merge
from atoll.core.ids import Cut
from atoll.core.order import EpochOrder
from atoll.demo.trainer.data import Batch, Sources, load_batch
from atoll.demo.trainer.model import Decoder, build_model
from atoll.demo.trainer.settings import TrainSettings
from atoll.demo.trainer.step import build_optimizer, learning_rate_at, set_learning_rate, train_step
from atoll.simulator.payload import Payload
from atoll.tensors.codecs import decode, encode
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.layout import Layout
from atoll.tensors.merge import MergeError
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.settings import Codec, MergeSettings, codec_of
from in_memory import Displacement, FragmentState, mergers_of, receive_
from judging import Diverged

VERSIONS_KEPT = 9


GONE = (Diverged, MergeError)
"""Errors of a run that has diverged."""


@dataclass(frozen=True, slots=True)
class Restart:
    """How the optimizer starts after a learner was killed."""

    has_peer_state: bool = False
    """Whether it gets the state of the learner with the most steps, at once and without traffic."""
    rewarm_steps: int = 0
    """Otherwise, the learning rate rises from 0 over this many steps."""


@dataclass(frozen=True, slots=True)
class TensorSettings:
    """The settings for the tensors of a simulated run."""

    train: TrainSettings
    """Here `batch_size` is that of all learners together."""
    num_learners: int
    num_fragments: int
    merge: MergeSettings = field(default_factory=MergeSettings)
    uplink_codec: Codec = "bf16"
    warm_steps: int = 0
    """Steps of data-parallel training before version 0."""
    restart: Restart = field(default_factory=Restart)

    def __post_init__(self) -> None:
        if self.train.batch_size % self.num_learners:
            raise ValueError(
                f"batch_size {self.train.batch_size} is for {self.num_learners} learners together: "
                f"make it a multiple of {self.num_learners}"
            )

    @property
    def share(self) -> int:
        """Windows per step of one learner."""
        return self.train.batch_size // self.num_learners


@dataclass(slots=True)
class Lane:
    """Where a learner is in the common data. A new process of that learner continues there."""

    number: int
    step: int

    def indices(self, order: EpochOrder, settings: TensorSettings) -> list[int]:
        """The windows for the next step."""
        first = self.step * settings.train.batch_size + self.number * settings.share
        return [order.at(first + offset) for offset in range(settings.share)]


@dataclass(slots=True)
class Learner:
    """The model of one learner, and the copies that its driver would keep."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    tensors: Mapping[str, Tensor]
    bases: dict[int, Tensor] = field(default_factory=dict)
    fetched: dict[int, dict[int, Tensor]] = field(default_factory=dict)
    cuts: dict[tuple[int, int], Tensor] = field(default_factory=dict)
    idle_tokens: int = 0
    """Tokens that the cores counted, but that weren't trained because the budget was used up."""
    rewarm_steps: int = 0
    """The learning rate rises over this many steps."""
    num_steps: int = 0
    idle_at: dict[tuple[int, int], int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class WarmStart:
    """A model trained data-parallel for a while, and its optimizer's state."""

    model: Decoder
    optimizer_state: dict[str, Any]


class TensorPayload(Payload):
    """Does the calculations for a simulated run."""

    def __init__(self, settings: TensorSettings, sources: Sources):
        super().__init__(settings.train.step_tokens)
        self.settings = settings
        self.sources = sources
        self.order = EpochOrder(len(sources.train), settings.train.seed)
        self.trained_tokens = settings.warm_steps * settings.train.step_tokens
        self.trained_in: dict[str, int] = {}
        self.losses: list[tuple[int, str, float]] = []
        self.lanes: dict[str, Lane] = {}
        self.learners: dict[str, Learner] = {}
        self.first = train_together(settings, sources, self.order)
        self.layout = Layout.from_module(self.first.model, settings.num_fragments)
        self.mergers = mergers_of(self.layout.fragments, settings.merge)
        self.states: dict[int, FragmentState] = {}
        self.versions: dict[int, dict[int, Tensor]] = {}
        self.merged = [0] * settings.num_fragments

    def merged_tokens(self) -> int:
        """Merged tokens: the mean over all fragments, weighted by their size."""
        sizes = [each.numel for each in self.layout.fragments]
        weighed = sum(size * tokens for size, tokens in zip(sizes, self.merged, strict=True))
        return self.settings.warm_steps * self.settings.train.step_tokens + weighed // sum(sizes)

    # ------------------------------------------------------------ a learner's side

    def start(self, learner: str) -> None:
        """A process starts. Only a learner's first one gets the optimizer of the warm start."""
        model = copy.deepcopy(self.first.model)
        optimizer = build_optimizer(model, self.settings.train.optimizer)
        me = Learner(model, optimizer, tensors_of(model))
        if learner not in self.lanes:
            self.lanes[learner] = Lane(len(self.lanes), self.settings.warm_steps)
            optimizer.load_state_dict(copy.deepcopy(self.first.optimizer_state))
        elif self.settings.restart.has_peer_state and self.learners:
            peer = max(self.learners.values(), key=lambda each: each.num_steps)
            optimizer.load_state_dict(copy.deepcopy(peer.optimizer.state_dict()))
        else:
            me.rewarm_steps = self.settings.restart.rewarm_steps
        self.learners[learner] = me

    def stop(self, learner: str) -> None:
        """The process is gone, with its copies."""
        del self.learners[learner]

    def step(self, learner: str) -> int:
        """Do a step on the learner's own data, unless the budget is used up.

        During the last rounds, learners make steps without training, so that all methods train
        exactly the same number of tokens.
        """
        me, lane, train = self.learners[learner], self.lanes[learner], self.settings.train
        tokens = self.settings.share * train.model.context
        if self.trained_tokens >= train.budget_tokens:
            me.idle_tokens += tokens
            return tokens
        batch = load_batch(self.sources.train, lane.indices(self.order, self.settings))
        lane.step += 1
        self.trained_tokens += tokens
        me.num_steps += 1
        factor = min(1.0, me.num_steps / me.rewarm_steps) if me.rewarm_steps else 1.0
        loss = scheduled_step(me.model, me.optimizer, batch, train, self.trained_tokens, factor)
        self.losses.append((self.trained_tokens, learner, loss))
        return tokens

    def cut(self, learner: str, fragment: int, number: int) -> None:
        """Copy the difference between the model and its base."""
        me = self.learners[learner]
        now = gather(self.layout, fragment, me.tensors)
        me.cuts[fragment, number] = now - me.bases[fragment]
        me.idle_at[fragment, number] = me.idle_tokens

    def upload(self, cut: Cut) -> bytes:
        """Encode a cut. The learner keeps what the syncer will decode, for the install."""
        me, key = self.learners[cut.id.learner], (cut.fragment, cut.id.number)
        codec = codec_of(cut.coding, self.settings.uplink_codec)
        payload = encoded(codec, me.cuts[key])
        me.cuts[key] = decode(codec, payload, me.cuts[key].numel())
        self.trained_in[name_of(cut)] = max(0, cut.tokens - me.idle_at[key])
        return bytes(byte_view(payload))

    def fetch(self, learner: str, fragment: int, version: int) -> None:
        """Give the learner a published version."""
        kept = self.learners[learner].fetched.setdefault(fragment, {})
        kept[version] = self.versions[fragment][version]

    def install(self, learner: str, order: InstallOrder) -> None:
        """Install a version in the model, by the receipt rule of the order."""
        me, fragment = self.learners[learner], order.fragment
        published, accepted = me.fetched[fragment].pop(order.version), None
        if order.scale:
            accepted = me.cuts[fragment, order.merged_cut] * order.scale
        base = me.bases.get(fragment)
        theta = gather(self.layout, fragment, me.tensors)
        receive_(theta, order.rule, published, base, accepted)
        scatter_(self.layout, fragment, theta, me.tensors)
        me.bases[fragment] = published
        me.fetched[fragment] = {v: t for v, t in me.fetched[fragment].items() if v > order.version}

    def forget(self, learner: str, fragment: int, number: int) -> None:
        """The copies for a cut are no longer needed."""
        self.learners[learner].cuts.pop((fragment, number), None)
        self.learners[learner].idle_at.pop((fragment, number), None)

    # ------------------------------------------------------------ the syncer's side

    def initial(self, learner: str, fragment: int) -> str:
        """Make version 0 from this learner's parameters."""
        theta = gather(self.layout, fragment, self.learners[learner].tensors)
        self._keep(fragment, self.mergers[fragment].initial(theta))
        return self.states[fragment].published.digest

    def merge(self, order: Merge, contributions: dict[str, bytes]) -> str:
        """Merge the contributions, and publish the result."""
        parts = [
            Displacement(
                str(part.cut.id),
                codec_of(part.cut.coding, self.settings.uplink_codec),
                contributions[name_of(part.cut)],
                part.weight,
                part.scale,
                is_guest=part.is_guest,
            )
            for part in order.contributions
        ]
        for part in order.contributions:
            self.merged[order.fragment] += self.trained_in.pop(name_of(part.cut))
        self.mergers[order.fragment].follow(order)
        merged = self.mergers[order.fragment].merge(self.states[order.fragment], parts)
        self._keep(order.fragment, merged.state)
        self.outliers = tuple(name.partition(".")[0] for name in merged.outliers)
        return merged.state.published.digest

    def published(self) -> nn.Module:
        """A model with the published parameters."""
        model = copy.deepcopy(self.first.model)
        for fragment, state in self.states.items():
            scatter_(self.layout, fragment, state.published.values, tensors_of(model))
        return model

    def _keep(self, fragment: int, state: FragmentState) -> None:
        self.states[fragment] = state
        kept = self.versions.setdefault(fragment, {})
        kept[state.version] = state.published.values
        for version in [v for v in kept if v <= state.version - VERSIONS_KEPT]:
            del kept[version]


# ---------------------------------------------------------------- shared by all methods


def name_of(cut: Cut) -> str:
    """A unique name for a contribution."""
    return f"{cut.id}/{cut.fragment}"


def scheduled_step(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batch: Batch,
    train: TrainSettings,
    trained_tokens: int,
    factor: float = 1.0,
) -> float:
    """Do a step with the learning rate for `trained_tokens`, which include this step."""
    progress = min(1.0, trained_tokens / train.budget_tokens)
    set_learning_rate(optimizer, factor * learning_rate_at(progress, train.optimizer))
    return float(train_step(model, optimizer, batch, train.step))


def encoded(codec: Codec, displacement: Tensor) -> Tensor:
    """Encode a difference. Raises Diverged if its values aren't finite."""
    try:
        return encode(codec, displacement)
    except ValueError as error:
        raise Diverged(f"a difference can't be encoded: {error}") from error


def train_together(settings: TensorSettings, sources: Sources, order: EpochOrder) -> WarmStart:
    """The initial model of this seed, after `warm_steps` steps of data-parallel training."""
    train = settings.train
    model = build_model(train.model, train.seed)
    optimizer = build_optimizer(model, train.optimizer)
    for step in range(settings.warm_steps):
        places = range(step * train.batch_size, (step + 1) * train.batch_size)
        batch = load_batch(sources.train, map(order.at, places))
        scheduled_step(model, optimizer, batch, train, (step + 1) * train.step_tokens)
    return WarmStart(model, optimizer.state_dict())
