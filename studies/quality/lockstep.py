"""Eight learners that step at the same time, as one batched program.

The codecs and the merges are real, but there is no jitter and nothing fails. With 0.1 million
parameters and 1,000 steps, a run takes two minutes. So this is for trying out merges; `study.py`
measures the chosen ones properly.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call, grad_and_value, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from atoll.core.order import EpochOrder
from atoll.demo.trainer.data import load_batch, load_sources
from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.settings import ModelSettings
from atoll.demo.trainer.step import learning_rate_at
from atoll.tensors.codecs import encode
from atoll.tensors.flat import gather
from atoll.tensors.layout import Layout
from configuration import BATCH_SIZE, NUM_STEPS, decoupled
from in_memory import Displacement, FragmentMerger, FragmentState, mergers_of
from judging import part_of
from tables import TUNING_SEEDS

NUM_LEARNERS = 8
TAU = 2

Tensors = Mapping[str, Tensor]
Merge = Callable[[FragmentMerger, FragmentState, Tensor], FragmentState]
"""Makes a fragment's next state from the learners' changes, one in each row."""


def merged(merger: FragmentMerger, state: FragmentState, changes: Tensor) -> FragmentState:
    """The merge of a real run."""
    parts = [
        Displacement(f"learner-{number}", "int4", encode("int4", change), 1.0)
        for number, change in enumerate(changes)
    ]
    return merger.merge(state, parts).state


@cache
def _gradients_of(shape: ModelSettings) -> Callable[..., dict[str, Tensor]]:
    """The gradients of all learners at once. Compiling takes a while, so all runs share it."""
    model = build_model(shape, 0)

    def loss(tensors: Tensors, inputs: Tensor, targets: Tensor) -> Tensor:
        found: Tensor = functional_call(model, dict(tensors), (inputs, targets))[1]
        return found

    compiled = torch.compile(vmap(grad_and_value(loss)), dynamic=False)
    return lambda *arguments: compiled(*arguments)[0]


class Lockstep:
    """One run. Every tensor has an additional dimension for the learners. `tables` are tables of
    a run file.
    """

    def __init__(self, how: Merge = merged, seed: int = TUNING_SEEDS[0], **tables: Any) -> None:
        self.merge, self.seed = how, seed
        settings = decoupled(NUM_LEARNERS, **tables).training
        self.train, self.protocol = settings.train, settings.protocol
        self.sources = load_sources(self.train.data, self.train.model.context)
        shape = ModelSettings.preset("tiny", context=self.train.model.context)
        model = build_model(shape, seed)
        first = {name: each.detach() for name, each in model.named_parameters()}
        self.tensors = {
            name: each.repeat(NUM_LEARNERS, *[1] * each.dim()) for name, each in first.items()
        }
        self.layout = Layout.from_module(model, self.protocol.P)
        self.mergers = mergers_of(self.layout.fragments, settings.merge)
        self.states = [
            merger.initial(gather(self.layout, number, first))
            for number, merger in enumerate(self.mergers)
        ]
        self.bases = [state.published.values for state in self.states]
        self.model, self.gradients = model, _gradients_of(shape)

    def run(self) -> float:
        """The held-out loss at the end."""
        decayed = [each for each in self.tensors.values() if each.dim() > 2]
        vectors = [each for each in self.tensors.values() if each.dim() == 2]
        inner = self.train.optimizer
        groups: list[dict[str, Any]] = [
            {"params": decayed},
            {"params": vectors, "weight_decay": 0.0},
        ]
        betas = (inner.beta1, inner.beta2)
        adamw = torch.optim.AdamW(groups, betas=betas, weight_decay=inner.weight_decay, fused=True)
        order = EpochOrder(len(self.sources.train), self.seed)
        due = [self.protocol.first_offset_steps(number) for number in range(self.protocol.P)]
        installs: dict[int, list[int]] = {}
        for step in range(1, NUM_STEPS + 1):
            places = range((step - 1) * BATCH_SIZE, step * BATCH_SIZE)
            gradients = self._gradients(map(order.at, places))
            self._clip(gradients)
            for group in adamw.param_groups:
                group["lr"] = learning_rate_at(step / NUM_STEPS, inner)
            adamw.step()
            for number in installs.pop(step, []):
                self._install(number)
            for number in [each for each, at in enumerate(due) if at == step < NUM_STEPS]:
                self._merge(number)
                installs.setdefault(step + TAU, []).append(number)
                due[number] += self.protocol.period_steps(self.states[number].version)
        for number in [each for later in installs.values() for each in later]:
            self._install(number)
        for number in range(self.protocol.P):
            self._merge(number)
            self._install(number)
        return self._held_out_loss()

    @torch.no_grad()
    def _held_out_loss(self) -> float:
        text = part_of(self.sources.held_out, "tuning")
        first, losses = {name: each[0] for name, each in self.tensors.items()}, []
        for start in range(0, len(text) - BATCH_SIZE, BATCH_SIZE):
            batch = load_batch(text, range(start, start + BATCH_SIZE))
            losses.append(functional_call(self.model, first, (batch.inputs, batch.targets))[1])
        return float(torch.stack(losses).mean())

    def _gradients(self, places: Iterable[int]) -> dict[str, Tensor]:
        """The gradients of every learner, each on its part of the windows."""
        batch = load_batch(self.sources.train, places)
        shape = (NUM_LEARNERS, -1, self.train.model.context)
        parts = [each.reshape(shape) for each in (batch.inputs, batch.targets)]
        with torch.no_grad(), sdpa_kernel(SDPBackend.MATH):
            return self.gradients(self.tensors, *parts)

    def _clip(self, gradients: Tensors) -> None:
        squares = sum(each.flatten(1).square().sum(1) for each in gradients.values())
        factors = (self.train.step.clip_norm / torch.as_tensor(squares).sqrt()).clamp(max=1.0)
        for name, each in gradients.items():
            self.tensors[name].grad = each * factors.view(-1, *[1] * (each.dim() - 1))

    def _merge(self, number: int) -> None:
        pieces = self.layout.fragments[number].pieces
        rows = [self.tensors[p.name][:, p.row_start : p.row_stop].flatten(1) for p in pieces]
        changes = torch.cat(rows, 1) - self.bases[number]
        self.states[number] = self.merge(self.mergers[number], self.states[number], changes)

    def _install(self, number: int) -> None:
        self.bases[number] = self.states[number].published.values
        for piece in self.layout.fragments[number].pieces:
            rows = self.tensors[piece.name][:, piece.row_start : piece.row_stop]
            rows.copy_(self.bases[number][piece.offset : piece.stop].view(rows.shape[1:]))
