"""Stops a command that trains without a torch optimizer, as Keras and fastai do.

Atoll joins at an optimizer's first step, so such a command would train alone to its end at every
site. Backward passes don't show that a command trains: it may be accumulating them, or estimating
gradients before its real training. Weights that keep changing between them do.
"""

from __future__ import annotations

import inspect
from collections import deque
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from atoll.common.protocol import site

MOST_UPDATES = 20
"""A preparation may change the weights a few times, as when it prunes them in stages."""
NUM_COMPARED = 1024
ADVICE = (
    "the command trains without a torch optimizer, as Keras and fastai do, so Atoll can't join the "
    "run for it. Use an optimizer of torch.optim. Or call atoll.join(model) before the loop and "
    "its step() after each update, as from a callback, and pass --steps: see docs/your-loop.md. If "
    "the updates are only a preparation, add --wait-for-optimizer (in a run file: [launch] "
    "wait_for_optimizer = true)"
)


class ManualUpdates:
    """Call `before_backward` with each loss, until an optimizer has stepped."""

    def __init__(self) -> None:
        self._seen: Any = WeakIdKeyDictionary()
        """By layer: some of its last values, and how often they have changed. A step may have
        several backward passes, each with another last layer."""

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def before_backward(self, loss: object) -> None:
        """End the process once the weights have changed often enough."""
        layer = _last_layer_of(loss)
        if layer is None or (layer.is_cuda and torch.cuda.is_current_stream_capturing()):
            return
        weights = layer.detach().flatten()[:NUM_COMPARED].to("cpu", copy=True).nan_to_num()
        before, num_updates = self._seen.get(layer, (weights, 0))
        has_changed = not torch.equal(before, weights)
        self._seen[layer] = weights, num_updates + has_changed
        if has_changed and num_updates + 1 == MOST_UPDATES and not _script_uses_atoll():
            site.refuse(ADVICE)


def _last_layer_of(loss: object) -> nn.Parameter | None:
    """The parameter that is closest to a loss in its graph."""
    losses = loss if isinstance(loss, list | tuple) else [loss]
    waiting = deque[Any](getattr(part, "grad_fn", None) for part in losses)
    seen = set()
    while waiting:
        node = waiting.popleft()
        if node is None or node in seen:
            continue
        seen.add(node)
        leaf = getattr(node, "variable", None)
        if type(leaf) is nn.Parameter and _is_readable(leaf):
            return leaf
        waiting.extend(earlier for earlier, _ in node.next_functions)
    return None


def _is_readable(parameter: Tensor) -> bool:
    if parameter.layout != torch.strided or parameter.is_meta:
        return False
    return parameter.untyped_storage().size() > 0  # FSDP frees it until the backward pass needs it


def _script_uses_atoll() -> bool:
    """Whether code that has led here names Atoll. It will then join by itself when it is ready."""
    for called in inspect.stack(context=0):
        if not called.frame.f_globals.get("__name__", "").startswith("atoll."):
            names = called.frame.f_code.co_names
            if "atoll" in (name.partition(".")[0] for name in names):
                return True
    return False
