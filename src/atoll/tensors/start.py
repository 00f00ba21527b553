"""Detects what a run starts with: a new model, a pretrained one, or an adapter.

The defaults depend on this. A new model is merged with the `lifted` rule
(docs/decisions/recipe.md). A pretrained model is merged with the mean, and its sites scale their
learning rate (docs/decisions/dividing-the-work.md). The first of these that applies decides:

    1. `[run] start`
    2. the first site has loaded its model by name, from a hub (`learner/pretrained.py`)
    3. most of its values are frozen. Only a site can count those, and it tells the syncer
    4. the norm layers: every library starts their weights at 1 or 0, and training moves them

Norm weights are recognised by their name and shape: in other layers, `weight` isn't a vector.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from atoll.core.settings import StartSetting
from atoll.tensors.layout import Layout
from atoll.tensors.pieces import FragmentPiece, TensorSpec
from atoll.tensors.settings import Start

if TYPE_CHECKING:  # reading a run file mustn't import torch
    from torch import Tensor

NORM_WEIGHTS = ("weight", "scale", "gamma")
"""What PyTorch, JAX and TensorFlow call the weights of a norm layer."""
FEW_STEPS = 0.02
"""How far a few trial steps may move a weight. Adam moves it by its learning rate in each."""


def start_of(
    layout: Layout,
    varied: Collection[str],
    setting: StartSetting = "auto",
    num_frozen_values: int = 0,
) -> tuple[Start, str]:
    """Return the kind of starting model, and the evidence for it as text. `varied` names the
    tensors for which `is_varied` is true, and `setting` is `[run] start`.
    """
    if setting == "new":
        return "new", "by the setting `start`"
    if setting == "pretrained":
        return "trained", "by the setting `start`"
    parameters = [tensor for tensor in layout.tensors if tensor.numel > 1 and not tensor.is_buffer]
    norms = [parameter.name for parameter in parameters if is_norm(parameter)]
    num_frozen = len(layout.frozen_digests)
    is_mostly_frozen = num_frozen_values > layout.numel
    has_frozen_norms = num_frozen > 0 and not norms
    if is_mostly_frozen or has_frozen_norms:
        return "adapter", f"the base model has {num_frozen} frozen tensors"
    if not norms:
        # The settings for trained models are safe for both: a new model only learns more slowly.
        return "unknown", "it has no norm layers to judge by"
    num_changed = len([name for name in norms if name in varied])
    if 2 * num_changed < len(norms):
        return "new", f"{len(norms) - num_changed} of its {len(norms)} norm layers are untrained"
    return "trained", f"{num_changed} of its {len(norms)} norm layers have changed"


def is_varied(lowest: float, highest: float) -> bool:
    """Whether a norm layer's weights, given their minimum and maximum, look trained: they aren't
    all equal, and aren't all close to the initial 0 or 1.
    """
    is_near_start = any(at - FEW_STEPS < lowest and highest < at + FEW_STEPS for at in (0, 1))
    return lowest != highest and not is_near_start


def is_norm(tensor: TensorSpec | FragmentPiece) -> bool:
    """Whether this is the weight of a norm layer."""
    return tensor.kind == "vector" and tensor.name.rsplit(".", 1)[-1] in NORM_WEIGHTS


def varied_among(tensors: Iterable[tuple[str, Tensor]]) -> set[str]:
    """The names of the vectors for which `is_varied` is true."""
    varied = set()
    for name, tensor in tensors:
        if tensor.dim() == 1 and tensor.numel():
            lowest, highest = tensor.detach().aminmax()
            if is_varied(float(lowest), float(highest)):
                varied.add(name)
    return varied
