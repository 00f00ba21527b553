"""Trains M sites in lockstep on one GPU, as one batched model: `python -m gpu.lockstep SETUP`.

Real sites that share a GPU would take too long for thirty trainings. So here every tensor has the
sites as its first dimension, and the merges run on the GPU. A test holds this to
`examples/decoupled_diloco.py`. Like that example, it has no codecs, and its rounds don't grow.
"""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from atoll.core.scaling import scaled_beta2
from gpu.corpus import VOCABULARY, samples

HEAD_WIDTH = 64
TABLE_FRAGMENTS = 4
"""The embedding table is split over this many fragments, and each layer is one more."""
TAU = 2
"""A merge reaches the sites this many steps later."""
WEIGHT_DECAY = 0.1
MAX_SCORED_BATCHES = 24


@dataclass(frozen=True)
class Setup:
    """One training. With one site it is data-parallel training, without any merge."""

    width: int = 384
    layers: int = 6
    vocabulary: int = VOCABULARY
    steps: int = 960
    batch_size: int = 64
    """The samples in a step, of all sites together."""
    length: int = 512
    inner: str = "AdamW"
    lr: float = 4e-3
    M: int = 1
    H: int = 12
    rule: str = "mean"
    outer_lr: float = 1.0
    momentum: float = 0.0
    seed: int = 0
    is_compiled: bool = True


# ---------------------------------------------------------------- the model, as in Llama


