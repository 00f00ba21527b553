"""The built-in trainer's optimizer, training step, learning rate schedule and evaluation.

A step doesn't synchronize with the device: it returns the loss as a tensor. Evaluations always use
the same samples, so their results are comparable.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from atoll.demo.trainer.data import Windows, load_batch
from atoll.demo.trainer.settings import OptimizerSettings

CLIP_NORM = 1.0
"""Larger gradients are scaled down to this norm."""


def build_optimizer(model: nn.Module, settings: OptimizerSettings) -> torch.optim.Optimizer:
    """AdamW, without weight decay for vectors such as normalization weights."""
    tensors = list(model.parameters())
    groups = [
        {"params": [p for p in tensors if p.dim() >= 2], "weight_decay": settings.weight_decay},
        {"params": [p for p in tensors if p.dim() < 2], "weight_decay": 0.0},
    ]
    betas = (settings.beta1, settings.beta2)
    fused = all(tensor.device.type in ("cpu", "cuda") for tensor in tensors)
    return torch.optim.AdamW(groups, lr=settings.learning_rate, betas=betas, fused=fused)


def set_learning_rate(optimizer: torch.optim.Optimizer, learning_rate: float) -> None:
    """Set the learning rate of all parameters."""
    for group in optimizer.param_groups:
        group["lr"] = learning_rate


def train_step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: list[Tensor]) -> Tensor:
    """Train on a batch. Returns the mean loss in nats per token, as a tensor on the device."""
    optimizer.zero_grad(set_to_none=True)
    loss: Tensor = model(*batch)[1]
    torch.autograd.backward(loss)
    torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
    optimizer.step()
    return loss.detach()


@torch.no_grad()
def evaluate(model: nn.Module, source: Windows, num_batches: int, batch_size: int) -> float:
    """The mean loss in nats per token, over windows that are spread evenly over `source`.

    The model has to be on the CPU. It has no dropout, so it can stay in training mode.
    """
    num_windows = min(len(source), num_batches * batch_size)
    indices = [place * len(source) // num_windows for place in range(num_windows)]
    total = 0.0
    for start in range(0, num_windows, batch_size):
        inputs, targets = load_batch(source, indices[start : start + batch_size])
        _, loss = model(inputs, targets)
        total += float(loss) * len(inputs)
    return total / num_windows


FINAL_SHARE = 0.1
"""The learning rate at the end of the run, as a fraction of the peak learning rate."""


def learning_rate_factor(progress: float, settings: OptimizerSettings) -> float:
    """The learning rate at `progress`, as a fraction of the peak: warm-up, then cosine decay."""
    if not 0.0 <= progress <= 1.0:
        raise ValueError(f"progress = {progress}: it has to be between 0 and 1")
    if progress < settings.warmup_share:
        return progress / settings.warmup_share
    elapsed = (progress - settings.warmup_share) / (1.0 - settings.warmup_share)
    remaining = 0.5 * (1.0 + math.cos(math.pi * elapsed))
    return FINAL_SHARE + (1.0 - FINAL_SHARE) * remaining


def learning_rate_at(progress: float, settings: OptimizerSettings) -> float:
    """The learning rate at this point in the run."""
    return settings.learning_rate * learning_rate_factor(progress, settings)
