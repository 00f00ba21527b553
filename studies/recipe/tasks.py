"""New models to pre-train: a decoder on English text, and two small CNNs."""

from __future__ import annotations

import functools
import random
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, silu
from torch.optim import SGD, AdamW, Optimizer

import atoll
from atoll.demo.trainer.model import build_model, rotary_tables
from atoll.demo.trainer.settings import ModelSettings, OptimizerSettings
from atoll.demo.trainer.step import build_optimizer
from own_data.tasks import Mlp, Problem, cached

CONTEXT, NUM_HELD, VOCABULARY, NUM_EXPERTS = 64, 1000, 2048, 8
WARMUP, COOLDOWN = 0.05, 0.2


@functools.cache
def english() -> tuple[Tensor, Tensor]:
    """WordNet's definitions as samples, one per row of tokens: for training, and held out."""
    rows = cached("English", _encode_english).long().unfold(0, CONTEXT + 1, CONTEXT)
    return rows[NUM_HELD:], rows[:NUM_HELD]


def _encode_english() -> Tensor:
    from tokenizers import ByteLevelBPETokenizer

    files = sorted(Path("/usr/share/wordnet").glob("data.*"))
    assert files, "the text needs `apt install wordnet-base`"
    lines = [line for file in files for line in file.read_text().splitlines()]
    texts = [line.partition("| ")[2].strip() + "\n" for line in lines if "| " in line]
    random.Random(0).shuffle(texts)
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts, VOCABULARY, show_progress=False)
    ids = [token for text in tokenizer.encode_batch(texts) for token in text.ids]
    return torch.tensor(ids, dtype=torch.int16)


class Experts(nn.Module):
    """Each token goes to two of eight experts, whose matrices are stacked as in transformers. At
    this size, it is faster to compute all of them.
    """

    def __init__(self, width: int) -> None:
        super().__init__()
        self.router = nn.Linear(width, NUM_EXPERTS, bias=False)
        self.gate_up = nn.Parameter(torch.randn(NUM_EXPERTS, 2 * width, width) / width**0.5)
        self.down = nn.Parameter(torch.randn(NUM_EXPERTS, width, width) / width**0.5 / 2)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """The output, and Switch Transformer's loss for balancing the experts."""
        chances = self.router(x).softmax(-1)
        is_chosen = chances >= chances.topk(2).values[..., 1:]
        gates = chances * is_chosen / (chances * is_chosen).sum(-1, keepdim=True)
        gate, up = torch.einsum("btw,ehw->bteh", x, self.gate_up).chunk(2, -1)
        output = torch.einsum("bteh,ewh->btw", silu(gate) * up * gates[..., None], self.down)
        return output, NUM_EXPERTS * is_chosen.float().mean((0, 1)) @ chances.mean((0, 1))


def _loss(model: Any, rows: Tensor, balance: float = 0.01) -> Tensor:
    """`balance` is the factor for the experts' loss."""
    trunk, loss = model.model, torch.zeros(())
    x, tables = (
        trunk.embed_tokens(rows[:, :-1]),
        rotary_tables(CONTEXT, model.settings, rows.device),
    )
    for layer in trunk.layers:
        x = x + layer.self_attn(layer.input_layernorm(x), tables)
        output = layer.mlp(layer.post_attention_layernorm(x))
        if isinstance(layer.mlp, Experts):
            output, imbalance = output
            loss = loss + balance * imbalance
        x = x + output
    return loss + cross_entropy(model.lm_head(trunk.norm(x)).flatten(0, 1), rows[:, 1:].flatten())


def _orthogonalized(update: Tensor, abc: tuple[float, ...], num_steps: int, eps: float) -> Tensor:
    """Muon's Newton-Schulz iteration in fp32. torch's, in bf16, is 20 times slower on a CPU."""
    if update.shape[0] > update.shape[1]:
        return _orthogonalized(update.T, abc, num_steps, eps).T
    a, b, c = abc
    x: Tensor = update / update.norm().clamp(min=eps)
    for _ in range(num_steps):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x