def new_weights(setup: Setup, device: str) -> dict[str, Tensor]:
    """One site's weights. Each is a stack of matrices, or of a norm layer's vectors."""
    width, generator = setup.width, torch.Generator().manual_seed(setup.seed)

    def matrices(*shape: int) -> Tensor:
        return (0.02 * torch.randn(shape, generator=generator)).to(device)

    weights = {"table": matrices(TABLE_FRAGMENTS, setup.vocabulary // TABLE_FRAGMENTS, width)}
    for layer in range(setup.layers):
        weights[f"attention {layer}"] = matrices(4, width, width)
        weights[f"mlp {layer}"] = matrices(3, width * 8 // 3, width)
        weights[f"norms {layer}"] = torch.ones(2, width, device=device)
    return weights | {"last norm": torch.ones(1, width, device=device)}


def _normed(x: Tensor, weight: Tensor) -> Tensor:
    return x * torch.rsqrt(x.square().mean(-1, keepdim=True) + 1e-6) * weight


def _layer(x: Tensor, attention: Tensor, mlp: Tensor, norms: Tensor, angles: Tensor) -> Tensor:
    M, _, width = x.shape  # the second dimension has all tokens of a site
    qkv = _normed(x, norms[:, :1]) @ attention[:, :3].flatten(1, 2).mT
    by_head = qkv.view(-1, angles.shape[1], 3, width // HEAD_WIDTH, HEAD_WIDTH)
    q, k, v = by_head.permute(2, 0, 3, 1, 4)

    def rotated(y: Tensor) -> Tensor:
        (a, b), (cos, sin) = y.float().chunk(2, -1), angles
        return torch.cat([a * cos - b * sin, a * sin + b * cos], -1).to(y.dtype)

    mixed = F.scaled_dot_product_attention(rotated(q), rotated(k), v, is_causal=True)
    x = x + mixed.transpose(1, 2).reshape(M, -1, width) @ attention[:, 3].mT
    gate, up = (_normed(x, norms[:, 1:]) @ mlp[:, :2].flatten(1, 2).mT).chunk(2, -1)
    return x + (F.silu(gate) * up) @ mlp[:, 2]


def _head(x: Tensor, table: Tensor, norm: Tensor, targets: Tensor) -> Tensor:
    logits = _normed(x, norm) @ table.mT
    return F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


class Model:
    """Computes the sites' mean loss. Each weight has the sites as its first dimension."""

    def __init__(self, setup: Setup, device: str) -> None:
        self.setup = setup
        self.layer, self.head = _compiled(_layer, setup), _compiled(_head, setup)
        speeds = 1e4 ** -(torch.arange(0, HEAD_WIDTH, 2) / HEAD_WIDTH)
        angles = torch.outer(torch.arange(setup.length), speeds)
        self.angles = torch.stack([angles.cos(), angles.sin()]).to(device)

    def loss(self, weights: dict[str, Tensor], batch: Tensor) -> Tensor:
        """The sites divide the batch, whose samples have one more token than `setup.length`."""
        table = weights["table"].flatten(1, 2)
        offsets = self.setup.vocabulary * torch.arange(len(table), device=batch.device)[:, None]
        x = F.embedding(batch[:, :-1].reshape(len(table), -1) + offsets, table.flatten(0, 1))
        with torch.autocast("cuda", torch.bfloat16, enabled=batch.is_cuda):
            for layer in range(self.setup.layers):
                own = (weights[f"{kind} {layer}"] for kind in ("attention", "mlp", "norms"))
                x = self.layer(x, *own, self.angles)
            loss: Tensor = self.head(x, table, weights["last norm"], batch[:, 1:].contiguous())
        return loss


def _compiled(function: Callable[..., Any], setup: Setup) -> Callable[..., Any]:
    return torch.compile(function, dynamic=False, disable=not setup.is_compiled)


# ---------------------------------------------------------------- the sites' optimizers


def _clip(grads: Sequence[Tensor]) -> None:
    """Limit the norm of each site's gradient to 1."""
    norms = torch.stack([grad.flatten(1).square().sum(1) for grad in grads]).sum(0).sqrt()
    for grad in grads:
        grad.mul_((1 / norms).clamp(max=1).view(-1, *[1] * (grad.dim() - 1)))


def _muon_step(weight: Tensor, grad: Tensor, momentum: Tensor, lr: Tensor) -> None:
    """Muon, scaled so that its updates are about as large as AdamW's (arXiv 2502.16982)."""
    momentum.lerp_(grad, 0.05)
    x = (
        grad.lerp(momentum, 0.95)
        .flatten(0, 1)
        .mT.to(torch.bfloat16 if grad.is_cuda else grad.dtype)
    )
    x = x / (x.norm(dim=(1, 2), keepdim=True) + 1e-7)
    for _ in range(5):
        gram = x @ x.mT
        x = 3.4445 * x + (-4.775 * gram + 2.0315 * gram @ gram) @ x
    update = 0.2 * math.sqrt(max(x.shape[1:])) * x.mT.reshape(weight.shape)
    weight.sub_(lr * (update + WEIGHT_DECAY * weight))


class InnerOptimizer:
    """Gradient clipping, a linear schedule, and AdamW or Muon, for all sites."""

    def __init__(self, weights: dict[str, Tensor], setup: Setup) -> None:
        self.weights, self.setup, self.num_steps = weights, setup, 0
        in_layers = [name for name in weights if name.startswith(("attention", "mlp"))]
        by_muon = in_layers if setup.inner == "Muon" else []
        self.momenta = {name: torch.zeros_like(weights[name]) for name in by_muon}
        by_adam = [weight for name, weight in weights.items() if name not in by_muon]
        groups = [
            {"params": [each for each in by_adam if each.dim() == 4], "weight_decay": WEIGHT_DECAY},
            {"params": [each for each in by_adam if each.dim() == 3], "weight_decay": 0},  # norms
        ]
        betas = 0.9, scaled_beta2(0.95, 1 / setup.M)  # as Atoll does for a divided batch
        self.adam = torch.optim.AdamW(groups, betas=betas, fused=True)
        self.clip, self.muon_step = _compiled(_clip, setup), _compiled(_muon_step, setup)

    @torch.no_grad()
    def step(self) -> None:
        """Update the weights by their gradients."""
        self.num_steps += 1
        share = self.num_steps / (self.setup.steps + 1)
        lr = self.setup.lr * min(share / 0.1, (1 - share) / 0.9)
        self.clip([weight.grad for weight in self.weights.values()])
        for group in self.adam.param_groups:
            group["lr"] = lr
        self.adam.step()
        for name, momentum in self.momenta.items():
            weight = self.weights[name]
            self.muon_step(weight.data, weight.grad, momentum, weight.new_full((), lr))

    def zero_grad(self) -> None:
        """Forget the gradients."""
        for weight in self.weights.values():
            weight.grad = None


# ---------------------------------------------------------------- merging


def _roots(gram: Tensor) -> tuple[Tensor, Tensor]:
    """The square roots of some matrices, and their inverses. An SVD is too slow on a GPU."""
    scale = _norm(gram)
    eye = torch.eye(gram.shape[-1], device=gram.device, dtype=gram.dtype).expand_as(gram)
    root, inverse = gram / scale, eye
    for _ in range(24):  # Newton-Schulz; enough for singular values down to 1e-4 of the largest
        correction = torch.baddbmm(eye, inverse, root, beta=1.5, alpha=-0.5)
        root, inverse = root @ correction, correction @ inverse
    return root * scale.sqrt(), inverse / scale.sqrt()


def _norm(matrices: Tensor) -> Tensor:
    return matrices.square().sum((-2, -1), keepdim=True).sqrt().clamp(min=1e-30)


def _lifted(matrices: Tensor) -> Tensor:
    """`atoll.tensors.lifting.lifted`, for several wide matrices."""
    n = matrices.shape[1]
    spanned = matrices @ matrices[:, ::4].mT
    gram = spanned.mT @ spanned
    gram.diagonal(0, 1, 2).mul_(1 + 1e-12)
    lower = torch.linalg.cholesky_ex(gram).L
    basis = torch.linalg.solve_triangular(lower, spanned.mT, upper=False).mT
    leading = basis.mT @ matrices
    gram, rest = leading @ leading.mT, matrices - basis @ leading
    root, inverse = _roots(gram)
    num_rest = n - n // 4
    typical = _norm(rest) / math.sqrt(num_rest)
    cubes: Tensor = (root * gram).sum((1, 2), keepdim=True) + num_rest * typical**3
    lifted: Tensor = basis @ (inverse @ leading) + rest / typical
    return lifted * (cubes / _norm(matrices).square())


def _isotropic(matrices: Tensor) -> Tensor:
    """IsoLoCo's rule: all singular values of a wide matrix become their mean."""
    root, inverse = _roots(matrices @ matrices.mT)
    return root.diagonal(0, 1, 2).mean(1)[:, None, None] * inverse @ matrices


def merged(deltas: Tensor, rule: str) -> Tensor:
    """Merge the sites' changes to a stack of weights."""
    mean = deltas.mean(0)
    if rule == "mean" or mean.dim() == 2:  # the second is a stack of vectors
        return mean
    if mean.shape[1] > mean.shape[2]:
        return merged(deltas.mT, rule).mT
    if rule == "isotropic":
        return _isotropic(mean.double()).float()
    level = _lifted(mean.double()).float()
    return level * (_norm(deltas).mean(0) / _norm(level)).clamp(max=1)


class Piece:
    """A stack of weights that is merged: its values at the sites, and at the syncer."""

    def __init__(self, at_sites: Tensor, rule: str) -> None:
        self.at_sites, self.rule = at_sites, rule
        self.shared, self.momentum = at_sites[0].clone(), torch.zeros_like(at_sites[0])
        self.on_its_way: Tensor | None = None
        """What each site has to add when the last merge arrives. Its newer steps stay on top."""

    def merge(self, setup: Setup) -> None:
        """Take an outer step with Nesterov momentum."""
        self.install()
        deltas = self.at_sites - self.shared
        update = merged(deltas, self.rule)
        self.momentum.mul_(setup.momentum).add_(update)
        step = setup.outer_lr * (update + setup.momentum * self.momentum)
        self.shared += step
        self.on_its_way = step - deltas

    def install(self) -> None:
        """Let the last merge reach the sites."""
        if self.on_its_way is not None:
            self.at_sites += self.on_its_way
        self.on_its_way = None


def fragments_of(weights: dict[str, Tensor], setup: Setup) -> list[list[Piece]]:
    """The layers, and then the parts of the table. IsoLoCo only averages embeddings."""
    fragments = [
        [
            Piece(weights[f"{kind} {layer}"].data, setup.rule)
            for kind in ("attention", "mlp", "norms")
        ]
        for layer in range(setup.layers)
    ]
    rule = "mean" if setup.rule == "isotropic" else setup.rule
    fragments += [[Piece(rows, rule)] for rows in weights["table"].data.unsqueeze(2).unbind(1)]
    fragments[-1].append(Piece(weights["last norm"].data, "mean"))
    return fragments


# ---------------------------------------------------------------- training


class Sites:
    """The sites and their syncer."""

    def __init__(self, setup: Setup, device: str) -> None:
        self.setup, self.model = setup, Model(setup, device)
        self.weights = {
            name: weight.expand(setup.M, *weight.shape).clone().requires_grad_()
            for name, weight in new_weights(setup, device).items()
        }
        self.fragments = fragments_of(self.weights, setup) if setup.M > 1 else []
        self.optimizer = InnerOptimizer(self.weights, setup)

    def step(self, batch: Tensor) -> None:
        """Take one step at every site. The fragments are due in turn, spread over H steps."""
        self.optimizer.zero_grad()
        (self.setup.M * self.model.loss(self.weights, batch)).backward()  # type: ignore[no-untyped-call]
        self.optimizer.step()
        step, H = self.optimizer.num_steps, self.setup.H
        for p, fragment in enumerate(self.fragments):
            steps_since_due = (step - p * H // len(self.fragments)) % H
            for piece in fragment:
                if steps_since_due == TAU:
                    piece.install()
                elif steps_since_due == 0:
                    piece.merge(self.setup)

    def finish(self) -> None:
        """Merge the last steps, so that all sites have the shared model."""
        for piece in (piece for fragment in self.fragments for piece in fragment):
            piece.install()
            if not torch.allclose(piece.at_sites, piece.shared, rtol=0, atol=1e-7):
                piece.merge(self.setup)
                piece.install()


def _batches(rows: Tensor, setup: Setup) -> Iterator[Tensor]:
    generator = torch.Generator().manual_seed(setup.seed)
    while True:
        order = torch.randperm(len(rows), generator=generator).to(rows.device)
        yield from (rows[batch].long() for batch in torch.split(order, setup.batch_size)[:-1])


def main(setup: Setup) -> None:
    device = "cuda" if torch.cuda.is_available() else "cpu"
    held_out, rows = (torch.from_numpy(part).to(device) for part in samples(setup.length + 1))
    sites, batches = Sites(setup, device), _batches(rows, setup)
    for step in range(setup.steps):
        sites.step(next(batches))
        if step == 0:
            began_s = time.monotonic()
    sites.finish()
    scored = torch.split(held_out.long(), setup.batch_size)[:-1][:MAX_SCORED_BATCHES]
    # With gradients, because `no_grad` would compile the model again.
    losses = [sites.model.loss(sites.weights, batch).item() for batch in scored]
    result = {
        "loss": round(math.fsum(losses) / len(losses), 4),
        "epochs": round(setup.steps * setup.batch_size / len(rows), 2),
        "training_s": round(time.monotonic() - began_s),
    }
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(Setup(**json.loads(sys.argv[1])))
