"""Methods in which all learners wait for each other: data-parallel, local-step-1, DiLoCo.

* data-parallel: gradients are averaged before each optimizer step. That gives the same numbers as
  one process with the whole batch, so this is what we compute.
* data-parallel-averaged: the same run, but the model is the mean of the weights over the last H
  steps. This makes the comparison fairer, because a merge is a mean of models too.
* local-step-1: every learner makes its own optimizer step, then parameters are averaged. * DiLoCo:
  learners train alone for H steps. Then the whole model is merged, and all continue with it.

Batches, their order, learning rates, codecs and merges are the same as for the learners in the
simulator. So are the lengths of steps and the interruptions, but here an interruption of one
learner stops all of them.
"""

from __future__ import annotations

import copy
import random
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from math import fsum

import torch
from torch import Tensor, nn

from atoll.core.order import EpochOrder
from atoll.demo.trainer.data import Sources, load_batch
from atoll.demo.trainer.model import Decoder
from atoll.demo.trainer.step import build_optimizer
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.layout import Layout
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes
from in_memory import Displacement, FragmentMerger
from judging import glance, judge, part_of
from tensors import (
    GONE,
    Lane,
    TensorSettings,
    encoded,
    scheduled_step,
    train_together,
)
from training import Look, TrainingResult, TrainingSettings, dice_of

GRADIENT_CODEC: Codec = "bf16"
"""How data-parallel training and local-step-1 send a value."""


class RateLimit:
    """Keeps track of virtual time: for steps, interruptions and transfers."""

    def __init__(self, settings: TrainingSettings):
        self.settings = settings
        context, num_learners = settings.context, settings.protocol.M
        self.now_s = 0.0
        self.interruptions = 0
        self._dice = random.Random(settings.train.seed)
        self._step_s = [context.step_s_of(m, num_learners) for m in range(num_learners)]
        self._pauses = [
            context.faults.pauses(dice_of(settings.train.seed, f"island-{m}"), float(10**6))
            for m in range(num_learners)
        ]

    def steps(self, count: int) -> None:
        """All learners do `count` steps, then wait for the slowest."""
        self.now_s += max(self._one_s(m, count) for m in range(len(self._step_s)))

    def exchange(self, num_bytes: float, num_params: int) -> None:
        """Every learner sends `num_bytes` over its link, while all wait."""
        context = self.settings.context
        self.now_s += num_bytes / context.bytes_s(num_params) + context.delay_s

    def _one_s(self, learner: int, count: int) -> float:
        jitter = self.settings.context.step_jitter
        draws = (1 + jitter * (2 * self._dice.random() - 1) for _ in range(count))
        took_s = self._step_s[learner] * fsum(draws)
        pauses = self._pauses[learner]
        hit = pauses[: bisect_left(pauses, (self.now_s + took_s, 0.0))]
        del pauses[: len(hit)]
        self.interruptions += len(hit)
        return took_s + fsum(down_s for _, down_s in hit)


class Together:
    """Models that step at the same time, with their exchanges and evaluations."""

    def __init__(self, settings: TrainingSettings, sources: Sources, num_models: int):
        self.settings = settings
        self.sources = sources
        self.text = part_of(sources.held_out, settings.judged_on)
        self.numbers = TensorSettings(settings.train, num_models, 1, warm_steps=settings.warm_steps)
        self.order = EpochOrder(len(sources.train), settings.train.seed)
        self.pace = RateLimit(settings)
        warm = train_together(self.numbers, sources, self.order)
        self.models = [copy.deepcopy(warm.model) for _ in range(num_models)]
        self.optimizers = [build_optimizer(m, settings.train.optimizer) for m in self.models]
        for optimizer in self.optimizers:
            optimizer.load_state_dict(copy.deepcopy(warm.optimizer_state))
        self.lanes = [Lane(number, settings.warm_steps) for number in range(num_models)]
        self.tokens = settings.warm_tokens
        self.up_bytes = self.down_bytes = self.exchanges = 0
        self.looks: list[Look] = []

    @property
    def num_params(self) -> int:
        return self.models[0].num_params

    def step(self) -> None:
        """Every model does one step on its own part of the batch."""
        train = self.settings.train
        self.tokens += train.step_tokens
        for model, optimizer, lane in zip(self.models, self.optimizers, self.lanes, strict=True):
            batch = load_batch(self.sources.train, lane.indices(self.order, self.numbers))
            lane.step += 1
            scheduled_step(model, optimizer, batch, train, self.tokens)

    def exchange(self, up: int, down: int, *, at_once: bool = False) -> None:
        """All learners send and receive this many bytes, and wait for that."""
        num_learners = self.settings.protocol.M
        self.exchanges += 1
        self.up_bytes += num_learners * up
        self.down_bytes += num_learners * down
        self.pace.exchange(up, self.num_params)
        if not at_once:
            self.pace.exchange(down, self.num_params)

    def is_look_due(self) -> bool:
        """Whether it is time for the next evaluation."""
        due = self.settings.looks()
        return len(self.looks) < len(due) and self.tokens >= due[len(self.looks)]

    def looks_due(self, model: nn.Module) -> Iterator[Look]:
        """Evaluate the model if it is time for that, the last time on more text."""
        if self.is_look_due():
            is_last = len(self.looks) == self.settings.num_looks - 1
            self.looks.append(self._judgement(model) if is_last else self._glance(model))
            yield self.looks[-1]

    def _glance(self, model: nn.Module) -> Look:
        loss = glance(model, self.settings.train, self.text)
        return Look(self.tokens, self.tokens, self.pace.now_s, loss)

    def _judgement(self, model: nn.Module) -> Look:
        found = judge(model, self.settings.train, self.text)
        return Look(self.tokens, self.tokens, self.pace.now_s, found.loss, found.by_stretch)

    def result(self, diverged: str = "") -> TrainingResult:
        """The result. Everything that was trained counts as merged."""
        settings, time_s = self.settings, self.pace.now_s
        share = settings.train.step_tokens / settings.protocol.M
        context, num_learners = settings.context, settings.protocol.M
        able = sum(time_s / context.step_s_of(m, num_learners) * share for m in range(num_learners))
        return TrainingResult(
            tuple(self.looks),
            self.tokens,
            self.tokens,
            time_s,
            (self.tokens - settings.warm_tokens) / able,
            1.0,
            self.up_bytes,
            self.down_bytes,
            self.exchanges,
            self.pace.interruptions,
            diverged,
        )