torch.optim._muon._zeropower_via_newtonschulz = _orthogonalized  # type: ignore[assignment]  # noqa: SLF001
compiled_loss = torch.compile(_loss, dynamic=False)


@dataclass
class Decoder(Problem):
    """Atoll's Llama-style decoder with two layers, a BPE vocabulary, the customary betas, and a
    warmup-stable-decay schedule. In 2,000 steps it reads no sample twice.
    """

    optimizer: Literal["adamw", "muon"] = "adamw"
    width: int = 64
    budget_steps: int = 2000
    is_tied: bool = True
    has_experts: bool = False
    peak_rate: float = 0.0
    batch_size, betas = 8, (0.9, 0.95)

    def __post_init__(self) -> None:
        specials = {
            "Muon": self.optimizer == "muon",
            f"{self.budget_steps} steps": self.budget_steps != Decoder.budget_steps,
            "untied": not self.is_tied,
            "experts": self.has_experts,
        }
        self.name = ", ".join([f"width {self.width}", *filter(specials.get, specials)])

    def task(self, **changes: Any) -> atoll.Task:
        self.rows, self.held_out = english()
        self.parts = torch.zeros(len(self.rows))
        return super().task(**changes)

    def model(self) -> nn.Module:
        heads = self.width // 32
        shape = ModelSettings(
            vocab_size=VOCABULARY, dim=self.width, num_heads=heads, context=CONTEXT
        )
        model = build_model(shape, torch.initial_seed())
        if not self.is_tied:
            model.lm_head.weight = nn.Parameter(0.02 * torch.randn_like(model.lm_head.weight))
        for layer in model.model.layers if self.has_experts else ():
            layer.mlp = Experts(self.width)
        return model

    def optimizers(self, model: Any) -> list[Optimizer]:
        beta1, beta2 = self.betas
        settings = OptimizerSettings(self.peak_rate, beta1=beta1, beta2=beta2)
        if self.optimizer == "adamw":
            return [build_optimizer(model, settings)]
        # Muon takes the matrices between embedding and head, with steps as large as AdamW's.
        layers = model.model.layers
        matrices = [tensor for tensor in layers.parameters() if tensor.dim() == 2]
        vectors = [tensor for tensor in model.parameters() if tensor.dim() == 1]
        decay, rule = settings.weight_decay, "match_rms_adamw"
        muon = torch.optim.Muon(matrices, self.peak_rate, decay, adjust_lr_fn=rule)
        others = nn.ParameterList([model.lm_head.weight, *vectors])
        return [muon, build_optimizer(others, settings)]

    def rate(self, progress: float) -> float:
        return min(progress / WARMUP, 1.0, (1 - progress) / COOLDOWN)

    def loss(self, model: Any, indices: Tensor) -> Tensor:
        return compiled_loss(model, self.rows[indices])

    def score(self, model: Any) -> float:
        return fmean(float(_loss(model, rows, 0.0)) for rows in torch.split(self.held_out, 100))


class Cnn(Mlp):
    """Two convolutions tell MNIST's digits apart. The score is the held-out loss."""

    budget_steps = 1600

    def __init__(self, peak_rate: float, is_sgd: bool = False) -> None:
        super().__init__()
        self.peak_rate, self.is_sgd = peak_rate, is_sgd

    def model(self) -> nn.Module:
        return nn.Sequential(
            nn.Unflatten(1, (1, 14, 14)),
            *(nn.Conv2d(1, 16, 3, 2), nn.BatchNorm2d(16), nn.ReLU()),
            *(nn.Conv2d(16, 32, 3), nn.BatchNorm2d(32), nn.ReLU()),
            *(nn.Flatten(), nn.Linear(512, 10)),
        )

    def optimizers(self, model: Any) -> list[Optimizer]:
        if self.is_sgd:
            return [SGD(model.parameters(), self.peak_rate, momentum=0.9, fused=True)]
        return [AdamW(model.parameters(), self.peak_rate, fused=True)]

    def score(self, model: Any) -> float:
        images, digits = self.held_out
        return float(cross_entropy(model(images), digits))
