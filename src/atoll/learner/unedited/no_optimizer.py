"""Stops a command that trains without a torch optimizer, as Keras and fastai do.

Atoll joins at an optimizer's first step, so such a command would never join, and every site would
train alone to the end. Backward passes alone don't prove that a command trains: it may be
accumulating gradients, or estimating them before its real training. So this module checks whether
the weights keep changing between backward passes.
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
"""The command is stopped after this many changes. Setup code, such as pruning, may make a few."""
NUM_COMPARED = 1024
"""How many values of a parameter are compared."""
ADVICE = (
    "the command trains without a torch optimizer of the model's parameters, as Keras and fastai "
    "do, so Atoll can't join the run for it. Use an optimizer of torch.optim. Or call "
    "atoll.join(model) before the loop and its step() after each update, as from a callback, and "
    "pass --steps: see docs/guides/own-loop.md. If the optimizer trains fp32 copies of the "
    "parameters, see docs/guides/split-models.md. If the updates are only a preparation, add "
    "--wait-for-optimizer (in a run file: [launch] wait_for_optimizer = true)"
)


class ManualUpdates:
    """Counts changes of the weights. Call `before_backward` with each loss, until an optimizer of
    the model's parameters has stepped.
    """

    def __init__(self) -> None:
        self._seen: Any = WeakIdKeyDictionary()
        """For each last layer: a copy of its first values, and how often they have changed. A step
        may have several backward passes, each with a different last layer."""

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def before_backward(self, loss: object) -> None:
        """End the process once the weights have changed often enough."""
        layer = _last_layer_of(loss)
        if layer is None or (layer.is_cuda and torch.cuda.is_current_stream_capturing()):
            return
        weights = layer.detach().flatten()[:NUM_COMPARED].to("cpu", copy=True).nan_to_num()
        before, num_updates = self._seen.get(layer, (weights, 0))
        has_changed = not torch.equal(before, weights)
        if has_changed:
            num_updates += 1
        self._seen[layer] = weights, num_updates
        if has_changed and num_updates == MOST_UPDATES and not _script_uses_atoll():
            site.refuse(ADVICE)


def _last_layer_of(loss: object) -> nn.Parameter | None:
    """The parameter that is closest to the loss in the autograd graph."""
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
    """Whether any calling code refers to `atoll`. Such a script will join by itself later."""
    for called in inspect.stack(context=0):
        if not called.frame.f_globals.get("__name__", "").startswith("atoll."):
            names = called.frame.f_code.co_names
            if "atoll" in (name.partition(".")[0] for name in names):
                return True
    return False