def data_parallel(settings: TrainingSettings, sources: Sources) -> Iterator[Look | TrainingResult]:
    """One model with the whole batch, and the traffic of an all-reduce at every step."""
    run = Together(settings, sources, 1)
    return _whole(run, _in_step(run))


def data_parallel_averaged(
    settings: TrainingSettings, sources: Sources
) -> Iterator[Look | TrainingResult]:
    """The same, but it evaluates the mean of the weights over the last H steps."""
    run = Together(settings, sources, 1)
    return _whole(run, _in_step(run, settings.protocol.H))


def local_step_1(settings: TrainingSettings, sources: Sources) -> Iterator[Look | TrainingResult]:
    """Each learner has its own optimizer. Parameters are averaged at every step."""
    run = Together(settings, sources, settings.protocol.M)
    return _whole(run, _in_step(run))


def diloco(settings: TrainingSettings, sources: Sources) -> Iterator[Look | TrainingResult]:
    """All train alone for H steps, then wait for a merge of the whole model."""
    run = Together(settings, sources, settings.protocol.M)
    return _whole(run, _apart(run))


def _whole(run: Together, looks: Iterator[Look]) -> Iterator[Look | TrainingResult]:
    diverged = ""
    try:
        yield from looks
    except GONE as error:
        diverged = str(error)
    yield run.result(diverged)


def _in_step(run: Together, window: int = 1) -> Iterator[Look]:
    num_learners = run.settings.protocol.M
    ring = 2 * (num_learners - 1) / num_learners
    each_way = round(ring * encoded_bytes(GRADIENT_CODEC, run.num_params))
    recent: deque[nn.Module] = deque(maxlen=window)
    for _ in range(run.settings.warm_steps, run.settings.train.num_steps):
        run.step()
        run.pace.steps(1)
        _average(run.models)
        run.exchange(each_way, each_way, at_once=True)
        recent.append(run.models[0] if window == 1 else copy.deepcopy(run.models[0]))
        if run.is_look_due():
            yield from run.looks_due(_mean(recent))


def _apart(run: Together) -> Iterator[Look]:
    rounds = WholeRounds(run)
    step, num_steps = run.settings.warm_steps, run.settings.train.num_steps
    while step < num_steps:
        period = run.settings.protocol.period_steps(rounds.state.published.version)
        count = min(period, num_steps - step)
        for _ in range(count):
            run.step()
        step += count
        run.pace.steps(count)
        rounds.merge()
        run.exchange(rounds.up_bytes, rounds.down_bytes)
        yield from run.looks_due(run.models[0])


@torch.no_grad()
def _mean(models: Sequence[nn.Module]) -> nn.Module:
    if len(models) == 1:
        return models[0]
    mean = copy.deepcopy(models[0])
    for target, *tensors in zip(*(m.parameters() for m in (mean, *models)), strict=True):
        target.copy_(torch.stack(tensors).mean(dim=0))
    return mean


@torch.no_grad()
def _average(models: list[Decoder]) -> None:
    if len(models) == 1:
        return
    for tensors in zip(*(model.parameters() for model in models), strict=True):
        mean = torch.stack(tensors).mean(dim=0)
        for tensor in tensors:
            tensor.copy_(mean)


class WholeRounds:
    """Merges the whole model as one fragment."""

    def __init__(self, run: Together):
        self.run = run
        self.uplink, merge = run.settings.uplink, run.settings.merge
        self.layout = Layout.from_module(run.models[0], 1)
        (fragment,) = self.layout.fragments
        self.merger = FragmentMerger(fragment, merge)
        self.state = self.merger.initial(self._flat(run.models[0]))
        self.up_bytes = encoded_bytes(self.uplink, fragment.numel)
        self.down_bytes = encoded_bytes(merge.downlink_codec, fragment.numel)

    def merge(self) -> None:
        """Merge all differences, and install the new version in every model."""
        base = self.state.published.values
        parts = [
            Displacement(
                f"{number:04}", self.uplink, encoded(self.uplink, self._flat(model) - base), 1.0
            )
            for number, model in enumerate(self.run.models)
        ]
        self.state = self.merger.merge(self.state, parts).state
        for model in self.run.models:
            scatter_(self.layout, 0, self.state.published.values, tensors_of(model))

    def _flat(self, model: nn.Module) -> Tensor:
        return gather(self.layout, 0, tensors_of(model))
