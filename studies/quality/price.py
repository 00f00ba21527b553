"""What a merge rule costs the syncer, and how much it improves the loss: to choose `SHARE`.

    python studies/quality/price.py            # about ten minutes of one core

It prints the CPU time for a matrix of 4096 x 11008, and the held-out loss of eight learners that
step at the same time (0.1 million parameters, 1,000 steps, one seed, the text for tuning). To be
fast, all learners are one batched program without jitter, codecs or failures. `study.py` then
measures the chosen rule properly.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call, grad_and_value, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from atoll.core.order import EpochOrder
from atoll.tensors.flat import gather
from atoll.tensors.isotropic import isotropic
from atoll.tensors.layout import Layout
from atoll.train.data import TokenSource, load_batch, load_sources
from atoll.train.model import build_model
from atoll.train.settings import ModelSettings
from atoll.train.step import learning_rate_at
from configuration import BATCH_SIZE, NUM_STEPS, decoupled
from in_memory import mergers_of
from judging import part_of
from tables import TUNING_SEEDS

NUM_LEARNERS = 8
TAU = 2
MATRIX = (4096, 11008)

Rule = Callable[[Tensor], Tensor]
Tensors = Mapping[str, Tensor]


def equal(matrix: Tensor) -> Tensor:
    """Set all singular values to their mean."""
    u, strengths, v = torch.linalg.svd(matrix.float(), full_matrices=False)
    found: Tensor = u @ v * strengths.mean()
    return found.bfloat16()


def leading(share: int) -> Rule:
    """Treat one in `share` directions separately, even in small matrices."""
    return lambda matrix: isotropic(matrix, -(-min(matrix.shape) // share))


RULES: Mapping[str, Rule] = {
    "mean": lambda matrix: matrix,
    **{f"one direction in {share}": leading(share) for share in (16, 8, 4, 2)},
    "every direction (SVD)": equal,
}


def main() -> int:
    """Print a line for each rule on the command line, or for all rules."""
    torch.set_num_threads(1)
    torch.set_float32_matmul_precision("medium")
    for name in sys.argv[1:] or RULES:
        took = "" if name.startswith("every") else f"{core_s(RULES[name]):.1f} s"
        print(f"| {name} | {took} | {Lockstep(RULES[name]).run():.4f} |", flush=True)
    return 0


def core_s(rule: Rule) -> float:
    """CPU seconds of a rule: the best of three runs."""
    generator = torch.Generator().manual_seed(0)
    left, right = (torch.randn(side, 64, generator=generator) for side in MATRIX)
    matrix = (torch.randn(MATRIX, generator=generator) + left @ right.T).bfloat16()
    times_s = []
    for _ in range(3):
        began_s = time.thread_time()
        rule(matrix)
        times_s.append(time.thread_time() - began_s)
    return min(times_s)


class Lockstep:
    """Eight learners that step together. Every tensor has an additional dimension for them."""

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        settings = decoupled(NUM_LEARNERS).training
        self.train, self.protocol = settings.train, settings.protocol
        self.sources = load_sources(self.train.data, self.train.model.context)
        shape = ModelSettings.preset("tiny", context=self.train.model.context)
        model = build_model(shape, TUNING_SEEDS[0])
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

        def loss(tensors: Tensors, inputs: Tensor, targets: Tensor) -> Tensor:
            found: Tensor = functional_call(model, dict(tensors), (inputs, targets))[1]
            return found

        self.gradients = torch.compile(vmap(grad_and_value(loss)), dynamic=False)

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
        order = EpochOrder(len(self.sources.train), TUNING_SEEDS[0])
        due = [self.protocol.first_offset_steps(number) for number in range(self.protocol.P)]
        installs: dict[int, list[int]] = {}
        for step in range(1, NUM_STEPS + 1):
            places = range((step - 1) * BATCH_SIZE, step * BATCH_SIZE)
            gradients, _ = self._look(self.sources.train, map(order.at, places))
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
        text = part_of(self.sources.held_out, "tuning")
        starts = range(0, len(text) - BATCH_SIZE, BATCH_SIZE)
        losses = [self._look(text, range(at, at + BATCH_SIZE))[1].mean() for at in starts]
        return float(torch.stack(losses).mean())

    def _look(self, source: TokenSource, places: Iterable[int]) -> tuple[dict[str, Tensor], Tensor]:
        """Gradients and losses of every learner, each on its part of the windows."""
        batch = load_batch(source, places)
        shape = (NUM_LEARNERS, -1, self.train.model.context)
        parts = [each.reshape(shape) for each in (batch.inputs, batch.targets)]
        with torch.no_grad(), sdpa_kernel(SDPBackend.MATH):
            found: tuple[dict[str, Tensor], Tensor] = self.gradients(self.tensors, *parts)
        return found

    def _clip(self, gradients: Tensors) -> None:
        squares = sum(each.flatten(1).square().sum(1) for each in gradients.values())
        factors = (self.train.step.clip_norm / torch.as_tensor(squares).sqrt()).clamp(max=1.0)
        for name, each in gradients.items():
            self.tensors[name].grad = each * factors.view(-1, *[1] * (each.dim() - 1))

    def _merge(self, number: int) -> None:
        base, parts = self.bases[number], []
        for piece in self.layout.fragments[number].pieces:
            rows = self.tensors[piece.name][:, piece.row_start : piece.row_stop].flatten(1)
            mean = (rows - base[piece.offset : piece.stop]).mean(0).bfloat16()
            if piece.kind == "matrix":
                mean = self.rule(mean.view(piece.row_stop - piece.row_start, -1))
            parts.append(mean.flatten())
        merger = self.mergers[number]
        self.states[number] = merger.apply(self.states[number], torch.cat(parts))

    def _install(self, number: int) -> None:
        self.bases[number] = self.states[number].published.values
        for piece in self.layout.fragments[number].pieces:
            rows = self.tensors[piece.name][:, piece.row_start : piece.row_stop]
            rows.copy_(self.bases[number][piece.offset : piece.stop].view(rows.shape[1:]))


if __name__ == "__main__":
    sys.exit(main())
