"""Tells whether a site's weights are pretrained, and whether joining has replaced them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor, nn

from atoll.learner.agreement import AgreedRun
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.weights import Weights, modules_of
from atoll.learner.local_model import LocalModel
from atoll.tensors import Layout
from atoll.tensors.settings import Start
from atoll.tensors.shards import num_values
from atoll.tensors.start import is_norm, start_of, varied_among


def kind_of_start(
    ranks: Ranks | Alone, local: LocalModel, run: AgreedRun, weights: Weights
) -> Start:
    """Decide whether this site's weights are freshly initialised or pretrained. The syncer can't
    wait to see for itself: on a slow link, the initial weights only arrive after much of the
    training.
    """
    # The tensors whose values aren't all equal, in any process. A fresh norm layer's are equal.
    varied = set().union(*ranks.exchange(sorted(varied_among(weights))))
    if run.terms.start == "auto" and was_loaded_by_name(local.model):
        return "trained"
    start, _evidence = start_of(run.layout, varied, run.terms.start, num_values(local.frozen()))
    return start


def was_loaded_by_name(model: nn.Module | None) -> bool:
    """Whether transformers has loaded weights from a hub into this model, or into a part of it.

    A folder proves nothing: pretraining scripts often save their random weights, and load them.
    """
    for part in modules_of(model):
        name = vars(part).get("name_or_path")
        if name and not Path(name).exists():
            # A model that was only built from a named config has the name too, but not this flag.
            return any(hasattr(parameter, "_is_hf_initialized") for parameter in part.parameters())
    return False


def trained_norms(layout: Layout, weights: Weights) -> dict[str, Tensor]:
    """Copies of the norm weights that are no longer all equal, which means they were trained.

    They are small, and they tell two pretrained models apart. Other layers are unreliable for this,
    because they may be freshly initialised, like a classifier head.
    """
    norms = {tensor.name: weights[tensor.name] for tensor in layout.tensors if is_norm(tensor)}
    return {name: norm.detach().clone() for name, norm in norms.items() if (norm != norm[:1]).any()}


def were_replaced(own_norms: Mapping[str, Tensor], weights: Weights) -> bool:
    """Whether the model no longer has its `trained_norms`, beyond rounding between dtypes."""
    return not all(
        torch.allclose(weights[name], norm, rtol=0.01) for name, norm in own_norms.items()
    )
