"""Gives a fresh Adam a larger `eps` that fades, when it starts in the middle of a pre-training.

Until a rare token appears, its row of the output layer gets a tiny, steady gradient. An Adam that
has trained for a while remembers the row's last large gradient, and hardly moves the row. A fresh
Adam has no such second moment, so it turns the tiny gradient into steps of full size. A warm-up
doesn't help much, because it ends before most rare tokens have appeared.

A larger `eps` stands in for the lost second moment, and fades as that would have:

    extra eps = 0.3 * (the first gradient's root mean square) * sqrt(beta2) ** steps

With gradients of about 1e-3 and a beta2 of 0.99, that is 3e-4 at first, and 2e-6 after 1,000 steps.
`scaled_steps.py` adds it during each step. docs/decisions/islands.md has the measurements.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from atoll.core.scaling import HIGHEST_BETA2
from atoll.learner.optimizer_facts import adam_groups
from atoll.tensors.shards import local_shard

GRADIENT_SHARE = 0.3
"""In our study, 0.1 and 1 did almost as well."""

Exchange = Callable[[Any], list[Any]]
"""Gathers a value from each of the site's processes."""


class FadingEps:
    """The extra `eps` of one optimizer that has lost its state."""

    def __init__(self, optimizer: Optimizer, exchange: Exchange) -> None:
        self._optimizer, self._exchange = optimizer, exchange
        self.extra = 0.0
        """What to add to `eps`; 0 until a gradient has been measured."""

    def measure(self) -> None:
        """Set `extra` from the present gradients. All of the site's processes call this together,
        and get the same result, so that their copies of a parameter stay equal.

        `extra` stays 0 if the gradients are zero, or have overflowed under a loss scaler.
        """
        sums, counts = zip(*self._exchange(_squares_of_gradients(self._optimizer)), strict=True)
        mean_square = sum(sums) / max(1, sum(counts))
        if math.isfinite(mean_square):
            self.extra = GRADIENT_SHARE * math.sqrt(mean_square)

    def fade(self, beta2: float) -> None:
        """Call this once for each step. With a beta2 of 0.999, a short run would never recover."""
        self.extra *= math.sqrt(min(beta2, HIGHEST_BETA2))


def _squares_of_gradients(optimizer: Optimizer) -> tuple[float, int]:
    """The sum of the squares of this process's gradients for Adam, and their number. This waits for
    the GPU.
    """
    groups = adam_groups(optimizer)
    tensors = [each.grad for group in groups for each in group["params"] if each.grad is not None]
    # A loss scaler sets this attribute if it leaves the unscaling to a fused optimizer.
    loss_scale = getattr(optimizer, "grad_scale", None)
    scale = 1.0 if loss_scale is None else float(loss_scale)
    if not tensors:  # DeepSpeed hides its gradients, but after one step Adam's momentum shows them
        tensors = [state["exp_avg"] for state in optimizer.state.values() if "exp_avg" in state]
        scale = 1 - float(groups[0]["betas"][0])
    shards = [local_shard(each) for each in tensors if each.layout == torch.strided]
    norms = [float(torch.linalg.vector_norm(each, dtype=_at_least_fp32(each))) for each in shards]
    return sum((norm / scale) ** 2 for norm in norms), sum(each.numel() for each in shards)


def _at_least_fp32(tensor: torch.Tensor) -> torch.dtype:
    return torch.promote_types(tensor.dtype, torch.float32)
