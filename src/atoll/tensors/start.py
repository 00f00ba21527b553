"""Finds out what a run starts with: a new model, a pretrained one, or an adapter.

The default merge settings depend on this. Large isotropic outer steps are good for random weights,
but damage a pretrained model (docs/decisions/0026). Norm layers show the difference: every library
initialises their weights with all ones or all zeros, and the first training steps change that.

Norm weights are recognised by their name and shape: in other layers, `weight` isn't a vector. An
adapter usually has no norms, because frozen tensors aren't merged.
"""

from __future__ import annotations

from collections.abc import Collection

from atoll.tensors.layout import Layout
from atoll.tensors.pieces import Piece, TensorSpec
from atoll.tensors.settings import Start

NORM_WEIGHTS = ("weight", "scale", "gamma")
"""What PyTorch, JAX and TensorFlow call the weights of a norm layer."""


def start_of(layout: Layout, varied: Collection[str]) -> tuple[Start, str]:
    """The kind of starting model, and the evidence. `varied` names the tensors whose values in
    version 0 aren't all the same.
    """
    norms = _are_constant(layout, varied, norms=True)
    num_constant = sum(norms)
    if 2 * num_constant > len(norms):
        return "new", f"{num_constant} of its {len(norms)} norm layers are untrained"
    if norms:
        text = f"{len(norms) - num_constant} of its {len(norms)} norm layers have changed"
        return "trained", text
    if layout.frozen_digests:
        return "adapter", f"{len(layout.frozen_digests)} of its tensors are frozen"
    if any(_are_constant(layout, varied, norms=False)):
        return "new", "it has no norm layers, and some tensors still have their initial values"
    # The model may be new or trained. The settings for trained models are safe for both: with them,
    # a new model does as well as with data-parallel training. The settings for new models would
    # damage a trained one.
    return "unknown", "it has no norm layers to judge by"


def is_norm(tensor: TensorSpec | Piece) -> bool:
    """Whether this is the weight of a norm layer."""
    return tensor.kind == "vector" and tensor.name.rsplit(".", 1)[-1] in NORM_WEIGHTS


def _are_constant(layout: Layout, varied: Collection[str], *, norms: bool) -> list[bool]:
    """For each norm weight (or each other parameter, if not `norms`), whether it is constant."""
    return [
        each.name not in varied
        for each in layout.tensors
        if is_norm(each) == norms and each.numel > 1 and not each.is_buffer
    ]
