"""Finds out what a run starts with: a new model, a pretrained one, or an adapter.

The default merge settings depend on this. Large isotropic outer steps are good for random weights,
but damage a pretrained model (docs/decisions/0026). Norm layers show the difference: every library
initialises their weights with all ones or all zeros, and the first training steps change that.

Norm weights are recognised by their name and shape: in other layers, `weight` isn't a vector. An
adapter usually has no norms, because frozen tensors aren't merged.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from atoll.tensors.layout import Layout
from atoll.tensors.pieces import Piece, TensorSpec
from atoll.tensors.settings import Start

if TYPE_CHECKING:
    from torch import Tensor

NORM_WEIGHTS = ("weight", "scale", "gamma")
"""What PyTorch, JAX and TensorFlow call the weights of a norm layer."""


def start_of(layout: Layout, version_0: Mapping[int, Tensor]) -> tuple[Start, str]:
    """The kind of starting model, and the evidence. `version_0` has each fragment's values."""
    norms = _are_constant(layout, version_0, norms=True)
    num_constant = sum(norms)
    if 2 * num_constant > len(norms):
        return "new", f"{num_constant} of its {len(norms)} norm layers are untrained"
    if norms:
        text = f"{len(norms) - num_constant} of its {len(norms)} norm layers have changed"
        return "trained", text
    if layout.frozen_digests:
        return "adapter", f"{len(layout.frozen_digests)} of its tensors are frozen"
    if any(_are_constant(layout, version_0, norms=False)):
        return "new", "it has no norm layers, and some tensors still have their initial values"
    # The model may be new or trained. The settings for trained models are safe for both: with them,
    # a new model does as well as with data-parallel training. The settings for new models would
    # damage a trained one.
    return "unknown", "it has no norm layers to judge by"


def is_norm(tensor: TensorSpec | Piece) -> bool:
    """Whether this is the weight of a norm layer."""
    return tensor.kind == "vector" and tensor.name.rsplit(".", 1)[-1] in NORM_WEIGHTS


def _are_constant(layout: Layout, version_0: Mapping[int, Tensor], *, norms: bool) -> list[bool]:
    """For each norm weight (or each other parameter, if not `norms`), whether it is constant."""
    found: dict[str, bool] = {}  # by name, because a tensor may be split over fragments
    for number, fragment in enumerate(layout.fragments):
        for piece in fragment.pieces:
            if is_norm(piece) == norms and piece.numel > 1 and not piece.is_buffer:
                values = version_0[number][piece.offset : piece.stop]
                is_constant = bool(values.min() == values.max())
                found[piece.name] = found.get(piece.name, True) and is_constant
    return list(found.values())
